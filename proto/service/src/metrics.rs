//! The port for Prometheus and for probes, in plain HTTP.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use prometheus::proto::MetricFamily;
use prometheus::{Registry, TEXT_FORMAT, TextEncoder};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::host::check_host;
use crate::http::{self, Limits, WhenFull};
use crate::{Failure, certificates};

/// The limit of 32 connections covers two scrapers, a supervisor and operators. A probe takes
/// milliseconds, so idle connections cannot lock it out.
pub const CONNECTIONS_MAX: usize = 32;
/// A connection is closed after 60 s, which allows several scrapes.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// Serves the clients whose address `allows` accepts, until the future is dropped.
pub async fn serve(listener: TcpListener, router: Router, allows: impl Fn(IpAddr) -> bool) {
    let connections = http::plain(listener, |from, _| allows(from).then(|| router.clone()));
    let limits = Limits {
        age: CONNECTION_AGE_MAX,
        ..Limits::new(CONNECTIONS_MAX, WhenFull::Evict)
    };
    http::serve(connections, limits, std::future::pending()).await;
}

/// Serves only `/metrics`, for a process that is no node. On loopback, the port refuses foreign
/// host names.
pub async fn serve_alone(listener: TcpListener, registry: Registry) {
    let mut router = routes(move || registry.gather());
    if listener
        .local_addr()
        .is_ok_and(|address| address.ip().is_loopback())
    {
        router = router.layer(from_fn(refuse_foreign_host));
    }
    serve(listener, router, |_| true).await;
}

/// Runs [`serve_alone`] in the background. Returns the bound address, which differs from `address`
/// for port 0.
pub fn start_alone(
    address: SocketAddr,
    runtime: &Runtime,
    registry: Registry,
) -> Result<String, Failure> {
    crate::listen::check_exists(address)?;

    let taken = |error: std::io::Error| {
        Failure::usage(
            format!("cannot bind {address}: {error}"),
            "give --metrics a free port",
        )
    };
    let listener = runtime
        .block_on(TcpListener::bind(address))
        .map_err(taken)?;
    let bound = listener.local_addr().map_err(taken)?;
    runtime.spawn(serve_alone(listener, registry));
    Ok(bound.to_string())
}

/// Returns the route `/metrics`, which answers with the result of `gather`, and with the
/// certificates of the process.
pub fn routes(gather: impl Fn() -> Vec<MetricFamily> + Clone + Send + Sync + 'static) -> Router {
    // A node serves this port beside its network, so scrapes take turns on another thread.
    let turn = Arc::new(Mutex::new(()));
    let scrape = move || async move {
        let turn = turn.lock_owned().await;
        let encoded = spawn_blocking(move || {
            let _turn = turn;
            encode(&[gather(), certificates::gather()].concat())
        });
        encoded.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
    };
    Router::new().route("/metrics", get(scrape))
}

async fn refuse_foreign_host(request: Request, next: Next) -> Response {
    match check_host(request.headers()) {
        Ok(()) => next.run(request).await,
        Err(_) => StatusCode::FORBIDDEN.into_response(),
    }
}

fn encode(families: &[MetricFamily]) -> Response {
    match TextEncoder::new().encode_to_string(families) {
        Ok(text) => ([(header::CONTENT_TYPE, TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use hyper::service::Service as _;
    use hyper_util::service::TowerToHyperService;

    use super::*;

    #[test]
    fn missing_address_has_an_exit_code_that_allows_a_restart() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let failure =
            start_alone("203.0.113.77:0".parse().unwrap(), &runtime, Registry::new()).unwrap_err();
        assert_eq!(failure.exit, crate::Exit::Unhealthy);
    }

    #[tokio::test]
    async fn scrape_leaves_the_thread_of_the_runtime_free() {
        let runtime = std::thread::current().id();
        let router = routes(move || {
            assert_ne!(std::thread::current().id(), runtime);
            Vec::new()
        });
        let request = Request::get("/metrics").body(axum::body::Body::empty());
        let response = TowerToHyperService::new(router)
            .call(request.unwrap())
            .await;
        assert_eq!(response.unwrap().status(), StatusCode::OK);
    }
}
