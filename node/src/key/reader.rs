//! `cybermesh reader`: registers the public keys of readers, and changes their key files.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_client::unknown_reader;
use cybermesh_keys::{ReaderKeys, read_reader_periods};
use cybermesh_proto::message::pb::control::v1::SetReader;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::reader::{Period, Reader};
use cybermesh_proto::{Code, Refusal};
use cybermesh_server::home::KeyProtection;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{now_ms, parse_time, utc_from_ms};
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;

use crate::event::decrypt::open_reader;
use crate::gov::Signing;
use crate::shared::nodes::{NodeArgs, as_of};
use crate::shared::passphrase::PassphraseFile;

/// A gateway can use a key for 8 days after its period: 7 for the arrival of a record, and one for its own time.
const KEY_USE_MS: u64 = 8 * 86_400_000;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Register the public keys of a reader, or replace them. `keys create --role reader` makes the keys.
    Set {
        #[command(flatten)]
        change: Change,
        /// The reader's public keys (.pub).
        public: PathBuf,
    },
    /// List the readers of a tenant, and how long their keys last.
    List {
        /// The tenant.
        #[arg(long)]
        tenant: String,
        #[command(flatten)]
        nodes: NodeArgs,
    },
    /// Add periods to a key file and to its .pub file. `reader set` then registers them.
    Extend {
        /// The reader's key file.
        file: PathBuf,
        #[command(flatten)]
        schedule: Schedule,
        #[command(flatten)]
        passphrase: PassphraseFile,
    },
    /// Remove the keys of ended periods from a key file. Only a backup can then decrypt their payloads.
    Destroy {
        /// The reader's key file.
        file: PathBuf,
        /// Destroy the keys whose periods had ended at this time, such as 2027-03-01T00:00:00Z, or 180d for an age.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        before: u64,
        #[command(flatten)]
        passphrase: PassphraseFile,
    },
    /// Remove a reader, so that producers stop encrypting for it. Its key file still opens earlier payloads.
    Remove(Change),
}

#[derive(Args)]
pub(crate) struct Change {
    /// The reader's name, such as soc.
    name: String,
    /// The tenant whose payloads the reader decrypts.
    #[arg(long)]
    tenant: String,
    #[command(flatten)]
    signing: Signing,
}

/// The options for new periods.
#[derive(Args)]
pub(crate) struct Schedule {
    /// Number of new periods of a reader, each with its own key.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u8).range(1..=36))]
    periods: u8,
    /// Length of a reader's period in days.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3660))]
    days: u32,
    /// Earliest start of a reader's new periods, such as 2027-03-01T00:00:00Z. The default is today at 00:00 UTC.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    from: Option<u64>,
}

impl Schedule {
    fn add_to(&self, keys: &mut ReaderKeys) -> Result<(), Failure> {
        let now = now_ms();
        let from_ms = self.from.unwrap_or(now - now % 86_400_000);
        keys.extend(from_ms, self.days, self.periods.into()).map_err(|error| {
            let remedy = "add fewer periods, or destroy old keys with `cybermesh reader destroy`";
            Failure::usage(format!("cannot add the periods: {error}"), remedy)
        })
    }
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Set { change, public } => {
            let periods = read_reader_periods(public)?;
            if periods.last().is_none_or(|last| last.until_ms <= now_ms()) {
                let what = format!("all periods in {} have ended", public.display());
                return Err(Failure::usage(what, "add periods with `cybermesh reader extend`"));
            }
            block_on(set(change, periods))
        }
        Command::Remove(change) => block_on(set(change, Vec::new())),
        Command::List { tenant, nodes } => list(tenant, nodes),
        Command::Extend { file, schedule, passphrase } => rewrite(file, passphrase, |keys| {
            schedule.add_to(keys)?;
            let answer = Answer::new(format!("added {}", plural(schedule.periods, "period")));
            Ok(answer.field(
                "backup",
                "older copies lack the new keys; back up the file, and give it to the sinks",
            ))
        }),
        Command::Destroy { before, .. } if *before > now_ms() => Err(Failure::usage(
            "--before is in the future",
            "give a past time; producers still use the later keys",
        )),
        Command::Destroy { file, before, passphrase } => rewrite(file, passphrase, |keys| {
            let count = keys.destroy(*before);
            let answer = Answer::new(format!("destroyed {}", plural(count, "key")));
            let advice = "older copies still have these keys; replace every copy with this file";
            if count == 0 {
                return Ok(answer);
            }
            let answer = answer.field("backup", advice);
            let warning =
                "an old record can still select a key that ended in the last 8 days; run `reader set` now";
            Ok(if now_ms().saturating_sub(*before) < KEY_USE_MS {
                answer.field("warning", warning)
            } else {
                answer
            })
        }),
    }
}

async fn set(Change { name, tenant, signing }: &Change, periods: Vec<Period>) -> Result<Answer, Failure> {
    let cluster = signing.nodes.find()?;
    let before = cluster.query(async |mut client| client.reader(tenant, name).await).await?;
    let (revision, registered) = before.map(|reader| (reader.revision, reader.periods)).unwrap_or_default();
    if registered.is_empty() && periods.is_empty() {
        let (_, readers) = cluster.query(async |mut client| client.readers(tenant).await).await?;
        return Err(Failure::not_found(unknown_reader(name, &readers)));
    }
    if registered == periods {
        return Ok(Answer::new("nothing to change"));
    }
    let change = SetReader { tenant: tenant.clone(), name: name.clone(), revision, periods };
    signing.approve(&cluster, &mut cluster.client().await?, Action::SetReader(change)).await
}

