//! Regenerates the golden roots after an intended rule change: `golden executor/tests/golden.txt`.

use std::path::PathBuf;

use clap::Parser;

#[derive(Parser)]
struct Arguments {
    /// The output file.
    file: PathBuf,
}

fn main() -> std::io::Result<()> {
    std::fs::write(Arguments::parse().file, cybermesh_effects::golden::lines())
}
