//! The HTTP API: JSON versions of the gRPC calls, and live streams as server-sent events.
//!
//! **Guarantees.** A response about decided data refers to one certified height and names it. The
//! response carries its proof on request, in base64, and clients verify those bytes. Each refusal
//! is a problem document (RFC 9457) with a stable code. A client can resume an interrupted stream
//! without gaps or duplicates.
//!
//! **Refusals.** The server authorizes requests as the gRPC API does, and only the console's pages
//! and the enrolment of agents are open. The server refuses oversized or compressed bodies, and all
//! store reads after the node has halted.
//!
//! **Limits.** The server allows 2,048 connections, each with one request or stream, and shares the
//! memory budget of gRPC. A client has 10 s to send its headers and may stop reading for at most 60
//! s. A connection lasts at most an hour.
//!
//! The routes and the document at `/openapi.json` both derive from the handlers and their types.

mod agents;
mod audit;
mod bodies;
mod chain;
mod client;
mod enrol;
mod events;
mod health;
mod jwks;
mod openapi;
mod query;
mod server;
mod stream;

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::Request;
use axum::http::header;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use cybermesh_proto::limits::ITEM_BYTES_MAX;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::problem::Problem;
use tokio::time::timeout;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::authorize::{Authorizer, authorize};
use crate::metered::{Protocol, meter};
pub use crate::query::AnsweringNode;
use crate::reads::items::CALL_TIMEOUT;
pub use server::{bind, serve};

/// The body limit fits the largest event in base64 plus its JSON wrapper.
const BODY_MAX: usize = ITEM_BYTES_MAX / 3 * 4 + 1024;

/// The state shared by all handlers.
type AppState = crate::query::Queries;

/// Lists the operations of the API. Each also needs an entry in [`crate::reads::needs`].
fn operations() -> OpenApiRouter<Arc<AppState>> {
    OpenApiRouter::new()
        .routes(routes!(chain::genesis))
        .routes(routes!(chain::genesis_head))
        .routes(routes!(chain::epoch_changes))
        .routes(routes!(chain::decision))
        .routes(routes!(chain::subtree))
        .routes(routes!(query::get_subject))
        .routes(routes!(query::list_rules))
        .routes(routes!(query::list_pending_rules))
        .routes(routes!(query::list_rule_changes))
        .routes(routes!(query::list_policies))
        .routes(routes!(query::get_event))
        .routes(routes!(query::count_events))
        .routes(routes!(query::list_detectors))
        .routes(routes!(query::list_agents))
        .routes(routes!(query::list_validators))
        .routes(routes!(query::get_height))
        .routes(routes!(query::get_row))
        .routes(routes!(query::get_status))
        .routes(routes!(query::single_row))
        .routes(routes!(query::case_timeline))
        .routes(routes!(query::count_blocks))
        .routes(routes!(events::submit_event, query::list_events))
        .routes(routes!(audit::identity))
        .routes(routes!(audit::audit_lines))
        .routes(routes!(health::health))
        .routes(routes!(health::history))
        .routes(routes!(jwks::public_keys))
        .routes(routes!(enrol::enrol))
        .layer(from_fn(limit_request))
        // The layer above does not apply to the streams.
        .routes(routes!(agents::agent_state))
        .routes(routes!(agents::agent_events))
        .routes(routes!(stream::stream_decisions))
        .routes(routes!(stream::stream_records))
        .routes(routes!(stream::stream_events))
        .routes(routes!(stream::stream_user_events))
        .route("/events/stream", get(stream::stream_events))
}

/// The OpenAPI document.
pub static OPENAPI: LazyLock<String> =
    LazyLock::new(|| openapi::document(operations().into_openapi()));

fn routes(app: Arc<AppState>, authorizer: Authorizer) -> Router {
    let documents = Router::new()
        .route("/", get(cybermesh_console::page))
        .route("/console/{name}", get(cybermesh_console::page))
        .route("/verify.html", get(cybermesh_console::page))
        .route(
            "/openapi.json",
            get(|| async {
                (
                    [(header::CONTENT_TYPE, "application/json")],
                    OPENAPI.as_str(),
                )
            }),
        );
    // The documents are static, so an unread one takes no memory. All strangers share one account,
    // and a charge would let one of them close the connections of the others.
    let operations = Router::from(operations())
        .with_state(app)
        .layer(from_fn_with_state(Protocol::Http, meter));
    // The layer refuses every unknown path before the router's fallback sees it.
    operations
        .merge(documents)
        .layer(from_fn_with_state(authorizer, authorize))
}

/// Applies the request timeout, and refuses compressed bodies because they could expand without
/// bound.
async fn limit_request(request: Request, next: Next) -> Response {
    if request.headers().contains_key(header::CONTENT_ENCODING) {
        return Problem::argument("compressed request bodies are not supported").into_response();
    }
    let late =
        || Problem::from(Refusal::new(Code::NodeNotReady, "the request timed out")).into_response();
    timeout(CALL_TIMEOUT, next.run(request))
        .await
        .unwrap_or_else(|_| late())
}
