//! Whether a log is whole.

use std::io::{self, BufRead, Read as _};

use cybermesh_proto::Digest;
use cybermesh_proto::merkle::{Frontier, leaf_hash};

use super::Leaf;
use super::log::LINE_MAX;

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

/// Reads a log from its first line on, and keeps so many of the newest. `previous` is the hash that the first line must name,
/// or `None` if older lines were deleted.
pub(super) fn check(
    mut log: impl BufRead,
    mut previous: Option<Digest>,
    keep: usize,
) -> io::Result<CheckReport> {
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

    use super::super::{INITIAL_HASH, Log, RefusalCount, Rotation};
    use super::*;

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
}
