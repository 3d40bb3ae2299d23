//! Binds the HTTP API, and serves its connections.

use std::sync::Arc;

use axum::Extension;
use cybermesh_engine::EngineHandle;
use cybermesh_proto::Refusal;
use cybermesh_service::http::{self, Accepted, Limits, WhenFull};
use cybermesh_service::listen::ApiSettings;
use cybermesh_state::StateError;
use tokio_stream::StreamExt as _;

use super::{AnsweringNode, routes};
use crate::listener::{Listener, Serving, Shared, bind_service};
use crate::metered::Protocol;
use crate::transport::slots::ServiceLimits;

/// The limit of 2,048 connections covers the streams and ordinary requests. The server speaks only
/// HTTP/1.1, because an HTTP/2 client could stall a hundred responses per connection without
/// stalling the socket.
const HTTP: ServiceLimits = ServiceLimits {
    setting: "http.listen",
    slots: 2048,
    agents: 1024,
    pending: 512,
    pending_answers: 16,
    protocols: &[b"http/1.1"],
};

/// Binds the listen address. The node binds early, so that a bad setting fails the start before
/// other components run.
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
    let Serving {
        queries,
        authorizer,
        incoming,
        mut fatal_error,
        shutdown,
    } = listener.start(engine, node, Protocol::Http);
    let router = routes(Arc::new(queries), authorizer);
    let connections = incoming.filter_map(|connection| {
        let connection = connection.ok()?;
        let router = router
            .clone()
            .layer(Extension(Arc::clone(&connection.info)));
        Some(Accepted::new(connection, router))
    });

    let stop = async move {
        stop.await;
        shutdown.send_replace(true);
    };

    // The acceptor bounds the connections by its slots, so this limit only leaves room for closing
    // connections.
    let limits = Limits::new(2 * HTTP.connections(), WhenFull::Wait);
    tokio::select! {
        () = http::serve(connections, limits, stop) => Ok(()),
        Ok(found) = fatal_error.wait_for(Option::is_some) => found.clone().map_or(Ok(()), Err),
    }
}
