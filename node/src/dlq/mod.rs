//! `cybermesh dlq`: lists, shows, retries and purges dead letters.
//!
//! The topics have the records that a bridge refused and the events that a block rejected. `.dead` files have the
//! records of gateways and forwarders. The commands read dead letters without proof; [`show`] asks a node for the proven
//! outcome.

// This module computes with numbers from a broker, and an overflow would end the process.
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)]

mod entry;
mod files;
mod migrate;
mod retry;
mod show;

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand, ValueEnum};
use cybermesh_kafka::dlq_entry::{DlqEntry, REJECTED_TOPIC, Source};
use cybermesh_kafka::{is_embedded, purge};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Code, ItemId, Outcome};
use cybermesh_service::Failure;
use cybermesh_service::dead_file::DeadFile;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{duration_ms, now_ms, utc_from_ms};

pub(crate) use entry::find_by_event;
pub(crate) use show::describe;

use cybermesh_answers::plural;
use cybermesh_terminal::{Answer, printable};

use entry::{Filter, Places};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Count dead letters by topic and code.
    Stats(Stats),
    /// List dead letters, newest first, with the current outcome of their events.
    List(List),
    /// Show one dead letter and the current outcome of its event.
    Show(show::Show),
    /// Retry dead letters.
    ///
    /// A record that never reached a block is written to its topic again. An event that a block rejected
    /// needs a redrive: a request that contains the proof of the rejection and is signed with a service key
    /// (--key). An event that arrived after its stream had skipped its sequence number also needs a redrive.
    ///
    /// The running gateway maps its records again. The records of a forwarder's sink need --data and --sinks.
    ///
    /// With --migrate-to, a redrive also replaces the schema version, the labels and the payload of its event.
    Retry(retry::Retry),
    /// Delete old dead letters of files and inbound topics. Events that a block rejected stay, because they are
    /// part of the chain's history.
    Purge(Purge),
}

#[derive(Args)]
pub(crate) struct Stats {
    #[command(flatten)]
    filter: Filter,
}

#[derive(Args)]
pub(crate) struct List {
    /// Maximum number of dead letters to list.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    /// Select by what has become of the dead letter.
    #[arg(long)]
    status: Option<Status>,
    #[command(flatten)]
    filter: Filter,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Status {
    /// The record, or one of its events, has had no effect.
    Open,
    /// All events of the record have been applied since.
    Applied,
}

#[derive(Args)]
pub(crate) struct Purge {
    /// Delete dead letters older than this age, such as 30m, 12h or 7d.
    #[arg(long, value_name = "AGE", value_parser = duration_ms)]
    older_than: u64,
    #[command(flatten)]
    places: Places,
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Stats(arguments) => stats(arguments),
        Command::List(arguments) => list(arguments),
        Command::Show(arguments) => show::show(arguments),
        Command::Retry(arguments) => retry::retry(arguments),
        Command::Purge(arguments) => purge_old(arguments),
    }
}

fn stats(arguments: &Stats) -> Result<Answer, Failure> {
    let mut counts: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    arguments.filter.open()?.for_each(|entry| {
        let (count, newest) = counts.entry((entry.queue, printable(&entry.code))).or_default();
        (*count, *newest) = (count.saturating_add(1), entry.time_ms.max(*newest));
    })?;
    let sum: u64 = counts.values().map(|(count, _)| count).sum();
    let rows = counts
        .into_iter()
        .map(|((topic, code), (count, newest))| vec![topic, code, count.to_string(), utc_from_ms(newest)]);
    let columns = ["topic", "code", "count", "newest"];
    Ok(Answer::new(plural(sum, "dead letter")).table("codes", &columns, rows.collect()))
}

fn list(arguments: &List) -> Result<Answer, Failure> {
    let queues = arguments.filter.open()?;
    let mut events = BTreeSet::new();
    if arguments.status.is_some() {
        queues.for_each(|entry| events.extend(entry.ids()))?;
    }
    let known = queues.outcomes(events.into_iter())?;
    let mut newest = BTreeMap::new();
    let mut count = 0_u64;
    queues.for_each(|entry| {
        let status = match shown_event(&entry, &known) {
            Some(event) if is_applied(known.get(&event.id())) => Status::Applied,
            _ => Status::Open,
        };
        if arguments.status.is_some_and(|wanted| wanted != status) {
            return;
        }
        count = count.saturating_add(1);
        newest.insert((entry.time_ms, entry.name.clone()), entry);
        if newest.len() > arguments.limit {
            newest.pop_first();
        }
    })?;
    // The dead letters are listed even if no node is reachable.
    let outcomes = queues.outcomes(newest.values().flat_map(DlqEntry::ids));
    let row = |entry: &DlqEntry| {
        let event = outcomes.as_ref().map_or(entry.events.first(), |known| shown_event(entry, known));
        let more = match entry.events.len().saturating_sub(1) {
            0 => String::new(),
            others => format!(" and {others} more"),
        };
        let (id, subject) = event.map_or_else(Default::default, |event| {
            let fields = event.event();
            (event.id().to_string(), format!("{} {}{more}", fields.entity_kind, fields.entity_value))
        });
        let now = match (event, &outcomes) {
            (None, _) => "no event".to_owned(),
            (Some(_), Err(_)) => "unknown".to_owned(),
            (Some(event), Ok(known)) => {
                known.get(&event.id()).map_or("none known".into(), Outcome::to_string)
            }
        };
        // The note of a bundle names the event at fault, which need not be the event of this row.
        let is_bundle = entry.events.len() > 1;
        let has_message = entry.code == Code::PolicyDenied.name()
            || is_bundle
            || matches!(entry.source, Source::File { .. });
        let message = if has_message { printable(&entry.note) } else { String::new() };
        vec![
            utc_from_ms(entry.time_ms),
            printable(&entry.code),
            now,
            subject,
            entry.name.clone(),
            id,
            message,
        ]
    };
    let rows = newest.values().rev().map(row).collect();
    let columns = ["time", "code", "outcome", "subject", "name", "event", "message"];
    Ok(Answer::new(plural(count, "dead letter")).table("dead letters", &columns, rows))
}

/// Returns the event that stands for a dead letter: the first one that is not applied, or else the first one.
fn shown_event<'a>(entry: &'a DlqEntry, outcomes: &BTreeMap<ItemId, Outcome>) -> Option<&'a SignedEvent> {
    entry.events.iter().find(|event| !is_applied(outcomes.get(&event.id()))).or(entry.events.first())
}

fn is_applied(outcome: Option<&Outcome>) -> bool {
    outcome.is_some_and(|code| code.is_applied())
}

fn purge_old(arguments: &Purge) -> Result<Answer, Failure> {
    let mut queues = arguments.places.open()?;
    queues.topics.retain(|topic| topic != REJECTED_TOPIC);
    let before = now_ms().saturating_sub(arguments.older_than);

    let mut count = 0;
    if let Some(connection) = &queues.connection {
        if is_embedded(connection)? {
            return Err(Failure::usage(
                "the broker of `cybermesh dev` cannot delete records",
                "purging a topic needs Apache Kafka; select files with --topic or --data",
            ));
        }
        count = block_on(async { Ok(purge(connection, &queues.topics, before).await?) })?;
    }
    for path in queues.files {
        let deleted = DeadFile::new(path).retain(|letter| letter.time_ms >= before)?;
        count = (deleted as u64).saturating_add(count);
    }
    Ok(Answer::new(format!("deleted {} older than {}", plural(count, "dead letter"), utc_from_ms(before))))
}
