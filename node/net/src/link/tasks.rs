//! Writers and readers: one task for each stream, so that no stream waits for another, and no peer for another.

use std::io;
use std::sync::Arc;

use cybermesh_proto::network::Peer;
use futures::AsyncWriteExt as _;
use futures::io::{BufReader, BufWriter};
use libp2p::swarm::ConnectionId;
use libp2p::{PeerId, Stream};
use tokio::sync::oneshot;

use super::frame::{self, ReadError};
use super::{Lane, Violation};
use crate::events::EventSender;
use crate::metrics::Metrics;
use crate::send_queue::SendQueue;

/// 32 KiB: some dozen small messages in one piece; larger ones pass by the buffer.
const BUFFER: usize = 32 * 1024;

/// Which stream of whom.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StreamKey {
    pub peer: PeerId,
    pub connection: ConnectionId,
    pub lane: Lane,
}

/// How a task of a stream ended.
#[derive(Debug)]
pub(crate) enum StreamEnd {
    /// The writer was told to stop, and has finished its message.
    Stopped(StreamKey, Stream),
    /// The stream is gone.
    Broken(StreamKey),
    /// The peer wrote what no honest one does.
    Violated(StreamKey, Violation),
}

/// Writes what waits in a lane of an outbox.
pub(crate) struct Writer {
    pub key: StreamKey,
    pub stream: Stream,
    pub send_queue: Arc<SendQueue>,
    /// Rings, or is dropped, when another connection takes over.
    pub stop: oneshot::Receiver<()>,
}

impl Writer {
    pub(crate) async fn run(mut self) -> StreamEnd {
        let mut stream = BufWriter::with_capacity(BUFFER, self.stream);
        match write_all(&mut stream, &self.send_queue, self.key.lane, &mut self.stop).await {
            Ok(()) => StreamEnd::Stopped(self.key, stream.into_inner()),
            Err(error) => {
                tracing::debug!(event = "stream_broken", peer = %self.key.peer, lane = self.key.lane.name(), %error);
                StreamEnd::Broken(self.key)
            }
        }
    }
}

/// Returns when it is told to stop, with everything it took written.
async fn write_all(
    stream: &mut BufWriter<Stream>,
    send_queue: &SendQueue,
    lane: Lane,
    stop: &mut oneshot::Receiver<()>,
) -> io::Result<()> {
    loop {
        let (kind, bytes) = tokio::select! {
            biased;
            _ = &mut *stop => return stream.flush().await,
            message = send_queue.next(lane) => message,
        };
        frame::write(stream, kind, &bytes).await?;
        // Under load many small messages leave as one piece; alone, each leaves at once.
        if send_queue.is_empty(lane) {
            stream.flush().await?;
        }
    }
}

/// Reads a stream into the inbox. Waits when that is full, and so does the peer.
pub(crate) struct Reader {
    pub key: StreamKey,
    pub number: Peer,
    pub stream: Stream,
    pub sender: EventSender,
    pub metrics: Metrics,
}

impl Reader {
    pub(crate) async fn run(self) -> StreamEnd {
        let Self { key, number, stream, sender, metrics } = self;
        let mut stream = BufReader::with_capacity(BUFFER, stream);
        loop {
            match frame::read(&mut stream, key.lane).await {
                Ok((kind, bytes)) => {
                    metrics.received(kind, bytes.len());
                    if sender.put(key.lane, number, kind, bytes).await.is_err() {
                        return StreamEnd::Broken(key);
                    }
                }
                Err(ReadError::Violation(violation)) => return StreamEnd::Violated(key, violation),
                Err(ReadError::Broken(_)) => return StreamEnd::Broken(key),
            }
        }
    }
}
