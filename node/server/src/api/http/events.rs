//! HTTP handlers that submit an event, return its outcome, and search events by case or subject.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_api::pb;
use cybermesh_executor::chain::Topic;
use cybermesh_executor::subject::Subject;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_proto::access::Permission;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::control::v1::{DeadLetter, PolicyRule};
use cybermesh_proto::{Digest, Height};
use cybermesh_service::problem::Problem;
use cybermesh_state::{ItemPosition, Page, StateError, is_final};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, Binary, ItemView, Json, base64, from_base64, with_etag};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};
use crate::api::visibility::Audience;
use crate::api::{items, needs};
use crate::chain::ReadError;

/// The maximum number of items per page.
const PAGE_MAX: u32 = 100;
/// A page ends early after 10,000 items that lie beyond the limits of the client's grants, which bounds the work for
/// one request. A search never passes over the items of other tenants.
const HIDDEN_MAX: usize = 10_000;

/// The query parameters of an outcome lookup.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct OutcomeQuery {
    /// The time to wait for a final outcome, at most 30,000 ms. Without a wait, a pruned node answers 410 instead of
    /// 404 for an unknown ID.
    #[serde(default)]
    wait_ms: u32,
    /// Whether the answer includes the receipt.
    #[serde(default)]
    receipt: bool,
    /// Whether the answer includes the outbound records about the event, and the rules of its block that rest on it.
    #[serde(default)]
    records: bool,
}

/// A JSON request body with a base64-encoded signed event.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SubmitBody {
    signed_event: String,
}

/// The node has admitted an event. The event is not decided yet.
#[derive(Serialize, ToSchema)]
struct Admitted {
    id: String,
    /// Whether the node already had the event.
    known: bool,
    /// The path that returns the outcome.
    outcome: String,
}

/// A decided event with its outcome.
#[derive(Serialize, ToSchema)]
struct DecidedEvent {
    #[serde(flatten)]
    item: ItemView,
    /// The receipt in base64, which `cybermesh verify receipt` checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    records: Option<Vec<EventRecord>>,
}

/// An outbound record about an event.
#[derive(Serialize, ToSchema)]
struct EventRecord {
    topic: String,
    partition: u32,
    seq: u64,
    /// The same bytes as on Kafka, in base64.
    record: String,
}

/// A page of decided events, oldest first.
#[derive(Serialize, ToSchema)]
pub(super) struct EventPage {
    as_of: SearchedHeight,
    /// The oldest height whose events the node keeps.
    oldest_items: u64,
    events: Vec<ItemView>,
    next: Option<String>,
}

/// The newest height that a search has covered.
#[derive(Serialize, ToSchema)]
struct SearchedHeight {
    height: u64,
}

/// Returns the signed event in a request's body, which is JSON or the event itself.
pub(super) fn event_bytes(headers: &HeaderMap, body: &[u8]) -> Result<Vec<u8>, Problem> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if !kind.starts_with("application/json") {
        return Ok(body.to_vec());
    }
    let parsed: SubmitBody =
        serde_json::from_slice(body).map_err(|error| Problem::argument(error.to_string()))?;
    from_base64(&parsed.signed_event).ok_or_else(|| Problem::argument("signed_event: invalid base64"))
}

