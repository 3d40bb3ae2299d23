//! The files of one sink in the data directory. All functions block.
//!
//! | file | content |
//! |---|---|
//! | `NAME.position` | the position, if the system does not store it |
//! | `NAME.begin` | the newest height at the first start of a sink with `begin = "newest"` |
//! | `NAME.dead` | the dead letters, with the locks of [`DeadFile`] |
//! | `NAME.skip` | the IDs that `forward skip` has named |
//! | `NAME.lock` | locked by the process that moves `NAME.position` |
//! | `NAME.write.lock` | locked during each change of `NAME.begin` and `NAME.skip` |

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use cybermesh_service::Failure;
use cybermesh_stores::dead_file::DeadFile;

/// The files of one sink.
#[derive(Clone, Debug)]
pub struct SinkFiles {
    directory: PathBuf,
    pub(crate) name: String,
}

impl SinkFiles {
    /// Names the files, without opening any.
    #[must_use]
    pub fn new(directory: &Path, name: &str) -> Self {
        Self {
            directory: directory.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns the path `NAME.extension`.
    #[must_use]
    pub fn path(&self, extension: &str) -> PathBuf {
        self.directory.join(format!("{}.{extension}", self.name))
    }

    /// Returns the file of the dead letters.
    #[must_use]
    pub fn dead(&self) -> DeadFile {
        DeadFile::new(self.path("dead"))
    }

    /// Locks the position until the result is dropped, or fails if another process has the lock.
    pub(crate) fn lock_position(&self) -> Result<File, Failure> {
        let path = self.path("lock");
        let file = open(&path).map_err(|error| Failure::file(&path, &error))?;
        let remedy = "stop the other forwarder; only sinks for Redis and PostgreSQL may run twice";
        file.try_lock()
            .map_err(|error| Failure::lock(&path, &error, remedy))?;
        Ok(file)
    }

    /// Waits for the lock that guards changes. The lock has its own file, because a change replaces
    /// the others.
    pub(crate) fn lock_for_writing(&self) -> io::Result<File> {
        let file = open(&self.path("write.lock"))?;
        file.lock()?;
        Ok(file)
    }
}

/// Only the owner can read a new file, because records may be confidential.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}
