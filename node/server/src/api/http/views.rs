//! JSON renderings of decided data. Hashes are hexadecimal, and verifiable data is the base64 of its
//! canonical bytes.

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_api::json::{event, outcome};
use cybermesh_api::pb;
use cybermesh_proto::consensus::{Decision, Item};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::SignedRedrive;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_service::problem::Problem;
use serde_json::{Value, json};

use crate::chain::{ReadError, decode_stored};

/// A JSON response.
pub(super) struct Json(pub(super) Value);

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], format!("{}\n", self.0)).into_response()
    }
}

/// Returns `body` with an ETag, or 304 if the client already has it. The data is immutable, but its proof may
/// later use a newer certificate.
pub(super) fn with_etag(headers: &HeaderMap, body: &Value) -> Response {
    let tag = format!("\"{}\"", sha256(&[body.to_string().as_bytes()]));
    let known = headers.get(header::IF_NONE_MATCH).is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let tag = [(header::ETAG, tag)];
    if known {
        (StatusCode::NOT_MODIFIED, tag).into_response()
    } else {
        (tag, Json(body.clone())).into_response()
    }
}

pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub(super) fn from_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

pub(super) fn decision(decision: &Decision) -> Value {
    json!({
        "height": decision.height.get(),
        "epoch": decision.epoch.get(),
        "view": decision.view.get(),
        "time_ms": decision.time_us.get() / 1000,
        "hash": decision.hash().to_string(),
        "previous": decision.previous.to_string(),
        "block": decision.block.to_string(),
        "items": decision.tx.size.get(),
        "tx_root": decision.tx.root.to_string(),
        "state_root": decision.state_root.to_string(),
    })
}

/// Renders the proof of a decision as canonical bytes in base64.
pub(super) fn proof(proven: &pb::Proven) -> Value {
    json!({
        "decision": base64(&proven.decision),
        "certificate": base64(&proven.certificate),
        "newer": (!proven.newer.is_empty()).then(|| base64(&proven.newer)),
        "path": proven.path.iter().map(|step| base64(step)).collect::<Vec<_>>(),
    })
}

/// Returns the event in an item. For a redrive, the result is the retried event.
pub(super) fn event_of(item: &Item) -> Option<SignedEvent> {
    match item {
        Item::Event(bytes) => SignedEvent::decode(bytes.as_slice()).ok(),
        Item::Redrive(bytes) => SignedRedrive::decode(bytes.as_slice()).and_then(|one| one.origin()).ok(),
        _ => None,
    }
}

/// Renders an item of a block with its outcome.
pub(super) fn item(leaf: &TxLeaf) -> Value {
    let event = event_of(&leaf.item).map(|signed| event(&signed));
    json!({
        "index": leaf.index.get(),
        "kind": leaf.item.kind().name(),
        "id": leaf.item.identity().map(|id| id.to_string()).ok(),
        "outcome": outcome(leaf.outcome),
        "event": event,
    })
}

/// Decodes bytes that this node encoded, and reports a failure as a problem document.
pub(super) fn decode_or_problem<T: cybermesh_proto::wire::Wire>(bytes: &[u8]) -> Result<T, Problem> {
    decode_stored(bytes).map_err(|error| match error {
        ReadError::Refused(refusal) => refusal.into(),
        ReadError::State(error) => Problem::argument(error.to_string()),
    })
}
