//! The dead letters of a file or journal source: JSON lines in the state file's path with `.dlq` added.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use cybermesh_proto::Refusal;
use cybermesh_service::files;
use serde::{Deserialize, Serialize};

use super::lines::Line;
use crate::DirectSource;

/// A file that has reached 16 MiB replaces the previous one, `.dlq.1`, so a log in the wrong format cannot fill the disk.
const FILE_BYTES: u64 = 16 * 1024 * 1024;
/// A dead letter keeps 64 KiB of its line or Redis entry, the size of the largest event.
pub(crate) const DEAD_LETTER_BYTES_MAX: usize = 64 * 1024;
/// A dead letter keeps 1,024 characters of its reason, which may quote the record.
pub(crate) const REASON_CHARS_MAX: usize = 1024;

/// A line of a log that was refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeadLine {
    /// The file's path at the time of reading, or `journal`.
    pub file: String,
    /// The offset of the line's first byte, or the number of earlier journal entries.
    pub offset: u64,
    /// The name of the refusal's code.
    pub code: String,
    /// The reason for the refusal.
    pub reason: String,
    /// The time of reading, in ms since 1970.
    pub time_ms: u64,
    /// The start of the line, or nothing if the source encrypts. Invalid UTF-8 is replaced.
    pub line: String,
}

impl DeadLine {
    pub(super) fn new(file: &str, line: &Line, refusal: &Refusal, time_ms: u64) -> Self {
        Self {
            file: file.to_owned(),
            offset: line.offset,
            code: refusal.code.name().to_owned(),
            reason: refusal.note.chars().take(REASON_CHARS_MAX).collect(),
            time_ms,
            line: String::from_utf8_lossy(line.text.get(..DEAD_LETTER_BYTES_MAX).unwrap_or(&line.text))
                .into_owned(),
        }
    }
}

/// Returns the newer and the older file with the dead letters of a source. `folder` contains the settings.
#[must_use]
pub fn dead_line_files(source: &DirectSource, folder: &Path, default_key: &Path) -> [PathBuf; 2] {
    beside(&source.state_file(folder, default_key))
}

pub(super) fn beside(state: &Path) -> [PathBuf; 2] {
    ["dlq", "dlq.1"].map(|extension| state.with_added_extension(extension))
}

/// Appends dead letters, and syncs the file.
pub(super) fn append(path: &Path, older: &Path, dead_lines: &[DeadLine]) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|file| file.len() >= FILE_BYTES) {
        fs::rename(path, older)?;
    }
    let mut file = files::open_to_append(path)?;
    // A crash may have left half a line.
    let mut last = *b"\n";
    file.read_at(&mut last, file.metadata()?.len().saturating_sub(1))?;
    let mut bytes = if last == *b"\n" { Vec::new() } else { vec![b'\n'] };
    for dead_line in dead_lines {
        serde_json::to_writer(&mut bytes, dead_line)?;
        bytes.push(b'\n');
    }
    file.write_all(&bytes)?;
    file.sync_data()
}
