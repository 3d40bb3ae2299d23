//! `cybermesh dlq`: lists, shows, retries and purges dead letters.
//!
//! The topics have the records that a bridge or a gateway refused, and the events that a block
//! rejected. `.dead` files have the other records of gateways, and those of forwarders.
//! The commands read dead letters without proof;
//! [`show`] asks a node for the proven outcome.

// This module computes with numbers from a broker, and an overflow would end the process.
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)]

mod entry;
mod retry;
mod show;

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand, ValueEnum};
use cybermesh_answers::plural;
use cybermesh_bridge::dlq::{Outcomes, is_expired, is_retrying};
use cybermesh_kafka::dlq_entry::DlqEntry;
use cybermesh_proto::Code;
use cybermesh_proto::event::SignedEvent;
use cybermesh_service::time::{duration_ms, now_ms, utc_from_ms};
use cybermesh_service::{Failure, InvalidValue};

use entry::{Filter, Places};

use crate::terminal::{Answer, Format, printable};

/// List, show, retry and purge dead letters.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Count dead letters by topic and code.
    Stats(Filter),
    /// List dead letters, newest first, with the current outcome of their events.
    List(List),
    /// Show one dead letter and the current outcome of its event.
    #[command(alias = "inspect")]
    Show(show::Show),
    /// Retry dead letters.
    ///
    /// A record that never reached a block is republished to its topic. An event that was rejected
    /// in a block needs a redrive, which is a request that contains proof of the rejection and is
    /// signed with a service key (--key). So does an event that arrived after its stream had
    /// skipped its sequence number.
    ///
    /// Gateway records from Kafka are reread at their offset and republished to their topic, while
    /// those from files are remapped by the running gateway. Retrying records for a forwarder sink
    /// requires --data and --sinks.
    ///
    /// With --migrate-to, a redrive also replaces the event's schema version, labels and payload.
    Retry(retry::Retry),
    /// Delete old dead letters from files and inbound topics.
    ///
    /// Events rejected in a block are kept, because they are part of the chain's history.
    Purge(Purge),
}

#[derive(Args)]
struct List {
    /// Maximum number of dead letters to list.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    /// Filter by status.
    #[arg(long)]
    status: Option<Status>,
    #[command(flatten)]
    filter: Filter,
}

#[derive(Clone, Copy, ValueEnum)]
enum Status {
    /// The record, or one of its events, hasn't been applied.
    #[value(alias = "failed")]
    Open,
    /// Open, with a retry that is waiting for the gateway or has failed and can be repeated.
    Retrying,
    /// Open, with all 5 retries used up.
    Expired,
    /// All of the record's events have since been applied.
    Applied,
}

#[derive(Args)]
struct Purge {
    /// Delete dead letters older than this, such as 12h or 7d.
    ///
    /// A number without a unit is interpreted as days.
    #[arg(long, value_name = "AGE", value_parser = age_ms)]
    older_than: u64,
    #[command(flatten)]
    places: Places,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::Stats(arguments) => stats(arguments),
        Command::List(arguments) => list(arguments),
        Command::Show(arguments) => show::show(arguments),
        Command::Retry(arguments) => retry::retry(arguments),
        Command::Purge(arguments) => purge_old(arguments),
    }
}

fn stats(filter: &Filter) -> Result<Answer, Failure> {
    let mut counts: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    filter.open_to_read()?.for_each(|entry| {
        let (count, newest) = counts
            .entry((entry.queue, printable(&entry.code)))
            .or_default();
        *count = count.saturating_add(1);
        *newest = entry.time_ms.max(*newest);
    })?;

    let sum: u64 = counts.values().map(|(count, _)| count).sum();
    let rows = counts.into_iter().map(|((topic, code), (count, newest))| {
        vec![topic, code, count.to_string(), utc_from_ms(newest)]
    });
    let columns = ["topic", "code", "count", "newest"];
    Ok(Answer::new(plural(sum, "dead letter")).table("codes", &columns, rows.collect()))
}

