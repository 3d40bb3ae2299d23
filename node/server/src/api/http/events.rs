//! HTTP handlers that submit a bundle and return the outcome of an event.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_api::pb;
use cybermesh_executor::applied::OutboundBody;
use cybermesh_executor::chain::Topic;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::control::v1::PolicyRule;
use cybermesh_proto::{Digest, Height};
use cybermesh_service::problem::Problem;
use cybermesh_state::{ItemPosition, is_final};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, Binary, ItemView, Json, base64, from_base64, with_etag};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};
use crate::api::visibility::Audience;
use crate::api::{items, needs};
use crate::chain::{BlockReader, ReadError};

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

/// A JSON request body with a base64-encoded bundle.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SubmitBody {
    bundle: String,
}

/// The node has admitted a bundle. Its events are not decided yet.
#[derive(Serialize, ToSchema)]
struct Admitted {
    /// The ID of each event, in the order of the bundle.
    ids: Vec<String>,
    /// Whether the node already had the bundle, or the outcomes of all its events.
    known: bool,
    /// The path that returns the outcome of the last event.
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

/// Returns the bundle in a request's body, which is JSON or the bundle itself.
pub(super) fn bundle_bytes(headers: &HeaderMap, body: &[u8]) -> Result<Vec<u8>, Problem> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if !kind.starts_with("application/json") {
        return Ok(body.to_vec());
    }
    let parsed: SubmitBody =
        serde_json::from_slice(body).map_err(|error| Problem::argument(error.to_string()))?;
    from_base64(&parsed.bundle).ok_or_else(|| Problem::argument("bundle: invalid base64"))
}

/// Submits a signed bundle of 1 to 256 events. The node admits or refuses the bundle whole.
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
    let bundle = bundle_bytes(&headers, &body?)?;
    let received = items::admit(&app.reads, &rights, ItemKind::Event, bundle).await?;
    let ids = received.ids.iter().map(ToString::to_string).collect();
    // Without a wait, another pruned node would answer 410 until the event has its outcome.
    let location = format!("/v1/events/{}?wait_ms=1000", received.ids.last().unwrap_or(&received.id));
    let body = Json(Admitted { ids, known: received.known, outcome: location.clone() });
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
    let item = app.reads.run(&rights, Cost::Rows, move |view| Ok(view.transaction(position)?.leaf())).await?;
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
    let mut reader = BlockReader::new(view, position.height, time_ms)?;
    let records = reader.records(0, usize::MAX, |row| match row.body {
        OutboundBody::Item { index, .. } => index == position.index,
        OutboundBody::Inline(_) => row.topic == Topic::Policy as u16,
    })?;
    let rests_on_item =
        |rule: PolicyRule| rule.rests_on.iter().any(|event| event.as_slice() == id.as_bytes());
    let mut found = Vec::new();
    for sent in records {
        let Some(topic) = Topic::ALL.into_iter().find(|topic| *topic as u16 == sent.topic) else { continue };
        let leaf = &sent.leaf;
        let is_caused = match topic {
            Topic::Policy => PolicyRule::decode(leaf.value.as_slice()).is_ok_and(rests_on_item),
            _ => sent.item.is_some(),
        };
        if is_caused
            && needs::of_topic(topic)
                .iter()
                .all(|(permission, label)| view.checked.grants.allow(*permission, *label))
            && view.sees(&Audience::of_record(topic, &leaf.value, sent.item.as_ref()))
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
