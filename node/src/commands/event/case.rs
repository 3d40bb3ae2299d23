//! `cybermesh event list --timeline`: the events of a case, and the newest status of each of its
//! resources.

use std::collections::BTreeMap;

use cybermesh_answers::{pb, plural};
use cybermesh_client::Cluster;
use cybermesh_service::{Exit, Failure};
use serde_json::{Value, json};

use super::found::Search;
use crate::shared::agent_rows::{subject, title};
use crate::shared::filter::{Paging, Sources, with_completeness};
use crate::terminal::Answer;
use crate::terminal::table::Table;

/// The command holds a timeline in memory, and therefore reads at most 10,000 events.
const EVENTS_MAX: u32 = 10_000;
/// The longest status that a payload can set, in characters, is as long as a label's value.
const STATUS_CHARS_MAX: usize = 256;

pub(super) async fn run(
    cluster: &Cluster,
    filter: &pb::Filter,
    paging: &Paging,
) -> Result<Answer, Failure> {
    if paging.limit > EVENTS_MAX {
        return Err(Failure::usage(
            format!("a timeline has at most {EVENTS_MAX} events"),
            "lower --limit",
        ));
    }

    let mut sources = Sources::default();
    let mut read = async |oldest_first| {
        let mut events = Vec::new();
        let keep = |page| {
            events.extend(page);
            Ok(())
        };
        let search = Search {
            cluster,
            filter,
            paging,
            oldest_first,
            verifies: true,
        };
        let (_, list) = search.run(&mut sources, keep).await?;
        Ok::<_, Failure>(pb::EventList { events, ..list })
    };
    let mut list = read(true).await?;
    if list.next_page_token.is_some() {
        list = read(false).await?;
        list.events.reverse();
    }

    let events: Vec<_> = list
        .events
        .iter()
        .filter_map(|item| Some((item, item.event.as_ref()?)))
        .collect();
    let id = filter.correlation_id.as_str();

    let answer = with_completeness(describe(id, &events), &sources, list.as_of.as_ref());
    if list.next_page_token.is_none() && events.is_empty() {
        let note = "ids are case-sensitive; `cybermesh event list` shows them in the column `case`";
        return Ok(answer.field("note", note).with_exit(Exit::NotFound));
    }
    let older = "older events may exist: raise --limit, or use `event list --case`";
    Ok(answer.optional("left out", list.next_page_token.is_some().then_some(older)))
}

/// Describes the events of a case, which are in the order of their decisions.
fn describe(id: &str, events: &[(&pb::Item, &pb::Event)]) -> Answer {
    let step = |&(found, event): &(&pb::Item, &pb::Event)| {
        vec![
            json!(found.time),
            json!(found.producer_name),
            json!(resource(event)),
            json!(status(event)),
            json!(title(event)),
            json!(found.outcome.as_ref().map(|outcome| &outcome.code)),
            json!(event.id),
            json!(event.tenant),
            json!(event.r#type),
            json!(event.created_at),
        ]
    };
    let shown = [
        "time", "producer", "resource", "status", "title", "outcome", "event",
    ];
    let timeline = Table::new(
        "timeline",
        &shown,
        &["tenant", "type", "created at"],
        events.iter().map(step).collect(),
    );

    let resources = newest_statuses(events);
    let headline = format!(
        "case {id}: {} about {}",
        plural(events.len(), "event"),
        plural(resources.len(), "resource")
    );
    let shown = ["resource", "newest status", "updated at", "by", "tenant"];
    Answer::new(headline)
        .field("proven", "each event, with its time, producer and outcome")
        .list(timeline)
        .list(Table::new("resources", &shown, &["event"], resources))
}

/// Returns a row for each resource with an applied event. The producers' times decide which event
/// is the newest, so a delayed or redriven event does not take a status back.
fn newest_statuses(events: &[(&pb::Item, &pb::Event)]) -> Vec<Vec<Value>> {
    let mut applied: Vec<_> = events
        .iter()
        .filter(|(item, _)| item.outcome.iter().any(|outcome| outcome.applied))
        .collect();
    applied.sort_by_key(|(_, event)| event.created_at);

    let mut newest = BTreeMap::new();
    for (found, event) in applied {
        let row = vec![
            json!(resource(event)),
            json!(status(event)),
            json!(event.created_at),
            json!(found.producer_name),
            json!(event.tenant),
            json!(event.id),
        ];
        newest.insert((&event.tenant, resource(event)), row);
    }
    newest.into_values().collect()
}

/// Returns the event's resource, or else its subject.
fn resource(event: &pb::Event) -> String {
    event.resource.clone().unwrap_or_else(|| subject(event))
}

/// Returns the label `status`, or else the action in the type, such as `Settled` in
/// `Payment.Settled.v1`. The action `StatusUpdated` names no status, so its JSON payload may name
/// one.
fn status(event: &pb::Event) -> String {
    if let Some(label) = event.labels.get("status") {
        return label.clone();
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