fn list(tenant: &str, nodes: &NodeArgs) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let (decision, readers) = block_on(cluster.query(async |mut client| client.readers(tenant).await))?;
    let row = |reader: &Reader| {
        let left = Vec::from_iter(reader.periods_from(decision.time_us.ms()));
        let until = left.last().map_or_else(|| "no key now".to_owned(), |last| utc_from_ms(last.until_ms));
        vec![reader.name.clone(), reader.revision.to_string(), left.len().to_string(), until]
    };
    let rows = Vec::from_iter(readers.iter().filter(|reader| !reader.periods.is_empty()).map(row));
    let answer = Answer::new(format!("{tenant} has {}", plural(rows.len(), "reader")));
    Ok(answer.field("proven", as_of(&decision)).table(
        "readers",
        &["reader", "revision", "periods left", "until"],
        rows,
    ))
}

/// Returns the proven keys of a reader, for which a command is about to encrypt.
pub(crate) fn proven(nodes: &NodeArgs, tenant: &str, name: &str) -> Result<Reader, Failure> {
    let cluster = nodes.find()?;
    let reader = block_on(cluster.query(async |mut client| client.reader(tenant, name).await))?;
    let note = match reader.filter(|reader| !reader.periods.is_empty()) {
        Some(reader) if reader.period_at(now_ms()).is_some() => return Ok(reader),
        Some(_) => format!("the reader {name} of {tenant} has no key for the present time"),
        None => {
            let listed = block_on(cluster.query(async |mut client| client.readers(tenant).await));
            unknown_reader(name, &listed.map(|(_, readers)| readers).unwrap_or_default())
        }
    };
    let refusal = Refusal::new(Code::ReaderNoKey, note);
    Err(Failure { exit: Exit::of(refusal.code), ..Failure::refused("the event was not signed", refusal) })
}

/// Runs `keys create --role reader`.
pub(crate) fn create(
    file: &Path,
    schedule: &Schedule,
    protection: &KeyProtection,
) -> Result<Answer, Failure> {
    let mut keys = ReaderKeys::default();
    schedule.add_to(&mut keys)?;
    let passphrase = match protection {
        KeyProtection::Unencrypted => None,
        KeyProtection::Passphrase { text, .. } => Some(text.as_str()),
    };
    files::create_private(file, keys.text(passphrase)?.as_bytes())?;
    let encryption = if passphrase.is_some() { "encrypted" } else { "unencrypted" };
    let answer = Answer::new("created reader keys")
        .field("private", format!("{} ({encryption}, mode 0600)", file.display()))
        .field("backup", "back up the private file; nothing else can decrypt the payloads");
    publish(answer, file, &keys)
}

/// Runs `keys show`, or returns `None` if the file is not a reader's.
pub(crate) fn show(file: &Path, passphrase: &PassphraseFile) -> Result<Option<Answer>, Failure> {
    let periods = match read_reader_periods(file) {
        Ok(periods) => periods,
        Err(_) if ReaderKeys::needs_passphrase(file).is_ok() => open_reader(file, passphrase)?.0.periods(),
        Err(_) => return Ok(None),
    };
    Ok(Some(with_periods(Answer::new("reader keys"), &periods)))
}

/// Changes a key file atomically, and then overwrites the blocks of its old version.
fn rewrite(
    file: &Path,
    passphrase: &PassphraseFile,
    change: impl FnOnce(&mut ReaderKeys) -> Result<Answer, Failure>,
) -> Result<Answer, Failure> {
    let failed = |error: std::io::Error| Failure::file(file, &error);
    // Replacing a symbolic link would leave the old keys in its target.
    let target = file.canonicalize().map_err(failed)?;
    let mut old = File::options().write(true).open(&target).map_err(failed)?;
    old.try_lock()
        .map_err(|error| Failure::lock(file, &error, "wait for the other `cybermesh reader` command"))?;
    let (mut keys, text) = open_reader(&target, passphrase)?;
    let mut answer = change(&mut keys)?;
    files::replace_with_mode(&target, keys.text(text.as_deref())?.as_bytes(), files::PRIVATE)
        .map_err(failed)?;
    let left = old.metadata().map_err(failed)?;
    if left.nlink() == 0 {
        let mut zeros = std::io::repeat(0).take(left.len());
        std::io::copy(&mut zeros, &mut old).and_then(|_| old.sync_all()).map_err(failed)?;
    } else {
        answer = answer.field("warning", "a hard link still has the old version of the file");
    }
    publish(answer, file, &keys)
}

/// Writes the public file. The private file comes first, so no producer ever encrypts for a key that a crash has lost.
fn publish(answer: Answer, file: &Path, keys: &ReaderKeys) -> Result<Answer, Failure> {
    let public = file.with_added_extension("pub");
    files::replace(&public, keys.public_text().as_bytes())?;
    let next = format!("cybermesh reader set NAME {} --tenant TENANT --key admin.key", public.display());
    Ok(with_periods(
        answer.field("public", public.display().to_string()).field("next", next),
        &keys.periods(),
    ))
}

fn with_periods(answer: Answer, periods: &[Period]) -> Answer {
    let row = |period: &Period| {
        vec![utc_from_ms(period.from_ms), utc_from_ms(period.until_ms), period.recipient().to_string()]
    };
    answer.table("periods", &["from", "until", "key"], periods.iter().map(row).collect())
}
