//! Reads the lines of a log, and keeps the source's state file.
//!
//! The file holds the cursor and the log's bookmark. It is replaced atomically before a batch is
//! signed and after batches are final. A process that is killed between two writes leaves a state
//! from which the next process makes the same events.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cybermesh_client::Backoff;
use cybermesh_kafka::source::Record;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::file::{FileLog, existing};
use super::journal::Journal;
use super::lines::{Line, Log};
use crate::StartAt;
use crate::cursor::{Cursor, Location, StreamOrigin};
use crate::delivery::Feed;
use crate::window::{Finished, WindowItem};

/// While a batch waits for the nodes, the source looks for rotations every 250 ms.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The source warns when a batch has waited 3 s for the nodes, which usually take a fraction of a
/// second.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// The source repeats the warning after each rotation, and otherwise once a minute.
const WARN_AGAIN_AFTER: Duration = Duration::from_secs(60);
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
}

/// A log with its locked state file.
pub(super) struct Follower {
    pub(super) log: Box<dyn Log>,
    /// The reason why the last read hasn't found the log.
    pub(super) unreadable: Option<String>,
    /// The time of the last read that reached the log's end.
    caught_up_ms: u64,
    source: String,
    input: Input,
    /// The name of the file with the unfinished lines.
    file: String,
    backoff: Backoff,
    watched_at: Instant,
    /// The time of the last warning, and the number of unread rotated files at that time.
    warned: Option<(Instant, Option<usize>)>,
    path: PathBuf,
    saved: Option<(State, Instant)>,
    _lock: File,
}

