//! `cybermesh gov`: what k of n administrators change, on paper.
//!
//! A proposal is a file. Each administrator looks at it, signs it on a machine of their own, and hands it on; the order is
//! free. Once enough have signed, anybody may submit it. Its bytes are those of `SignedGovernance`.

mod change;
mod describe;
mod propose;
mod sign;
mod submit;

use clap::Subcommand;

use super::failure::Failure;
use super::output::Answer;

pub(super) use change::{RegisterKey, RenewKey, RevokeKey};
pub(super) use propose::Proposed;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write a proposal.
    #[command(subcommand)]
    Propose(propose::Propose),
    /// Add an administrator's signature to a proposal.
    Sign(sign::Sign),
    /// Say what a proposal changes and who has signed it.
    Show(sign::Show),
    #[command(flatten)]
    Online(submit::Command),
}

pub(super) fn run(command: Command) -> Result<Answer, Failure> {
    match command {
        Command::Propose(propose) => propose.write(),
        Command::Sign(sign) => sign::sign(&sign),
        Command::Show(show) => sign::show(&show),
        Command::Online(command) => submit::run(&command),
    }
}
