//! The one HTTP server loop. The caller supplies its connections and their routes.
//!
//! **Limits.** The server speaks HTTP/1.1. A client has 10 s and 64 KiB for the headers of each
//! request. [`Limits`] bounds the number and the age of the connections.
//!
//! **Shutdown.** The server drops the stream of connections, closes the idle ones, and gives open
//! requests 5 s.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::middleware::map_response_with_state;
use axum::response::Response;
use futures::{Stream, StreamExt as _, stream};
use hyper::server::conn::http1::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::limiter::{ConnectionTasks, LoggedIn};
use crate::listen::accept;

/// A client has 10 s to send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The request headers and the write buffer are each limited to 64 KiB.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Open requests get 5 s to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// A client must reconnect after one hour, so that its certificate is verified again.
pub const CONNECTION_AGE_MAX: Duration = Duration::from_secs(3600);
/// A request may take the longest wait for an outcome, 30 s, plus 10 s.
pub const GRACE: Duration = Duration::from_secs(40);

/// A connection with or without TLS.
pub type Socket = Box<dyn Duplex>;

/// The bounds of a [`Socket`].
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// What a server does when all its connections are in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhenFull {
    /// A new connection replaces the oldest one of the busiest address range, so a flood evicts
    /// only itself.
    Evict,
    /// New connections wait, and each open connection ends after its next response. No request is
    /// cut off.
    Wait,
}

/// The limits of one server.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of connections.
    pub connections: usize,
    /// The treatment of one more connection.
    pub when_full: WhenFull,
    /// The age after which a connection accepts no new request.
    pub age: Duration,
    /// The further time for an open request or stream. A client resumes a closed stream by ID.
    pub grace: Duration,
    /// Whether a client may close its sending side before it reads the response. The server then
    /// notices a client that has left only when it writes.
    pub half_close: bool,
}

impl Limits {
    /// Returns the limits for connections that last an hour.
    pub const fn new(connections: usize, when_full: WhenFull) -> Self {
        Self {
            connections,
            when_full,
            age: CONNECTION_AGE_MAX,
            grace: GRACE,
            half_close: false,
        }
    }

    fn must_wait(&self, open: usize) -> bool {
        self.when_full == WhenFull::Wait && open >= self.connections
    }
}

/// A connection that is ready for its first request.
pub struct Accepted {
    /// The connection.
    pub socket: Socket,
    /// The routes. They live as long as the connection, so an extension may hold a permit.
    pub router: Router,
    /// The client's address, by which [`WhenFull::Evict`] chooses.
    pub from: IpAddr,
    /// The flag with which a handler protects its connection from [`WhenFull::Evict`].
    pub logged_in: LoggedIn,
}

impl Accepted {
    /// Pairs a connection whose address does not matter with its routes.
    pub fn new(socket: impl Duplex + 'static, router: Router) -> Self {
        let from = Ipv4Addr::UNSPECIFIED.into();
        Self {
            socket: Box::new(socket),
            router,
            from,
            logged_in: LoggedIn::default(),
        }
    }
}

/// Returns the connections of a port without TLS. `admit` gives a connection its routes, or closes
/// it with `None`.
pub fn plain(
    listener: TcpListener,
    admit: impl Fn(IpAddr, &LoggedIn) -> Option<Router>,
) -> impl Stream<Item = Accepted> {
    let connections = stream::unfold(listener, |listener| async move {
        let connection = accept(|| listener.accept()).await;
        Some((connection, listener))
    });
    connections.filter_map(move |(socket, from): (TcpStream, SocketAddr)| {
        let from = from.ip();
        let logged_in = LoggedIn::default();
        // `TCP_NODELAY` sends each message of a stream immediately.
        let router = if socket.set_nodelay(true).is_ok() {
            admit(from, &logged_in)
        } else {
            None
        };
        let socket: Socket = Box::new(socket);
        std::future::ready(router.map(|router| Accepted {
            socket,
            router,
            from,
            logged_in,
        }))
    })
}

/// Serves the connections until `stop` completes.
pub async fn serve(
    connections: impl Stream<Item = Accepted>,
    limits: Limits,
    stop: impl Future<Output = ()>,
) {
    let mut connections = Box::pin(connections.fuse());
    let mut open = ConnectionTasks::new(limits.connections);
    let is_full = Arc::new(AtomicBool::new(false));
    let (shutdown_tx, shutdown) = watch::channel(false);
    tokio::pin!(stop);

    loop {
        let must_wait = limits.must_wait(open.running());
        is_full.store(must_wait, Ordering::Relaxed);
        tokio::select! {
            Some(Accepted { socket, router, from, logged_in }) = connections.next(), if !must_wait => {
                // Another thread may answer this connection before the loop goes on.
                is_full.store(limits.must_wait(open.running().saturating_add(1)), Ordering::Relaxed);
                let router = router.layer(map_response_with_state(Arc::clone(&is_full), close_if_full));
                open.spawn_with_login(from, logged_in, serve_connection(socket, router, shutdown.clone(), limits));
            }
            true = open.join_next() => {}
            () = &mut stop => break,
        }
    }

    drop(connections);
    shutdown_tx.send_replace(true);
    // A client whose request outlasts the grace period must retry.
    drop(timeout(SHUTDOWN_GRACE, async { while open.join_next().await {} }).await);
}

/// Ends a connection after its response while all slots are in use, so that the waiting clients get
/// their turn.
async fn close_if_full(State(is_full): State<Arc<AtomicBool>>, mut response: Response) -> Response {
    if is_full.load(Ordering::Relaxed) {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn serve_connection(
    socket: Socket,
    router: Router,
    mut shutdown: watch::Receiver<bool>,
    limits: Limits,
) {
    let mut builder = Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX);
    // Without vectored writes, hyper may copy a response into a buffer that a node's budget does
    // not count.
    builder.writev(true).half_close(limits.half_close);

    let served = builder.serve_connection(TokioIo::new(socket), TowerToHyperService::new(router));
    tokio::pin!(served);
    let ended = tokio::select! {
        biased;
        ended = &mut served => ended,
        () = async { drop(timeout(limits.age, shutdown.wait_for(|shutdown| *shutdown)).await) } => {
            served.as_mut().graceful_shutdown();
            timeout(limits.grace, served).await.unwrap_or(Ok(()))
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
        let endless = || async { Body::from_stream(stream::pending::<std::io::Result<String>>()) };
        let (mut client, connection) = duplex(1024);
        client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let (_end, shutdown) = watch::channel(false);
        let limits = Limits {
            age: Duration::ZERO,
            grace: Duration::ZERO,
            ..Limits::new(1, WhenFull::Wait)
        };
        let served = serve_connection(
            Box::new(connection),
            Router::new().fallback(endless),
            shutdown,
            limits,
        );
        timeout(GRACE, served).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
}
