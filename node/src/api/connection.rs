//! An accepted connection. The connection fails when the budget evicts it, or when the client stops reading
//! for a minute. A TLS connection also fails unless its certificate, or soon a token, has a grant.

use std::future::{Pending, pending};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Digest, Refusal};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Timeout, timeout};
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use super::budget::{Evicted, Registration};
use super::shares::Shares;
use crate::access::Identity;

pub(super) type Socket = Box<dyn Duplex>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The name of the one share of all TLS connections without a grant. No principal has this name.
pub(super) const WITHOUT_GRANT: &str = "";

/// A write fails after 60 s if the client does not read from its socket.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A TLS connection without a grant lasts 10 s, enough to show a token or to read a refusal.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

type Deadline = Pin<Box<Timeout<Pending<()>>>>;
/// The hash of a token, or `None` for the certificate, with the identity that it has proven.
type Login = (Option<Digest>, Arc<Identity>);

/// The facts about a connection that its requests share.
pub(super) struct ConnectionInfo {
    /// The name of the listener's address setting.
    pub(super) listener: &'static str,
    pub(super) from: IpAddr,
    /// The field is `None` without TLS, which only a listener on loopback allows.
    pub(super) share: Option<Mutex<Share>>,
    pub(super) certificate: Option<Arc<Identity>>,
    pub(super) registration: Arc<Registration>,
    /// The newest login. Further requests with the same credential need no signature check and no line about a login.
    pub(super) login: Mutex<Option<Login>>,
}

/// The permit by which a TLS connection counts for one client.
pub(super) struct Share {
    pub(super) shares: Arc<Shares>,
    pub(super) has_grant: bool,
    pub(super) permit: OwnedSemaphorePermit,
}

impl ConnectionInfo {
    /// Moves a connection without a grant to the share of a principal that has one.
    pub(super) fn count_for(&self, principal: &str) -> Result<(), Refusal> {
        let Some(share) = &self.share else { return Ok(()) };
        let mut share = share.lock().unwrap_or_else(PoisonError::into_inner);
        if !share.has_grant {
            share.permit = share.shares.acquire(principal)?;
            share.has_grant = true;
        }
        Ok(())
    }

    fn lacks_grant(&self) -> bool {
        self.share
            .as_ref()
            .is_some_and(|share| !share.lock().unwrap_or_else(PoisonError::into_inner).has_grant)
    }

    /// Returns the identity of a token, or of the certificate, if the newest login has used it.
    pub(super) fn login(&self, token: Option<&str>) -> Option<Arc<Identity>> {
        let (known, identity) = self.lock().clone()?;
        (known == hash(token)).then_some(identity)
    }

    pub(super) fn set_login(&self, token: Option<&str>, identity: Arc<Identity>) {
        *self.lock() = Some((hash(token), identity));
    }

    fn lock(&self) -> MutexGuard<'_, Option<Login>> {
        self.login.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn hash(token: Option<&str>) -> Option<Digest> {
    token.map(|token| sha256(&[token.as_bytes()]))
}

/// An accepted connection. Dropping the connection frees its slot.
pub(super) struct Connection {
    socket: Socket,
    pub(super) info: Arc<ConnectionInfo>,
    evicted: Evicted,
    stalled: Option<Deadline>,
    login: Option<Deadline>,
    _slot: OwnedSemaphorePermit,
}

impl Connection {
    pub(super) fn new(
        socket: Socket,
        info: ConnectionInfo,
        evicted: Evicted,
        slot: OwnedSemaphorePermit,
    ) -> Self {
        let login = info.lacks_grant().then(|| Box::pin(timeout(LOGIN_TIMEOUT, pending())));
        Self { socket, info: Arc::new(info), evicted, stalled: None, login, _slot: slot }
    }

    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.login.as_mut().is_some_and(|deadline| deadline.as_mut().poll(context).is_ready()) {
            if self.info.lacks_grant() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.login = None;
        }
        match Pin::new(&mut self.evicted).poll(context) {
            Poll::Ready(_) => Err(io::ErrorKind::OutOfMemory.into()),
            Poll::Pending => Ok(()),
        }
    }

    fn check_stalled<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stalled = None;
            return polled;
        }
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(timeout(STALL_TIMEOUT, pending())));
        stalled.as_mut().poll(context).map(|_late| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// The stream of accepted connections.
pub(super) struct Incoming {
    pub(super) connections: mpsc::Receiver<Connection>,
    pub(super) _acceptor: JoinSet<()>,
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.connections.poll_recv(context).map(|connection| connection.map(Ok))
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
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        let polled = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.check_stalled(context, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        let polled = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.check_stalled(context, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        let polled = Pin::new(&mut self.socket).poll_flush(context);
        self.check_stalled(context, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        let polled = Pin::new(&mut self.socket).poll_shutdown(context);
        self.check_stalled(context, polled)
    }
}
