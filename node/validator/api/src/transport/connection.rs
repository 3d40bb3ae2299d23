//! An accepted connection. The connection fails when the budget or the [slots](super::slots) evict
//! it, or when the client stops reading for a minute.

use std::future::{Pending, pending};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Digest, Refusal};
use cybermesh_service::http::Socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Timeout, timeout};
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use super::backlog::Backlog;
use super::budget::{Evicted, Registration};
use super::slots::Slots;
use crate::access::Identity;
use crate::runtime::lock;

/// A write fails after 60 s if the client does not read from its socket.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

type Deadline = Pin<Box<Timeout<Pending<()>>>>;
/// The hash of a token, or `None` for the certificate, with the identity that it has proven.
type Login = (Option<Digest>, Arc<Identity>);

/// The facts about a connection that its requests share.
pub(crate) struct ConnectionInfo {
    /// The name of the listener's address setting.
    pub(crate) listener: &'static str,
    pub(crate) from: IpAddr,
    /// Only a listener on loopback may lack TLS.
    pub(crate) has_tls: bool,
    pub(crate) slots: Arc<Slots>,
    pub(crate) certificate: Option<Arc<Identity>>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) backlog: Arc<Backlog>,
    /// The newest login. Further requests with the same credential need no signature check and no
    /// line about a login.
    pub(crate) login: Mutex<Option<Login>>,
}

impl ConnectionInfo {
    /// Counts the connection for a principal that has a grant.
    pub(crate) fn count_for(&self, identity: &Arc<Identity>) -> Result<(), Refusal> {
        self.slots.count_for(self.registration.id, identity)
    }

    /// Returns the identity of a token, or of the certificate, if the newest login has used it.
    pub(crate) fn login(&self, token: Option<&str>) -> Option<Arc<Identity>> {
        let (known, identity) = lock(&self.login).clone()?;
        (known == hash(token)).then_some(identity)
    }

    pub(crate) fn set_login(&self, token: Option<&str>, identity: Arc<Identity>) {
        *lock(&self.login) = Some((hash(token), identity));
    }
}

fn hash(token: Option<&str>) -> Option<Digest> {
    token.map(|token| sha256(&[token.as_bytes()]))
}

/// An accepted connection. Dropping the connection frees its slot.
pub(crate) struct Connection {
    socket: Socket,
    pub(crate) info: Arc<ConnectionInfo>,
    evicted: Evicted,
    stalled: Option<Deadline>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.info.slots.release(self.info.registration.id);
    }
}

impl Connection {
    /// Returns a pending connection.
    pub(crate) fn new(socket: Socket, info: ConnectionInfo, evicted: Evicted) -> Self {
        info.slots.open(info.from, Arc::clone(&info.registration));
        Self {
            socket,
            info: Arc::new(info),
            evicted,
            stalled: None,
        }
    }

    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match Pin::new(&mut self.evicted).poll(context) {
            Poll::Ready(_) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }

    /// Polls an operation of the writing half, which fails after an eviction or a stall.
    fn poll_guarded<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.check_open(context)?;
        let polled = operation(Pin::new(&mut self.socket), context);
        if polled.is_ready() {
            self.stalled = None;
            return polled;
        }

        let stalled = self
            .stalled
            .get_or_insert_with(|| Box::pin(timeout(STALL_TIMEOUT, pending())));
        stalled
            .as_mut()
            .poll(context)
            .map(|_late| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// The stream of accepted connections.
pub(crate) struct Incoming {
    pub(crate) connections: mpsc::Receiver<Connection>,
    pub(crate) _acceptor: JoinSet<()>,
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.connections
            .poll_recv(context)
            .map(|connection| connection.map(Ok))
    }
}

impl Connected for Connection {
    type ConnectInfo = Arc<ConnectionInfo>;

    fn connect_info(&self) -> Arc<ConnectionInfo> {
        Arc::clone(&self.info)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;

        let bytes = buffer.filled().len().saturating_sub(filled);
        self.info.backlog.on_received(bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_guarded(context, |socket, context| socket.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_guarded(context, |socket, context| {
            socket.poll_write_vectored(context, parts)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_guarded(context, |socket, context| socket.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_guarded(context, |socket, context| socket.poll_shutdown(context))
    }
}
