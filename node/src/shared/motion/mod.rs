//! Signs a change with the administrators' key files at hand, and submits the change at once. With too few keys,
//! the command writes the proposal for `gov sign` and `gov submit`.

pub(crate) mod describe;
pub(crate) mod file;

use std::path::PathBuf;

use clap::Args;
use cybermesh_client::{Client, Cluster};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::rows::{Administrators, Space, keys};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::{ChainId, Code, Height};
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;
use cybermesh_verify::VerifiedReceipt;
use file::unsigned;

use super::nodes::NodeArgs;
use super::outcome::deliver;
use super::passphrase::PassphraseFile;
use super::rows::read;
use crate::gov::sign::{add_signature, open_administrator};

/// A transaction is valid for 500,000 heights, half of the chain's limit. Even a busy chain needs hours for these.
pub(crate) const VALID_HEIGHTS: u64 = 500_000;
/// A command waits 60 s for the outcome by default.
const WITHIN_S: u64 = 60;

/// The options of a command that changes the chain.
#[derive(Args)]
pub(crate) struct Signing {
    #[command(flatten)]
    approval: Approval,
    #[command(flatten)]
    pub(crate) passphrase: PassphraseFile,
    #[command(flatten)]
    pub(crate) nodes: NodeArgs,
}

#[derive(Args)]
struct Approval {
    /// Key file of an administrator (repeatable).
    #[arg(long, value_name = "FILE")]
    key: Vec<PathBuf>,
    /// Reason for the change, shown to the signers and recorded in the audit log.
    #[arg(long, default_value = "not given")]
    reason: String,
    /// Output file for the proposal, if too few administrators sign. The default is the start of the proposal's
    /// id, with `.gov` added.
    #[arg(long, value_name = "FILE")]
    proposal: Option<PathBuf>,
    /// Seconds to wait for the outcome.
    #[arg(long, default_value_t = WITHIN_S)]
    within: u64,
}

impl Signing {
    /// Signs the change, and submits it or writes its proposal. After an error, the change has no effect. An answer
    /// means that the change is applied, or may still be applied.
    pub(crate) async fn approve(
        &self,
        cluster: &Cluster,
        client: &mut Client,
        action: Action,
    ) -> Result<Answer, Failure> {
        let (height, administrators) = administrators(client).await?;
        let until = height.get().saturating_add(VALID_HEIGHTS);
        let (mut bytes, mut proposal) = unsigned(cluster.chain, until, &self.approval.reason, action)?;
        for file in &self.approval.key {
            let keys = open_administrator(file, &self.passphrase)?;
            if administrators.keys.iter().all(|key_list| key_list.kid() != keys.key_list().kid()) {
                let what = format!("the key in {} is not an administrator of this chain", file.display());
                return Err(Failure::usage(what, "use the key file of a current administrator"));
            }
            (bytes, proposal) = add_signature(&proposal, &keys)?;
        }
        let needed = proposal.threshold(usize::from(administrators.threshold));
        if proposal.signers().len() < needed {
            return self.write(&bytes, &proposal, needed);
        }
        submit(cluster, bytes, &proposal, self.approval.within).await
    }

    fn write(&self, bytes: &[u8], proposal: &SignedGovernance, needed: usize) -> Result<Answer, Failure> {
        let default =
            || format!("{}.gov", proposal.id().to_string().chars().take(8).collect::<String>()).into();
        let file: PathBuf = self.approval.proposal.clone().unwrap_or_else(default);
        if file.as_os_str() == "-" {
            return Err(Failure::usage(
                "the proposal cannot go to standard output",
                "name a file with --proposal",
            ));
        }
        files::create(&file, bytes)?;
        let file = file.display();
        let answer = Answer::new(format!("proposed, not in force yet: {}", describe::headline(proposal)));
        Ok(describe::details(answer, proposal)
            .field("agreement", format!("{} of {needed} required signatures", proposal.signers().len()))
            .field("proposal", file.to_string())
            .field(
                "next",
                format!("cybermesh gov sign {file} --key admin.key, then cybermesh gov submit {file}"),
            ))
    }
}

/// Signs a change with open keys. The change must be one of the chain's first 500,000 heights.
pub(crate) fn sign_early(
    chain: ChainId,
    administrators: &[KeySet],
    reason: &str,
    action: Action,
) -> Result<(Vec<u8>, SignedGovernance), Failure> {
    let proposal = unsigned(chain, VALID_HEIGHTS, reason, action)?;
    administrators.iter().try_fold(proposal, |(_, proposal), keys| add_signature(&proposal, keys))
}

/// Signs a change as [`sign_early`] does, and submits it.
pub(crate) async fn apply_early(
    cluster: &Cluster,
    administrators: &[KeySet],
    reason: &str,
    action: Action,
) -> Result<(), Failure> {
    let (bytes, proposal) = sign_early(cluster.chain, administrators, reason, action)?;
    let verified = deliver(cluster, ItemKind::Governance, bytes, WITHIN_S).await?.proven.verified;
    check_applied(&verified, &proposal)
}

async fn submit(
    cluster: &Cluster,
    bytes: Vec<u8>,
    proposal: &SignedGovernance,
    within_s: u64,
) -> Result<Answer, Failure> {
    let change = describe::headline(proposal);
    let verified = match deliver(cluster, ItemKind::Governance, bytes, within_s).await {
        Ok(sent) => sent.proven.verified,
        Err(failure) if matches!(failure.exit, Exit::Unhealthy | Exit::VerificationFailed) => {
            let answer = Answer::new(format!("no outcome yet: {change}"));
            return Ok(describe::details(answer, proposal)
                .field("because", failure.to_string())
                .field("do", "the change may still be applied; `cybermesh gov list` shows its outcome")
                .with_exit(failure.exit));
        }
        Err(failure) => return Err(failure),
    };
    check_applied(&verified, proposal)?;
    Ok(describe::details(Answer::new(format!("applied: {change}")), proposal)
        .field("outcome", verified.outcome.to_string())
        .field_as("height", verified.height.to_string(), verified.height.get()))
}

fn check_applied(verified: &VerifiedReceipt, proposal: &SignedGovernance) -> Result<(), Failure> {
    if verified.outcome == Code::GovernanceApplied {
        return Ok(());
    }
    let what = format!("not applied: {}", describe::headline(proposal));
    let item = format!("the transaction {} at height {}", proposal.id(), verified.height);
    Err(Failure { exit: Exit::Error, ..Failure::refused(what, verified.outcome.refusal(&item)) })
}

/// Returns the newest certified height and its administrators.
async fn administrators(client: &mut Client) -> Result<(Height, Administrators), Failure> {
    let (decision, rows) = client.all_rows(keys::below(Space::Administrators, None), 0).await?;
    let Some(newest) = rows.last().and_then(|row| row.value.as_ref()) else {
        return Err(Failure::not_found(format!("{} lists no administrators", client.name())));
    };
    Ok((decision.height, read(newest.as_slice())?))
}
