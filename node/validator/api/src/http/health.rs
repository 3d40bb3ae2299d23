//! HTTP handlers for the node's health and its history. They read only memory, so a halted node
//! also answers.

use std::sync::Arc;

use axum::extract::State;

use super::AppState;
use super::bodies::Json;
use crate::health::monitor::{Health, History};

/// Returns the node's own checks, each with its remedy and next command, and the current figures.
#[utoipa::path(get, path = "/v1/health", responses((status = OK, body = Health)))]
pub(super) async fn health(State(app): State<Arc<AppState>>) -> Json<Health> {
    let status = app.reads.engine.status.borrow().clone();
    Json(app.node.monitor.health(&status, (app.node.peers)()))
}

/// Returns one row of figures for each minute of the last 24 hours. A restart forgets the rows.
#[utoipa::path(get, path = "/v1/history", responses((status = OK, body = History)))]
pub(super) async fn history(State(app): State<Arc<AppState>>) -> Json<History> {
    Json(app.node.monitor.history())
}
