//! `cybermesh event case`: the timeline of a case, and the newest status of each of its resources.

use std::collections::BTreeMap;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use cybermesh_api::pb;
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Exit, Failure};
use serde_json::{Value, json};

use super::filter::{Paging, with_completeness};
use super::found::{Found, Sequence, invalid};
use crate::cli::nodes::NodeArgs;
use crate::cli::output::{Answer, plural};
use crate::cli::rule_rows::parse_one_tenant;
use crate::cli::table::Table;

/// The command holds a timeline in memory, and therefore reads at most 10,000 events.
const EVENTS_MAX: i64 = 10_000;
/// The longest status that a payload can set, in characters, is as long as a label's value.
const STATUS_CHARS_MAX: usize = 256;

#[derive(Args)]
pub(in crate::cli) struct Case {
    /// The correlation id that the events of the case share, as the column `case` of `event list` shows it.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: String,
    /// Cover only this tenant. The default is every tenant that you may read.
    #[arg(long, value_parser = parse_one_tenant)]
    tenant: Option<String>,
    /// The most events to read, beginning with the newest, up to 10000.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=EVENTS_MAX))]
    limit: u32,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(in crate::cli) fn run(Case { id, tenant, limit, nodes }: &Case) -> Result<Answer, Failure> {
    let tenant = tenant.clone().unwrap_or_default();
    let filter = pb::Filter { correlation_id: id.clone(), tenant, ..pb::Filter::default() };
    let cluster = nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        let mut searched = None;
        let mut read = async |oldest_first| {
            let (mut events, mut sequence) = (Vec::new(), Sequence::new(oldest_first));
            let page = async |from, limit| {
                let request = pb::SearchRequest { filter: Some(filter.clone()), from, limit, oldest_first };
                let reply = client.search(request).await?;
                sequence.extend(&client, &reply.events)?;
                searched = searched.or(reply.searched);
                let count = reply.events.len();
                events.extend(reply.events);
                Ok((count, reply.next))
            };
            let (_, next) = Paging::first(*limit).read(page).await?;
            Ok::<_, Failure>((events, next))
        };
        // A node reads a case from its beginning without a scan. Of a longer case, the newest events matter most.
        let (mut events, mut next) = read(true).await?;
        if !next.is_empty() {
            (events, next) = read(false).await?;
            events.reverse();
        }
        let events = Found::verified(&mut client, &events).await?;
        if !events.iter().all(|found| belongs_to(found.signed.event(), id)) {
            return Err(invalid(&client, "a listed event belongs to another case"));
        }
        let answer = with_completeness(describe(id, &events), client.name(), searched);
        if next.is_empty() && events.is_empty() {
            let note = "ids are case-sensitive; `cybermesh event list` shows them in the column `case`";
            return Ok(answer.field("note", note).with_exit(Exit::NotFound));
        }
        if next.is_empty() {
            return Ok(answer);
        }
        Ok(answer.field("left out", "older events may exist: raise --limit, or use `event list --case`"))
    })
}

fn belongs_to(event: &Event, case: &str) -> bool {
    event.trace.as_ref().is_some_and(|trace| trace.correlation_id == case)
}

/// Describes the events of a case, which are in the order of their decisions.
fn describe(id: &str, events: &[Found]) -> Answer {
    let step = |found: &Found| {
        let event = found.signed.event();
        vec![
            json!(utc_from_ms(found.time_ms)),
            json!(found.producer),
            json!(resource(event)),
            json!(status(event)),
            json!(found.title()),
            json!(found.outcome.name()),
            json!(found.signed.id().to_string()),
            json!(event.tenant),
            json!(event.r#type),
            json!(utc_from_ms(event.created_at_ms)),
        ]
    };
    let shown = ["time", "producer", "resource", "status", "title", "outcome", "event"];
    let timeline =
        Table::new("timeline", &shown, &["tenant", "type", "created at"], events.iter().map(step).collect());
    let resources = newest_statuses(events);
    let headline =
        format!("case {id}: {} about {}", plural(events.len(), "event"), plural(resources.len(), "resource"));
    let shown = ["resource", "newest status", "updated at", "by", "tenant"];
    Answer::new(headline)
        .field("proven", "each event, with its time, producer and outcome")
        .list(timeline)
        .list(Table::new("resources", &shown, &["event"], resources))
}

/// Returns a row for each resource with an applied event. The producers' times decide which event is the newest, so a
/// delayed or redriven event does not take a status back.
fn newest_statuses(events: &[Found]) -> Vec<Vec<Value>> {
    let is_applied = |found: &&Found| {
        matches!(found.outcome, Code::EventApplied | Code::EventAppliedLate | Code::RedriveApplied)
    };
    let mut applied: Vec<_> = events.iter().filter(is_applied).collect();
    applied.sort_by_key(|found| found.signed.event().created_at_ms);
    let mut newest = BTreeMap::new();
    for found in applied {
        let event = found.signed.event();
        let row = vec![
            json!(resource(event)),
            json!(status(event)),
            json!(utc_from_ms(event.created_at_ms)),
            json!(found.producer),
            json!(event.tenant),
            json!(found.signed.id().to_string()),
        ];
        newest.insert((&event.tenant, resource(event)), row);
    }
    newest.into_values().collect()
}

/// Returns the event's resource, or else its subject.
fn resource(event: &Event) -> String {
    if event.resource.is_empty() {
        return format!("{} {}", event.entity_kind, event.entity_value);
    }
    event.resource.clone()
}

/// Returns the label `status`, or else the action in the type, such as `Settled` in `Payment.Settled.v1`. The action
/// `StatusUpdated` names no status, so its JSON payload may name one.
fn status(event: &Event) -> String {
    if let Some(label) = event.labels.iter().find(|label| label.name == "status") {
        return label.value.clone();
    }
    let action = event.r#type.split('.').nth(1).unwrap_or(&event.r#type);
    if action == "StatusUpdated"
        && let Ok(payload) = serde_json::from_slice::<Value>(&event.payload)
        && let Some(status) = payload.get("status").and_then(Value::as_str)
    {
        return status.chars().take(STATUS_CHARS_MAX).collect();
    }
    action.to_owned()
}
