//! A multiplexer that does not wait for ever to say goodbye.
//!
//! Closing flushes what is under way. A peer that has lost its power, or does not read, never takes it, and until the system gives
//! the connection up, after a quarter of an hour, libp2p would hold it for one and dial nobody.

use std::future::Future as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use libp2p::core::muxing::{StreamMuxer, StreamMuxerEvent};
use tokio::time::Sleep;

/// 2 s to flush: what takes longer is lost.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A multiplexer whose end has a limit.
pub(crate) struct CloseTimeout<M> {
    inner: M,
    limit: Option<Pin<Box<Sleep>>>,
}

impl<M> CloseTimeout<M> {
    pub(crate) fn new(inner: M) -> Self {
        Self { inner, limit: None }
    }
}

impl<M: StreamMuxer + Unpin> StreamMuxer for CloseTimeout<M> {
    type Substream = M::Substream;
    type Error = M::Error;

    fn poll_inbound(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Self::Substream, Self::Error>> {
        Pin::new(&mut self.inner).poll_inbound(context)
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Self::Substream, Self::Error>> {
        Pin::new(&mut self.inner).poll_outbound(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        if let Poll::Ready(closed) = Pin::new(&mut self.inner).poll_close(context) {
            return Poll::Ready(closed);
        }
        #[allow(clippy::disallowed_methods, reason = "a limit for others, not a wait of ours")]
        let limit = self.limit.get_or_insert_with(|| Box::pin(tokio::time::sleep(CLOSE_TIMEOUT)));
        limit.as_mut().poll(context).map(Ok)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<StreamMuxerEvent, Self::Error>> {
        Pin::new(&mut self.inner).poll(context)
    }
}
