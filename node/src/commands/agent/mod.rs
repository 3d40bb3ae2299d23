//! `cybermesh agent`: runs the agent, controls it on its host, and manages tickets and the fleet.

mod fleet;
pub(crate) mod ticket;

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use clap::{Args, Subcommand};
use cybermesh_agent::{HostCommand, Report, RunArgs};
use cybermesh_local::{AGENT_HOME, pointer};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use crate::terminal::answer::{IS_LOG, note_dev};
use crate::terminal::{Answer, Format};

/// Enforce the rules on this host, and manage tickets and agents.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    run: RunArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Host(HostCommand),
    /// Create a ticket that hosts use to enroll their agents.
    ///
    /// Requires a quorum of administrator signatures. Keep the ticket secret. It lists the nodes in
    /// endpoints.json and their CA, and becomes valid once the chain has applied the change.
    Ticket(ticket::Issue),
    /// List agents or tickets, or show one agent.
    ///
    /// Each list comes with a proof that it is complete.
    List(fleet::List),
    /// Remove an agent and revoke its key, or revoke a ticket.
    ///
    /// One administrator's signature is usually enough. The host keeps enforcing its existing rules
    /// until they expire. After the removal, another agent can reuse the path.
    Remove(fleet::Remove),
}

pub(crate) fn run(
    Arguments { mut run, command }: Arguments,
    _format: Format,
) -> Result<Answer, Failure> {
    let needs_home = match &command {
        Some(Command::Host(command)) => !matches!(command, HostCommand::Enrol(_)),
        other => other.is_none(),
    };
    if needs_home && run.names_no_agent() {
        // The search may print a note, and the output of the agent itself is a log.
        IS_LOG.store(command.is_none(), Ordering::Relaxed);
        run.home = home_in_cluster_directory();
    }

    match &command {
        None => {
            cybermesh_agent::run(run)?;
            Ok(Answer::empty())
        }
        Some(Command::Host(command)) => Ok(describe(command.run(run.home())?)),
        Some(Command::Ticket(arguments)) => block_on(ticket::issue(arguments)),
        Some(Command::List(list)) => block_on(fleet::list(list)),
        Some(Command::Remove(arguments)) => block_on(fleet::remove(arguments)),
    }
}

/// Looks for an agent's home in `CYBERMESH_HOME`, or else in the cluster of `cybermesh dev`.
///
/// The working directory does not count, because another user's files there would steer root.
fn home_in_cluster_directory() -> Option<PathBuf> {
    let directory = match std::env::var_os("CYBERMESH_HOME") {
        Some(directory) => PathBuf::from(directory),
        None => {
            let directory = pointer::follow()?;
            note_dev(&directory);
            directory
        }
    };

    // A home that this user cannot look at may still have an agent, so only certain absence counts.
    let home = directory.join(AGENT_HOME);
    let is_absent = matches!(home.try_exists(), Ok(false));
    if is_absent { None } else { Some(home) }
}

fn describe(report: Report) -> Answer {
    let mut answer = Answer::new(report.headline);
    for (name, text) in report.fields {
        answer = answer.field(name, text);
    }
    if let Some(exit) = report.exit {
        answer = answer.with_exit(exit);
    }
    answer
}
