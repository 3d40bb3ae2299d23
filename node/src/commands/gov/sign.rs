//! `cybermesh gov show|sign|submit`: the commands for a motion's file.

use std::path::PathBuf;

use clap::Args;
use cybermesh_keys::Fast;
use cybermesh_operator::motion::{Motion, Stage, WITHIN_S, names_stranger};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_proto::message::Administrators;
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use crate::shared::motion::describe::review;
use crate::shared::motion::{WAITING, open_administrators, pass_on, report};
use crate::shared::nodes::NodeArgs;
use crate::shared::passphrase::PassphraseFile;
use crate::terminal::{Answer, progress};

#[derive(Args)]
pub(super) struct Show {
    /// The motion file, or `-` for stdin.
    file: PathBuf,
    /// Verify the signatures against this genesis.cbor.
    ///
    /// The file only contains the chain's initial administrators and their threshold.
    #[arg(long, value_name = "FILE")]
    genesis_file: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct Sign {
    /// Administrator key file (repeatable).
    #[arg(long, value_name = "FILE", required = true)]
    key: Vec<PathBuf>,
    /// Only sign if the motion has this ID, from `gov show`.
    ///
    /// Pass the full ID, because an author can craft two motions whose IDs share a prefix.
    #[arg(long)]
    id: Option<String>,
    /// Add the signatures without contacting a node.
    #[arg(long, conflicts_with = "within")]
    offline: bool,
    #[command(flatten)]
    submit: Submit,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
pub(super) struct Submit {
    /// The motion file, written when a change has too few signatures.
    file: PathBuf,
    /// Seconds to wait for the outcome.
    #[arg(long, value_name = "SECONDS", default_value_t = WITHIN_S)]
    within: u32,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl Show {
    pub(super) fn run(&self) -> Result<Answer, Failure> {
        let motion = Motion::read(&self.file)?;
        let Some(file) = &self.genesis_file else {
            return Ok(review("not verified", &motion.signed));
        };

        let other = format!(
            "{} is not the genesis of the motion's chain",
            file.display()
        );
        let genesis = TrustedGenesis::read(&files::read(file, GENESIS_BYTES_MAX)?, motion.chain())
            .map_err(|refusal| Failure::failed_check(other, refusal))?;
        let registered = &genesis.genesis().administrators;

        // The check lowers the threshold to the number of signers, so that an invalid signature is
        // found before the motion is complete.
        let count = motion.signed.signers().len();
        let needed = motion.signed.threshold(registered.threshold.into());
        let administrators = Administrators {
            threshold: count.min(needed),
            keys: &registered.keys,
        };
        let refused =
            |refusal| Failure::failed_check(format!("refused: {}", self.file.display()), refusal);
        motion
            .signed
            .verify(motion.chain(), administrators, &Fast)
            .map_err(refused)?;

        let status = if count < needed {
            "not enough signatures yet"
        } else {
            "agreed"
        };
        let agreement =
            format!("{count} of {needed} required signatures of the genesis administrators");
        Ok(review(status, &motion.signed).field("agreement", agreement))
    }
}

impl Sign {
    pub(super) fn run(&self) -> Result<Answer, Failure> {
        let Submit {
            file,
            within,
            nodes,
        } = &self.submit;
        if file.as_os_str() == "-" {
            return Err(Failure::usage(
                "cannot add signatures to standard input",
                "save the motion as a file",
            ));
        }

        let before = Motion::read(file)?;
        let id = before.signed.id();
        if self
            .id
            .as_ref()
            .is_some_and(|given| *given != id.to_string())
        {
            let what = format!("{} does not match --id: its id is {id}", file.display());
            return Err(Failure::usage(
                what,
                "review the motion again with `cybermesh gov show`, and give all digits",
            ));
        }

        let cluster = if self.offline {
            None
        } else {
            Some(nodes.find().map_err(or_offline)?)
        };
        if let Some(chain) = cluster
            .as_ref()
            .map(|cluster| cluster.chain)
            .or(nodes.named_chain()?)
        {
            before.check_chain(chain)?;
        }

        let motion = before
            .clone()
            .signed_by(&open_administrators(&self.key, &self.passphrase)?)?;
        files::replace(file, &motion.bytes)?;
        let is_repeated =
            motion.signed.signers().len() < before.signed.signers().len() + self.key.len();
        let note = is_repeated.then_some("an administrator had signed already, and counts once");
        let submit = format!("cybermesh gov submit {}", file.display());
        let Some(cluster) = cluster else {
            let next = format!("once enough administrators have signed: {submit}");
            return Ok(review("signed", &motion.signed)
                .optional("note", note)
                .field("next", next));
        };

        progress::say(WAITING);
        match block_on(motion.advance(&cluster, *within)) {
            Ok(stage) => Ok(self.submit.answer(&motion, &stage).optional("note", note)),
            // The signature of a stranger would make the file useless.
            Err(failure) if names_stranger(&failure) => {
                files::replace(file, &before.bytes).and(Err(failure))
            }
            Err(failure) => {
                let remedy = format!(
                    "the signatures are saved for `{submit}`; {}",
                    failure.next_step()
                );
                Err(failure.with_remedy(remedy))
            }
        }
    }
}

impl Submit {
    pub(super) fn run(&self) -> Result<Answer, Failure> {
        let motion = Motion::read(&self.file)?;
        let cluster = self.nodes.find()?;

        progress::say(WAITING);
        let stage = match block_on(motion.advance(&cluster, self.within)) {
            // The nodes may take the motion within the deadline, although they serve no state now.
            Err(failure) if !names_stranger(&failure) => {
                block_on(motion.submit(&cluster, self.within))?
            }
            stage => stage?,
        };
        Ok(self.answer(&motion, &stage))
    }

    fn answer(&self, motion: &Motion, stage: &Stage) -> Answer {
        let answer = report(motion, stage);
        if matches!(stage, Stage::NeedsSignatures(_)) {
            pass_on(answer, &self.file)
        } else {
            answer
        }
    }
}

fn or_offline(failure: Failure) -> Failure {
    Failure {
        remedy: Some(format!("{}; or sign with --offline", failure.next_step())),
        ..failure
    }
}
