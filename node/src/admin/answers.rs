//! The answers.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use cybermesh_engine::{NodeState, Status};
use prometheus::{Encoder as _, Registry, TextEncoder};
use serde_json::json;
use tokio::sync::watch;

use crate::api::{PeerList, pb};

pub(super) fn router(registry: Registry, status: watch::Receiver<Status>, peers: PeerList) -> Router {
    Router::new()
        .route("/metrics", get(metrics).with_state(registry))
        .route("/readyz", get(ready).with_state((status, peers)))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/startupz", get(|| async { "started\n" }))
}

async fn metrics(State(registry): State<Registry>) -> Response {
    let (encoder, mut text) = (TextEncoder::new(), Vec::new());
    match encoder.encode(&registry.gather(), &mut text) {
        Ok(()) => ([(header::CONTENT_TYPE, encoder.format_type().to_owned())], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

async fn ready(State((status, peers)): State<(watch::Receiver<Status>, PeerList)>) -> Response {
    let status = status.borrow().clone();
    let missing = peers().into_iter().map(pb::Peer::from).filter(|peer| peer.link.is_none());
    let missing: BTreeMap<_, _> = missing.map(|peer| (peer.name, peer.last_error)).collect();
    let (code, word, reason) = match status.state {
        NodeState::Ready => (StatusCode::OK, "ready", None),
        NodeState::Waiting(reason) => (StatusCode::SERVICE_UNAVAILABLE, "waiting", Some(reason)),
        NodeState::Halted(reason) => (StatusCode::SERVICE_UNAVAILABLE, "halted", Some(reason)),
    };
    let answer = json!({
        "standing": word,
        "reason": reason,
        "epoch": status.epoch.get(),
        "view": status.view.get(),
        "applied": status.applied.get(),
        "certified": status.certified.get(),
        "waiting": status.waiting,
        "links": status.linked.len(),
        "missing": missing,
    });
    (code, [(header::CONTENT_TYPE, "application/json")], format!("{answer}\n")).into_response()
}
