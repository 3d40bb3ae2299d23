//! Whether a log is whole.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use cybermesh_proto::Digest;
use cybermesh_proto::merkle::{Frontier, leaf_hash};

use super::log::{INITIAL_HASH, LINE_MAX, Leaf, full_files};

/// What a log holds.
pub(crate) struct CheckReport {
    /// Its newest lines, the oldest of them first.
    pub(crate) newest: Vec<Leaf>,
    pub(crate) lines: u64,
    /// The root of the tree over all lines.
    pub(crate) root: Digest,
    /// The first line that does not follow from the one before it, and why.
    pub(crate) broken: Option<(u64, String)>,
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

/// Reads a log from its first line on, and keeps so many of the newest. `previous` is the hash that the first line must name,
/// or `None` if older lines were deleted.
fn check(mut log: impl BufRead, mut previous: Option<Digest>, keep: usize) -> io::Result<CheckReport> {
    let mut tree = Frontier::default();
    let mut report = CheckReport { newest: Vec::new(), lines: 0, root: tree.root(), broken: None };
    let mut line = Vec::new();
    // One byte more than a line may have shows that it is too long.
    while log.by_ref().take(LINE_MAX as u64 + 1).read_until(b'\n', &mut line)? > 0 {
        let text = line.strip_suffix(b"\n");
        let found = match text.map(serde_json::from_slice::<Leaf>) {
            // It is being written, or never was to its end: the next start removes it.
            None if line.len() <= LINE_MAX => break,
            None => Err("it has no end".to_owned()),
            Some(Err(error)) => Err(error.to_string()),
            Some(Ok(leaf)) if previous.is_some_and(|hash| leaf.previous != hash.to_string()) => {
                Err("it names another line before it".to_owned())
            }
            Some(Ok(leaf)) => Ok(leaf),
        };
        match found {
            Ok(leaf) => report.newest.push(leaf),
            Err(why) => {
                report.broken = Some((report.lines + 1, why));
                break;
            }
        }
        let surplus = report.newest.len().saturating_sub(keep);
        report.newest.drain(..surplus);
        let text = text.unwrap_or_default();
        previous = Some(leaf_hash(text));
        tree.append(text);
        report.lines += 1;
        line.clear();
    }
    report.root = tree.root();
    Ok(report)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::Ipv4Addr;

    use cybermesh_proto::{Code, Refusal};

    use super::*;
    use crate::audit::log::{Log, RefusalCount, Rotation};

    const NEVER: Rotation = Rotation { file_bytes: u64::MAX, files_kept: 1 };

    /// A line of every note is as long as any may be, and no line breaks another.
    fn count(number: usize) -> RefusalCount {
        let refusal = Refusal::new(Code::AuthnDenyCertificate, "\u{7}\"\n".repeat(number));
        let from = Some(Ipv4Addr::LOCALHOST.into());
        RefusalCount { listener: "api.listen", from, refusal, times: u64::MAX, last_ms: 0 }
    }

    fn check_text(text: &[u8]) -> CheckReport {
        check(text, Some(INITIAL_HASH), 2).unwrap()
    }

    #[test]
    fn log_recovers_from_torn_line_and_detects_tampering() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        for number in 0..8 {
            Log::open(&path, NEVER).unwrap().add(&[count(number), count(1000)]).unwrap();
            let complete = fs::read(&path).unwrap();
            // A crash left a part of a line.
            let part =
                complete.get(..number * 40).unwrap_or(&complete).split(|byte| *byte == b'\n').next().unwrap();
            fs::write(&path, [complete.as_slice(), part].concat()).unwrap();
        }
        fs::write(&path, [&fs::read(&path).unwrap(), &b"{\"version\":1"[..]].concat()).unwrap();
        assert!(
            check_text(&fs::read(&path).unwrap()).broken.is_none(),
            "a line that is being written is no change"
        );
        drop(Log::open(&path, NEVER).unwrap());
        let text = fs::read(&path).unwrap();
        let complete = check_text(&text);
        assert!(complete.broken.is_none() && complete.lines == 16 && complete.newest.len() == 2);

        let lines: Vec<_> = text.split_inclusive(|byte| *byte == b'\n').collect();
        let without = |removed: usize| {
            let rest = lines.iter().enumerate().filter(|(index, _)| *index != removed);
            rest.flat_map(|(_, line)| line.to_vec()).collect::<Vec<_>>()
        };
        for removed in 0..15 {
            assert_eq!(check_text(&without(removed)).broken.unwrap().0, removed as u64 + 1);
        }
        let mut changed = text.clone();
        *changed.iter_mut().find(|byte| **byte == b'6').unwrap() = b'7';
        assert!(check_text(&changed).broken.is_some());
        // Nothing follows the last line: whoever has the root of before finds out.
        let shorter = check_text(&without(15));
        assert!(shorter.broken.is_none() && shorter.root != complete.root);
    }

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
