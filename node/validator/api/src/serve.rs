//! The gRPC server: transport limits, health checks, reflection and shutdown.

use std::sync::Arc;
use std::time::Duration;

use axum::middleware::{from_fn_with_state, map_response};
use cybermesh_api::pb::node_server::{NodeServer, SERVICE_NAME};
use cybermesh_api::pb::query_server::QueryServer;
use cybermesh_api::{ANSWER_BYTES_MAX, pb};
use cybermesh_engine::{EngineHandle, NodeState, Status};
use cybermesh_service::http::CONNECTION_AGE_MAX;
use cybermesh_state::StateError;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::agents;
use crate::authorize::authorize;
use crate::calls::{Service, snapshot};
use crate::listener::{Listener, Serving};
use crate::metered::{Protocol, REQUEST_BYTES_MAX, meter};
use crate::query::AnsweringNode;
use crate::reads::items::CALL_TIMEOUT;
use crate::transport::backlog::{CONNECTION_WINDOW, STREAM_WINDOW};

/// A connection has at most 128 concurrent calls. The client queues further calls.
const CALLS_MAX: u32 = 128;
/// A health or reflection request contains only a name, so 4 KiB is enough.
const TOOL_REQUEST_BYTES_MAX: usize = 4 * 1024;
/// The largest filter has 128 values, so 64 KiB is enough for a query.
const QUERY_BYTES_MAX: usize = 64 * 1024;
/// The headers of a request are limited to 16 KiB.
const HEADERS_MAX: u32 = 16 * 1024;
/// A client may reset 64 streams that the server has not accepted yet. More resets count as a
/// flood.
const RESETS_MAX: usize = 64;
/// The server pings after 30 s of silence and waits 10 s for the acknowledgement.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Open calls get 5 s to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// The reason why the server stopped unexpectedly.
#[derive(Debug, Error)]
pub enum ServeError {
    /// A read found a damaged store, so the node must stop.
    #[error(transparent)]
    Store(#[from] StateError),
    /// The reflection service could not be built.
    #[error("cannot set up gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The gRPC transport failed.
    #[error("the gRPC server failed: {0}")]
    Server(#[from] tonic::transport::Error),
}

/// Serves until `stop` completes and open calls have finished or used up their grace period.
pub async fn serve(
    engine: EngineHandle,
    node: AnsweringNode,
    listener: Listener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    let status = engine.status.clone();
    let Serving {
        queries,
        authorizer,
        incoming,
        mut fatal_error,
        shutdown,
    } = listener.start(engine, node, Protocol::Grpc);
    let mut shutdown_rx = shutdown.subscribe();

    let service = Service {
        reads: Arc::clone(&queries.reads),
        feed: Arc::clone(&queries.agents),
        peers: Arc::clone(&queries.node.peers),
        snapshots: snapshot::Streams::default(),
        shutdown: shutdown.subscribe(),
    };
    let queries = QueryServer::new(queries).max_decoding_message_size(QUERY_BYTES_MAX);
    let service = NodeServer::new(service)
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(ANSWER_BYTES_MAX);

    let (reporter, health) = tonic_health::server::health_reporter();
    tokio::spawn(report_health(reporter, status));
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(pb::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;

    let stopped = async move {
        stop.await;
        shutdown.send_replace(true);
    };
    let routes = Routes::new(service)
        .add_service(queries)
        .add_service(health.max_decoding_message_size(TOOL_REQUEST_BYTES_MAX))
        .add_service(reflection.max_decoding_message_size(TOOL_REQUEST_BYTES_MAX));
    let routes = routes
        .into_axum_router()
        .layer(map_response(agents::send_framed));
    let routes = routes.layer(from_fn_with_state(Protocol::Grpc, meter));
    let routes = routes.layer(from_fn_with_state(authorizer, authorize));

    let serving = limits()
        .add_routes(routes.into())
        .serve_with_incoming_shutdown(incoming, stopped);
    tokio::pin!(serving);
    tokio::select! {
        result = &mut serving => return Ok(result?),
        found = fatal_error.wait_for(Option::is_some) => {
            if let Some(error) = found.ok().and_then(|found| found.clone()) {
                return Err(error.into());
            }
        }
        _ = shutdown_rx.wait_for(|shutdown| *shutdown) => {}
    }
    // A client whose call outlasts the grace period gets no outcome and must resend.
    timeout(SHUTDOWN_GRACE, serving)
        .await
        .map_or(Ok(()), |result| Ok(result?))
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

/// Publishes the node's readiness to the gRPC health service until the engine stops.
async fn report_health(reporter: HealthReporter, mut status: watch::Receiver<Status>) {
    let mut reported = None;
    loop {
        let ready = status.borrow_and_update().state == NodeState::Ready;
        if reported.replace(ready) != Some(ready) {
            let serving = if ready {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            for service in ["", SERVICE_NAME, pb::query_server::SERVICE_NAME] {
                reporter.set_service_status(service, serving).await;
            }
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}
