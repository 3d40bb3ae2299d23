//! The file of the safety record: where the codec of the consensus room says what to write, and this says when it is on disk.
//!
//! ```text
//!   safety.owner     48 bytes: chain, instance; 8 bytes of checksum
//!   safety.first     the marker of a first boot: nothing has left this node yet
//!   safety.record    the two slots
//! ```
//!
//! **Promise**: [`RecordFile::open`] and [`RecordFile::write`] return after the bytes that they found or wrote are on disk. The
//! first write also puts the file's name on disk, then takes the marker away, durably; only then does it return, and only then
//! may a statement leave.
//!
//! **Refuses**: a folder of another owner; everything after a failed write or sync.
//!
//! **Says, and does not judge**: which bytes were found and whether the marker stands. [`record_status`] is the judgement, from
//! the generation that the codec found and the mirror of the state store.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::error::{StateError, ensure_within};
use crate::failpoints::{self, Failpoint, SyncKind};
use crate::owner::Owner;
use crate::{checksum, directory};

const NAME: &str = "safety record";
const OWNER_FILE: &str = "safety.owner";
const OWNER_UNFINISHED: &str = "safety.owner.unfinished";
const MARKER_FILE: &str = "safety.first";
const RECORD_FILE: &str = "safety.record";
/// 2 MiB: two slots of 1 MiB.
const RECORD_BYTES_MAX: usize = 2 * 1024 * 1024;
/// 1 KiB: an owner file is far smaller; more is not one of ours.
const OWNER_BYTES_MAX: usize = 1024;

/// What stood in the folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundRecord {
    /// The file's bytes; empty when there is no file.
    pub bytes: Vec<u8>,
    /// Whether the marker of a first boot stands: no statement has left this node.
    pub first_boot: bool,
}

/// Whether a node remembers everything that it signed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordStatus {
    /// It signed nothing yet.
    FirstBoot,
    /// The record is the newest one that anything was said upon.
    Intact,
    /// There is no whole record.
    RecordMissing,
    /// The record is older than one that was synced before.
    RecordOlder {
        /// The generation found.
        found: u64,
        /// The generation that the state store knows to have been synced.
        synced_generation: u64,
    },
}

/// Judges by the generation of the newest whole record and the mirror in the state store (R15).
#[must_use]
pub const fn record_status(
    generation: Option<u64>,
    synced_generation: u64,
    first_boot: bool,
) -> RecordStatus {
    match generation {
        Some(found) if found < synced_generation => RecordStatus::RecordOlder { found, synced_generation },
        Some(_) => RecordStatus::Intact,
        // A mirror was written, so a record was synced: the marker lies.
        None if first_boot && synced_generation == 0 => RecordStatus::FirstBoot,
        None => RecordStatus::RecordMissing,
    }
}

/// The open file.
pub struct RecordFile {
    directory: PathBuf,
    /// None before the first write.
    file: Option<File>,
    /// Whether name and marker still have to be settled.
    first_write_pending: bool,
    poison: Option<String>,
}

impl RecordFile {
    /// Makes the marker of a first boot and the owner file, which comes last: without it, nothing was made and this may be
    /// called again. Refuses a folder that has an owner or a record.
    pub fn create(directory: &Path, owner: &Owner) -> Result<(), StateError> {
        Self::initialize(directory, owner, true)
    }

    /// The same after a loss, without the marker: nobody knows what this node said, so it is no first boot. A marker that
    /// stands there is taken away.
    pub fn create_after_loss(directory: &Path, owner: &Owner) -> Result<(), StateError> {
        Self::initialize(directory, owner, false)
    }

    fn initialize(directory: &Path, owner: &Owner, first_boot: bool) -> Result<(), StateError> {
        for name in [OWNER_FILE, RECORD_FILE] {
            if directory.join(name).exists() {
                return Err(disk("make its folder", format!("{name} is there already")));
            }
        }
        let initialize = || -> io::Result<()> {
            fs::create_dir_all(directory)?;
            directory::sync_parent(directory)?;
            let marker = directory.join(MARKER_FILE);
            if first_boot {
                write_synced(&marker, &[])?;
            } else if marker.exists() {
                fs::remove_file(&marker)?;
                directory::sync(directory)?;
            }
            write_synced(&directory.join(OWNER_UNFINISHED), &checksum::append(NAME, &[], &owner.to_bytes()))?;
            directory::sync(directory)?;
            fs::rename(directory.join(OWNER_UNFINISHED), directory.join(OWNER_FILE))?;
            directory::sync(directory)
        };
        initialize().map_err(|cause| disk("make its folder", cause))
    }

