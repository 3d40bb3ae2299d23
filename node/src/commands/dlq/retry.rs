//! `cybermesh dlq retry`: writes refused records to their topics again, and redrives rejected
//! events.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use cybermesh_bridge::dlq::{ATTEMPTS_MAX, FileRetry, Migrator, Queues, Retries};
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_local::SERVICE_KEY;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};

use super::entry::Filter;
use crate::shared::passphrase::PassphraseFile;
use crate::terminal::Answer;

/// The answer names at most 20 of the dead letters that are given up.
const NAMES_MAX: usize = 20;

#[derive(Args)]
pub(super) struct Retry {
    /// Dead letters to retry, as shown by `dlq list`.
    #[arg(required_unless_present = "all")]
    dead_letters: Vec<String>,
    /// Retry all dead letters that match --topic and --code.
    ///
    /// Each record is retried from its most recent dead letter. Records on event topics that
    /// contain no readable event are skipped.
    #[arg(long, conflicts_with = "dead_letters")]
    all: bool,
    /// Service key file for signing redrives.
    ///
    /// An event needs a redrive if it was rejected in a block or its sequence number was skipped.
    /// Defaults to service.key next to endpoints.json.
    #[arg(long)]
    key: Option<PathBuf>,
    /// Migrate older events to this schema version when redriving them.
    ///
    /// The new labels and payload are signed with the service key.
    #[arg(long, value_name = "VERSION")]
    migrate_to: Option<u32>,
    /// File containing the transforms, such as the gateway's config file.
    #[arg(
        long,
        value_name = "FILE",
        requires = "migrate_to",
        default_value = "transforms.toml"
    )]
    transforms: PathBuf,
    /// Seconds for which --all keeps retrying, with backoff, events that fall outside their
    /// stream's window. Also the timeout for waiting on the gateway.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 60,
        hide_short_help = true
    )]
    within: u64,
    /// Forwarder config file, for retrying a sink's dead letters.
    #[arg(
        long,
        value_name = "FILE",
        requires = "data",
        conflicts_with = "config"
    )]
    sinks: Option<PathBuf>,
    /// Also retry records that a gateway refused just before it stopped. These may be counted
    /// twice.
    #[arg(long, hide_short_help = true)]
    unconfirmed: bool,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    filter: Filter,
}

pub(super) fn retry(arguments: &Retry) -> Result<Answer, Failure> {
    let Retry {
        passphrase,
        sinks,
        unconfirmed,
        ..
    } = arguments;
    let queues = arguments.filter.open()?;
    let within = Duration::from_secs(arguments.within);
    let files = FileRetry {
        sinks: sinks.as_deref(),
        open_keys: passphrase,
        unconfirmed: *unconfirmed,
        within,
    };

    // The files are opened first, so that a bad one fails the command before any record is written.
    let service_keys = match service_key_file(arguments, &queues) {
        Some(file) => Some(open_service_keys(&file, passphrase)?),
        None => None,
    };
    let migration = match arguments.migrate_to {
        Some(version) => Some((read_transforms(&arguments.transforms)?, version)),
        None => None,
    };

    // Refused records are written again, while rejected events are collected for the next step.
    let mut retries = Retries::new(&queues)?;
    if arguments.all {
        retries.take_all(&queues, within)?;
    }
    for name in &arguments.dead_letters {
        retries.take(queues.read_by_name(name)?);
    }
    let written = retries.finish(&queues, &files)?;

    if let Some((migrator, version)) = migration {
        migrator.apply(&mut retries.rejected, version);
    }
    if !retries.rejected.is_empty() {
        block_on(retries.redrive(queues.cluster()?, service_keys.as_ref()))?;
    }
    Ok(describe(&retries, written))
}

/// Returns the file of --key, or else the cluster's service key. Only redrives need the key, so the
/// default file may be missing.
fn service_key_file(arguments: &Retry, queues: &Queues) -> Option<PathBuf> {
    if let Some(file) = &arguments.key {
        return Some(file.clone());
    }
    let default_file = queues.cluster.as_ref()?.directory.join(SERVICE_KEY);
    if default_file.exists() {
        Some(default_file)
    } else {
        None
    }
}

fn describe(retries: &Retries, written: usize) -> Answer {
    let Retries {
        given_up,
        left,
        redrives,
        ..
    } = retries;
    let mut answer = Answer::new(format!("records written again: {written}"));
    if !given_up.is_empty() {
        let names = given_up.get(..NAMES_MAX).unwrap_or(given_up).join(" ");
        let why =
            format!("a header, which is not proven, counts {ATTEMPTS_MAX} retries in {names}");
        answer = answer.field("given up", format!("{}: {why}", given_up.len()));
    }
    for ((name, why), count) in left {
        answer = answer.field(name, format!("{count}: {why}"));
    }

    if !redrives.is_empty() {
        let rows = redrives
            .iter()
            .map(|((code, why), count)| vec![(*code).into(), count.to_string(), why.clone()]);
        answer = answer.table(
            "redrives",
            &["outcome", "events", "because"],
            rows.collect(),
        );
    }
    if retries.has_failed() {
        answer.with_exit(Exit::Error)
    } else {
        answer
    }
}

fn read_transforms(file: &Path) -> Result<Migrator, Failure> {
    if matches!(file.try_exists(), Ok(false)) {
        let what = format!(
            "--migrate-to needs transforms, but {} does not exist",
            file.display()
        );
        return Err(Failure::usage(
            what,
            "name a file with [[transform]] tables: --transforms FILE",
        ));
    }
    Migrator::read(file)
}

fn open_service_keys(file: &Path, passphrase: &PassphraseFile) -> Result<KeySet, Failure> {
    let keys = passphrase.open(file)?;
    if keys.role() == KeyRole::Service {
        return Ok(keys);
    }
    let what = format!("{} contains {} keys", file.display(), keys.role().as_str());
    Err(Failure::usage(
        what,
        "use the key file of a registered service",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_transforms_are_named() {
        let failure = read_transforms(Path::new("transforms.toml")).err().unwrap();
        assert!(
            failure
                .to_string()
                .contains("needs transforms, but transforms.toml does not exist")
        );
    }
}
