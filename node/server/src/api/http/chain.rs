//! HTTP handlers for the status, genesis, decisions and blocks.

use std::sync::Arc;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use cybermesh_api::pb;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_service::problem::Problem;
use serde::Deserialize;
use serde_json::json;

use super::AppState;
use super::views::{self, Json, with_etag};
use crate::access::Rights;
use crate::api::http::views::decode_or_problem;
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

pub(super) async fn status(State(app): State<Arc<AppState>>) -> Result<Json, Problem> {
    // The status comes from memory, so a halted node can still report it.
    let status = app.reads.local_status();
    let state = match status.state() {
        pb::NodeState::Ready => "ready",
        pb::NodeState::Waiting => "waiting",
        pb::NodeState::Halted => "halted",
        pb::NodeState::Unspecified => "unknown",
    };
    let qc = |qc: &pb::QcSummary| {
        let block =
            qc.block.as_slice().try_into().ok().map(|id| cybermesh_proto::Digest::new(id).to_string());
        json!({"view": qc.view, "height": qc.height, "block": block})
    };
    Ok(Json(json!({
        "version": status.version,
        "chain": app.reads.engine.genesis.chain().to_string(),
        "state": state,
        "reason": status.reason,
        "epoch": status.epoch,
        "view": status.view,
        "applied": status.applied,
        "certified": status.certified,
        "waiting": status.waiting,
        "links": status.linked.len(),
        "oldest_state": status.oldest_state,
        "oldest_items": status.oldest_items,
        "highest_qc": status.highest_qc.as_ref().map(qc),
        "decided_qc": status.decided_qc.as_ref().map(qc),
    })))
}

pub(super) async fn genesis(State(app): State<Arc<AppState>>) -> Response {
    ([(header::CONTENT_TYPE, "application/octet-stream")], app.reads.genesis.to_vec()).into_response()
}

pub(super) async fn decision(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let wanted = height(&path?.0)?;
    let read = move |view: &ClientView| view.proven(view.height(wanted)?);
    let proven = app.reads.run(&rights, Cost::Rows, read).await?;
    let decision: Decision = decode_or_problem(&proven.decision)?;
    let body = json!({ "decision": views::decision(&decision), "proof": views::proof(&proven) });
    Ok(with_etag(&headers, &body))
}

/// The query parameters that select a page of a block's items.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ItemsQuery {
    #[serde(default)]
    from: u32,
    #[serde(default = "default_items")]
    items: u32,
}

const fn default_items() -> u32 {
    20
}

pub(super) async fn block(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    path: Result<Path<String>, PathRejection>,
    query: Result<Query<ItemsQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    let (height, Query(ItemsQuery { from, items })) = (height(&path?.0)?, query?);
    rights.set_object(format!("height {height}"));
    let request = pb::BlockRequest { height, from_item: from, items };
    let reply = app.reads.run(&rights, Cost::Block, move |view| view.block(&request)).await?;
    let proven = reply.decision.unwrap_or_default();
    let decision: Decision = decode_or_problem(&proven.decision)?;
    let leaves = reply
        .items
        .iter()
        .map(|item| decode_or_problem::<TxLeaf>(&item.leaf))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(Json(json!({
        "decision": views::decision(&decision),
        "proof": views::proof(&proven),
        "block": (!reply.block.is_empty()).then(|| views::base64(&reply.block)),
        "items": leaves.iter().map(views::item).collect::<Vec<_>>(),
    })))
}
