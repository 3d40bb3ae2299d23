//! Takes batches from a log, and keeps the source's state file.
//!
//! The file holds the cursor, the log's bookmark and the time at which the open batch was first read. It is replaced
//! atomically before a batch is signed and after the batch is final. A process that is killed between the two writes
//! leaves a state from which the next process plans the same events.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cybermesh_ingest::source::Record;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::{Failure, files};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::dead_line::{self, DeadLine};
use super::file::{FileLog, existing};
use super::journal::Journal;
use super::lines::{Line, Log};
use crate::cursor::{Cursor, MappedRecord, Outcome, Plan, Position, first_batch};
use crate::{Mapping, Origin, StartAt};

/// Progress over filtered lines is saved once a second, because reading them again does no harm.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The log that a source follows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Input {
    /// The absolute path of a file.
    File(PathBuf),
    /// The matches for `journalctl`.
    Journal(Vec<String>),
}

/// The content of the state file.
#[derive(PartialEq, Serialize, Deserialize)]
struct State {
    input: Input,
    bookmark: Value,
    cursor: String,
    read_at_ms: u64,
}

/// Consecutive lines of one file.
pub(super) struct Lines {
    file: String,
    lines: Vec<Line>,
}

/// A log with its locked state file.
pub(super) struct Follower {
    pub(super) log: Box<dyn Log>,
    pub(super) cursor: Cursor,
    input: Input,
    /// The time at which the newest batch was first read. Events without a time or a year depend on it.
    read_at_ms: u64,
    path: PathBuf,
    saved: Option<(State, Instant)>,
    _lock: File,
}

impl Follower {
    /// Locks the state file, and opens the log. The starting point is on disk when the function returns.
    pub(super) fn open(input: Input, begin: StartAt, path: &Path, producer: Kid) -> Result<Self, Failure> {
        let lock_path = path.with_added_extension("lock");
        let lock = files::open_to_append(&lock_path).map_err(|error| Failure::file(&lock_path, &error))?;
        let remedy =
            "stop the other gateway; for two logs of one kind, give each a [[source]] in a file for --config";
        lock.try_lock().map_err(|error| Failure::lock(&lock_path, &error, remedy))?;
        let damaged = || {
            let what = format!("{} is not the state of a file or journal source", path.display());
            Failure::usage(
                what,
                "name the right file as `state`, or move this one away to start as `begin` specifies",
            )
        };
        // One process owns the state, so the cursor need not tell the mappings of two processes apart.
        let origin = Origin { producer, mapping: "-".into() };
        let mut cursor = Cursor::new(Position::default(), origin.clone());
        let (mut bookmark, mut read_at_ms) = (Value::Null, 0);
        if let Some(bytes) = existing(fs::read(path)).map_err(|error| Failure::file(path, &error))? {
            let state: State = serde_json::from_slice(&bytes).map_err(|_| damaged())?;
            cursor = Cursor::parse(&state.cursor).ok_or_else(damaged)?.with_origin(origin);
            if state.input == input {
                (bookmark, read_at_ms) = (state.bookmark, state.read_at_ms);
            } else {
                cursor.abandon();
            }
        }
        let log: Box<dyn Log> = match &input {
            Input::File(file) => {
                let marks = serde_json::from_value(bookmark).map_err(|_| damaged())?;
                let remedy = "name a log file that this user may read: join the file's group, or use sudo";
                let log = FileLog::open(file, marks, begin);
                Box::new(log.map_err(|error| Failure::file(file, &error).with_remedy(remedy))?)
            }
            Input::Journal(matches) => {
                let bookmark = serde_json::from_value(bookmark).map_err(|_| damaged())?;
                let remedy = "install systemd's journalctl, or name a log file";
                let journal = Journal::open(matches, bookmark, begin);
                Box::new(journal.map_err(|error| Failure::usage(error.to_string(), remedy))?)
            }
        };
        let mut follower =
            Self { log, cursor, input, read_at_ms, path: path.to_owned(), saved: None, _lock: lock };
        follower.save()?;
        Ok(follower)
    }

