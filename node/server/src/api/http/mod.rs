//! The HTTP API: JSON versions of the gRPC calls, and live streams as server-sent events.
//!
//! **Guarantees.** A response about decided data refers to one certified height and names it. The response
//! carries the canonical bytes in base64 beside the readable fields, and clients verify those bytes. Each
//! refusal is a problem document (RFC 9457) with a stable code. A client can resume an interrupted stream
//! without gaps or duplicates.
//!
//! **Refusals.** The server authorizes requests as the gRPC API does, and only the console's pages are open. The
//! server refuses oversized or compressed bodies, and all store reads after the node has halted.
//!
//! **Limits.** The server allows 2,048 connections, each with one request or stream, and shares the memory budget of
//! gRPC. A client has 10 s to send its headers and may stop reading for at most 60 s. A connection lasts at most an
//! hour.
//!
//! `openapi.json` lists every path, and a test compares it with the routes below.

mod audit;
mod chain;
mod events;
mod feed;
mod health;
mod jwks;
mod server;
mod state;
mod stream;
mod validators;
mod views;

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::header;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use cybermesh_proto::limits::ITEM_BYTES_MAX;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::problem::Problem;
use tokio::sync::watch;
use tokio::time::timeout;

use super::authorize::{Authorizer, authorize};
use super::metered::{Protocol, meter};
use super::reads::ReadPool;
use super::service::PeerList;
use crate::console;
use crate::health::Monitor;
use feed::Feed;
pub use server::{bind, serve};

/// The OpenAPI description of all routes.
pub const OPENAPI: &str = include_str!("openapi.json");
/// The body limit fits the largest event in base64 plus its JSON wrapper.
const BODY_MAX: usize = ITEM_BYTES_MAX / 3 * 4 + 1024;

/// The facts about the answering node that its engine does not know.
pub struct AnsweringNode {
    /// The name of the node.
    pub name: String,
    /// The node's Ed25519 key, which also identifies a validator that joined after the genesis.
    pub key: Vec<u8>,
    /// The peers and their links.
    pub peers: PeerList,
    /// The node's checks, its history and its view of Kafka.
    pub monitor: Monitor,
}

impl AnsweringNode {
    /// Describes a node that has no network, and whose health is not sampled.
    #[must_use]
    pub fn alone(name: &str) -> Self {
        let monitor = Monitor::new(name, std::path::Path::new("."));
        Self { name: name.to_owned(), key: Vec::new(), peers: Arc::new(Vec::new), monitor }
    }
}

/// The state shared by all handlers.
pub(super) struct AppState {
    name: String,
    key: Vec<u8>,
    peers: PeerList,
    monitor: Monitor,
    reads: Arc<ReadPool>,
    feed: Feed,
    /// A flag that becomes true when the server shuts down.
    shutdown: watch::Receiver<bool>,
}

impl AppState {
    fn new(reads: Arc<ReadPool>, node: AnsweringNode, shutdown: watch::Receiver<bool>) -> Self {
        let AnsweringNode { name, key, peers, monitor } = node;
        let feed = Feed::new(Arc::clone(&reads));
        Self { name, key, peers, monitor, reads, feed, shutdown }
    }
}

/// Builds the router. Each route also needs an entry in [`super::needs`].
fn routes(app: Arc<AppState>, authorizer: Authorizer) -> Router {
    let answers = Router::new()
        .route("/v1/status", get(chain::status))
        .route("/v1/genesis", get(chain::genesis))
        .route("/v1/validators", get(validators::validators))
        .route("/v1/epoch-changes", get(validators::epoch_changes))
        .route("/v1/decisions/{height}", get(chain::decision))
        .route("/v1/blocks/{height}", get(chain::block))
        .route("/v1/rules", get(state::rules))
        .route("/v1/state/{kind}", get(state::single))
        .route("/v1/state/{kind}/{*value}", get(state::row))
        .route("/v1/events", post(events::submit).get(events::search))
        .route("/v1/events/{id}", get(events::find))
        .route("/events/{correlation}", get(events::case))
        .route("/v1/identity", get(audit::identity))
        .route("/v1/audit", get(audit::lines))
        .route("/v1/health", get(health::checks))
        .route("/v1/history", get(health::history))
        .route("/v1/kafka", get(health::kafka))
        .route("/keys/jwks-pqc", get(jwks::keys))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .layer(from_fn(limit_request));
    let streams = Router::new()
        .route("/v1/decisions/stream", get(stream::decisions))
        .route("/v1/records/stream", get(stream::records))
        .route("/v1/events/stream", get(stream::events))
        .route("/events/stream", get(stream::events))
        .route("/events/stream/user", get(stream::user));
    let documents = Router::new()
        .route("/", get(console::page))
        .route("/console/{name}", get(console::page))
        .route("/verify.html", get(console::page))
        .route("/openapi.json", get(|| async { ([(header::CONTENT_TYPE, "application/json")], OPENAPI) }));
    // The layer refuses every unknown path before the router's fallback sees it.
    let all = answers.merge(streams).with_state(app).merge(documents);
    all.layer(from_fn_with_state(Protocol::Http, meter)).layer(from_fn_with_state(authorizer, authorize))
}

/// Applies the request timeout, and refuses compressed bodies because they could expand without bound.
async fn limit_request(request: Request, next: Next) -> Response {
    if request.headers().contains_key(header::CONTENT_ENCODING) {
        return Problem::from(Refusal::new(Code::ApiArgument, "compressed request bodies are not supported"))
            .into_response();
    }
    let late = || Problem::from(Refusal::new(Code::NodeNotReady, "the request timed out")).into_response();
    timeout(server::CALL_TIMEOUT, next.run(request)).await.unwrap_or_else(|_| late())
}
