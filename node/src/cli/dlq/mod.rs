//! `cybermesh dlq`: dead letters, which are records that no block takes and events that a block rejected.
//!
//! They are read from Kafka as they stand there, and nobody has proven them: [`inspect`] asks a node what is true. A record is tried
//! again by writing it once more; a rejected event has used its number, and takes an operator's order ([`redrive`]).

// Numbers come from a broker here, and an overflow would end the process.
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)]

mod entry;
mod inspect;
mod redrive;
mod retry;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use cybermesh_ingest::kafka::{is_embedded, purge};

pub(super) use entry::{DlqEntry, find_by_event};
pub(super) use inspect::describe;

use super::failure::Failure;
use super::nodes::{BrokerArgs, NodeArgs, block_on};
use super::output::Answer;
use crate::time::{now_ms, utc_from_ms};
use entry::{Filter, INBOUND_DLQ_TOPICS, outcomes};

#[derive(Subcommand)]
pub(super) enum Command {
    /// Count dead letters by topic and code.
    Stats(Stats),
    /// List dead letters, the newest first, with the outcome that their events have by now.
    List(List),
    /// Show one, with what has become of its event since.
    Inspect(inspect::Inspect),
    /// Try them again.
    ///
    /// A record that no block took is written to its topic once more. An event that a block rejected is tried by an order that a
    /// service's key signs, with the proof of its rejection. So is an event that came after its place was closed.
    Retry(retry::Retry),
    /// Delete old letters about records that no block took. What blocks rejected stays: it is part of the chain's account.
    Purge(Purge),
}

#[derive(Args)]
pub(super) struct Stats {
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct List {
    /// How many.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Purge {
    /// Delete what is older: 30m, 12h, 7d.
    #[arg(long, value_name = "AGE", value_parser = age_ms)]
    older_than: u64,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Stats(arguments) => stats(arguments),
        Command::List(arguments) => list(arguments),
        Command::Inspect(arguments) => inspect::inspect(arguments),
        Command::Retry(arguments) => retry::retry(arguments),
        Command::Purge(arguments) => purge_old(arguments),
    }
}

fn stats(arguments: &Stats) -> Result<Answer, Failure> {
    let mut counts: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    arguments.filter.for_each(&arguments.nodes.find()?, |entry| {
        let (count, newest) = counts.entry((entry.topic_partition.topic, entry.code)).or_default();
        (*count, *newest) = (count.saturating_add(1), entry.time_ms.max(*newest));
    })?;
    let sum: u64 = counts.values().map(|(count, _)| count).sum();
    let rows = counts
        .into_iter()
        .map(|((topic, code), (count, newest))| vec![topic, code, count.to_string(), utc_from_ms(newest)]);
    let columns = ["topic", "code", "letters", "newest"];
    Ok(Answer::new(format!("{sum} dead letters")).table("codes", &columns, rows.collect()))
}

fn list(arguments: &List) -> Result<Answer, Failure> {
    let mut newest = BTreeMap::new();
    let mut count = 0_u64;
    let cluster = arguments.nodes.find()?;
    arguments.filter.for_each(&cluster, |entry| {
        count = count.saturating_add(1);
        newest.insert((entry.time_ms, entry.name()), entry);
        if newest.len() > arguments.limit {
            newest.pop_first();
        }
    })?;
    // The letters are listed even while no node answers.
    let outcomes = outcomes(&cluster, newest.values().filter_map(|entry| Some(entry.event.as_ref()?.id())));
    let row = |entry: &DlqEntry| {
        let (id, subject) = entry.event.as_ref().map_or_else(Default::default, |event| {
            let fields = event.event();
            (event.id().to_string(), format!("{} {}", fields.entity_kind, fields.entity_value))
        });
        let now = match (&entry.event, &outcomes) {
            (None, _) => "no event",
            (Some(_), Err(_)) => "unknown",
            (Some(event), Ok(outcomes)) => outcomes.get(&event.id()).map_or("none known", |code| code.name()),
        };
        vec![utc_from_ms(entry.time_ms), entry.code.clone(), now.to_owned(), subject, entry.name(), id]
    };
    let rows = newest.values().rev().map(row).collect();
    let columns = ["time", "code", "outcome", "about", "letter", "event"];
    Ok(Answer::new(format!("{count} dead letters")).table("letters", &columns, rows))
}

fn purge_old(arguments: &Purge) -> Result<Answer, Failure> {
    let connection = arguments.brokers.find(&arguments.nodes.find()?)?;
    if is_embedded(&connection)? {
        return Err(Failure::usage(
            "the broker of `cybermesh dev` cannot delete records",
            "use Apache Kafka for this; the letters of this broker go when `dev` ends",
        ));
    }
    let before = now_ms().saturating_sub(arguments.older_than);
    let topics = INBOUND_DLQ_TOPICS.map(str::to_owned);
    let count = block_on(async { Ok(purge(&connection, &topics, before).await?) })?;
    Ok(Answer::new(format!("{count} letters older than {} are deleted", utc_from_ms(before))))
}

fn age_ms(text: &str) -> Result<u64, String> {
    let units = [("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let age = units.into_iter().find_map(|(unit, ms)| {
        let number: u64 = text.strip_suffix(unit)?.parse().ok()?;
        number.checked_mul(ms)
    });
    age.ok_or_else(|| "write a number and m, h or d".to_owned())
}