/// Submits a signed event.
#[utoipa::path(
    post, path = "/v1/events",
    request_body(content((SubmitBody = "application/json"), (Binary = "application/octet-stream"))),
    responses((status = ACCEPTED, body = Admitted)),
)]
pub(super) async fn submit_event(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Result<Response, Problem> {
    let event = event_bytes(&headers, &body?)?;
    let received = items::admit(&app.reads, &rights, ItemKind::Event, event).await?;
    // Without a wait, another pruned node would answer 410 until the event has its outcome.
    let location = format!("/v1/events/{}?wait_ms=1000", received.id);
    let body =
        Json(Admitted { id: received.id.to_string(), known: received.known, outcome: location.clone() });
    Ok((StatusCode::ACCEPTED, [(header::LOCATION, location)], body).into_response())
}

/// Returns the outcome of an event, or of the redrive that applied it after a rejection.
///
/// With `Accept: application/octet-stream`, the answer is the receipt file.
#[utoipa::path(
    get, path = "/v1/events/{id}",
    params(("id" = String, Path, pattern = "^[0-9a-fA-F]{64}$"), OutcomeQuery),
    responses(
        (status = OK, content((DecidedEvent = "application/json"), (Binary = "application/octet-stream"))),
        (status = NOT_MODIFIED, description = "The ETag is current."),
    ),
)]
pub(super) async fn event(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<OutcomeQuery>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let (Path(text), Query(params)) = (path?, query?);
    let id = Digest::from_hex(&text).ok_or_else(|| Problem::argument("an event ID must be 64 hex digits"))?;
    let accepts = headers.get(header::ACCEPT).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let raw = accepts.starts_with("application/octet-stream");
    let request = pb::ItemRequest {
        id: id.as_bytes().to_vec(),
        wait_ms: params.wait_ms,
        receipt: params.receipt || raw,
        by_newest: false,
    };
    let (reply, shows_item) = items::find(&app.reads, &rights, &request).await?;
    let Some(decided) = reply.decided else {
        let oldest = app.reads.engine.state.oldest_journal();
        let note = format!("no certified outcome in the kept heights {oldest} to {}", reply.certified);
        return Err(cybermesh_proto::Refusal::new(cybermesh_proto::Code::ApiNotFound, note).into());
    };
    if raw {
        return Ok(Binary(decided.receipt).into_response());
    }
    let outcome = u16::try_from(decided.outcome).unwrap_or_default();
    let position = ItemPosition { height: Height::new(decided.height), index: decided.index };
    let item = app.reads.run(&rights, Cost::Rows, move |view| view.item_at(position)).await?;
    let mut body = DecidedEvent { item: views::item(decided.height, &item), receipt: None, records: None };
    if !shows_item {
        body.item.event = None;
    }
    if params.receipt {
        body.receipt = Some(base64(&decided.receipt));
    }
    if params.records {
        let read = move |view: &ClientView| records_of(view, position, &id);
        body.records = Some(app.reads.run(&rights, Cost::Block, read).await?);
    }
    // A non-final outcome may still change, so its response has no ETag.
    Ok(if is_final(outcome) { with_etag(&headers, &body) } else { Json(body).into_response() })
}

/// Returns the records about an item, and the rules of its block that rest on it. The client gets only the records
/// that its streams would carry.
fn records_of(view: &ClientView, position: ItemPosition, id: &Digest) -> Result<Vec<EventRecord>, ReadError> {
    let time_ms = view.engine.state.time_of(position.height)?.get() / 1000;
    let (records, items) = view.outbound_with_items(position.height, time_ms)?;
    let rests_on_item =
        |rule: PolicyRule| rule.rests_on.iter().any(|event| event.as_slice() == id.as_bytes());
    let mut found = Vec::new();
    for sent in records {
        let Some(topic) = Topic::ALL.into_iter().find(|topic| *topic as u16 == sent.topic) else { continue };
        let leaf = &sent.leaf;
        let is_caused = match topic {
            Topic::Policy => PolicyRule::decode(leaf.value.as_slice()).is_ok_and(rests_on_item),
            // The dead letter of a denied event refers to no item.
            Topic::Dlq if sent.item.is_none() => DeadLetter::decode(leaf.value.as_slice())
                .is_ok_and(|dead_letter| dead_letter.event_id == id.as_bytes()),
            _ => sent.item == Some(position.index),
        };
        let item = sent.item.and_then(|index| items.get(index as usize)).map(|leaf| &leaf.item);
        if is_caused
            && needs::of_topic(topic)
                .iter()
                .all(|(permission, label)| view.checked.grants.allow(*permission, *label))
            && view.sees(&Audience::of_record(topic, &leaf.value, item))
        {
            let record = base64(&sent.record);
            found.push(EventRecord {
                topic: leaf.topic.clone(),
                partition: leaf.partition,
                seq: leaf.seq,
                record,
            });
        }
    }
    Ok(found)
}

/// The query parameters of an event search.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct SearchQuery {
    /// The ID of a case. A search names either a case, or a subject by `kind` and `value`.
    correlation_id: Option<String>,
    /// The kind of the subject, such as `ip`.
    kind: Option<String>,
    /// The value of the subject, such as `10.0.0.5`.
    value: Option<String>,
    /// The `next` value of the previous page.
    #[param(pattern = "^[0-9]{1,19}-[0-9]{1,9}$")]
    from: Option<String>,
    /// The number of events, at most 100.
    #[serde(default = "default_limit")]
    limit: u32,
}

const fn default_limit() -> u32 {
    PAGE_MAX
}

/// Returns the decided events of a case or a subject.
#[utoipa::path(get, path = "/v1/events", params(SearchQuery), responses((status = OK, body = EventPage)))]
pub(super) async fn search_events(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<SearchQuery>, QueryRejection>,
) -> Result<Json<EventPage>, Problem> {
    let Query(params) = query?;
    page(&app, &rights, params).await
}

