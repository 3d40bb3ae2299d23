//! The keys of readers: their files, and their registration.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_client::{Cluster, unknown_reader};
use cybermesh_keys::{ReaderKeys, read_reader_periods};
use cybermesh_proto::message::pb::control::v1::SetReader;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::reader::{Period, Reader};
use cybermesh_server::home::KeyProtection;
use cybermesh_service::time::{now_ms, parse_time, utc_from_ms};
use cybermesh_service::{Failure, files};

use crate::shared::motion::Signing;
use crate::shared::motion::describe::with_periods;
use crate::shared::nodes::as_of;
use crate::shared::passphrase::PassphraseFile;
use crate::shared::readers::open_reader;
use crate::terminal::Answer;

/// A gateway can use a key for 8 days after its period: 7 for the arrival of a record, and one for
/// its own time.
const KEY_USE_MS: u64 = 8 * 86_400_000;

#[derive(Args)]
pub(super) struct Extend {
    /// The reader's key file.
    file: PathBuf,
    #[command(flatten)]
    schedule: Schedule,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(super) struct Destroy {
    /// The reader's key file.
    file: PathBuf,
    /// Destroy the keys for periods that ended by this time.
    ///
    /// Accepts a timestamp such as 2027-03-01T00:00:00Z or an age such as 180d.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: u64,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

/// The options for new periods.
#[derive(Args)]
pub(super) struct Schedule {
    /// Number of reader periods to add, each with its own key.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u8).range(1..=36))]
    periods: u8,
    /// Length of each reader period, in days.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3660))]
    days: u32,
    /// Earliest start of the new reader periods.
    ///
    /// Accepts a timestamp such as 2027-03-01T00:00:00Z. Defaults to today at 00:00 UTC.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    from: Option<u64>,
}

impl Schedule {
    fn add_to(&self, keys: &mut ReaderKeys) -> Result<(), Failure> {
        let now = now_ms();
        let from_ms = self.from.unwrap_or(now - now % 86_400_000);
        keys.extend(from_ms, self.days, self.periods.into())
            .map_err(|error| {
                let remedy = "add fewer periods, or destroy old keys with `cybermesh key destroy`";
                Failure::usage(format!("cannot add the periods: {error}"), remedy)
            })
    }
}

pub(super) fn extend(
    Extend {
        file,
        schedule,
        passphrase,
    }: &Extend,
) -> Result<Answer, Failure> {
    rewrite(file, passphrase, |keys| {
        schedule.add_to(keys)?;
        let advice = "older copies lack the new keys; back up the file, and give it to the sinks";
        Ok(
            Answer::new(format!("added {}", plural(schedule.periods, "period")))
                .field("backup", advice),
        )
    })
}

pub(super) fn destroy(
    Destroy {
        file,
        before,
        passphrase,
    }: &Destroy,
) -> Result<Answer, Failure> {
    let Some(age_ms) = now_ms().checked_sub(*before) else {
        let remedy = "give a past time; producers still use the later keys";
        return Err(Failure::usage("--before is in the future", remedy));
    };

    let advice = "older copies still have these keys; replace every copy with this file";
    let warning = "an old record can still select a key that ended in the last 8 days; run `key register --reader` now";
    rewrite(file, passphrase, |keys| {
        let count = keys.destroy(*before);
        Ok(Answer::new(format!("destroyed {}", plural(count, "key")))
            .optional("backup", (count > 0).then_some(advice))
            .optional(
                "warning",
                (count > 0 && age_ms < KEY_USE_MS).then_some(warning),
            ))
    })
}

/// Reads a public file, and refuses it if all its periods have ended.
pub(super) fn live_periods(public: &Path) -> Result<Vec<Period>, Failure> {
    let periods = read_reader_periods(public)?;
    if periods.last().is_none_or(|last| last.until_ms <= now_ms()) {
        let what = format!("all periods in {} have ended", public.display());
        return Err(Failure::usage(
            what,
            "add periods with `cybermesh key extend`",
        ));
    }
    Ok(periods)
}

/// Replaces the registered keys of a reader. Without periods, the reader is removed.
pub(super) async fn set(
    tenant: &str,
    name: &str,
    periods: Vec<Period>,
    signing: &Signing,
) -> Result<Answer, Failure> {
    let cluster = signing.nodes.find()?;
    let before = cluster
        .read(async |mut client| client.reader(tenant, name).await)
        .await?;
    let (revision, registered) = before
        .map(|reader| (reader.revision, reader.periods))
        .unwrap_or_default();

    if registered.is_empty() && periods.is_empty() {
        let (_, readers) = cluster
            .read(async |mut client| client.readers(tenant).await)
            .await?;
        return Err(Failure::not_found(unknown_reader(name, &readers)));
    }
    if registered == periods {
        return Ok(Answer::new("nothing to change"));
    }

    let change = SetReader {
        tenant: tenant.into(),
        name: name.into(),
        revision,
        periods,
    };
    signing.approve(&cluster, Action::SetReader(change)).await
}

pub(super) async fn list(tenant: &str, cluster: &Cluster) -> Result<Answer, Failure> {
    let (decision, readers) = cluster
        .read(async |mut client| client.readers(tenant).await)
        .await?;

    let row = |reader: &Reader| {
        let left = reader
            .periods_from(decision.time_us.ms())
            .collect::<Vec<_>>();
        let until = left.last().map_or_else(
            || "no key now".to_owned(),
            |last| utc_from_ms(last.until_ms),
        );
        vec![
            reader.name.clone(),
            reader.revision.to_string(),
            left.len().to_string(),
            until,
        ]
    };
    let rows: Vec<_> = readers
        .iter()
        .filter(|reader| !reader.periods.is_empty())
        .map(row)
        .collect();
    let answer = Answer::new(format!("{tenant} has {}", plural(rows.len(), "reader")));
    let columns = ["reader", "revision", "periods left", "until"];
    Ok(answer
        .field("proven", as_of(&decision))
        .table("readers", &columns, rows))
}

/// Runs `key create --role reader`.
pub(super) fn create(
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

    let encryption = if passphrase.is_some() {
        "encrypted"
    } else {
        "unencrypted"
    };
    let answer = Answer::new("created reader keys")
        .field(
            "private",
            format!("{} ({encryption}, mode 0600)", file.display()),
        )
        .field(
            "backup",
            "back up the private file; nothing else can decrypt the payloads",
        );
    publish(answer, file, &keys)
}

/// Runs `key show`, or returns `None` if the file is not a reader's.
pub(super) fn show(file: &Path, passphrase: &PassphraseFile) -> Result<Option<Answer>, Failure> {
    let periods = match read_reader_periods(file) {
        Ok(periods) => periods,
        Err(_) if ReaderKeys::needs_passphrase(file).is_ok() => {
            open_reader(file, passphrase)?.0.periods()
        }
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
    old.try_lock().map_err(|error| {
        Failure::lock(file, &error, "wait for the other `cybermesh key` command")
    })?;

    let (mut keys, text) = open_reader(&target, passphrase)?;
    let mut answer = change(&mut keys)?;
    files::replace_with_mode(
        &target,
        keys.text(text.as_deref())?.as_bytes(),
        files::PRIVATE,
    )
    .map_err(failed)?;

    let left = old.metadata().map_err(failed)?;
    if left.nlink() == 0 {
        let mut zeros = std::io::repeat(0).take(left.len());
        std::io::copy(&mut zeros, &mut old)
            .and_then(|_| old.sync_all())
            .map_err(failed)?;
    } else {
        answer = answer.field(
            "warning",
            "a hard link still has the old version of the file",
        );
    }
    publish(answer, file, &keys)
}

/// Writes the public file. The private file comes first, so no producer ever encrypts for a key
/// that a crash has lost.
fn publish(answer: Answer, file: &Path, keys: &ReaderKeys) -> Result<Answer, Failure> {
    let public = file.with_added_extension("pub");
    files::replace(&public, keys.public_text().as_bytes())?;

    let public = public.display().to_string();
    let next =
        format!("cybermesh key register --reader NAME {public} --tenant TENANT --key admin.key");
    Ok(with_periods(
        answer.field("public", public).field("next", next),
        &keys.periods(),
    ))
}
