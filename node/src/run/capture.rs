//! What peers said, kept in a file for whoever judges them afterwards.
//!
//! **Promise**: every message about agreement is in the file before it is looked at, and the system has it: a process that is killed
//! loses none but the one it was writing. Blocks and batches are not kept.
//!
//! ```text
//!   kind (1 byte) · length (4 bytes, big-endian) · the message          one after the other
//! ```

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use cybermesh_proto::peer::{Kind, Transport};

/// 1 GiB: some ten thousand views of four validators. Then nothing more is kept, and the log says so.
const BYTES_MAX: usize = 1024 * 1024 * 1024;

/// The file of one process.
pub(super) struct Capture {
    /// None once it is full or could not be written.
    file: Option<File>,
    remaining: usize,
}

impl Capture {
    /// Goes on with a file, or begins it.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self { file: Some(file), remaining: BYTES_MAX })
    }

    /// Keeps a message.
    pub(super) fn append(&mut self, kind: Kind, bytes: &[u8]) {
        let Some(file) = self.file.as_mut().filter(|_| kind.transport() != Transport::Payload) else {
            return;
        };
        // Longer ones were refused by the network.
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
        let record = [&[kind as u8], length.as_slice(), bytes].concat();
        let written = match self.remaining.checked_sub(record.len()) {
            Some(remaining) => file.write_all(&record).map(|()| self.remaining = remaining),
            None => Err(io::Error::from(io::ErrorKind::FileTooLarge)),
        };
        if let Err(error) = written {
            tracing::error!(event = "capture_ended", %error);
            self.file = None;
        }
    }
}
