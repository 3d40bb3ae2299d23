//! `cybermesh audit verify`: checks each node's log against itself and against that validator's
//! reports in the chain.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_auditor::audit_log::{Notes, plain, read_chain};
use cybermesh_node_api::audit::{Checker, LogReport, Summary};
use cybermesh_proto::Code;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::consensus::LogState;
use cybermesh_service::time::{parse_time, utc_from_ms};
use cybermesh_service::{Exit, Failure};

use super::sources::{Extent, NodeLog, attach, connect};
use crate::shared::nodes::{NodeArgs, as_of};
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct Verify {
    /// Ignore reports and deleted files from before this time.
    ///
    /// Use this after a rotation or a log loss that you can account for. Accepts a timestamp such
    /// as 2026-11-21T12:00:00Z or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = parse_time, alias = "from")]
    since: Option<u64>,
    /// Check the logs in this node home only, such as net/node-1.
    ///
    /// The node doesn't have to be running. Without --validator, no node is contacted, so a
    /// truncated or rewritten log can't be detected.
    #[arg(long)]
    home: Option<PathBuf>,
    /// Validator whose reports the logs in --home must match.
    #[arg(long, value_name = "NAME", requires = "home")]
    validator: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// The reports in the chain, by validator.
type Reports = BTreeMap<String, Vec<LogReport>>;

pub(super) async fn run(arguments: &Verify) -> Result<Answer, Failure> {
    let mut notes = Notes::default();
    let is_offline = arguments.home.is_some() && arguments.validator.is_none();
    let mut nodes = if is_offline {
        Vec::new()
    } else {
        connect(&arguments.nodes, &mut notes).await?
    };
    let mut reports = Reports::new();
    let mut newest = None;
    if !is_offline {
        // The reports come first. A log that is read afterwards must contain all their lines.
        let collect = |_: u64, leaf: &AuditLeaf| {
            add_report(&mut reports, leaf);
            Ok(())
        };
        newest = read_chain(&mut nodes, arguments.since, &mut notes, collect).await?;
    }

    let logs = match &arguments.home {
        Some(home) => vec![NodeLog::in_home(home)?],
        None => nodes.into_iter().map(NodeLog::of).collect(),
    };
    let mut summaries = Vec::new();
    for mut log in logs {
        let own = reports
            .remove(arguments.validator.as_ref().unwrap_or(&log.name))
            .unwrap_or_default();
        let checker = Checker::new(&own, arguments.since);
        let Some(summary) = log
            .check(checker, Extent::FirstDefect, &mut notes, |_, _| Ok(()))
            .await?
        else {
            continue;
        };
        match &arguments.validator {
            Some(name) if own.is_empty() => {
                notes.fail(
                    &log.name,
                    Exit::NotFound,
                    &format!("the chain has no report of `{name}`"),
                );
            }
            _ => note_limits(&log.name, &summary, &mut notes),
        }
        summaries.push((log.name, summary));
    }

    let answer = Answer::new(headline(&summaries, &notes))
        .optional("reports up to", newest.as_ref().map(as_of))
        .optional("reports ignored before", arguments.since.map(utc_from_ms));
    let columns = [
        "log",
        "state",
        "lines",
        "deleted",
        "reports",
        "unprotected",
        "unprotected since",
        "root",
    ];
    Ok(attach(
        notes,
        answer.table("logs", &columns, summaries.iter().map(row).collect()),
    ))
}

fn add_report(reports: &mut Reports, leaf: &AuditLeaf) {
    let AuditEntry::NodeLog(report) = &leaf.entry else {
        return;
    };
    let log = LogState {
        size: report.size,
        root: report.root,
    };
    let found = LogReport {
        height: leaf.height,
        at_ms: leaf.time_us.ms(),
        log,
    };
    reports
        .entry(report.validator.to_string())
        .or_default()
        .push(found);
}

/// Notes the questions that the check of an intact log leaves open.
fn note_limits(log: &str, summary: &Summary, notes: &mut Notes) {
    if summary.defect.is_some() {
        return;
    }

    // An intruder can imitate a rotation, so only the operator can accept the loss of reported
    // lines.
    if let Some(until_ms) = summary.deleted_until_ms {
        let text = format!(
            "the lines of {} up to {} are deleted; if a rotation explains that, pass --since {}",
            plural(summary.unchecked, "report"),
            utc_from_ms(until_ms),
            utc_from_ms(until_ms.saturating_add(1)),
        );
        notes.fail(log, Exit::Unhealthy, &text);
    }

    if summary.matched == 0 {
        notes.inform(
            log,
            "no report was compared, so this log could be cut off or rewritten unseen",
        );
    }
}

fn headline(summaries: &[(String, Summary)], notes: &Notes) -> String {
    let defect =
        |(log, summary): &(String, Summary)| Some(format!("{log}: {}", summary.defect.as_ref()?));
    if let Some(defect) = summaries.iter().find_map(defect) {
        return plain(&format!("{}: {defect}", Code::AuditChanged.name()));
    }
    if notes.exit.is_some() {
        return "the check is incomplete; see the notes".into();
    }

    let total = |count: fn(&Summary) -> u64| {
        summaries.iter().fold(0_u64, |total, (_, summary)| {
            total.saturating_add(count(summary))
        })
    };
    format!(
        "no defect in {}; {} not protected yet; {} not checked",
        plural(summaries.len(), "log"),
        plural(total(|summary| summary.unprotected), "recent line"),
        plural(total(|summary| summary.first), "deleted line"),
    )
}

fn row((log, summary): &(String, Summary)) -> Vec<String> {
    if summary.defect.is_some() {
        return vec![plain(log), "changed".into()];
    }
    let counts = [
        summary.tree.size(),
        summary.first,
        summary.matched,
        summary.unprotected,
    ];
    let state = if summary.unchecked > 0 {
        "partly checked"
    } else {
        "intact"
    };
    let mut cells = vec![plain(log), state.into()];
    cells.extend(counts.iter().map(ToString::to_string));
    cells.push(plain(
        summary.unprotected_since.as_deref().unwrap_or_default(),
    ));
    cells.push(summary.tree.root().to_string());
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_without_its_reported_lines_is_not_intact() {
        let summary = Summary {
            unchecked: 1,
            deleted_until_ms: Some(5),
            matched: 1,
            ..Summary::default()
        };
        let mut notes = Notes::default();
        note_limits("node-1", &summary, &mut notes);
        assert!(matches!(notes.exit, Some(Exit::Unhealthy)));
        assert!(
            notes
                .notes
                .iter()
                .any(|[_, line]| line.ends_with(&format!("--since {}", utc_from_ms(6))))
        );
        assert_eq!(row(&("node-1".into(), summary))[1], "partly checked");
    }
}
