//! HTTP handlers for the node's health, its history and its view of Kafka. They read only memory, so a halted node
//! also answers.

use std::sync::Arc;

use axum::extract::State;

use super::AppState;
use super::bodies::Json;
use crate::health::{Health, History, Kafka};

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

/// Returns the state of the bridge, the offset and lag of each partition, and the dead letters by code.
#[utoipa::path(get, path = "/v1/kafka", responses((status = OK, body = Kafka)))]
pub(super) async fn kafka(State(app): State<Arc<AppState>>) -> Json<Kafka> {
    Json(app.node.monitor.kafka())
}
