//! HTTP handlers for the status, genesis, decisions and blocks.

use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::HeaderMap;
use axum::response::Response;
use cybermesh_api::pb;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Digest, Height};
use cybermesh_service::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, Binary, DecisionView, ItemView, Json, Proof, decode_or_problem, with_etag};
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};

/// The path segment that selects the newest certified height.
const NEWEST: &str = "newest";

/// Parses a height from a path segment. `newest` becomes 0.
pub(super) fn height(text: &str) -> Result<u64, Problem> {
    let number = if text == NEWEST { Some(0) } else { text.parse().ok().filter(|height| *height > 0) };
    number.ok_or_else(|| {
        Problem::argument(format!("invalid height {text}: use a positive number or `{NEWEST}`"))
    })
}

/// The node's own view of its state and progress.
#[derive(Serialize, ToSchema)]
pub(super) struct Status {
    version: String,
    /// The version with the start of the program's build id.
    build: String,
    /// The active protocol version.
    protocol: u32,
    /// The oldest protocol version that the program can run.
    protocol_min: u32,
    /// The newest protocol version that the program can run.
    protocol_max: u32,
    /// The height from which the node attests nothing, because it has attested another result there, or 0.
    abstains: u64,
    /// The genesis hash.
    chain: String,
    /// `ready`, `waiting` or `halted`.
    state: &'static str,
    /// The reason why the node is not ready.
    reason: String,
    epoch: u64,
    view: u64,
    /// The newest height that the node has executed.
    applied: u64,
    /// The newest height that has a certificate.
    certified: u64,
    /// The number of items in the mempool.
    waiting: u64,
    /// The number of validators with a link to this node.
    links: usize,
    /// The oldest height whose rows the node can prove.
    oldest_state: u64,
    /// The oldest height whose items the node keeps.
    oldest_items: u64,
    highest_qc: Option<Qc>,
    decided_qc: Option<Qc>,
}

/// The block that a quorum certificate is for.
#[derive(Serialize, ToSchema)]
struct Qc {
    view: u64,
    height: u64,
    block: Option<String>,
}

impl From<pb::QcSummary> for Qc {
    fn from(qc: pb::QcSummary) -> Self {
        let block = Digest::from_slice(&qc.block).map(|id| id.to_string());
        Self { view: qc.view, height: qc.height, block }
    }
}

/// Returns the node's own, unproven view of its state and progress.
#[utoipa::path(get, path = "/v1/status", responses((status = OK, body = Status)))]
pub(super) async fn status(State(app): State<Arc<AppState>>) -> Json<Status> {
    // The status comes from memory, so a halted node can still report it.
    let status = app.reads.local_status();
    Json(Status {
        state: match status.state() {
            pb::NodeState::Ready => "ready",
            pb::NodeState::Waiting => "waiting",
            pb::NodeState::Halted => "halted",
            pb::NodeState::Unspecified => "unknown",
        },
        version: status.version,
        build: status.build,
        protocol: status.protocol,
        protocol_min: status.protocol_min,
        protocol_max: status.protocol_max,
        abstains: status.abstains,
        chain: app.reads.engine.genesis.chain().to_string(),
        reason: status.reason,
        epoch: status.epoch,
        view: status.view,
        applied: status.applied,
        certified: status.certified,
        waiting: status.waiting,
        links: status.linked.len(),
        oldest_state: status.oldest_state,
        oldest_items: status.oldest_items,
        highest_qc: status.highest_qc.map(Qc::from),
        decided_qc: status.decided_qc.map(Qc::from),
    })
}

/// Returns the genesis in canonical CBOR. Its hash is the trust anchor of all proofs.
#[utoipa::path(
    get, path = "/v1/genesis",
    responses((status = OK, body = Binary, content_type = "application/octet-stream")),
)]
pub(super) async fn genesis(State(app): State<Arc<AppState>>) -> Binary {
    Binary(app.reads.genesis.to_vec())
}

/// A decision with its proof.
#[derive(Serialize, ToSchema)]
pub(super) struct ProvenDecision {
    decision: DecisionView,
    proof: Proof,
}

impl ProvenDecision {
    fn new(proven: &pb::Proven) -> Result<(Self, Height), Problem> {
        let decision: Decision = decode_or_problem(&proven.decision)?;
        Ok((Self { decision: views::decision(&decision), proof: views::proof(proven) }, decision.height))
    }
}

/// Returns the decision at a height with its proof.
#[utoipa::path(
    get, path = "/v1/decisions/{height}",
    params(("height" = String, Path, description = "A height, or `newest`.", pattern = "^(newest|[1-9][0-9]{0,18})$")),
    responses(
        (status = OK, body = ProvenDecision),
        (status = NOT_MODIFIED, description = "The ETag is current."),
    ),
)]
pub(super) async fn decision(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let wanted = height(&path?.0)?;
    let read = move |view: &ClientView| view.proven(view.height(wanted)?);
    let proven = app.reads.run(&rights, Cost::Rows, read).await?;
    Ok(with_etag(&headers, &ProvenDecision::new(&proven)?.0))
}

/// The query parameters that select a page of a block's items.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ItemsQuery {
    /// The index of the first item.
    #[serde(default)]
    from: u32,
    /// The number of items, at most 100. The default is 20.
    #[serde(default = "default_items")]
    items: u32,
}

const fn default_items() -> u32 {
    20
}

/// A decided block with a page of its items.
#[derive(Serialize, ToSchema)]
pub(super) struct Block {
    #[serde(flatten)]
    proven: ProvenDecision,
    /// The canonical block in base64, or null if the node has pruned it.
    block: Option<String>,
    items: Vec<ItemView>,
}

/// Returns a block and the outcomes of its items.
#[utoipa::path(
    get, path = "/v1/blocks/{height}",
    params(("height" = String, Path, description = "A height, or `newest`.", pattern = "^(newest|[1-9][0-9]{0,18})$"), ItemsQuery),
    responses((status = OK, body = Block)),
)]
pub(super) async fn block(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<ItemsQuery>, QueryRejection>,
) -> Result<Json<Block>, Problem> {
    let (height, Query(ItemsQuery { from, items })) = (height(&path?.0)?, query?);
    rights.set_object(format!("height {height}"));
    let request = pb::BlockRequest { height, from_item: from, items };
    let reply = app.reads.run(&rights, Cost::Block, move |view| view.block(&request)).await?;
    let (proven, height) = ProvenDecision::new(&reply.decision.unwrap_or_default())?;
    let mut items = Vec::new();
    for item in &reply.items {
        items.push(views::item(height.get(), &decode_or_problem(&item.leaf)?));
    }
    Ok(Json(Block { proven, block: views::base64_unless_empty(&reply.block), items }))
}
