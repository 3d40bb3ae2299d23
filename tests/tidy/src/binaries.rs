//! The tree holds text: what is not can be read by nobody, and has come in by mistake.

use crate::tree::{binaries, none};

#[test]
fn a_binary_in_the_tree_is_refused() {
    none(&binaries(), "Vectors are text, and programs and libraries are fetched: remove it.");
}
