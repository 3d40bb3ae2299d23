//! `cybermesh audit`: shows and verifies a node's log of refused clients.

use clap::{Args, Subcommand};
use cybermesh_proto::{Code, Refusal};

use super::failure::Failure;
use super::node_home::NodeHome;
use super::output::Answer;
use crate::audit::{CheckReport, check_files};
use crate::home::AUDIT;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Show the connections and requests that a node refused.
    Query(Query),
    /// Check that no line of the log was changed or removed.
    Verify(LogArgs),
}

#[derive(Args)]
pub(super) struct LogArgs {
    #[command(flatten)]
    home: NodeHome,
}

#[derive(Args)]
pub(super) struct Query {
    #[command(flatten)]
    log: LogArgs,
    /// Number of lines to show, with the newest line last.
    #[arg(long, default_value_t = 20)]
    newest: usize,
}

pub(super) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Verify(log) => Ok(summary(&read(log, 0)?)),
        Command::Query(Query { log, newest }) => {
            let checked = read(log, *newest)?;
            let rows = checked.newest.iter().map(|leaf| {
                let times = leaf.times.to_string();
                let note = &leaf.note;
                let cells = [&leaf.at, &times, &leaf.from, &leaf.listener, &leaf.code, note];
                cells.into_iter().cloned().collect()
            });
            let columns = ["last", "times", "from", "listener", "code", "because"];
            Ok(summary(&checked).table("refused", &columns, rows.collect()))
        }
    }
}

fn read(log: &LogArgs, newest: usize) -> Result<CheckReport, Failure> {
    let file = log.home.folder()?.join(AUDIT);
    let checked = check_files(&file, newest).map_err(|error| Failure::file(&file, &error))?;
    let Some((line, why)) = checked.broken else { return Ok(checked) };
    let refusal =
        Refusal::new(Code::AuditChanged, format!("line {line}, counted from the oldest file: {why}"));
    Err(Failure::refused(format!("{} was changed", file.display()), refusal))
}

fn summary(checked: &CheckReport) -> Answer {
    Answer::new("the audit log is intact")
        .field_as("lines", checked.lines.to_string(), checked.lines)
        .field("root", checked.root.to_string())
}
