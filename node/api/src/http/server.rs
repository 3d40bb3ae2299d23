//! Binds the HTTP API, and serves its connections.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use cybermesh_engine::EngineHandle;
use cybermesh_proto::Refusal;
use cybermesh_service::http::{self, Accepted, Limits, WhenFull};
use cybermesh_service::listen::ApiSettings;
use cybermesh_state::StateError;
use tokio::sync::watch;
use tokio_stream::StreamExt as _;

use super::{AnsweringNode, AppState, routes};
use crate::access::TableCache;
use crate::authorize::Authorizer;
use crate::listener::{Listener, Shared, bind_service};
use crate::metered::Protocol;
use crate::query::Queries;
use crate::reads::ReadPool;
use crate::reads::items::WAIT_MS_MAX;
use crate::transport::slots::ServiceLimits;

/// The limit of 2,048 connections covers the streams and ordinary requests. The server speaks only HTTP/1.1,
/// because an HTTP/2 client could stall a hundred responses per connection without stalling the socket.
const HTTP: ServiceLimits = ServiceLimits {
    setting: "http.listen",
    slots: 2048,
    agents: 1024,
    pending: 512,
    protocols: &[b"http/1.1"],
};
/// A request may take the longest wait for an outcome plus 10 s.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX as u64 + 10_000);

/// Binds the listen address. The node binds early, so that a bad setting fails the start before other
/// components run.
pub async fn bind(settings: &ApiSettings, shared: &Shared) -> Result<Listener, Refusal> {
    bind_service(settings, &HTTP, shared).await
}

/// Serves requests until `stop` completes. An error means that a store is damaged.
pub async fn serve(
    engine: EngineHandle,
    node: AnsweringNode,
    listener: Listener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), StateError> {
    let (fatal_error, mut fatal_error_rx) = watch::channel(None::<StateError>);
    let (shutdown_tx, shutdown) = watch::channel(false);
    let table = Arc::new(TableCache::new(engine.clone(), fatal_error.clone()));
    let authorizer =
        Authorizer { protocol: Protocol::Http, access: listener.access().clone(), table: Arc::clone(&table) };
    let agents = listener.agent_feed(&engine);
    let reads = Arc::new(ReadPool::new(engine, listener.searches(), fatal_error));
    let app = Arc::new(AppState { queries: Queries::new(node, reads, Protocol::Http, shutdown), agents });
    let router = routes(app, authorizer);
    let connections = listener.accept(table).filter_map(|connection| {
        let connection = connection.ok()?;
        let router = router.clone().layer(Extension(Arc::clone(&connection.info)));
        Some(Accepted::new(connection, router))
    });
    let stop = async move {
        stop.await;
        shutdown_tx.send_replace(true);
    };
    // The acceptor bounds the connections by its slots, so this limit only leaves room for closing connections.
    let limits = Limits::new(2 * HTTP.connections(), WhenFull::Wait);
    tokio::select! {
        () = http::serve(connections, limits, stop) => Ok(()),
        Ok(found) = fatal_error_rx.wait_for(Option::is_some) => found.clone().map_or(Ok(()), Err),
    }
}