    /// Whether a start can open it, or may make it. Changes nothing.
    pub fn check(directory: &Path, owner: &Owner) -> Result<(), StateError> {
        if directory.join(OWNER_FILE).exists() {
            return Self::open(directory, owner).map(drop);
        }
        let has_record = directory.join(RECORD_FILE).exists();
        if has_record {
            Err(disk("make its folder", format!("{RECORD_FILE} is there already")))
        } else {
            Ok(())
        }
    }

    /// Opens the folder: the file, and what stood in it.
    pub fn open(directory: &Path, owner: &Owner) -> Result<(Self, FoundRecord), StateError> {
        let Some(stored) = read(&directory.join(OWNER_FILE), OWNER_BYTES_MAX)? else {
            return Err(StateError::Missing { store: NAME, location: directory.display().to_string() });
        };
        let found = checksum::verify(NAME, &[], &stored)
            .ok_or_else(|| StateError::damaged(NAME, OWNER_FILE.as_bytes(), "its checksum is another"))?;
        owner.check("the owner of the safety record", found)?;
        let first_boot = directory.join(MARKER_FILE).exists();
        let bytes = read(&directory.join(RECORD_FILE), RECORD_BYTES_MAX)?;
        let file = match bytes {
            Some(_) => Some(open_synced(directory).map_err(|cause| disk("open", cause))?),
            None => None,
        };
        // The name of a file that is found may itself not be durable yet: the first write settles it.
        let record = Self { directory: directory.to_owned(), file, first_write_pending: true, poison: None };
        Ok((record, FoundRecord { bytes: bytes.unwrap_or_default(), first_boot }))
    }

    /// Writes bytes at an offset and returns when they are on disk. After a failure, never again.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) -> Result<(), StateError> {
        if let Some(cause) = &self.poison {
            return Err(StateError::Poisoned { store: NAME, cause: cause.clone() });
        }
        ensure_within(
            "end of a write to the safety record",
            offset.saturating_add(bytes.len()),
            RECORD_BYTES_MAX,
        )?;
        self.write_and_sync(offset, bytes).map_err(|cause| {
            let cause = self.poison.get_or_insert_with(|| cause.to_string()).clone();
            StateError::Poisoned { store: NAME, cause }
        })
    }

    fn write_and_sync(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        failpoints::hit(Failpoint::RecordBefore);
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(open_record(&self.directory)?),
        };
        file.write_all_at(bytes, offset as u64)?;
        failpoints::hit(Failpoint::RecordWritten);
        if failpoints::sync_enabled(SyncKind::Record) {
            file.sync_data()?;
        }
        failpoints::hit(Failpoint::RecordSynced);
        if self.first_write_pending {
            self.finish_first_write()?;
        }
        Ok(())
    }

    /// The file's name on disk, then the marker gone from disk.
    fn finish_first_write(&mut self) -> io::Result<()> {
        directory::sync(&self.directory)?;
        failpoints::hit(Failpoint::DirectorySynced);
        let marker = self.directory.join(MARKER_FILE);
        if marker.exists() {
            fs::remove_file(&marker)?;
            failpoints::hit(Failpoint::MarkerRemoved);
            directory::sync(&self.directory)?;
        }
        self.first_write_pending = false;
        Ok(())
    }
}

/// A process that was killed may have written the record without its sync. The next write goes over the record before that one:
/// only when the found one is on disk can it stand in for it.
fn open_synced(directory: &Path) -> io::Result<File> {
    let file = open_record(directory)?;
    if failpoints::sync_enabled(SyncKind::Found) {
        file.sync_data()?;
    }
    Ok(file)
}

fn open_record(directory: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(directory.join(RECORD_FILE))
}

fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// A file of at most `limit` bytes; `None` when there is none.
fn read(path: &Path, limit: usize) -> Result<Option<Vec<u8>>, StateError> {
    let to_error = |cause: io::Error| disk("read", cause);
    let file = match File::open(path) {
        Ok(file) => file,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(cause) => return Err(to_error(cause)),
    };
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(to_error)?;
    ensure_within("a file of the safety record", bytes.len(), limit)?;
    Ok(Some(bytes))
}

fn disk(doing: &'static str, cause: impl std::fmt::Display) -> StateError {
    StateError::disk(NAME, doing, cause)
}
