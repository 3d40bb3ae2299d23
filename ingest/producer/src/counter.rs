//! The file with the next sequence number of one key and stream.
//!
//! The file has one line of fixed length, `KID STREAM NEXT`. The line lies within one disk sector,
//! so a crash leaves the old or the new number. A lock keeps a second signer out.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use cybermesh_proto::Kid;
use cybermesh_service::{Failure, files};

/// The function reads at most 512 bytes, one sector, which is more than a valid line has.
const FILE_BYTES_MAX: u64 = 512;

/// An open and locked counter file.
pub struct Counter {
    path: PathBuf,
    file: File,
    kid: Kid,
    /// The stream that the file counts for.
    pub stream: u32,
    /// The lowest number that no event has.
    pub next_seq: u64,
}

impl Counter {
    /// Returns the path of the key file with `.STREAM.seq` added.
    pub fn default_path(key_file: &Path, stream: u32) -> PathBuf {
        key_file.with_added_extension(format!("{stream}.seq"))
    }

    /// Writes a new file, and fails if the file exists.
    pub fn create(path: &Path, kid: Kid, stream: u32, next_seq: u64) -> Result<(), Failure> {
        files::create_private(path, line(kid, stream, next_seq).as_bytes())
    }

    /// Opens the file. The function refuses a file that is in use, is damaged, or counts for
    /// another key or stream.
    pub fn open(path: &Path, kid: Kid, stream: u32) -> Result<Self, Failure> {
        let file = files::open_no_link(path, File::options().read(true).write(true))
            .map_err(|error| Failure::file(path, &error))?;
        let remedy = "stop the other gateway, or give the source another `number`";
        file.try_lock()
            .map_err(|error| Failure::lock(path, &error, remedy))?;

        let mut text = String::new();
        (&file)
            .take(FILE_BYTES_MAX)
            .read_to_string(&mut text)
            .map_err(|error| Failure::file(path, &error))?;
        let Some(next_seq) = parse_line(&text, kid, stream) else {
            let what = format!(
                "{} is not the counter of this key and stream {stream}",
                path.display()
            );
            let remedy =
                "name the right file as the `counter` of the source, or move a damaged file away";
            return Err(Failure::usage(what, remedy));
        };
        Ok(Self {
            path: path.to_owned(),
            file,
            kid,
            stream,
            next_seq,
        })
    }

    /// Marks all numbers below `next_seq` as used. The mark is on disk when the function returns.
    pub fn advance_to(&mut self, next_seq: u64) -> Result<(), Failure> {
        let written = self
            .file
            .write_all_at(line(self.kid, self.stream, next_seq).as_bytes(), 0);
        written
            .and_then(|()| self.file.sync_data())
            .map_err(|error| Failure::file(&self.path, &error))?;
        self.next_seq = next_seq;
        Ok(())
    }
}

fn line(kid: Kid, stream: u32, next_seq: u64) -> String {
    format!("{kid} {stream} {next_seq:020}\n")
}

/// Returns the next sequence number, if the text is a line of this key and stream.
fn parse_line(text: &str, kid: Kid, stream: u32) -> Option<u64> {
    let last_word = text.trim_end().rsplit(' ').next()?;
    let next_seq = last_word.parse().ok()?;

    // Writing the line again checks the key, the stream and the fixed length at once.
    if text == line(kid, stream, next_seq) {
        Some(next_seq)
    } else {
        None
    }
}
