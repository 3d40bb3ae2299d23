//! The service from its first connection to its last.

use std::sync::Arc;
use std::time::Duration;

use axum::middleware::from_fn_with_state;
use cybermesh_engine::{EngineHandle, NodeState, Status};
use cybermesh_state::StateError;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::items::WAIT_MS_MAX;
use super::listener::Listener;
use super::metered::{Protocol, meter};
use super::pb::node_server::{NodeServer, SERVICE_NAME};
use super::reads::ReadPool;
use super::service::Service;
use super::{PeerList, pb};

/// 4 MiB and 64 KiB for a request: a full load of events, and what stands around them.
const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024 + 64 * 1024;
/// 64 MiB and 1 MiB for an answer: the largest receipt. Only chains of a thousand epochs have such.
pub(crate) const ANSWER_BYTES_MAX: usize = cybermesh_proto::limits::RECEIPT_BYTES_MAX + 1024 * 1024;
/// 128 calls at once on one connection; the client queues further ones.
const CALLS_MAX: u32 = 128;
/// 512 KiB a stream: 50 MB/s over 10 ms. The budget does not see the bytes in a window, so a connection has only 1 MiB.
const STREAM_WINDOW: u32 = 512 * 1024;
const CONNECTION_WINDOW: u32 = 2 * STREAM_WINDOW;
/// 4 KiB for a request about health or reflection: it holds a name.
const TOOL_REQUEST_BYTES_MAX: usize = 4 * 1024;
/// 16 KiB of headers.
const HEADERS_MAX: u32 = 16 * 1024;
/// 64 streams reset by a client before the server has looked at them; beyond that it is a flood.
const RESETS_MAX: usize = 64;
/// A call that waits for an outcome, and 10 s.
const CALL_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX as u64 + 10_000);
/// 30 s of silence, then a question; 10 s for its answer.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// 1 h, then the client connects anew: certificates are looked at again.
pub(super) const CONNECTION_AGE_MAX: Duration = Duration::from_secs(3600);
/// 5 s for open calls when the service ends.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Why the service ended without being asked to.
#[derive(Debug, Error)]
pub enum ServeError {
    /// A reader met a damaged store: the process ends by `cybermesh_state::end_process`.
    #[error(transparent)]
    Store(#[from] StateError),
    /// The description of the service.
    #[error("the API cannot describe itself: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The server itself.
    #[error("the API cannot serve: {0}")]
    Server(#[from] tonic::transport::Error),
}

/// Serves until `stop` is done and open calls have ended.
pub async fn serve(
    engine: EngineHandle,
    peers: PeerList,
    listener: Listener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    let (fatal_error, mut fatal_error_rx) = watch::channel(None::<StateError>);
    let (shutdown_tx, shutdown) = watch::channel(false);
    let status = engine.status.clone();
    let reads = Arc::new(ReadPool::new(engine, fatal_error));
    let service = Service { reads, peers, shutdown: shutdown.clone() };
    let service = NodeServer::new(service)
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(ANSWER_BYTES_MAX);
    let (reporter, health) = tonic_health::server::health_reporter();
    tokio::spawn(report_health(reporter, status));
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(pb::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let stopped = async move {
        stop.await;
        shutdown_tx.send_replace(true);
    };
    let routes = Routes::new(service)
        .add_service(health.max_decoding_message_size(TOOL_REQUEST_BYTES_MAX))
        .add_service(reflection.max_decoding_message_size(TOOL_REQUEST_BYTES_MAX));
    let routes = routes.into_axum_router().layer(from_fn_with_state(Protocol::Grpc, meter));
    let services = limits().add_routes(routes.into());
    let serving = services.serve_with_incoming_shutdown(listener.accept(), stopped);
    tokio::pin!(serving);
    let mut shutdown_rx = shutdown;
    tokio::select! {
        result = &mut serving => return Ok(result?),
        found = fatal_error_rx.wait_for(Option::is_some) => {
            if let Some(error) = found.ok().and_then(|found| found.clone()) {
                return Err(error.into());
            }
        }
        _ = shutdown_rx.wait_for(|shutdown| *shutdown) => {}
    }
    // Whoever is not done by then has no outcome, and sends again.
    timeout(SHUTDOWN_GRACE, serving).await.map_or(Ok(()), |result| Ok(result?))
}

fn limits() -> Server {
    Server::builder()
        .timeout(CALL_TIMEOUT)
        .load_shed(true)
        .concurrency_limit_per_connection(CALLS_MAX as usize)
        .max_concurrent_streams(CALLS_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_max_header_list_size(HEADERS_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESETS_MAX))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_connection_age(CONNECTION_AGE_MAX)
        .max_connection_age_grace(CALL_TIMEOUT)
}

/// Says so of the node and of its service, until the engine is gone.
async fn report_health(reporter: HealthReporter, mut status: watch::Receiver<Status>) {
    let mut reported = None;
    loop {
        let ready = status.borrow_and_update().state == NodeState::Ready;
        if reported.replace(ready) != Some(ready) {
            let serving = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            for service in ["", SERVICE_NAME] {
                reporter.set_service_status(service, serving).await;
            }
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}
