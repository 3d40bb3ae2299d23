//! `cybermesh audit`: follows the history, and shows, exports and verifies the chain's audit log
//! and the logs of the nodes.
//!
//! Every command names each log that it could not read in full, and then exits with an error code.

mod export;
mod follow;
mod ocsf;
mod sources;
mod verify;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_auditor::audit_log::{CHAIN, plain};
use cybermesh_node_api::audit::Record;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use serde_json::Value;

use sources::{Selection, attach};

use crate::terminal::Answer;
use crate::terminal::table::Table;

/// Show, export and verify the audit logs, and follow the chain's history.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Mirror the chain's history to a directory and detect any rewrite.
    ///
    /// Checks that each decision extends the previous one, and compares every node against the
    /// directory. If it finds a fork, it saves the evidence and exits with code 6. The command is
    /// safe to interrupt at any time.
    Follow(follow::Follow),
    /// Show recent logins, decisions and changes.
    ///
    /// To keep bridge traffic from drowning out other entries, only the latest allowed call per
    /// bridge and address is shown unless you pass --principal. With `--output json` or `csv`, each
    /// entry also includes its kind, address, tenant and reason.
    #[command(alias = "query")]
    List(List),
    /// Export the audit logs as JSON, CSV or OCSF.
    Export(export::Export),
    /// Check node audit logs for modified, removed or truncated entries.
    ///
    /// Compares each log against all the reports that its validator has recorded on the chain. The
    /// output identifies the first invalid line or report, and counts the lines not yet covered by
    /// a report.
    Verify(verify::Verify),
    /// Count entries by log, principal and result.
    Stats(Selection),
}

#[derive(Args)]
struct List {
    /// Number of entries to show, newest last.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) fn run(arguments: Arguments) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::Follow(arguments) => follow::run(arguments),
        Command::List(arguments) => list(arguments),
        Command::Export(arguments) => export::run(arguments),
        Command::Verify(arguments) => block_on(verify::run(arguments)),
        Command::Stats(selection) => stats(selection),
    }
}

/// The newest allowed call of each bridge from each address. A stolen certificate thus still shows.
#[derive(Default)]
struct BridgeCalls {
    principals: BTreeSet<String>,
    newest: BTreeMap<(String, String), (String, Record)>,
    left_out: u64,
}

impl BridgeCalls {
    /// Beyond 256 pairs of bridge and address, which a lying node could invent, no line is folded.
    const CALLERS_MAX: usize = 256;

    /// Takes a line if it is the allowed call of a bridge, and returns whether it has done so.
    fn fold(&mut self, log: &str, record: &Record) -> bool {
        if log == CHAIN || !record.is_ok() || !self.principals.contains(&record.principal) {
            return false;
        }
        let has_space = self.newest.len() < Self::CALLERS_MAX;
        let line = (log.to_owned(), record.clone());
        match self
            .newest
            .entry((record.principal.clone(), record.from.clone()))
        {
            Entry::Vacant(_) if !has_space => return false,
            Entry::Vacant(first) => {
                first.insert(line);
            }
            Entry::Occupied(mut known) => {
                self.left_out += 1;
                if known.get().1.at <= record.at {
                    known.insert(line);
                }
            }
        }
        true
    }
}

fn list(arguments: &List) -> Result<Answer, Failure> {
    let mut newest = BTreeMap::new();
    let mut matches = 0_u64;
    let mut add = |log: String, record: Record| {
        matches += 1;
        newest.insert((record.at.clone(), matches), (log, record));
        if newest.len() > arguments.limit {
            newest.pop_first();
        }
    };

    let mut bridges = BridgeCalls {
        principals: arguments.selection.unnamed_bridges(),
        ..BridgeCalls::default()
    };
    let notes = arguments.selection.read(|log, record| {
        if !bridges.fold(log, &record) {
            add(log.to_owned(), record);
        }
        Ok(())
    })?;
    let BridgeCalls {
        newest: calls,
        left_out,
        ..
    } = bridges;
    for (log, record) in calls.into_values() {
        add(log, record);
    }

    let headline = match matches {
        0 => "no line matches".to_owned(),
        _ => format!("the newest {} of {}", newest.len(), plural(matches, "line")),
    };
    let row = |(log, record): (String, Record)| -> Vec<Value> {
        let Record {
            at,
            kind,
            from,
            principal,
            method,
            object,
            tenant,
            result,
            reason,
            count,
            ..
        } = record;
        let cells = [
            at,
            log,
            kind,
            principal,
            from,
            method,
            object,
            tenant,
            result,
            count.to_string(),
            reason,
        ];
        cells
            .iter()
            .map(|cell| Value::String(plain(cell)))
            .collect()
    };

    let columns = [
        "at",
        "log",
        "kind",
        "principal",
        "from",
        "method",
        "object",
        "tenant",
        "result",
        "count",
        "reason",
    ];
    let mut table = Table::new(
        "lines",
        &columns,
        &[],
        newest.into_values().map(row).collect(),
    );
    // A time fits, and one long object does not widen all lines.
    table.width_max = 24;
    let left_out = (left_out > 0).then(|| {
        format!(
            "{} with earlier calls of bridges; name one with --principal",
            plural(left_out, "line")
        )
    });
    let answer = Answer::new(headline).optional("left out", left_out);
    Ok(attach(notes, answer.list(table)))
}

/// The numbers of accepted and of refused entries, by name.
#[derive(Default)]
struct Totals(BTreeMap<String, [u64; 2]>);

impl Totals {
    fn add(&mut self, name: &str, record: &Record) {
        let [ok, refused] = self.0.entry(plain(name)).or_default();
        let total = if record.is_ok() { ok } else { refused };
        *total = total.saturating_add(record.count);
    }

    fn rows(self) -> Vec<Vec<String>> {
        let totals = self.0.into_iter();
        totals
            .map(|(name, [ok, refused])| vec![name, ok.to_string(), refused.to_string()])
            .collect()
    }
}

fn stats(selection: &Selection) -> Result<Answer, Failure> {
    let [mut logs, mut principals, mut results] = <[Totals; 3]>::default();
    let mut lines = 0_u64;
    let notes = selection.read(|log, record| {
        lines += 1;
        logs.add(log, &record);
        if log != CHAIN {
            principals.add(
                if record.principal.is_empty() {
                    "(none)"
                } else {
                    &record.principal
                },
                &record,
            );
            results.add(&record.result, &record);
        }
        Ok(())
    })?;

    let answer = Answer::new(format!("totals of {}", plural(lines, "line")))
        .field(
            "note",
            "a line may count several requests; principals and results leave out the chain",
        )
        .table("logs", &["log", "ok", "refused"], logs.rows())
        .table(
            "principals",
            &["principal", "ok", "refused"],
            principals.rows(),
        )
        .table("results", &["result", "ok", "refused"], results.rows());
    Ok(attach(notes, answer))
}
