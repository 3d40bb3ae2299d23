//! Reads systemd's journal through `journalctl`, from a saved journal cursor.
//!
//! `--follow` shows only the present boot, so a first process reads up to the journal's end without
//! it. `--merge` would also show all boots, but adds the journals of other machines.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use cybermesh_service::time::now_ms;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::lines::{Line, Log};
use crate::StartAt;
use crate::cursor::Location;

/// An entry has at most 128 KiB, twice an event, so a full queue takes at most 64 MiB.
const ENTRY_BYTES_MAX: u64 = 128 * 1024;
/// The queue from `journalctl` and one read each have at most 512 entries, enough for two
/// batches.
const ENTRIES_MAX: usize = 512;

/// The progress in the journal.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Bookmark {
    /// The time at which the source starts while it has finished no entry.
    since_ms: u64,
    /// The journal's cursor of the last finished entry.
    cursor: Option<String>,
    /// The number of entries up to that one. The numbers serve as positions, because journal
    /// cursors have no order.
    entries: u64,
}

/// A running `journalctl`.
struct Process {
    child: Child,
    output: Receiver<Line>,
    /// The number of the last entry received.
    entries: u64,
    /// The cursor of the finished entry with which the output begins.
    repeated: Option<String>,
    /// Whether an earlier process has shown that entry, which may belong to another boot.
    has_found_bookmark: bool,
    is_following: bool,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            tracing::warn!(event = "gateway_journalctl_left", %error);
        }
    }
}

/// The reader of the entries that match.
pub(super) struct Journal {
    matches: Vec<String>,
    bookmark: Bookmark,
    process: Option<Process>,
    /// The unfinished entries with their cursors. An overlong entry has none.
    unfinished: VecDeque<(Location, Option<String>)>,
}

impl Journal {
    /// Continues at the bookmark, or else starts as `begin` specifies.
    pub(super) fn open(
        matches: &[String],
        bookmark: Option<Bookmark>,
        begin: StartAt,
    ) -> io::Result<Self> {
        let since_ms = if begin == StartAt::Newest {
            now_ms()
        } else {
            0
        };
        let bookmark = bookmark.unwrap_or(Bookmark {
            since_ms,
            cursor: None,
            entries: 0,
        });
        let process = Some(start(matches, &bookmark, false)?);
        Ok(Self {
            matches: matches.to_vec(),
            bookmark,
            process,
            unfinished: VecDeque::new(),
        })
    }
}

/// Returns the command that prints all matching entries.
pub(crate) fn journalctl(matches: &[String]) -> Command {
    let mut command = Command::new("journalctl");
    // Without `--all`, a field beyond 4 KiB has no value, so a long user name would hide its entry.
    command
        .args(["--no-tail", "--all", "--output=json"])
        .args(matches);
    command
}

fn start(matches: &[String], bookmark: &Bookmark, is_following: bool) -> io::Result<Process> {
    // `--after-cursor` would hide that the entry is gone, and some versions then skip the next one.
    let from = match &bookmark.cursor {
        Some(cursor) => format!("--cursor={cursor}"),
        None => format!(
            "--since=@{}.{:03}",
            bookmark.since_ms / 1000,
            bookmark.since_ms % 1000
        ),
    };
    let mut command = journalctl(matches);
    command.args(is_following.then_some("--follow")).arg(from);
    let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child =
        spawned.map_err(|error| io::Error::other(format!("cannot run journalctl: {error}")))?;

    let mut input = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let (lines, output) = sync_channel(ENTRIES_MAX);
    std::thread::Builder::new()
        .name("journalctl".into())
        .spawn(move || {
            while let Ok(Some(line)) = Line::read(&mut input, Location::default(), ENTRY_BYTES_MAX)
                && lines.send(line).is_ok()
            {}
        })?;

    let Bookmark {
        entries,
        cursor: repeated,
        ..
    } = bookmark.clone();
    Ok(Process {
        child,
        output,
        entries,
        repeated,
        has_found_bookmark: false,
        is_following,
    })
}

/// Returns whether this user can read an entry that matches, or any entry of root. Without a
/// readable journal, `--follow` waits silently.
fn has_entry(matches: &[String]) -> io::Result<bool> {
    let mut command = Command::new("journalctl");
    command
        .args(["--lines=1", "--quiet", "--output=json"])
        .args(matches);
    // `+` is valid only after a match of a field.
    if matches
        .iter()
        .any(|word| word.contains('=') && !word.starts_with('-'))
    {
        command.args(["+", "_UID=0"]);
    }
    Ok(!command.output()?.stdout.is_empty())
}

/// Sorts the fields of an entry, and returns its cursor. Each run of `journalctl` prints the fields
/// in another order, which would give the entry another event.
fn normalize(text: &mut Vec<u8>) -> Option<String> {
    let fields: BTreeMap<String, Value> = serde_json::from_slice(text).ok()?;
    *text = serde_json::to_vec(&fields).ok()?;
    fields.get("__CURSOR")?.as_str().map(str::to_owned)
}

impl Log for Journal {
    fn read(
        &mut self,
        _: Option<Location>,
        _: Option<Location>,
    ) -> io::Result<(String, Vec<Line>)> {
        let mut process = match self.process.take() {
            Some(process) => process,
            None => start(&self.matches, &self.bookmark, false)?,
        };

        let mut lines = Vec::new();
        while lines.len() < ENTRIES_MAX {
            let mut line = match process.output.try_recv() {
                Ok(line) => line,
                Err(TryRecvError::Empty) => break,
                // The next process begins at the bookmark, which must first pass the unfinished
                // entries.
                Err(TryRecvError::Disconnected) if !self.unfinished.is_empty() => break,
                Err(TryRecvError::Disconnected) => {
                    if !process.is_following
                        && process.child.wait()?.success()
                        && has_entry(&self.matches)?
                    {
                        let has_found_bookmark = process.repeated.is_none();
                        process = start(&self.matches, &self.bookmark, true)?;
                        process.has_found_bookmark = has_found_bookmark;
                        break;
                    }
                    return Err(io::Error::other(
                        "journalctl has ended or shows no entry; check the matches, and that this user is in the group systemd-journal",
                    ));
                }
            };

            let cursor = normalize(&mut line.text);
            match process.repeated.take() {
                Some(repeated) if cursor.as_ref() == Some(&repeated) => continue,
                Some(_) if !process.has_found_bookmark => tracing::warn!(
                    event = "gateway_lines_lost",
                    file = "journal",
                    note =
                        "the journal has deleted the last finished entry, and perhaps later ones"
                ),
                _ => {}
            }

            line.offset = process.entries;
            process.entries = process.entries.saturating_add(1);
            line.position = Location(0, process.entries);
            self.unfinished.push_back((line.position, cursor));
            lines.push(line);
        }

        self.process = Some(process);
        Ok(("journal".into(), lines))
    }

    fn is_full(&self, lines: &[Line]) -> bool {
        lines.len() >= ENTRIES_MAX || !self.is_present()
    }

    fn is_present(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.is_following)
    }

    fn advance(&mut self, to: Location) {
        let finished = self
            .unfinished
            .partition_point(|(position, _)| *position <= to);
        if let Some((position, cursor)) = self
            .unfinished
            .drain(..finished)
            .rfind(|(_, cursor)| cursor.is_some())
        {
            self.bookmark.entries = position.1;
            self.bookmark.cursor = cursor;
        }
    }

    fn bookmark(&self) -> serde_json::Result<Value> {
        serde_json::to_value(&self.bookmark)
    }
}
