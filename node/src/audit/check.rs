//! Verifies the hash chain of the audit log across all its files.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use cybermesh_proto::Digest;
use cybermesh_proto::merkle::{Frontier, leaf_hash};

use super::log::{INITIAL_HASH, LINE_MAX, Leaf, full_files};

/// The result of verifying a log.
pub(crate) struct CheckReport {
    /// The newest lines in chronological order.
    pub(crate) newest: Vec<Leaf>,
    pub(crate) lines: u64,
    /// The Merkle root over all verified lines.
    pub(crate) root: Digest,
    /// The number of the first invalid line, and the reason.
    pub(crate) broken: Option<(u64, String)>,
}

/// Verifies all files of a log as one chain. The report includes the newest `keep` lines.
pub(crate) fn check_files(path: &Path, keep: usize) -> io::Result<CheckReport> {
    let full = full_files(path)?;
    let mut log: Box<dyn Read> = match File::open(path) {
        // A crash or a full disk stopped the node after the rename, before it created the new file.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !full.is_empty() => Box::new(io::empty()),
        file => Box::new(file?),
    };
    for (_, file) in full.iter().rev() {
        log = Box::new(File::open(file)?.chain(log));
    }
    if full_files(path)? != full {
        return Err(io::Error::other("the node rotated the log during the check; try again"));
    }
    let pruned = full.first().is_some_and(|(number, _)| *number > 1);
    check(BufReader::new(log), if pruned { None } else { Some(INITIAL_HASH) }, keep)
}

/// Verifies a log from its first line and collects the newest `keep` lines. `previous` is the hash that the
/// first line must reference, or `None` if older lines were deleted.
fn check(mut log: impl BufRead, mut previous: Option<Digest>, keep: usize) -> io::Result<CheckReport> {
    let mut tree = Frontier::default();
    let mut report = CheckReport { newest: Vec::new(), lines: 0, root: tree.root(), broken: None };
    let mut line = Vec::new();
    // Reading one byte beyond the limit detects an oversized line.
    while log.by_ref().take(LINE_MAX as u64 + 1).read_until(b'\n', &mut line)? > 0 {
        let text = line.strip_suffix(b"\n");
        let found = match text.map(serde_json::from_slice::<Leaf>) {
            // The last line is still being written, or a crash tore it and the next start removes it.
            None if line.len() <= LINE_MAX => break,
            None => Err("the line is too long".to_owned()),
            Some(Err(error)) => Err(error.to_string()),
            Some(Ok(leaf)) if previous.is_some_and(|hash| leaf.previous != hash.to_string()) => {
                Err("the `previous` hash does not match the preceding line".to_owned())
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

    /// Returns a count whose note tests the length limit and contains characters that could break a line.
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
            // The appended partial line simulates a crash during a write.
            let part =
                complete.get(..number * 40).unwrap_or(&complete).split(|byte| *byte == b'\n').next().unwrap();
            fs::write(&path, [complete.as_slice(), part].concat()).unwrap();
        }
        fs::write(&path, [&fs::read(&path).unwrap(), &b"{\"version\":1"[..]].concat()).unwrap();
        assert!(
            check_text(&fs::read(&path).unwrap()).broken.is_none(),
            "an unfinished last line does not count as tampering"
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
        // Removing the last line keeps the chain valid, so only a saved root reveals the truncation.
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
