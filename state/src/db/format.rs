//! The file `FORMAT`, which names the layout of a database.
//!
//! RocksDB changes files when it opens a database. The number stands in a file of its own, so that a program
//! refuses a foreign layout without touching it.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use super::DbSpec;
use crate::error::StateError;

/// The layout that this program reads and writes. Any change of families, keys or values raises the number.
const FORMAT: u32 = 3;
/// The first layout had no such file.
const FORMAT_WITHOUT_FILE: u32 = 1;
const FILE: &str = "FORMAT";

/// Writes the file into the directory of a new database. RocksDB syncs the directory afterwards.
pub(super) fn write(path: &Path) -> io::Result<()> {
    let mut file = File::create(path.join(FILE))?;
    file.write_all(format!("{FORMAT}\n").as_bytes())?;
    file.sync_all()
}

/// Refuses a database of another layout.
pub(super) fn check(spec: DbSpec, path: &Path) -> Result<(), StateError> {
    let unreadable =
        |cause: &dyn std::fmt::Display| StateError::disk(spec.name, "read the file FORMAT", cause);
    let found = match fs::read_to_string(path.join(FILE)) {
        Ok(text) => text.trim_end().parse().map_err(|cause| unreadable(&cause))?,
        Err(cause) if cause.kind() == ErrorKind::NotFound => FORMAT_WITHOUT_FILE,
        Err(cause) => return Err(unreadable(&cause)),
    };
    if found == FORMAT {
        Ok(())
    } else {
        Err(StateError::Format { store: spec.name, found, supported: FORMAT })
    }
}