/// Returns the timeline of a case.
#[utoipa::path(
    get, path = "/events/{correlation}",
    params(("correlation" = String, Path), ("from" = Option<String>, Query), ("limit" = Option<u32>, Query)),
    responses((status = OK, body = EventPage)),
)]
pub(super) async fn case_timeline(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<SearchQuery>, QueryRejection>,
) -> Result<Json<EventPage>, Problem> {
    let (Path(correlation), Query(params)) = (path?, query?);
    page(&app, &rights, SearchQuery { correlation_id: Some(correlation), ..params }).await
}

async fn page(app: &AppState, rights: &Rights, params: SearchQuery) -> Result<Json<EventPage>, Problem> {
    let bad_position =
        || Problem::argument("from: expected <height>-<index>, as in `next` of the previous page");
    let from =
        params.from.as_deref().map(|text| parse_position(text).ok_or_else(bad_position)).transpose()?;
    let limit = params.limit.clamp(1, PAGE_MAX) as usize;
    let subject =
        params.kind.as_ref().zip(params.value.as_ref()).map(|(kind, value)| normalize_subject(kind, value));
    rights.set_object(match (&params.correlation_id, &subject) {
        (Some(case), _) => format!("case {case}"),
        (None, Some((kind, value))) => format!("{kind} {value}"),
        (None, None) => String::new(),
    });
    let read = move |view: &ClientView| {
        let state = &view.engine.state;
        let step = PAGE_MAX as usize;
        let (items, next) = match (&params.correlation_id, &subject) {
            (Some(case), None) => {
                collect(view, from, limit, |tenant, from| state.by_correlation_id(tenant, case, from, step))?
            }
            (None, Some((kind, value))) => {
                collect(view, from, limit, |tenant, from| state.by_subject(tenant, kind, value, from, step))?
            }
            _ => return Ok(None),
        };
        let next = next.map(|position| format!("{}-{}", position.height, position.index));
        let as_of = SearchedHeight { height: view.certified.height.get() };
        Ok(Some(EventPage { as_of, oldest_items: state.oldest_journal().get(), events: items, next }))
    };
    let found = app.reads.run(rights, Cost::Rows, read).await?;
    found.map(Json).ok_or_else(|| Problem::argument("specify either correlation_id, or both kind and value"))
}

/// Returns up to `limit` certified items of an index that the client may see, and the position of the next one.
fn collect(
    view: &ClientView,
    mut from: Option<ItemPosition>,
    limit: usize,
    index: impl Fn(&str, Option<ItemPosition>) -> Result<Page, StateError>,
) -> Result<(Vec<ItemView>, Option<ItemPosition>), ReadError> {
    let mut items = Vec::new();
    let mut hidden = 0;
    let tenants = view.scopes(Permission::Events, view.engine.state.current().tree());
    loop {
        let page = merge(tenants.iter().map(|tenant| index(tenant, from)))?;
        for position in page.positions {
            if position.height > view.certified.height {
                return Ok((items, None));
            }
            let leaf = view.item_at(position)?;
            let is_visible = view.sees(&Audience::of_item(&leaf.item));
            if hidden == HIDDEN_MAX || (is_visible && items.len() == limit) {
                return Ok((items, Some(position)));
            }
            if is_visible {
                items.push(views::item(position.height.get(), &leaf));
            } else {
                hidden += 1;
            }
        }
        let Some(next) = page.next else { return Ok((items, None)) };
        from = Some(next);
    }
}

/// Merges one page of each tenant. The result ends at the first position at which any tenant continues.
fn merge(pages: impl Iterator<Item = Result<Page, StateError>>) -> Result<Page, StateError> {
    let mut merged = Page::default();
    for page in pages {
        let page = page?;
        merged.positions.extend(page.positions);
        merged.next = merged.next.into_iter().chain(page.next).min();
    }
    merged.positions.retain(|position| merged.next.is_none_or(|next| *position < next));
    merged.positions.sort_unstable();
    Ok(merged)
}

/// Returns a subject in the canonical form that the journal indexes. An invalid subject is returned
/// unchanged.
pub(super) fn normalize_subject(kind: &str, value: &str) -> (String, String) {
    let unchanged = || (kind.to_owned(), value.to_owned());
    Subject::parse(kind, value)
        .map_or_else(unchanged, |one| (one.kind.as_str().into(), one.value.as_str().into()))
}

/// Parses a position of the form `<height>-<index>`.
pub(super) fn parse_position(text: &str) -> Option<ItemPosition> {
    let (height, index) = text.split_once('-')?;
    Some(ItemPosition { height: Height::new(height.parse().ok()?), index: index.parse().ok()? })
}
