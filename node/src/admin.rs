//! The admin port: what machines of the operator ask a node, over plain HTTP.
//!
//! | path | answer |
//! |---|---|
//! | `/metrics` | every metric of the process, in the text format of Prometheus |
//! | `/livez` | 200 as long as the process answers; also when it has halted, for then it is up to say why |
//! | `/startupz` | 200 once the stores are open and the node takes part in what it can; before that, nobody answers |
//! | `/readyz` | 200 when the node takes part, else 503; either way JSON with the reason, where it stands, and which peers are not linked and why |
//!
//! **Bounds**: [`CONNECTIONS_MAX`] links at once, each for a minute. One more, and the oldest goes: a supervisor's question takes milliseconds,
//! and nobody keeps him out by holding links.
//!
//! **Refuses**, on loopback, requests for any host name but `localhost`: a web page could point its own name there. There is no other
//! access control. The port listens on loopback unless the configuration says otherwise, and answers hold no secret and no event.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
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

use crate::api::http::check_host_header;
use crate::api::limiter::ConnectionLimiter;
use crate::api::{PeerList, pb};
use crate::audit::Refusals;
use crate::setup::SetupError;

/// 32 links: two scrapers, a supervisor and people; each link costs some kilobytes.
pub const CONNECTIONS_MAX: usize = 32;
/// 60 s: several scrapes over one link.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// 100 ms between attempts to accept after a failed one.
const PAUSE: Duration = Duration::from_millis(100);

/// Takes the address.
pub async fn bind(listen: SocketAddr) -> Result<TcpListener, SetupError> {
    let taken = |error: io::Error| {
        let what = format!("admin.listen: {listen} cannot be taken");
        SetupError::new(Code::ConfigField, what, error.to_string())
    };
    TcpListener::bind(listen).await.map_err(taken)
}

/// Answers until `stop` is done.
pub async fn serve(
    listener: TcpListener,
    registry: Registry,
    status: watch::Receiver<Status>,
    peers: PeerList,
    refusals: Refusals,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let mut router = routes(registry, status, peers);
    if listener.local_addr().is_ok_and(|address| address.ip().is_loopback()) {
        router = router.layer(from_fn_with_state(("admin.listen", refusals), check_host_header));
    }
    let service = TowerToHyperService::new(router);
    let answering = async {
        let (mut connections, mut pause) = (ConnectionLimiter::new(CONNECTIONS_MAX), interval(PAUSE));
        pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                pause.tick().await;
                continue;
            };
            let served = Builder::new().serve_connection(TokioIo::new(stream), service.clone());
            // However it ends: who asks has his answer, or asks again.
            connections.spawn(from.ip(), async move { drop(timeout(CONNECTION_LIFETIME, served).await) });
        }
    };
    tokio::select! {
        () = answering => {}
        () = stop => {}
    }
}

fn routes(registry: Registry, status: watch::Receiver<Status>, peers: PeerList) -> Router {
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
        "state": word,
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
