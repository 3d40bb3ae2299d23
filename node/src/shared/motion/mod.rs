//! The one way to govern: a command signs its change with the administrators' key files at hand,
//! and submits it. With too few keys, the command writes the motion for `gov sign`.

pub(crate) mod describe;

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_client::Cluster;
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_operator::motion::{Motion, Stage, VALID_MS_MAX, WITHIN_S};
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::{ChainId, Code};
use cybermesh_service::time::{duration_ms, now_ms};
use cybermesh_service::{Exit, Failure, InvalidValue, files};
use describe::review;

use super::nodes::NodeArgs;
use super::passphrase::PassphraseFile;
use crate::terminal::answer::forget_state_age;
use crate::terminal::{Answer, progress};

/// The progress of a command that may have submitted its motion.
pub(crate) const WAITING: &str = "waiting for the outcome; Ctrl-C does not withdraw the motion";

/// The options of a command that changes the chain.
#[derive(Args)]
#[group(args = ["key", "reason", "motion", "valid_for", "within"])]
pub(crate) struct Signing {
    /// Administrator key file (repeatable).
    ///
    /// In a new cluster's directory, the keys are administrators/admin-N.key. With enough keys, the
    /// change is submitted. Otherwise, the command writes a motion for `gov sign` and exits with
    /// code 8.
    #[arg(long, value_name = "FILE")]
    key: Vec<PathBuf>,
    /// Reason shown to signers and recorded in the audit log.
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "not given",
        hide_default_value = true
    )]
    reason: String,
    /// File to write the motion to if it needs more signatures.
    ///
    /// Defaults to a prefix of the motion's ID followed by `.gov`.
    #[arg(long, value_name = "FILE")]
    motion: Option<PathBuf>,
    /// How long the motion can be submitted for (at most 89d).
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_validity, hide_short_help = true)]
    valid_for: u64,
    /// Seconds to wait for the outcome.
    #[arg(long, value_name = "SECONDS", default_value_t = WITHIN_S, hide_short_help = true)]
    within: u32,
    #[command(flatten)]
    pub(crate) passphrase: PassphraseFile,
    #[command(flatten)]
    pub(crate) nodes: NodeArgs,
}

/// The options of a change that needs nothing from the chain's state.
#[derive(Args)]
pub(crate) struct OfflineSigning {
    #[command(flatten)]
    pub(crate) online: Signing,
    /// Write the motion without contacting a node.
    ///
    /// The chain is identified by --genesis or by endpoints.json in CYBERMESH_HOME.
    #[arg(long, conflicts_with = "within")]
    pub(crate) offline: bool,
}

impl Signing {
    /// Signs the change, and submits it or writes its motion. After an error, the change has no
    /// effect. An answer means that the change is applied, or may still be applied.
    pub(crate) async fn approve(
        &self,
        cluster: &Cluster,
        action: Action,
    ) -> Result<Answer, Failure> {
        // The read tells the chain's time, which dates the motion if the local clock is wrong.
        cluster
            .read(async |mut client| client.administrators().await)
            .await?;
        let motion = self.sign(cluster.chain, cluster.now_ms(), action)?;

        progress::say(WAITING);
        let stage = motion.advance(cluster, self.within).await?;
        motion.check_outcome(&stage)?;

        if matches!(stage, Stage::Decided(_)) {
            forget_state_age();
        }
        let answer = report(&motion, &stage);
        match stage {
            Stage::NeedsSignatures(_) => Ok(self
                .write(&motion, answer)?
                .with_exit(Exit::NeedsSignatures)),
            _ => Ok(answer),
        }
    }

    fn sign(&self, chain: ChainId, from_ms: u64, action: Action) -> Result<Motion, Failure> {
        let motion = Motion::new(
            chain,
            from_ms.saturating_add(self.valid_for),
            &self.reason,
            action,
        )?;
        motion.signed_by(&open_administrators(&self.key, &self.passphrase)?)
    }

