//! The same answers over HTTP, as JSON, for whoever has no gRPC; and what happens, as it happens, by server-sent events.
//!
//! **Promises**: what was decided is answered as of one certified height, which the answer names, with canonical bytes in base64 beside
//! the readable view: who verifies, verifies those. Each refusal is a problem document (RFC 9457) with its stable code. A stream that
//! breaks off goes on where it was, without gap or repeat.
//!
//! **Refuses**: what the API refuses at its address; bodies beyond their limit, and compressed ones; everything once the node
//! has halted.
//!
//! **Limits**: 2,048 connections, of which each has 10 s for its headers and 60 s to take what it asked for; 2,000 streams;
//! 128 MiB for all requests and answers. A connection lasts an hour.
//!
//! `openapi.json` lists every path; a test holds it to the routes below.

mod chain;
mod events;
mod feed;
mod problem;
mod server;
mod state;
mod stream;
mod views;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header;
use axum::http::uri::Authority;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{Html, IntoResponse as _, Response};
use axum::routing::{get, post};
use cybermesh_proto::limits::ITEM_BYTES_MAX;
use cybermesh_proto::{Code, Refusal};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::metered::{Protocol, meter};
use super::reads::ReadPool;
use crate::audit::Refusals;
use feed::Feed;
use problem::Problem;
pub use server::{bind, serve};

/// The document that describes all of it.
pub const OPENAPI: &str = include_str!("openapi.json");
/// What a person sees who opens the address.
const PAGE: &str = include_str!("page.html");
/// An event in base64, and what JSON puts around it.
const BODY_MAX: usize = ITEM_BYTES_MAX / 3 * 4 + 1024;
/// 2,000 streams: each costs a task, and its part of what happens.
const STREAMS_MAX: usize = 2000;

/// What every call needs.
pub(super) struct AppState {
    reads: Arc<ReadPool>,
    feed: Feed,
    streams: Arc<Semaphore>,
    /// Whether the service ends.
    shutdown: watch::Receiver<bool>,
}

impl AppState {
    fn new(reads: Arc<ReadPool>, shutdown: watch::Receiver<bool>) -> Self {
        let feed = Feed::new(Arc::clone(&reads));
        Self { reads, feed, streams: Arc::new(Semaphore::new(STREAMS_MAX)), shutdown }
    }
}

/// `own`: whoever is on this machine may ask, but no page that a browser has from elsewhere; those are counted there.
fn routes(app: Arc<AppState>, loopback: Option<Refusals>) -> Router {
    let answers = Router::new()
        .route("/v1/status", get(chain::status))
        .route("/v1/genesis", get(chain::genesis))
        .route("/v1/validators", get(chain::validators))
        .route("/v1/decisions/{height}", get(chain::decision))
        .route("/v1/blocks/{height}", get(chain::block))
        .route("/v1/rules", get(state::rules))
        .route("/v1/state/{kind}", get(state::single))
        .route("/v1/state/{kind}/{*value}", get(state::row))
        .route("/v1/events", post(events::submit).get(events::search))
        .route("/v1/events/{id}", get(events::find))
        .route("/events/{correlation}", get(events::case))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .layer(from_fn(limit_request));
    let streams = Router::new()
        .route("/v1/decisions/stream", get(stream::decisions))
        .route("/v1/records/stream", get(stream::records))
        .route("/v1/events/stream", get(stream::events))
        .route("/events/stream", get(stream::events));
    let documents = Router::new()
        .route("/", get(|| async { Html(PAGE) }))
        .route("/openapi.json", get(|| async { ([(header::CONTENT_TYPE, "application/json")], OPENAPI) }));
    let unknown =
        || async { Problem::from(Refusal::new(Code::ApiNotFound, "no such path: see /openapi.json")) };
    let all = answers.merge(streams).with_state(app).merge(documents).fallback(unknown);
    let all = all.layer(from_fn_with_state(Protocol::Http, meter));
    match loopback {
        Some(refusals) => all.layer(from_fn_with_state(("http.listen", refusals), check_host_header)),
        None => all,
    }
}

/// A name that leads here may be anybody's: a browser would let the pages of that name read what stands on loopback.
pub(crate) async fn check_host_header(
    State((listener, refusals)): State<(&'static str, Refusals)>,
    request: Request,
    next: Next,
) -> Response {
    let Some(host) = request.headers().get(header::HOST).cloned() else { return next.run(request).await };
    let is_local = |host: &Authority| {
        let name = host.host().trim_matches(['[', ']']);
        name == "localhost" || name.parse::<IpAddr>().is_ok()
    };
    let host = host.to_str().unwrap_or_default();
    if host.parse::<Authority>().is_ok_and(|host| is_local(&host)) {
        return next.run(request).await;
    }
    let refusal = Refusal::new(Code::ApiHost, host.to_owned());
    refusals.add(listener, Ipv4Addr::LOCALHOST.into(), refusal.clone());
    Problem::from(refusal).into_response()
}

/// Ends calls that take too long, and refuses what would grow when opened.
async fn limit_request(request: Request, next: Next) -> Response {
    if request.headers().contains_key(header::CONTENT_ENCODING) {
        return Problem::from(Refusal::new(Code::ApiArgument, "compressed bodies are not taken"))
            .into_response();
    }
    let late = || Problem::from(Refusal::new(Code::NodeNotReady, "no answer in time")).into_response();
    timeout(server::CALL_TIMEOUT, next.run(request)).await.unwrap_or_else(|_| late())
}
