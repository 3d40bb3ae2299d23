//! `cybermesh gov propose`: writes an unsigned proposal, after the same validation that the nodes apply.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

use super::change::{
    AmendKey, Change, ChangeAdministrators, ChangeParameters, ChangeValidators, RegisterKey, RenewKey,
    RevokeKey,
};
use super::upgrade::Upgrade;
use crate::shared::motion::file::{unsigned, write};
use crate::shared::nodes::GenesisArg;

/// The kinds of governance changes.
#[derive(Subcommand)]
pub(crate) enum Propose {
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
    /// Change parameters of the chain, such as rules_max.
    ChangeParameters(Proposed<ChangeParameters>),
    /// Activate a protocol version that the validators support. The command asks a node. The change cannot be undone.
    Upgrade(Upgrade),
}

/// A change with its terms.
#[derive(Args)]
pub(crate) struct Proposed<T: Args> {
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
    #[command(flatten)]
    genesis: GenesisArg,
    /// Output file for the proposal; `-` is standard output.
    #[arg(long)]
    out: PathBuf,
}

impl Propose {
    pub(crate) fn write(&self) -> Result<Answer, Failure> {
        match self {
            Self::RegisterKey(proposed) => proposed.write(),
            Self::RenewKey(proposed) => proposed.write(),
            Self::RevokeKey(proposed) => proposed.write(),
            Self::AmendKey(proposed) => proposed.write(),
            Self::ChangeValidators(proposed) => proposed.write(),
            Self::ChangeAdministrators(proposed) => proposed.write(),
            Self::ChangeParameters(proposed) => proposed.write(),
            Self::Upgrade(upgrade) => upgrade.write(),
        }
    }
}

impl<T: Args + Change> Proposed<T> {
    fn write(&self) -> Result<Answer, Failure> {
        let chain = self.terms.genesis.trusted()?;
        write(&self.terms.out, unsigned(chain, self.terms.until, &self.terms.reason, self.change.action()?)?)
    }
}
