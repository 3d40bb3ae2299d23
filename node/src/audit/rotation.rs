//! The files of the log: the current one, and full ones with a growing number behind the same name.
//!
//! A rotation is one rename. The first line of a new file names the last line of the file before it, also after a crash.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use super::INITIAL_HASH;
use super::check::{CheckReport, check};

/// Bounds the disk space of a log.
#[derive(Clone, Copy, Debug)]
pub struct Rotation {
    /// A file of so many bytes is full. The last write may exceed this size.
    pub file_bytes: u64,
    /// So many full files are kept: at least one, because the chain of hashes continues from it.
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

/// Lists the full files with their numbers, the oldest first.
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

/// Checks all files of a log as one chain, and keeps so many of the newest lines.
pub(crate) fn check_files(path: &Path, keep: usize) -> io::Result<CheckReport> {
    let full = full_files(path)?;
    let mut log: Box<dyn Read> = match File::open(path) {
        // A crash or a full disk ended the node between the rename and the new file.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !full.is_empty() => Box::new(io::empty()),
        file => Box::new(file?),
    };
    for (_, file) in full.iter().rev() {
        log = Box::new(File::open(file)?.chain(log));
    }
    if full_files(path)? != full {
        return Err(io::Error::other("the node began a new file meanwhile; try again"));
    }
    let pruned = full.first().is_some_and(|(number, _)| *number > 1);
    check(BufReader::new(log), if pruned { None } else { Some(INITIAL_HASH) }, keep)
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::{Code, Refusal};

    use super::super::{Log, RefusalCount};
    use super::*;

    #[test]
    fn rotation_bounds_the_files_and_keeps_the_chain_across_a_crash() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let rotation = Rotation { file_bytes: 1, files_kept: 3 };
        let count = |times| {
            let refusal = Refusal::new(Code::AuthnDenyTls, "");
            [RefusalCount { listener: "api.listen", from: None, refusal, times, last_ms: 0 }]
        };
        let mut log = Log::open(&path, rotation).unwrap();
        for times in 1..=11 {
            log.add(&count(times)).unwrap();
            assert!(check_files(&path, 0).unwrap().broken.is_none());
        }
        // The node dies between the rename and the first line of the new file.
        rotation.rotate(&path).unwrap();
        assert_eq!(check_files(&path, 0).unwrap().lines, 3);
        Log::open(&path, rotation).unwrap().add(&count(12)).unwrap();
        let report = check_files(&path, 20).unwrap();
        assert!(report.broken.is_none());
        assert_eq!(report.newest.iter().map(|leaf| leaf.times).collect::<Vec<_>>(), [9, 10, 11, 12]);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 4);

        fs::remove_file(path.with_extension("10")).unwrap();
        assert_eq!(check_files(&path, 0).unwrap().broken.unwrap().0, 2);
    }
}
