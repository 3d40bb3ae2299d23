//! `cybermesh gov propose`: writes an unsigned proposal, after the same validation that the nodes apply.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cybermesh_proto::ChainId;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{GovernanceTransaction, SignedGovernance as Message};
use cybermesh_service::{Failure, files};
use prost::Message as _;

use super::change::{
    AmendKey, Change, ChangeAdministrators, ChangeParameters, ChangeValidators, RegisterKey, RenewKey,
    RevokeKey,
};
use super::describe;
use crate::cli::nodes::parse_genesis;
use crate::cli::output::Answer;

/// The kinds of governance changes.
#[derive(Subcommand)]
pub(in crate::cli) enum Propose {
    /// Register a key. A producer needs at least one --type.
    RegisterKey(Proposed<RegisterKey>),
    /// Replace a key with a new key of the same owner, with an overlap period.
    RenewKey(Proposed<RenewKey>),
    /// Revoke a key immediately.
    RevokeKey(Proposed<RevokeKey>),
    /// Change the permissions of a key. Omitted options are reset to their defaults.
    AmendKey(Proposed<AmendKey>),
    /// Add or remove validators. The change ends the current epoch.
    ChangeValidators(Proposed<ChangeValidators>),
    /// Replace all administrators.
    ChangeAdministrators(Proposed<ChangeAdministrators>),
    /// Change parameters of the chain, such as score thresholds.
    ChangeParameters(Proposed<ChangeParameters>),
}

/// A change with its terms.
#[derive(Args)]
pub(in crate::cli) struct Proposed<T: Args> {
    #[command(flatten)]
    change: T,
    #[command(flatten)]
    terms: Terms,
}

/// The options that every proposal has.
#[derive(Args)]
struct Terms {
    /// Reason for the change, shown to the signers and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Last height at which the proposal is valid, at most 1,000,000 above the current height (see `cybermesh
    /// status`).
    #[arg(long = "until-height", value_name = "HEIGHT")]
    until: u64,
    /// Genesis hash of the target chain.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: String,
    /// Output file for the proposal; `-` is standard output.
    #[arg(long)]
    out: PathBuf,
}

impl Propose {
    pub(super) fn write(&self) -> Result<Answer, Failure> {
        match self {
            Self::RegisterKey(proposed) => proposed.write(),
            Self::RenewKey(proposed) => proposed.write(),
            Self::RevokeKey(proposed) => proposed.write(),
            Self::AmendKey(proposed) => proposed.write(),
            Self::ChangeValidators(proposed) => proposed.write(),
            Self::ChangeAdministrators(proposed) => proposed.write(),
            Self::ChangeParameters(proposed) => proposed.write(),
        }
    }
}

impl<T: Args + Change> Proposed<T> {
    /// Writes the proposal, without any signature.
    fn write(&self) -> Result<Answer, Failure> {
        let chain = parse_genesis(&self.terms.genesis)?;
        let (bytes, proposal) = unsigned(chain, self.terms.until, &self.terms.reason, self.change.action()?)?;
        files::create(&self.terms.out, &bytes)?;
        if self.terms.out == std::path::Path::new("-") {
            return Ok(Answer::empty());
        }
        let file = self.terms.out.display();
        Ok(describe::details(Answer::new(format!("proposed: {}", describe::headline(&proposal))), &proposal)
            .field("next", format!("each administrator runs: cybermesh gov sign {file} --key admin.key")))
    }
}

/// Builds a proposal without any signature, and returns it with its bytes.
pub(super) fn unsigned(
    chain: ChainId,
    until: u64,
    reason: &str,
    action: Action,
) -> Result<(Vec<u8>, SignedGovernance), Failure> {
    let mut nonce = vec![0; 16];
    getrandom::fill(&mut nonce).map_err(|error| {
        Failure::usage(format!("cannot read random bytes from the system: {error}"), "try again")
    })?;
    let transaction = GovernanceTransaction {
        chain: chain.0.as_bytes().to_vec(),
        valid_until_height: until,
        nonce,
        reason: reason.to_owned(),
        action: Some(action),
    };
    let bytes = Message { transaction: transaction.encode_to_vec(), signatures: Vec::new() }.encode_to_vec();
    let refused = |refusal| Failure::refused("the proposal is invalid and was not written", refusal);
    let proposal = SignedGovernance::decode_proposed(&bytes).map_err(refused)?;
    Ok((bytes, proposal))
}
