//! Directory syncs. A new directory entry is durable only after its directory has been synced.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::failpoints::{self, SyncKind};

/// Syncs a directory.
pub(crate) fn sync(directory: &Path) -> io::Result<()> {
    if failpoints::sync_enabled(SyncKind::Directory) { File::open(directory)?.sync_all() } else { Ok(()) }
}

/// Syncs the directory that contains `path`.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => sync(parent),
        _ => sync(Path::new(".")),
    }
}
