//! Lists the kept changes of rules and proposals, and counts new blocks.
//!
//! A change has the audience of its rule or proposal.

use cybermesh_api::pb;
use cybermesh_executor::history::{ChangedRule, Person};
use cybermesh_executor::rows::{Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_state::search::{Order, Paging, Place, Query, SLICE_BYTES, Table, rules};
use tonic::Status;

use super::filter::{argument, describe, format_cursor, parse_cursor, times};
use super::{Top, count, page_size};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost, ReadPool};
use crate::api::rows::tenants;
use crate::api::visibility::Audience;
use crate::chain::ReadError;

/// A page of changes, newest first. A rule has at most 2 KiB, so the largest page fits the default limit of gRPC clients.
pub(in crate::api) struct History {
    pub(in crate::api) searched: pb::Searched,
    pub(in crate::api) changes: Vec<(Place, ChangedRule)>,
    pub(in crate::api) next: Option<String>,
}

/// Returns a page of the changes that the client may read.
pub(in crate::api) async fn history(
    reads: &ReadPool,
    rights: &Rights,
    request: pb::RuleHistoryRequest,
) -> Result<History, Status> {
    let pb::RuleHistoryRequest { kind, value, tenant, since_ms, until_ms, from, limit } = request;
    let filter = pb::Filter { since_ms, until_ms, tenant, kind, value, ..pb::Filter::default() };
    rights.set_object(describe(&filter));
    let read = move |view: &ClientView| {
        let paging = Paging {
            order: Order::NewestFirst,
            from: parse_cursor(&from)?,
            limit: page_size(limit),
            budget: SLICE_BYTES,
            columns: &rules::COLUMNS,
        };
        let found = view.engine.state.find(&query_of_changes(view, &filter)?, &paging)?;
        let mut changes = Vec::new();
        for hit in &found.hits {
            changes.push((hit.place, rules::changed_rule(hit)?));
        }
        let searched = view.searched(found.complete_since_ms);
        Ok(History { searched, changes, next: found.next.map(format_cursor) })
    };
    reads.run(rights, Cost::Search, read).await
}

/// Counts the new rules that deny or quarantine, in intervals of time.
pub(in crate::api) async fn blocks(
    reads: &ReadPool,
    rights: &Rights,
    filter: pb::Filter,
    step_ms: u64,
) -> Result<Top, Status> {
    let request = pb::TopRequest { filter: Some(filter), by: pb::Group::Time.into(), limit: 0, step_ms };
    count(reads, rights, request, query_of_blocks).await
}

/// Returns the query for the changes that the client may read. Only the times, tenant and subject of the filter count.
fn query_of_changes(view: &ClientView, filter: &pb::Filter) -> Result<Query, ReadError> {
    let mut conditions = Vec::new();
    if !filter.kind.is_empty() || !filter.value.is_empty() {
        let invalid = || argument("kind and value are not a valid subject; specify both, or neither");
        conditions.push(rules::about(&Subject::parse(&filter.kind, &filter.value).ok_or_else(invalid)?));
    }
    let named = if filter.tenant.is_empty() { None } else { Some(filter.tenant.as_str()) };
    let tenants = tenants(view, &view.engine.state.current(), named)?;
    let readable = |space| -> Vec<String> {
        let sees = |tenant: &&String| view.sees(&Audience::of_subtree(&keys::subtree(space, tenant)));
        tenants.iter().filter(sees).cloned().collect()
    };
    conditions.push(rules::with_proposals_of(readable(Space::Proposals)));
    Ok(Query {
        table: Table::Rules,
        tenants: readable(Space::Rules),
        times_ms: times(filter.since_ms, filter.until_ms)?,
        newest: view.certified.height,
        conditions,
    })
}

fn query_of_blocks(view: &ClientView, filter: &pb::Filter) -> Result<Query, ReadError> {
    let mut query = query_of_changes(view, filter)?;
    query.conditions.push(rules::new_blocks());
    Ok(query)
}

impl From<History> for pb::RuleHistoryReply {
    fn from(History { searched, changes, next }: History) -> Self {
        let changes = changes.into_iter().map(|(place, changed)| change_message(place, changed)).collect();
        Self { searched: Some(searched), changes, next: next.unwrap_or_default() }
    }
}

fn change_message(place: Place, ChangedRule { kind, rule, held, by }: ChangedRule) -> pb::RuleChange {
    let person = by.map(|Person { owner, event }| (owner.to_string(), event.0.as_bytes().to_vec()));
    let (by, event) = person.unwrap_or_default();
    pb::RuleChange {
        height: place.position.height.get(),
        time_ms: place.time_ms,
        change: u8::from(kind).into(),
        rule: encode_canonical(&rule),
        held: held.map_or(0, u8::from).into(),
        by,
        event,
    }
}
