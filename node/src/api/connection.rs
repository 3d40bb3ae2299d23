//! An accepted connection. The connection fails when the budget evicts it, or when the client stops reading
//! for a minute.

use std::future::{Pending, pending};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Timeout, timeout};
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use super::budget::{Account, Evicted};

pub(super) type Socket = Box<dyn Duplex>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A permit from the service's connection limit and, under TLS, a permit from the client's quota.
pub(super) type Slot = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// A write fails after 60 s if the client does not read from its socket.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// An accepted connection. Dropping the connection frees its slot.
pub(super) struct Connection {
    socket: Socket,
    pub(super) account: Arc<Account>,
    evicted: Evicted,
    stalled: Option<Pin<Box<Timeout<Pending<()>>>>>,
    _slot: Slot,
}

impl Connection {
    pub(super) fn new(socket: Socket, (account, evicted): (Arc<Account>, Evicted), slot: Slot) -> Self {
        Self { socket, account, evicted, stalled: None, _slot: slot }
    }

    fn check_evicted(&mut self, context: &mut Context<'_>) -> io::Result<()> {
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
    type ConnectInfo = Arc<Account>;

    fn connect_info(&self) -> Arc<Account> {
        Arc::clone(&self.account)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_evicted(context)?;
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_evicted(context)?;
        let polled = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.check_stalled(context, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_evicted(context)?;
        let polled = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.check_stalled(context, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_evicted(context)?;
        let polled = Pin::new(&mut self.socket).poll_flush(context);
        self.check_stalled(context, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_evicted(context)?;
        let polled = Pin::new(&mut self.socket).poll_shutdown(context);
        self.check_stalled(context, polled)
    }
}
