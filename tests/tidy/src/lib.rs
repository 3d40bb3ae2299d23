//! Lint tests for the repository itself.
//!
//! Each module reads the files of the checkout and checks one property: the direction of
//! dependencies and imports, the length of files, links, and the content of the shipped binary. A
//! failed test lists every finding with its file and says how to fix it. The crate exports nothing.

#![cfg(test)]

mod builds;
mod compose;
mod crate_size;
mod cycles;
mod dependencies;
mod documents;
mod errors;
mod harness;
mod hygiene;
mod lexer;
mod libraries;
mod links;
mod lints;
mod manifest;
mod planted;
mod rules;
mod shipped;
mod targets;
mod test_binaries;
mod tree;
