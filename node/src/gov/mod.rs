//! `cybermesh gov`: changes that k of n administrators sign offline.
//!
//! A proposal is a file with an encoded `SignedGovernance`. The administrators review and sign the file on
//! their own machines, in any order. Any client may submit a proposal that has enough signatures.

mod change;
mod propose;
pub(crate) mod sign;
mod submit;
mod upgrade;

use clap::Subcommand;
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

pub(crate) use crate::shared::motion::{Signing, apply_early, sign_early};
pub(crate) use change::checked_groups;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Write a proposal.
    #[command(subcommand)]
    Propose(propose::Propose),
    /// Add an administrator's signature to a proposal.
    Sign(sign::Sign),
    /// Show the content and the signers of a proposal.
    Show(sign::Show),
    #[command(flatten)]
    Online(submit::Command),
}

pub(crate) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::Propose(propose) => propose.write(),
        Command::Sign(sign) => sign::sign(&sign),
        Command::Show(show) => sign::show(&show),
        Command::Online(command) => submit::run(&command),
    }
}
