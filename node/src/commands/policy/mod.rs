//! `cybermesh policy`. See `docs/guides/policies.md`.
//!
//! The chain stores only compiled policies, so every text that these commands show is printed from
//! a proven tree.

mod change;
mod dry_run;
mod show;
mod whatif;

use clap::{Args, Subcommand};
use cybermesh_model::rows::Mode;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use crate::terminal::{Answer, Format};

/// Test, add and change the policies that decide what is blocked.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Validate a policy file and run its tests offline, or evaluate one event.
    ///
    /// Reports the location of the first error in the file. Exits with code 1 if a test fails.
    #[command(alias = "validate")]
    Test(Box<dry_run::Test>),
    /// Replay past events with and without a policy file, and show the differences.
    ///
    /// With `--output json`, the output also includes the rules from both runs.
    Whatif(Box<whatif::Arguments>),
    /// Add a policy to the chain, or replace one with the same name.
    ///
    /// The file's tests must pass. Each new revision resets the policy's counters and offense
    /// history.
    Add(Box<change::Add>),
    /// List the current policies.
    List(Box<show::List>),
    /// Print a policy as deployed on the chain, with match counts for each clause.
    Show(Box<show::Show>),
    /// Enable a shadow or disabled policy.
    Enable(Box<change::Switch>),
    /// Disable a policy and lift its rules.
    Disable(Box<change::Switch>),
    /// Remove a policy and lift its rules, freeing capacity for another.
    ///
    /// Its revisions remain in the history.
    Remove(Box<change::Switch>),
    /// List policy revisions.
    History(Box<show::History>),
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::Test(arguments) => block_on(dry_run::run(arguments)),
        Command::Whatif(arguments) => block_on(whatif::run(arguments, format)),
        Command::Add(arguments) => block_on(change::add(arguments)),
        Command::List(tenants) => block_on(show::list(tenants)),
        Command::Show(arguments) => block_on(show::show(arguments)),
        Command::Enable(arguments) => block_on(change::switch(arguments, Mode::Enabled)),
        Command::Disable(arguments) => block_on(change::switch(arguments, Mode::Disabled)),
        Command::Remove(arguments) => block_on(change::switch(arguments, Mode::Removed)),
        Command::History(arguments) => block_on(show::history(arguments)),
    }
}
