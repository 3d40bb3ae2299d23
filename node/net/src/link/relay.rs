//! Writers and readers: one task for each stream, so that no stream waits for another, and no peer for another.

use std::io;
use std::sync::Arc;

use cybermesh_proto::network::Peer;
use futures::AsyncWriteExt as _;
use futures::io::{BufReader, BufWriter};
use libp2p::swarm::ConnectionId;
use libp2p::{PeerId, Stream};
use tokio::sync::oneshot;

use super::frame::{self, Unread};
use super::{Lane, Violation};
use crate::arrivals::Inbox;
use crate::metrics::Metrics;
use crate::outbox::Outbox;

/// 32 KiB: some dozen small messages in one piece; larger ones pass by the buffer.
const BUFFER: usize = 32 * 1024;

/// Which stream of whom.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    pub peer: PeerId,
    pub connection: ConnectionId,
    pub lane: Lane,
}

/// How a task of a stream ended.
#[derive(Debug)]
pub(crate) enum End {
    /// The writer was told to stop, and has finished its message.
    Stopped(Place, Stream),
    /// The stream is gone.
    Broken(Place),
    /// The peer wrote what no honest one does.
    Violated(Place, Violation),
}

/// Writes what waits in a lane of an outbox.
pub(crate) struct Writer {
    pub place: Place,
    pub stream: Stream,
    pub outbox: Arc<Outbox>,
    /// Rings, or is dropped, when another connection takes over.
    pub stop: oneshot::Receiver<()>,
}

impl Writer {
    pub(crate) async fn run(mut self) -> End {
        let mut stream = BufWriter::with_capacity(BUFFER, self.stream);
        match write_all(&mut stream, &self.outbox, self.place.lane, &mut self.stop).await {
            Ok(()) => End::Stopped(self.place, stream.into_inner()),
            Err(error) => {
                tracing::debug!(event = "stream_broken", peer = %self.place.peer, lane = self.place.lane.name(), %error);
                End::Broken(self.place)
            }
        }
    }
}

/// Returns when it is told to stop, with everything it took written.
async fn write_all(
    stream: &mut BufWriter<Stream>,
    outbox: &Outbox,
    lane: Lane,
    stop: &mut oneshot::Receiver<()>,
) -> io::Result<()> {
    loop {
        let (kind, bytes) = tokio::select! {
            biased;
            _ = &mut *stop => return stream.flush().await,
            message = outbox.next(lane) => message,
        };
        frame::write(stream, kind, &bytes).await?;
        // Under load many small messages leave as one piece; alone, each leaves at once.
        if outbox.is_empty(lane) {
            stream.flush().await?;
        }
    }
}

/// Reads a stream into the inbox. Waits when that is full, and so does the peer.
pub(crate) struct Reader {
    pub place: Place,
    pub number: Peer,
    pub stream: Stream,
    pub inbox: Inbox,
    pub metrics: Metrics,
}

impl Reader {
    pub(crate) async fn run(self) -> End {
        let Self { place, number, stream, inbox, metrics } = self;
        let mut stream = BufReader::with_capacity(BUFFER, stream);
        loop {
            match frame::read(&mut stream, place.lane).await {
                Ok((kind, bytes)) => {
                    metrics.received(kind, bytes.len());
                    if inbox.put(place.lane, number, kind, bytes).await.is_err() {
                        return End::Broken(place);
                    }
                }
                Err(Unread::Violation(violation)) => return End::Violated(place, violation),
                Err(Unread::Broken(_)) => return End::Broken(place),
            }
        }
    }
}
