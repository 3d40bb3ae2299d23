//! The HTTP server's accept loop, connection lifetime and shutdown.

use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use cybermesh_engine::EngineHandle;
use cybermesh_proto::Refusal;
use cybermesh_state::StateError;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::{AnsweringNode, AppState, routes};
use crate::access::TableCache;
use crate::api::authorize::Authorizer;
use crate::api::items::WAIT_MS_MAX;
use crate::api::listener::{ApiSettings, Listener, Shared, bind_service};
use crate::api::metered::Protocol;
use crate::api::reads::ReadPool;
use crate::api::serve::CONNECTION_AGE_MAX;
use crate::api::slots::ServiceLimits;

/// The limit of 2,048 connections covers the streams and ordinary requests. The server speaks only HTTP/1.1,
/// because an HTTP/2 client could stall a hundred responses per connection without stalling the socket.
const HTTP: ServiceLimits =
    ServiceLimits { setting: "http.listen", slots: 2048, pending: 512, protocols: &[b"http/1.1"] };
/// A request may take the longest wait for an outcome plus 10 s.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX as u64 + 10_000);
/// A client has 10 s to send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The request headers and the write buffer are each limited to 64 KiB.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Open requests get 5 s to finish at shutdown.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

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
    let app = Arc::new(AppState::new(Arc::new(ReadPool::new(engine, fatal_error)), node, shutdown.clone()));
    let router = routes(app, authorizer);
    let mut connections = listener.accept(table);
    let mut open = JoinSet::new();
    tokio::pin!(stop);
    loop {
        tokio::select! {
            Some(Ok(connection)) = connections.next() => {
                while open.try_join_next().is_some() {}
                let router = router.clone().layer(Extension(Arc::clone(&connection.info)));
                open.spawn(serve_connection(connection, router, shutdown.clone(), CONNECTION_AGE_MAX, CALL_TIMEOUT));
            }
            found = fatal_error_rx.wait_for(Option::is_some) => {
                if let Some(error) = found.ok().and_then(|found| found.clone()) {
                    return Err(error);
                }
            }
            () = &mut stop => break,
        }
    }
    shutdown_tx.send_replace(true);
    drop(connections);
    // A client whose request outlasts the grace period must retry at another node.
    timeout(SHUTDOWN_GRACE, open.join_all()).await.map(drop).unwrap_or_default();
    Ok(())
}

/// Serves one connection. After `age` the connection accepts no new request, so the client must present its
/// certificate again. A stream that is still open after `grace` is closed, and the client resumes it by ID.
pub(super) async fn serve_connection(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    router: Router,
    mut shutdown: watch::Receiver<bool>,
    age: Duration,
    grace: Duration,
) {
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    // Without vectored writes, hyper may copy a response into a buffer that the budget does not count.
    builder.writev(true);
    let served = builder.serve_connection(TokioIo::new(connection), TowerToHyperService::new(router));
    tokio::pin!(served);
    let ended = tokio::select! {
        biased;
        ended = &mut served => ended,
        () = async { drop(timeout(age, shutdown.wait_for(|shutdown| *shutdown)).await) } => {
            served.as_mut().graceful_shutdown();
            timeout(grace, served).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(event = "http_link_ended", %error);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_connection_with_an_endless_stream_ends_at_its_age() {
        let endless = || async { Body::from_stream(tokio_stream::pending::<std::io::Result<String>>()) };
        let (mut client, connection) = duplex(1024);
        client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let (_end, shutdown) = watch::channel(false);
        let served = serve_connection(
            connection,
            Router::new().fallback(endless),
            shutdown,
            Duration::ZERO,
            Duration::ZERO,
        );
        timeout(CALL_TIMEOUT, served).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
}
