//! The append-only files of the audit log: the current file, and rotated files with an increasing numeric
//! suffix.
//!
//! A rotation is a single rename. The first line of a new file contains the hash of the previous file's last
//! line, even after a crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use cybermesh_proto::merkle::leaf_hash;
use cybermesh_proto::{Digest, Refusal};
use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};

use crate::time::utc_from_ms;

/// A line is limited to 1 KiB.
pub(super) const LINE_MAX: usize = 1024;
/// A note is truncated to 256 characters, because clients control part of its text.
const NOTE_MAX: usize = 256;
/// The log keeps 4 MiB allocated beyond its end, for two hours of the worst flood on a full disk.
const SPARE_BYTES: u64 = 4 * 1024 * 1024;
/// The `previous` hash of the first line.
pub(crate) const INITIAL_HASH: Digest = Digest::ZERO;

/// The aggregated refusals that become one log line.
#[derive(Clone, Debug)]
pub(crate) struct RefusalCount {
    /// The name of the listener's address setting.
    pub(crate) listener: &'static str,
    /// The client address, or `None` for the overflow entry.
    pub(crate) from: Option<IpAddr>,
    /// The most recent refusal.
    pub(crate) refusal: Refusal,
    pub(crate) times: u64,
    /// The time of the most recent refusal, in ms since the Unix epoch.
    pub(crate) last_ms: u64,
}

/// One JSON line of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Leaf {
    pub(crate) version: u16,
    /// The hash of the previous line.
    pub(crate) previous: String,
    /// The time of the most recent refusal, in UTC.
    pub(crate) at: String,
    /// The action, which is always `refused`.
    pub(crate) what: String,
    /// The name of the listener's address setting.
    pub(crate) listener: String,
    /// The client address, or `others` for the overflow entry.
    pub(crate) from: String,
    pub(crate) code: String,
    pub(crate) note: String,
    /// The number of refusals that this line aggregates.
    pub(crate) times: u64,
}

/// An audit log that is open for appending.
pub struct Log {
    file: File,
    previous: Digest,
    path: PathBuf,
    rotation: Rotation,
}

impl Log {
    /// Opens the log at `path`, creating the file if necessary.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let open = |file: &Path| OpenOptions::new().create(true).read(true).append(true).open(file);
        let file = open(path)?;
        // The directory entry of a new file must be durable before its lines count as written.
        File::open(path.with_file_name("."))?.sync_all()?;
        let mut previous = recover(&file)?;
        if previous.is_none()
            && let Some((_, newest)) = full_files(path)?.last()
        {
            previous = recover(&open(newest)?)?;
        }
        allocate_space(&file)?;
        Ok(Self { file, previous: previous.unwrap_or(INITIAL_HASH), path: path.to_owned(), rotation })
    }

    /// Appends one line per count and returns true after the lines are on disk. If the disk has no space, the
    /// function appends nothing and returns false.
    pub(crate) fn add(&mut self, all: &[RefusalCount]) -> io::Result<bool> {
        let mut length = self.file.metadata()?.len();
        if length >= self.rotation.file_bytes {
            // Truncation releases the space beyond the end, so that the next file can take it.
            self.file.set_len(length)?;
            self.rotation.rotate(&self.path)?;
            *self = Self::open(&self.path, self.rotation)?;
            length = 0;
        }
        let before = self.previous;
        let mut text = Vec::new();
        for count in all {
            let line = serde_json::to_vec(&self.leaf(count))?;
            self.previous = leaf_hash(&line);
            text.extend_from_slice(&line);
            text.push(b'\n');
        }
        match self.file.write_all(&text) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                self.previous = before;
                self.file.set_len(length)?;
                return Ok(false);
            }
            written => written?,
        }
        self.file.sync_data()?;
        allocate_space(&self.file)?;
        Ok(true)
    }

    fn leaf(&self, count: &RefusalCount) -> Leaf {
        let plain = |c: char| if c.is_ascii_graphic() || c == ' ' { c } else { '?' };
        Leaf {
            version: 1,
            previous: self.previous.to_string(),
            at: utc_from_ms(count.last_ms),
            what: "refused".into(),
            listener: count.listener.into(),
            from: count.from.map_or_else(|| "others".into(), |from| from.to_string()),
            code: count.refusal.code.name().into(),
            note: count.refusal.note.chars().take(NOTE_MAX).map(plain).collect(),
            times: count.times,
        }
    }
}

/// Allocates [`SPARE_BYTES`] beyond the end of a file, if the disk has the space and supports the call.
fn allocate_space(file: &File) -> io::Result<()> {
    if let Err(error) = fallocate(file, FallocateFlags::KEEP_SIZE, file.metadata()?.len(), SPARE_BYTES) {
        tracing::debug!(event = "audit_space_not_allocated", %error);
    }
    Ok(())
}

/// Removes a torn line from the end of a file, and returns the hash of the last complete line.
fn recover(mut file: &File) -> io::Result<Option<Digest>> {
    let length = file.metadata()?.len();
    let mut tail = Vec::new();
    let mut begin = length;
    // The tail starts at two lines, because the last line may be torn. The tail grows if a power loss left
    // garbage after them.
    while begin > 0 && tail.iter().filter(|byte| **byte == b'\n').count() < 2 {
        begin = begin.saturating_sub((2 * LINE_MAX).max(tail.len()) as u64);
        file.seek(SeekFrom::Start(begin))?;
        tail.clear();
        file.read_to_end(&mut tail)?;
    }
    let complete = tail.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    if complete < tail.len() {
        file.set_len(begin + complete as u64)?;
        file.sync_all()?;
    }
    let lines = tail.get(..complete.saturating_sub(1)).unwrap_or_default();
    let last = lines.rsplit(|byte| *byte == b'\n').next().filter(|_| complete > 0);
    Ok(last.map(leaf_hash))
}

/// The limits on the disk space of a log.
#[derive(Clone, Copy, Debug)]
pub struct Rotation {
    /// The size in bytes at which a file is rotated. The last write may exceed this size.
    pub file_bytes: u64,
    /// The number of rotated files to keep. The minimum is one, because the hash chain continues from the
    /// newest rotated file.
    pub files_kept: u64,
}

impl Rotation {
    /// Gives the current file the next number, and deletes the oldest files.
    pub(super) fn rotate(self, path: &Path) -> io::Result<()> {
        let full = full_files(path)?;
        let next = full.last().map_or(1, |(number, _)| number.saturating_add(1));
        fs::rename(path, path.with_extension(next.to_string()))?;
        for (number, file) in full {
            if next - number >= self.files_kept {
                fs::remove_file(file)?;
            }
        }
        Ok(())
    }
}

/// Lists the rotated files with their numbers, oldest first.
pub(super) fn full_files(path: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut full = Vec::new();
    for entry in fs::read_dir(path.with_file_name("."))? {
        let file = entry?.path();
        let number = file.extension().and_then(|number| number.to_str()?.parse::<u64>().ok());
        if let Some(number) = number
            && file.file_stem() == path.file_name()
        {
            full.push((number, file));
        }
    }
    full.sort();
    Ok(full)
}