fn list(arguments: &List) -> Result<Answer, Failure> {
    let queues = arguments.filter.open_to_read()?;
    let mut events = BTreeSet::new();
    if arguments.status.is_some() {
        queues.for_each(|entry| events.extend(entry.ids()))?;
    }
    let known = queues.outcomes(events.into_iter())?;

    let mut newest = BTreeMap::new();
    let mut count = 0_u64;
    queues.for_each(|entry| {
        if arguments
            .status
            .is_some_and(|wanted| !has_status(&entry, wanted, &known))
        {
            return;
        }
        count = count.saturating_add(1);
        newest.insert((entry.time_ms, entry.name.clone()), entry);
        if newest.len() > arguments.limit {
            newest.pop_first();
        }
    })?;

    // The dead letters are listed even if no node is reachable.
    let outcomes = queues
        .outcomes(newest.values().flat_map(DlqEntry::ids))
        .ok();
    let rows = newest
        .values()
        .rev()
        .map(|entry| row(entry, outcomes.as_ref()))
        .collect();
    let columns = [
        "time", "code", "outcome", "subject", "name", "event", "message",
    ];
    Ok(Answer::new(plural(count, "dead letter")).table("dead letters", &columns, rows))
}

fn has_status(entry: &DlqEntry, status: Status, outcomes: &Outcomes) -> bool {
    let is_open = entry.events.is_empty() || open_event(entry, outcomes).is_some();
    match status {
        Status::Open => is_open,
        Status::Retrying => is_open && is_retrying(entry),
        Status::Expired => is_open && is_expired(entry),
        Status::Applied => !is_open,
    }
}

/// Returns the first event that is not applied.
fn open_event<'a>(entry: &'a DlqEntry, outcomes: &Outcomes) -> Option<&'a SignedEvent> {
    entry.events.iter().find(|event| {
        outcomes
            .get(&event.id())
            .is_none_or(|code| !code.is_applied())
    })
}

/// Returns the subject that an unsigned event in JSON names.
fn claimed_subject(entry: &DlqEntry) -> Option<String> {
    let json: serde_json::Value = serde_json::from_slice(entry.content()).ok()?;
    let kind = json.get("entity_kind")?.as_str()?;
    let value = json.get("entity_value")?.as_str()?;
    Some(printable(&format!("{kind:.16} {value:.64}")))
}

fn row(entry: &DlqEntry, outcomes: Option<&Outcomes>) -> Vec<String> {
    let event = outcomes
        .and_then(|known| open_event(entry, known))
        .or(entry.events.first());
    let id = event
        .map(|event| event.id().to_string())
        .unwrap_or_default();
    let now = match event {
        Some(event) => outcomes.map_or("unknown".into(), |known| show::outcome(event, known)),
        None => "no event".to_owned(),
    };

    let others = entry.events.len().saturating_sub(1);
    let more = if others > 0 {
        format!(" and {others} more")
    } else {
        String::new()
    };
    let subject = event.map(show::subject).or_else(|| claimed_subject(entry));
    let subject = format!("{}{more}", subject.unwrap_or_default());

    // The note of a bundle names the event at fault, which need not be the event of this row.
    let has_message = entry.code == Code::PolicyDenied.name() || others > 0 || event.is_none();
    let message = if has_message {
        printable(&entry.note)
    } else {
        String::new()
    };
    vec![
        utc_from_ms(entry.time_ms),
        printable(&entry.code),
        now,
        subject,
        entry.name.clone(),
        id,
        message,
    ]
}

/// Parses a duration. A bare number counts days.
fn age_ms(text: &str) -> Result<u64, InvalidValue> {
    duration_ms(text).or_else(|_| duration_ms(&format!("{text}d")))
}

fn purge_old(arguments: &Purge) -> Result<Answer, Failure> {
    let before = now_ms().saturating_sub(arguments.older_than);
    let count = arguments.places.open()?.purge(before)?;
    Ok(Answer::new(format!(
        "deleted {} older than {}",
        plural(count, "dead letter"),
        utc_from_ms(before)
    )))
}
