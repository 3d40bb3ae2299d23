//! The admin port, which serves metrics and health probes over plain HTTP.
//!
//! | path | response |
//! |---|---|
//! | `/metrics` | all metrics of the process, in the text format of Prometheus |
//! | `/livez` | 200 while the process runs, even after a halt, so that the node can report the reason |
//! | `/startupz` | 200 once the engine or a join runs; no response before that |
//! | `/readyz` | 200 if the node is ready, else 503; the JSON body has the reason, the heights, the unreachable peers and the progress of a join |
//! | `/v1/health` | 200 with the [checks](crate::health) of the node, as on the HTTP port |
//!
//! **Limits**: the port serves [`CONNECTIONS_MAX`] connections, each for one minute. At the limit an old
//! connection is closed. A probe takes milliseconds, so idle connections cannot lock it out.
//!
//! **Access**: on loopback the port refuses every host name except `localhost`, to prevent DNS rebinding. Only
//! `admin.allowed_ips` limits its clients. The default address is loopback, and responses contain no secrets and no
//! events.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use cybermesh_engine::{NodeState, Status};
use cybermesh_proto::Code;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use prometheus::{Encoder as _, Registry, TextEncoder};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::api::host::{check_host, check_host_header};
use crate::api::limiter::ConnectionTasks;
use crate::api::{AddressFilter, PeerList, pb};
use crate::audit::Recorder;
use crate::health::Monitor;
use crate::setup::SetupError;

/// The limit of 32 connections covers two scrapers, a supervisor and operators. Each connection uses a few
/// kilobytes.
pub const CONNECTIONS_MAX: usize = 32;
/// A connection is closed after 60 s, which allows several scrapes.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// A failed `accept` is retried after 100 ms.
const PAUSE: Duration = Duration::from_millis(100);

/// The sources of the answers to `/readyz` and `/v1/health`.
#[derive(Clone)]
pub struct Readiness {
    /// The status of the engine.
    pub status: watch::Receiver<Status>,
    /// The peers and their links.
    pub peers: PeerList,
    /// The progress of a join, while the node fetches a snapshot.
    pub join: watch::Receiver<Option<String>>,
    /// The results of the other checks.
    pub monitor: Monitor,
}

/// Binds the admin address.
pub async fn bind(listen: SocketAddr) -> Result<TcpListener, SetupError> {
    let taken = |error: io::Error| {
        let what = format!("admin.listen: cannot bind {listen}");
        SetupError::new(Code::ConfigField, what, error.to_string())
    };
    TcpListener::bind(listen).await.map_err(taken)
}

/// Serves requests until `stop` completes.
pub async fn serve(
    listener: TcpListener,
    filter: AddressFilter,
    registry: Registry,
    readiness: Readiness,
    recorder: Recorder,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let mut router = routes(registry, readiness);
    if listener.local_addr().is_ok_and(|address| address.ip().is_loopback()) {
        router = router.layer(from_fn_with_state(("admin.listen", recorder), check_host_header));
    }
    tokio::select! {
        () = answer(listener, filter, router) => {}
        () = stop => {}
    }
}

/// Serves only `/metrics`, for a process that is no node.
pub(crate) async fn serve_metrics(listener: TcpListener, registry: Registry) {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let handler = move |registry: State<Registry>, headers: HeaderMap| async move {
        if is_loopback && check_host(&headers).is_err() {
            return StatusCode::FORBIDDEN.into_response();
        }
        metrics(registry).await
    };
    answer(
        listener,
        AddressFilter::default(),
        Router::new().route("/metrics", get(handler).with_state(registry)),
    )
    .await;
}

async fn answer(listener: TcpListener, filter: AddressFilter, router: Router) {
    let service = TowerToHyperService::new(router);
    let mut connections = ConnectionTasks::new(CONNECTIONS_MAX);
    let mut pause = interval(PAUSE);
    pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            pause.tick().await;
            continue;
        };
        if filter.blocks(from.ip()) {
            continue;
        }
        let served = Builder::new().serve_connection(TokioIo::new(stream), service.clone());
        // The result does not matter, because a client without a response retries.
        connections.spawn(from.ip(), async move { drop(timeout(CONNECTION_LIFETIME, served).await) });
    }
}

fn routes(registry: Registry, readiness: Readiness) -> Router {
    Router::new()
        .route("/metrics", get(metrics).with_state(registry))
        .route("/v1/health", get(health).with_state(readiness.clone()))
        .route("/readyz", get(ready).with_state(readiness))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/startupz", get(|| async { "started\n" }))
}

async fn metrics(State(registry): State<Registry>) -> Response {
    let encoder = TextEncoder::new();
    let mut text = Vec::new();
    match encoder.encode(&registry.gather(), &mut text) {
        Ok(()) => ([(header::CONTENT_TYPE, encoder.format_type().to_owned())], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

async fn health(State(Readiness { status, peers, monitor, .. }): State<Readiness>) -> Response {
    let status = status.borrow().clone();
    let answer = monitor.health(&status, peers());
    ([(header::CONTENT_TYPE, "application/json")], format!("{answer}\n")).into_response()
}

async fn ready(State(Readiness { status, peers, join, .. }): State<Readiness>) -> Response {
    let status = status.borrow().clone();
    let missing = peers().into_iter().map(pb::Peer::from).filter(|peer| peer.link.is_none());
    let missing: BTreeMap<_, _> = missing.map(|peer| (peer.name, peer.last_error)).collect();
    let (code, word, reason) = match status.state {
        NodeState::Ready => (StatusCode::OK, "ready", None),
        NodeState::Waiting(reason) => (StatusCode::SERVICE_UNAVAILABLE, "waiting", Some(reason)),
        NodeState::Halted(reason) => (StatusCode::SERVICE_UNAVAILABLE, "halted", Some(reason)),
    };
    let answer = json!({
        "state": word,
        "reason": reason,
        "epoch": status.epoch.get(),
        "view": status.view.get(),
        "applied": status.applied.get(),
        "certified": status.certified.get(),
        "waiting": status.waiting,
        "links": status.linked.len(),
        "missing": missing,
        "join": *join.borrow(),
    });
    (code, [(header::CONTENT_TYPE, "application/json")], format!("{answer}\n")).into_response()
}