impl Follower {
    /// Locks the state file, and opens the log. The starting point is on disk when the function
    /// returns.
    pub(super) fn open(
        source: &str,
        input: Input,
        begin: StartAt,
        path: &Path,
        producer: Kid,
    ) -> Result<(Self, Cursor), Failure> {
        let lock_path = path.with_added_extension("lock");
        let lock =
            files::open_to_append(&lock_path).map_err(|error| Failure::file(&lock_path, &error))?;
        let remedy = "stop the other gateway; for two logs of one kind, give each a [[source]] in a file for --config";
        lock.try_lock()
            .map_err(|error| Failure::lock(&lock_path, &error, remedy))?;

        let damaged = || {
            let what = format!(
                "{} is not the state of a file or journal source",
                path.display()
            );
            Failure::usage(
                what,
                "name the right file as `state`, or move this one away to start as `begin` specifies",
            )
        };

        // One process owns the state, so the cursor need not tell the mappings of two processes
        // apart.
        let origin = StreamOrigin {
            producer,
            mapping: "-".into(),
        };
        let mut cursor = Cursor::new(Location::default(), origin.clone());
        let mut bookmark = Value::Null;
        if let Some(bytes) =
            existing(fs::read(path)).map_err(|error| Failure::file(path, &error))?
        {
            let state: State = serde_json::from_slice(&bytes).map_err(|_| damaged())?;
            cursor = Cursor::parse(&state.cursor)
                .ok_or_else(damaged)?
                .with_origin(origin);
            if state.input == input {
                bookmark = state.bookmark;
            } else {
                cursor.abandon();
            }
        }

        let log: Box<dyn Log> = match &input {
            Input::File(file) => {
                let marks = serde_json::from_value(bookmark).map_err(|_| damaged())?;
                let remedy =
                    "name a log file that this user may read: join the file's group, or use sudo";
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

        let mut follower = Self {
            log,
            unreadable: None,
            caught_up_ms: now_ms(),
            source: source.to_owned(),
            input,
            file: String::new(),
            backoff: Backoff::default(),
            watched_at: Instant::now(),
            warned: None,
            path: path.to_owned(),
            saved: None,
            _lock: lock,
        };
        follower.save(&cursor)?;
        Ok((follower, cursor))
    }

    pub(super) fn save_if_due(&mut self, cursor: &Cursor) -> Result<(), Failure> {
        let is_recent = self
            .saved
            .as_ref()
            .is_some_and(|(_, at)| at.elapsed() < SAVE_INTERVAL);
        if is_recent { Ok(()) } else { self.save(cursor) }
    }

    fn save(&mut self, cursor: &Cursor) -> Result<(), Failure> {
        let failed = |error: serde_json::Error| Failure::file(&self.path, &error.into());
        let state = State {
            input: self.input.clone(),
            bookmark: self.log.bookmark().map_err(failed)?,
            cursor: cursor.to_string(),
        };
        if self.saved.as_ref().is_none_or(|(saved, _)| *saved != state) {
            self.log.sync();
            files::replace(&self.path, &serde_json::to_vec(&state).map_err(failed)?)?;
        }
        self.saved = Some((state, Instant::now()));
        Ok(())
    }
}

impl Feed for Follower {
    type Error = Failure;

    async fn read(
        &mut self,
        cursor: &mut Cursor,
        newest: Option<Location>,
    ) -> Result<Vec<WindowItem>, Failure> {
        let open = cursor.open_until();
        let read = self.log.read(open, newest);
        self.unreadable = match (&read, &self.input) {
            (Ok(_), _) if self.log.is_present() => None,
            (Ok(_), Input::File(path)) => Some(format!("{} does not exist", path.display())),
            // journalctl starts again after each error, which must not hide that error.
            (Ok(_), Input::Journal(_)) => self
                .unreadable
                .take()
                .or(Some("journalctl is starting".into())),
            (Err(error), _) => Some(format!("{}: {error}", self.source)),
        };
        let (file, lines) = match read {
            Ok(read) => read,
            Err(error) => {
                tracing::warn!(event = "gateway_retry", source = self.source.as_str(), %error);
                self.backoff.wait().await;
                return Ok(Vec::new());
            }
        };

        let arrived_ms = self.caught_up_ms;
        if !self.log.is_full(&lines) {
            self.caught_up_ms = now_ms();
        }
        let Some(first) = lines.first() else {
            return Ok(Vec::new());
        };

        self.file = file;
        self.backoff = Backoff::default();
        if open.is_some_and(|open| open.0 != first.position.0) {
            cursor.abandon();
        }
        let now_ms = now_ms();
        Ok(lines
            .into_iter()
            .map(|line| WindowItem {
                arrived_ms,
                ..item(cursor.read_at_ms(line.position).unwrap_or(now_ms), line)
            })
            .collect())
    }

    async fn reserve(&mut self, cursor: &Cursor) -> Result<(), Failure> {
        self.save(cursor)
    }

    async fn finish(&mut self, cursor: &Cursor, finished: &Finished) -> Result<(), Failure> {
        self.log.advance(cursor.after);
        self.warned = None;
        let only_filtered = finished
            .items
            .iter()
            .all(|item| item.events().is_empty() && item.refusal.is_none());
        if only_filtered {
            self.save_if_due(cursor)
        } else {
            self.save(cursor)
        }
    }

    fn place(&self, item: &WindowItem) -> String {
        format!("{}@{}", self.file, item.record.offset)
    }

    /// Opens each new file, so that no rotation takes its lines away.
    fn on_wait(&mut self, waited: Duration) {
        if self.watched_at.elapsed() < WATCH_INTERVAL {
            return;
        }
        self.watched_at = Instant::now();

        // The next read reports an error that lasts.
        let backlog = self.log.watch().ok().flatten();
        let rotated_files = backlog.map(|backlog| backlog.rotated_files);
        let is_due = self
            .warned
            .is_none_or(|(at, files)| files != rotated_files || at.elapsed() >= WARN_AGAIN_AFTER);
        if is_due && waited >= WARN_AFTER {
            self.warned = Some((Instant::now(), rotated_files));
            tracing::warn!(
                event = "gateway_behind",
                source = self.source.as_str(),
                unread_bytes = backlog.map(|backlog| backlog.bytes),
                rotated_files,
                note = "the log waits for the nodes or for a key; a rotation that deletes, compresses or truncates \
                        unread lines can lose them"
            );
        }
    }
}

fn item(time_ms: u64, line: Line) -> WindowItem {
    let mapped = if line.is_cut {
        let note = format!("the line is longer than {} bytes", line.text.len());
        Some(Err(Refusal::new(Code::EventTooLarge, note)))
    } else if line.text.trim_ascii().is_empty() {
        Some(Ok(Vec::new()))
    } else if line.is_fragment {
        let note = "the line is incomplete: it lacks its start or its line break";
        Some(Err(Refusal::new(Code::EventMalformed, note)))
    } else {
        None
    };

    let record = Record {
        offset: line.offset,
        value: Some(line.text),
        time_ms,
        ..Record::default()
    };
    WindowItem {
        mapped,
        is_partial: line.is_cut || line.is_fragment,
        ..WindowItem::new(line.position, record)
    }
}
