//! HTTP handlers for the node's health, its history and its view of Kafka. They read only memory, so a halted node
//! also answers.

use std::sync::Arc;

use axum::extract::State;

use super::AppState;
use super::views::Json;

pub(super) async fn checks(State(app): State<Arc<AppState>>) -> Json {
    let status = app.reads.engine.status.borrow().clone();
    Json(app.monitor.health(&status, (app.peers)()))
}

pub(super) async fn history(State(app): State<Arc<AppState>>) -> Json {
    Json(app.monitor.history())
}

pub(super) async fn kafka(State(app): State<Arc<AppState>>) -> Json {
    Json(app.monitor.kafka())
}
