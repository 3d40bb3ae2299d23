//! The stream that one copy of a client's directory has to itself, so that two signers never share
//! a number.
//!
//! The file `KEY.stream` has the stream, its next number, and the file's own inode and time of
//! birth. A copied or restored file names another file than itself, so its owner draws a new
//! stream. Only a snapshot of the whole file system escapes that test.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use cybermesh_service::files;

/// Drawn streams lie from 2^31 to below 3 * 2^30: above those of the SDK and gateways, and below
/// the reserved ones.
const FIRST_STREAM: u32 = 1 << 31;
/// The file has four numbers.
const FILE_BYTES_MAX: u64 = 128;

/// A stream, which other processes wait for while this value lives.
pub struct OwnStream {
    path: PathBuf,
    _lock: File,
    /// The stream's number.
    pub stream: u32,
    /// The lowest number that no event has.
    pub next_seq: u64,
}

impl OwnStream {
    /// Waits for the stream of a key file.
    pub fn lock(key_file: &Path) -> io::Result<Self> {
        let lock = File::open(key_file)?;
        lock.lock()?;

        let path = key_file.with_added_extension("stream");
        // A container gets its own copy of an image's file when it opens the file for writing.
        let stored = match files::open_no_link(&path, File::options().read(true).write(true)) {
            Ok(file) => read(&file)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };

        // A new stream has 30 random bits, and begins at the number 1.
        let random = getrandom::u32().map_err(io::Error::other)?;
        let drawn = FIRST_STREAM | (random >> 2);
        let (stream, next_seq) = stored.unwrap_or((drawn, 1));
        Ok(Self {
            path,
            _lock: lock,
            stream,
            next_seq,
        })
    }

    /// Marks all numbers below `next_seq` as used, on disk, and releases the stream.
    pub fn save(self) -> io::Result<()> {
        let temporary = self.path.with_added_extension("new");
        // Only a crash leaves this file behind. If it cannot be removed, opening it fails below.
        drop(fs::remove_file(&temporary));
        let mut file = files::open_private(&temporary)?;
        file.write_all(line(&file, self.stream, self.next_seq)?.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &self.path)?;
        files::sync_directory_of(&self.path)
    }
}

/// Returns the stream and its next number, or `None` if the file is damaged, copied or linked.
fn read(file: &File) -> io::Result<Option<(u32, u64)>> {
    let mut text = String::new();
    file.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    let mut words = text.split(' ');
    let (Some(Ok(stream)), Some(Ok(next_seq))) =
        (words.next().map(str::parse), words.next().map(str::parse))
    else {
        return Ok(None);
    };

    // A copy has another inode or time of birth than its text names. A hard link has the same, but
    // lets a second directory use the stream.
    if text != line(file, stream, next_seq)? || file.metadata()?.nlink() != 1 {
        return Ok(None);
    }
    Ok(Some((stream, next_seq)))
}

fn line(file: &File, stream: u32, next_seq: u64) -> io::Result<String> {
    let metadata = file.metadata()?;
    // Not every file system records the time of birth.
    let born = match metadata.created() {
        Ok(time) => time.duration_since(UNIX_EPOCH).unwrap_or_default(),
        Err(_) => Duration::ZERO,
    };
    Ok(format!(
        "{stream} {next_seq} {} {}\n",
        metadata.ino(),
        born.as_nanos()
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    struct Taken {
        stream: u32,
        seq: u64,
    }

    /// Takes the next number of a key file, as a signer does.
    fn take(key: &Path) -> Taken {
        fs::write(key, "").unwrap();
        let mut locked = OwnStream::lock(key).unwrap();
        let taken = Taken {
            stream: locked.stream,
            seq: locked.next_seq,
        };
        locked.next_seq += 1;
        locked.save().unwrap();
        taken
    }

    #[test]
    fn concurrent_signers_share_the_stream_but_no_number() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("a");
        let Taken { stream, seq } = take(&key);
        assert_eq!(seq, 1);

        let taken: BTreeSet<_> = std::thread::scope(|scope| {
            let signers: Vec<_> = (0..16).map(|_| scope.spawn(|| take(&key))).collect();
            signers
                .into_iter()
                .map(|signer| signer.join().unwrap())
                .collect()
        });
        assert_eq!(taken, (2..=17).map(|seq| Taken { stream, seq }).collect());
    }

    #[test]
    fn copied_file_gives_a_new_stream() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let original = take(&directory.join("a"));

        fs::copy(directory.join("a.stream"), directory.join("copy.stream")).unwrap();
        assert_ne!(take(&directory.join("copy")).stream, original.stream);
    }

    #[test]
    fn linked_file_gives_a_new_stream_and_leaves_the_old_one_to_the_last_name() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let original = take(&directory.join("a"));

        fs::hard_link(directory.join("a.stream"), directory.join("link.stream")).unwrap();
        assert_ne!(take(&directory.join("link")).stream, original.stream);

        // Saving has replaced the link, so the original is alone again.
        assert_eq!(
            take(&directory.join("a")),
            Taken {
                stream: original.stream,
                seq: 2
            }
        );
    }

    #[test]
    fn restored_file_gives_a_new_stream() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("a");
        let file = directory.path().join("a.stream");
        let original = take(&key);
        let backup = fs::read(&file).unwrap();
        assert_eq!(
            take(&key),
            Taken {
                stream: original.stream,
                seq: 2
            }
        );

        fs::write(&file, backup).unwrap();
        assert_ne!(take(&key).stream, original.stream);
    }

    #[test]
    fn lost_file_gives_a_new_stream() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("a");
        let original = take(&key);

        fs::remove_file(directory.path().join("a.stream")).unwrap();
        assert_ne!(take(&key).stream, original.stream);
    }
}
