//! Retries the dead letters of files. The command itself delivers those of a sink, and asks the gateway for the others.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_forward::{SinkFiles, Timing, retry_dead_letters, setup};
use cybermesh_service::dead_file::{DeadFile, DeadLetter, Stage};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use crate::shared::passphrase::PassphraseFile;

/// The command looks for the gateway's results twice a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The name and the explanation of a reason why dead letters stay.
pub(crate) type Reason = (&'static str, &'static str);
pub(crate) const KEPT: Reason = ("kept", "the record was refused again; `dlq list` shows the reason");
pub(crate) const REQUESTED: Reason =
    ("requested", "the gateway continues as soon as it runs and reaches the nodes");
const INCOMPLETE: Reason =
    ("without record", "the record was too large or cut, or its source encrypts; take it from the source");
const UNCONFIRMED: Reason =
    ("unconfirmed", "the source may have read the record again; if it gave no event, pass --unconfirmed");

/// Options for the dead letters of files.
#[derive(Args)]
pub(crate) struct FileOptions {
    /// The forwarder's configuration file, which the dead letters of a sink need.
    #[arg(long, value_name = "FILE", requires = "data")]
    sinks: Option<PathBuf>,
    /// Also retry records that a gateway refused just before it stopped. Such a record may count twice.
    #[arg(long)]
    unconfirmed: bool,
}

impl FileOptions {
    /// Retries the dead letters with these IDs, and returns the reason for each that stays.
    pub(crate) fn retry(
        &self,
        file: &DeadFile,
        ids: &BTreeSet<String>,
        passphrase: &PassphraseFile,
        within: Duration,
    ) -> Result<Vec<Reason>, Failure> {
        if file.read()?.iter().any(|letter| letter.input.is_none()) {
            self.deliver(file.path(), ids, passphrase)?;
        } else {
            self.request(file, ids)?;
        }

        let begun = Instant::now();
        loop {
            let left: Vec<_> =
                file.read()?.iter().filter(|letter| ids.contains(&letter.id)).map(reason).collect();
            if !left.contains(&REQUESTED) || begun.elapsed() >= within {
                return Ok(left);
            }
            park_timeout(POLL_INTERVAL);
        }
    }

    fn request(&self, file: &DeadFile, ids: &BTreeSet<String>) -> Result<(), Failure> {
        file.retain(|letter| {
            let is_forced = self.unconfirmed && letter.stage() == Some(Stage::Unconfirmed);
            if ids.contains(&letter.id) && (is_forced || letter.stage() == Some(Stage::Open)) {
                letter.set_stage(Stage::Requested);
            }
            true
        })?;
        files::replace(&file.request_path(), &[])
    }

    fn deliver(
        &self,
        path: &Path,
        ids: &BTreeSet<String>,
        passphrase: &PassphraseFile,
    ) -> Result<(), Failure> {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let unknown = || {
            Failure::usage(
                format!("no route is known for the sink {name}"),
                "pass the forwarder's file as --sinks",
            )
        };
        let sinks = setup::settings(self.sinks.as_deref().ok_or_else(unknown)?)?;
        let settings = setup::find(&sinks, &name)?;
        let route = setup::route(settings, passphrase)?.0.ok_or_else(unknown)?;
        let files = SinkFiles::new(&path.with_file_name(""), &name);
        let mut sink = setup::sink(settings, &files, passphrase)?;
        block_on(retry_dead_letters(&files.dead(), ids, &route, &mut sink, Timing::RECORDS))
    }
}

fn reason(letter: &DeadLetter) -> Reason {
    match letter.stage() {
        Some(Stage::Incomplete) => INCOMPLETE,
        Some(Stage::Unconfirmed) => UNCONFIRMED,
        Some(Stage::Requested) => REQUESTED,
        Some(Stage::Open) | None => KEPT,
    }
}
