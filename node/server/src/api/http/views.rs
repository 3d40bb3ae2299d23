//! JSON renderings of decided data. Hashes are hexadecimal, and verifiable data is the base64 of its
//! canonical bytes.

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_api::json::types::{Event, Outcome};
use cybermesh_api::json::{event, outcome};
use cybermesh_api::pb;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_service::problem::Problem;
use serde::Serialize;
use serde_json::json;
use utoipa::ToSchema;

use crate::chain::{ReadError, decode_stored};

/// A JSON response.
pub(super) struct Json<T>(pub(super) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], format!("{}\n", json!(self.0))).into_response()
    }
}

/// Returns `body` with an ETag, or 304 if the client already has it. The data is immutable, but its proof may
/// later use a newer certificate.
pub(super) fn with_etag(headers: &HeaderMap, body: &impl Serialize) -> Response {
    let body = json!(body);
    let tag = format!("\"{}\"", sha256(&[body.to_string().as_bytes()]));
    let known = headers.get(header::IF_NONE_MATCH).is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let tag = [(header::ETAG, tag)];
    if known { (StatusCode::NOT_MODIFIED, tag).into_response() } else { (tag, Json(body)).into_response() }
}

pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub(super) fn base64_unless_empty(bytes: &[u8]) -> Option<String> {
    if bytes.is_empty() { None } else { Some(base64(bytes)) }
}

pub(super) fn from_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

/// The body of an answer that is not JSON.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(super) struct Binary(pub(super) Vec<u8>);

impl IntoResponse for Binary {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/octet-stream")], self.0).into_response()
    }
}

/// The certified height that an answer refers to, and the time of its block.
#[derive(Serialize, ToSchema)]
pub(super) struct AsOf {
    pub(super) height: u64,
    pub(super) time_ms: u64,
}

impl AsOf {
    pub(super) fn of(proven: Option<&pb::Proven>) -> Result<Self, Problem> {
        let decision: Decision = decode_or_problem(proven.map_or(&[], |proven| &proven.decision))?;
        Ok(Self { height: decision.height.get(), time_ms: decision.time_us.get() / 1000 })
    }
}

/// The result of a block, which a quorum of the validators has certified.
#[derive(Serialize, ToSchema)]
#[schema(as = Decision)]
pub(super) struct DecisionView {
    height: u64,
    epoch: u64,
    view: u64,
    time_ms: u64,
    hash: String,
    /// The hash of the decision before.
    previous: String,
    block: String,
    /// The number of items in the block.
    items: u64,
    tx_root: String,
    state_root: String,
}

pub(super) fn decision(decision: &Decision) -> DecisionView {
    DecisionView {
        height: decision.height.get(),
        epoch: decision.epoch.get(),
        view: decision.view.get(),
        time_ms: decision.time_us.get() / 1000,
        hash: decision.hash().to_string(),
        previous: decision.previous.to_string(),
        block: decision.block.to_string(),
        items: decision.tx.size.get(),
        tx_root: decision.tx.root.to_string(),
        state_root: decision.state_root.to_string(),
    }
}

/// The proof of a decision, as canonical bytes in base64.
#[derive(Serialize, ToSchema)]
pub(super) struct Proof {
    decision: String,
    certificate: String,
    /// The later decision that the certificate signs, unless it signs this one.
    newer: Option<String>,
    /// The path from this decision to the history root of the later one.
    path: Vec<String>,
}

pub(super) fn proof(proven: &pb::Proven) -> Proof {
    Proof {
        decision: base64(&proven.decision),
        certificate: base64(&proven.certificate),
        newer: base64_unless_empty(&proven.newer),
        path: proven.path.iter().map(|step| base64(step)).collect(),
    }
}

/// The proof of a state row: the row against a state root in base64, and the decision with that root.
#[derive(Serialize, ToSchema)]
pub(super) struct RowProof {
    row: String,
    decision: Option<Proof>,
}

pub(super) fn row_proof(reply: &pb::RowReply) -> RowProof {
    RowProof { row: base64(&reply.proof), decision: reply.decision.as_ref().map(proof) }
}

/// An item of a block with its outcome.
#[derive(Serialize, ToSchema)]
#[schema(as = Item)]
pub(super) struct ItemView {
    height: u64,
    index: u64,
    /// The kind, such as `event`, `redrive` or `governance`.
    kind: &'static str,
    id: Option<String>,
    outcome: Outcome,
    /// The event, or null for another kind of item and for a client that may see only the outcome.
    pub(super) event: Option<Event>,
}

pub(super) fn item(height: u64, leaf: &TxLeaf) -> ItemView {
    ItemView {
        height,
        index: leaf.index.get(),
        kind: leaf.item.kind().name(),
        id: leaf.item.identity().map(|id| id.to_string()).ok(),
        outcome: outcome(leaf.outcome),
        event: leaf.item.event().map(|signed| event(&signed)),
    }
}

/// Decodes bytes that this node encoded, and reports a failure as a problem document.
pub(super) fn decode_or_problem<T: cybermesh_proto::wire::Wire>(bytes: &[u8]) -> Result<T, Problem> {
    decode_stored(bytes).map_err(|error| match error {
        ReadError::Refused(refusal) => refusal.into(),
        ReadError::State(error) => Problem::argument(error.to_string()),
    })
}