    fn write(&self, motion: &Motion, answer: Answer) -> Result<Answer, Failure> {
        let id = motion.signed.id().to_string();
        let file = self
            .motion
            .clone()
            .unwrap_or_else(|| format!("{id:.8}.gov").into());
        let is_piped = file == Path::new("-");

        // The answers to these changes can contain a new secret.
        let action = &motion.signed.transaction().action;
        if is_piped && matches!(action, Some(Action::SetRights(_) | Action::IssueTicket(_))) {
            return Err(Failure::usage(
                "this motion cannot go to standard output",
                "give --motion a file",
            ));
        }

        files::create(&file, &motion.bytes)?;
        Ok(if is_piped {
            Answer::empty()
        } else {
            pass_on(answer, &file)
        })
    }
}

impl OfflineSigning {
    /// Works like [`Signing::approve`], or with `--offline` only writes the motion.
    pub(crate) async fn approve(&self, action: Action) -> Result<Answer, Failure> {
        let signing = &self.online;
        if self.offline {
            let motion = signing.sign(signing.nodes.trusted()?, now_ms(), action)?;
            return signing.write(&motion, review("not active yet", &motion.signed));
        }

        let cluster = signing.nodes.find()?;
        signing.approve(&cluster, action).await
    }
}

fn parse_validity(text: &str) -> Result<u64, InvalidValue> {
    let ms = duration_ms(text)?;
    if ms > VALID_MS_MAX {
        Err(InvalidValue("a motion is valid for at most 89d"))
    } else {
        Ok(ms)
    }
}

/// Opens key files, and refuses keys of another role.
pub(crate) fn open_administrators(
    files: &[PathBuf],
    passphrase: &PassphraseFile,
) -> Result<Vec<KeySet>, Failure> {
    let open = |file: &PathBuf| {
        let remedy = "check the path; a new cluster's directory has these keys as administrators/admin-N.key";
        std::fs::metadata(file).map_err(|error| Failure::file(file, &error).with_remedy(remedy))?;
        let keys = passphrase.open(file)?;
        check_administrator(file, keys.role()).map(|()| keys)
    };
    files.iter().map(open).collect()
}

/// Refuses a file with keys of another role.
pub(crate) fn check_administrator(file: &Path, role: KeyRole) -> Result<(), Failure> {
    if role == KeyRole::Administrator {
        return Ok(());
    }
    let what = format!("{} contains {} keys", file.display(), role.as_str());
    Err(Failure::usage(what, "use the key file of an administrator"))
}

/// Describes a motion and its stage, and sets the exit code.
pub(crate) fn report(Motion { signed, .. }: &Motion, stage: &Stage) -> Answer {
    match stage {
        Stage::NeedsSignatures(needed) => review("not active yet", signed)
            .field(
                "agreement",
                format!("{} of {needed} required signatures", signed.signers().len()),
            )
            .with_exit(Exit::NeedsSignatures),
        Stage::Undecided(failure) => review("the outcome is unknown", signed)
            .field("because", failure.to_string())
            .field(
                "do",
                "the change may still be applied; `cybermesh gov list` shows its outcome",
            )
            .with_exit(failure.exit),
        Stage::Unreadable(height) => review("decided, but the outcome is not readable", signed)
            .field_as("height", height.to_string(), *height)
            .field(
                "do",
                "ask with the permission `audit`; the nodes may also have pruned the outcome",
            )
            .with_exit(Exit::NotFound),
        Stage::Decided(sent) => {
            let verified = &sent.proven.verified;
            let answer = if verified.outcome == Code::GovernanceApplied {
                review(
                    if sent.attempts == 0 {
                        "already applied"
                    } else {
                        "applied"
                    },
                    signed,
                )
            } else {
                review("not applied", signed)
                    .field("meaning", verified.outcome.meaning())
                    .field("do", verified.outcome.remedy())
                    .with_exit(Exit::Error)
            };
            let height = verified.height.get();
            answer
                .field("outcome", verified.outcome.to_string())
                .field_as("height", height.to_string(), height)
        }
    }
}

/// Names the file of a motion, and the next administrator's command.
pub(crate) fn pass_on(answer: Answer, file: &Path) -> Answer {
    let file = file.display().to_string();
    answer
        .field("motion", &file)
        .field("next", format!("cybermesh gov sign {file} --key admin.key"))
}
