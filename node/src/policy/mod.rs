//! `cybermesh policy` and `cybermesh quota`. See `docs/guides/policies.md`.
//!
//! The chain stores only compiled policies, so every text that these commands show is printed from a proven tree.

mod change;
mod show;
mod whatif;

use clap::Subcommand;
use cybermesh_model::rows::Mode;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_terminal::{Answer, Format};

pub(crate) use crate::shared::policies::enabled_policies;
pub(crate) use crate::shared::policy_file::{parse_policy, tested_policy};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Check a policy file offline, and point at its first mistake.
    Validate(crate::shared::policy_file::FileArgs),
    /// Run the tests of a policy file offline. The exit code is 1 if a test fails.
    Test(crate::shared::policy_file::FileArgs),
    /// Replay past events with the present policies and with a policy file, and show the differences.
    ///
    /// With `--output json`, the answer also has the rules of both runs.
    Whatif(Box<whatif::Arguments>),
    /// Add a policy to the chain, or replace the policy of the same name.
    ///
    /// The file's tests must pass. Every new revision starts its counters and offences afresh.
    Add(Box<change::Add>),
    /// List the current policies.
    List(Box<crate::shared::policies::Tenants>),
    /// Print a policy as the chain runs it, with the matches of each clause.
    Show(Box<show::Show>),
    /// Let a shadow or disabled policy act.
    Enable(Box<change::Switch>),
    /// Stop a policy, and lift its rules.
    Disable(Box<change::Switch>),
    /// Stop a policy, lift its rules, and free its place. The history keeps its revisions.
    Remove(Box<change::Switch>),
    /// List the revisions of policies.
    History(Box<show::History>),
}

pub(crate) fn run(command: &Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::Validate(arguments) => crate::shared::policy_file::validate(arguments),
        Command::Test(arguments) => crate::shared::policy_file::test(arguments),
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