    /// Reads and maps the next batch. Returns `None` if no complete line waits.
    pub(super) fn read(
        &mut self,
        mapping: &Mapping,
        now_ms: u64,
    ) -> io::Result<Option<(Lines, Vec<MappedRecord>)>> {
        let open = self.cursor.open_until();
        let (file, mut lines) = self.log.read(open)?;
        let Some(first) = lines.first() else { return Ok(None) };
        if open.is_none_or(|open| open.0 != first.position.0) {
            self.cursor.abandon();
            self.read_at_ms = now_ms;
        }
        let mapped = first_batch(lines.iter().map(|line| map(line, mapping, self.read_at_ms)));
        if mapping.reader().is_some() {
            lines.iter_mut().for_each(|line| line.text.clear());
        }
        Ok(Some((Lines { file, lines }, mapped)))
    }

    /// Stores the plan's numbers. The caller may sign the events when the function returns.
    pub(super) fn reserve(&mut self, plan: &Plan) -> Result<(), Failure> {
        self.cursor = plan.before.clone();
        if plan.events.is_empty() { Ok(()) } else { self.save() }
    }

    /// Writes the dead letters, and moves beyond the finished lines.
    pub(super) fn finish(&mut self, Lines { file, lines }: &Lines, outcome: Outcome) -> Result<(), Failure> {
        let dead_line = |line: &Line| {
            let refusal = outcome.dead_letters.get(&line.position)?;
            Some(DeadLine::new(file, line, refusal, self.read_at_ms))
        };
        let dead_lines: Vec<_> = lines.iter().filter_map(dead_line).collect();
        if let Some(DeadLine { offset, reason, .. }) = dead_lines.first() {
            let [dlq, older] = dead_line::beside(&self.path);
            dead_line::append(&dlq, &older, &dead_lines).map_err(|error| Failure::file(&dlq, &error))?;
            let (dead_letters, dlq) = (dead_lines.len(), dlq.display());
            tracing::warn!(event = "gateway_dead_letters", dead_letters, file, offset, first = reason, %dlq);
        }
        let only_filtered = self.cursor.open_until().is_none() && dead_lines.is_empty();
        self.cursor = outcome.cursor;
        if outcome.finished > 0 {
            self.log.advance(self.cursor.after);
        }
        if only_filtered { self.save_if_due() } else { self.save() }
    }

    pub(super) fn save_if_due(&mut self) -> Result<(), Failure> {
        if self.saved.as_ref().is_some_and(|(_, at)| at.elapsed() < SAVE_INTERVAL) {
            Ok(())
        } else {
            self.save()
        }
    }

    fn save(&mut self) -> Result<(), Failure> {
        let failed = |error: serde_json::Error| Failure::file(&self.path, &error.into());
        let state = State {
            input: self.input.clone(),
            bookmark: self.log.bookmark().map_err(failed)?,
            cursor: self.cursor.to_string(),
            read_at_ms: self.read_at_ms,
        };
        if self.saved.as_ref().is_none_or(|(saved, _)| *saved != state) {
            self.log.sync();
            files::replace(&self.path, &serde_json::to_vec(&state).map_err(failed)?)?;
        }
        self.saved = Some((state, Instant::now()));
        Ok(())
    }
}

fn map(line: &Line, mapping: &Mapping, time_ms: u64) -> MappedRecord {
    let events = if line.is_cut {
        Err(Refusal::new(Code::EventTooLarge, format!("the line is longer than {} bytes", line.text.len())))
    } else if line.text.trim_ascii().is_empty() {
        Ok(Vec::new())
    } else if line.is_fragment {
        Err(Refusal::new(
            Code::EventMalformed,
            "the line is incomplete: it lacks its start or its line break",
        ))
    } else {
        mapping.events(&Record { value: Some(line.text.clone()), time_ms, ..Record::default() })
    };
    (line.position, events)
}
