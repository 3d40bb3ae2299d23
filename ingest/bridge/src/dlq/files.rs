//! Retries the dead letters of files. The command itself delivers those of a sink, and asks the
//! gateway for the others.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use cybermesh_forward::{SinkFiles, Timing, retry_dead_letters, setup};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};
use cybermesh_stores::dead_file::{DeadFile, DeadLetter, LetterStage};

/// The command looks for the gateway's results twice a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The name and the explanation of a reason why dead letters stay.
pub type Reason = (&'static str, &'static str);
pub(super) const KEPT: Reason = (
    "kept",
    "the record was refused again; `dlq list` shows the reason",
);
pub(super) const REQUESTED: Reason = (
    "requested",
    "the gateway continues as soon as it runs and reaches the nodes",
);
const INCOMPLETE: Reason = (
    "without record",
    "the record was too large or cut, or its source encrypts; take it from the source",
);
const UNCONFIRMED: Reason = (
    "unconfirmed",
    "the source may have read the record again; if it gave no event, pass --unconfirmed",
);

/// The options for a retry of the dead letters of files.
pub struct FileRetry<'a> {
    /// The forwarder's configuration file, which the dead letters of a sink need.
    pub sinks: Option<&'a Path>,
    /// Opens the keys of a sink.
    pub open_keys: &'a dyn setup::OpenKeys,
    /// Whether to retry records that a gateway refused just before it stopped.
    pub unconfirmed: bool,
    /// The time to wait for a gateway.
    pub within: Duration,
}

impl FileRetry<'_> {
    /// Retries the dead letters with these IDs, and returns the reason for each that stays.
    pub(super) fn retry(
        &self,
        file: &DeadFile,
        ids: &BTreeSet<String>,
    ) -> Result<Vec<Reason>, Failure> {
        if file.read()?.iter().any(|letter| letter.input.is_none()) {
            self.deliver(file.path(), ids)?;
        } else {
            self.request(file, ids)?;
        }

        let begun = Instant::now();
        loop {
            let left: Vec<_> = file
                .read()?
                .iter()
                .filter(|letter| ids.contains(&letter.id))
                .map(reason)
                .collect();
            if !left.contains(&REQUESTED) || begun.elapsed() >= self.within {
                return Ok(left);
            }
            park_timeout(POLL_INTERVAL);
        }
    }

    fn request(&self, file: &DeadFile, ids: &BTreeSet<String>) -> Result<(), Failure> {
        file.retain(|letter| {
            let is_forced = self.unconfirmed && letter.stage() == Some(LetterStage::Unconfirmed);
            if ids.contains(&letter.id) && (is_forced || letter.stage() == Some(LetterStage::Open))
            {
                letter.set_stage(LetterStage::Requested);
            }
            true
        })?;
        files::replace(&file.request_path(), &[])
    }

    fn deliver(&self, path: &Path, ids: &BTreeSet<String>) -> Result<(), Failure> {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let Some(config) = self.sinks else {
            let what = format!("no route is known for the sink {name}");
            return Err(Failure::usage(what, "pass the forwarder's file as --sinks"));
        };

        let files = SinkFiles::new(&path.with_file_name(""), &name);
        let (route, mut sink) = setup::routed_sink(config, &name, &files, self.open_keys)?;
        block_on(retry_dead_letters(
            &files.dead(),
            ids,
            &route,
            &mut sink,
            Timing::RECORDS,
        ))
    }
}

fn reason(letter: &DeadLetter) -> Reason {
    match letter.stage() {
        Some(LetterStage::Incomplete) => INCOMPLETE,
        Some(LetterStage::Unconfirmed) => UNCONFIRMED,
        Some(LetterStage::Requested) => REQUESTED,
        Some(LetterStage::Open) | None => KEPT,
    }
}
