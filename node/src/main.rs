//! The `cybermesh` binary. All logic is in the library of this crate.

use std::process::ExitCode;

fn main() -> ExitCode {
    cybermesh::run()
}
