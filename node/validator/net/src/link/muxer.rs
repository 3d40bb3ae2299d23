//! Runs yamux on a connection, with three limits that libp2p's own adapter lacks.
//!
//! - **Windows.** yamux lets the windows of a connection grow to 1 GiB, and a peer drives that
//!   growth by delaying a pong.
//! - **Frames.** A window counts only payload, but an unread frame of one byte takes 40 bytes. A
//!   stream with too many [unread frames](super::unread_frames) ends its connection.
//! - **Closing** flushes buffered data, but a peer that lost power or stopped reading never takes
//!   that data. The operating system gives up only after about 15 minutes. Until then libp2p would
//!   count the peer as connected and would not redial it.

use std::collections::VecDeque;
use std::future::{Future as _, Ready, ready};
use std::io::{self, Cursor, Read as _};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::{AsyncRead, AsyncWrite, StreamExt as _};
use libp2p::core::UpgradeInfo;
use libp2p::core::muxing::{StreamMuxer, StreamMuxerEvent};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade};
use tokio::time::Sleep;
use yamux::{Connection, ConnectionError, Mode, Packet};

use super::unread_frames::{CountingSocket, UnreadFrames};

/// A connection may have 64 streams. Each direction needs two lanes, ping and gossip, and the rest
/// allows for reopening them.
const STREAMS_MAX: usize = 64;
/// Each stream has a window of 256 KiB, and the busy streams share 16 MiB more. That fills 1 Gbit/s
/// at a round trip of 60 ms.
const WINDOWS_BYTES_MAX: usize = STREAMS_MAX * yamux::DEFAULT_CREDIT as usize + 16 * 1024 * 1024;
/// Closing may take 2 s. Data that is not flushed by then is lost.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The upgrade that turns an authenticated socket into a [`Muxer`].
#[derive(Clone)]
pub(crate) struct Yamux;

impl UpgradeInfo for Yamux {
    type Info = &'static str;
    type InfoIter = [Self::Info; 1];

    fn protocol_info(&self) -> Self::InfoIter {
        ["/yamux/1.0.0"]
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> InboundConnectionUpgrade<S> for Yamux {
    type Output = Muxer<S>;
    type Error = io::Error;
    type Future = Ready<io::Result<Muxer<S>>>;

    fn upgrade_inbound(self, socket: S, _: Self::Info) -> Self::Future {
        ready(Ok(Muxer::new(socket, Mode::Server)))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> OutboundConnectionUpgrade<S> for Yamux {
    type Output = Muxer<S>;
    type Error = io::Error;
    type Future = Ready<io::Result<Muxer<S>>>;

    fn upgrade_outbound(self, socket: S, _: Self::Info) -> Self::Future {
        ready(Ok(Muxer::new(socket, Mode::Client)))
    }
}

/// The streams of one connection.
pub(crate) struct Muxer<S> {
    connection: Connection<CountingSocket<S>>,
    unread: UnreadFrames,
    /// The streams that the peer has opened, and that libp2p has not asked for yet. They count
    /// towards [`STREAMS_MAX`].
    inbound: VecDeque<Substream>,
    awaits_inbound: Option<Waker>,
    close_timeout: Option<Pin<Box<Sleep>>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Muxer<S> {
    fn new(socket: S, mode: Mode) -> Self {
        let mut config = yamux::Config::default();
        config
            .set_max_num_streams(STREAMS_MAX)
            .set_max_connection_receive_window(Some(WINDOWS_BYTES_MAX));
        let unread = UnreadFrames::default();
        let socket = CountingSocket::new(socket, unread.clone());
        Self {
            connection: Connection::new(socket, config, mode),
            unread,
            inbound: VecDeque::new(),
            awaits_inbound: None,
            close_timeout: None,
        }
    }

    /// Moves the frames of all streams, until the peer opens another stream.
    fn poll_frames(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Substream, ConnectionError>> {
        let stream = ready!(self.connection.poll_next_inbound(context))
            .unwrap_or(Err(ConnectionError::Closed))?;
        Poll::Ready(Ok(Substream::new(stream, &self.unread)))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> StreamMuxer for Muxer<S> {
    type Substream = Substream;
    type Error = ConnectionError;

    fn poll_inbound(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Substream, Self::Error>> {
        if let Some(stream) = self.inbound.pop_front() {
            return Poll::Ready(Ok(stream));
        }
        self.awaits_inbound = Some(context.waker().clone());
        self.poll_frames(context)
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Substream, Self::Error>> {
        let stream = ready!(self.connection.poll_new_outbound(context))?;
        Poll::Ready(Ok(Substream::new(stream, &self.unread)))
    }

    fn poll_close(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), Self::Error>> {
        if let Poll::Ready(closed) = self.connection.poll_close(context) {
            return Poll::Ready(closed);
        }
        #[allow(clippy::disallowed_methods, reason = "the sleep is a timeout")]
        let timeout = self
            .close_timeout
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(CLOSE_TIMEOUT)));
        timeout.as_mut().poll(context).map(Ok)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Result<StreamMuxerEvent, Self::Error>> {
        let stream = ready!(self.poll_frames(context))?;
        self.inbound.push_back(stream);
        if let Some(waker) = self.awaits_inbound.take() {
            waker.wake();
        }
        // The socket may have further frames, and has registered no waker.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

/// One stream, which is read frame by frame so that the frames can be counted.
pub(crate) struct Substream {
    stream: yamux::Stream,
    unread: UnreadFrames,
    /// The rest of a frame that the last read had no room for.
    rest: Option<Cursor<Packet>>,
}

impl Substream {
    fn new(stream: yamux::Stream, unread: &UnreadFrames) -> Self {
        unread.on_open(stream.id().val());
        Self {
            stream,
            unread: unread.clone(),
            rest: None,
        }
    }
}

impl Drop for Substream {
    fn drop(&mut self) {
        self.unread.on_drop(self.stream.id().val());
    }
}

impl AsyncRead for Substream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            if let Some(rest) = &mut self.rest {
                let count = rest.read(buffer)?;
                if count > 0 || buffer.is_empty() {
                    return Poll::Ready(Ok(count));
                }
                self.rest = None;
            }

            let Some(frame) = ready!(self.stream.poll_next_unpin(context)).transpose()? else {
                return Poll::Ready(Ok(0));
            };
            self.unread.on_read(self.stream.id().val());
            self.rest = Some(Cursor::new(frame));
        }
    }
}

impl AsyncWrite for Substream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use futures::AsyncReadExt as _;
    use libp2p::core::muxing::StreamMuxerExt as _;
    use libp2p::tcp::tokio::TcpStream as Socket;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;

    const DATA: u8 = 0;
    const WINDOW_UPDATE: u8 = 1;
    const PING: u8 = 2;
    const SYN: u8 = 1;
    const ACK: u8 = 2;
    const MIB: u32 = 1024 * 1024;

    fn header(kind: u8, flags: u8, stream: u32, length: u32) -> Vec<u8> {
        [
            [0, kind, 0, flags],
            stream.to_be_bytes(),
            length.to_be_bytes(),
        ]
        .concat()
    }

    fn data(stream: u32, length: u32) -> Vec<u8> {
        [header(DATA, 0, stream, length), vec![7; length as usize]].concat()
    }

    /// Returns the socket of a peer that has opened stream 1, our side of that stream, and the task
    /// that ends with the connection.
    async fn connect() -> (TcpStream, Substream, JoinHandle<ConnectionError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut peer = TcpStream::connect(address).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        socket.set_nodelay(true).unwrap();
        peer.set_nodelay(true).unwrap();

        let mut muxer = Muxer::new(Socket(socket), Mode::Server);
        peer.write_all(&header(WINDOW_UPDATE, SYN, 1, 0))
            .await
            .unwrap();
        let stream = poll_fn(|context| muxer.poll_inbound_unpin(context)).await;
        let ended = async move {
            poll_fn(|context| muxer.poll_unpin(context))
                .await
                .err()
                .unwrap()
        };
        (peer, stream.unwrap(), tokio::spawn(ended))
    }

    /// Reads the next header, and returns its kind and its length.
    async fn next_header(peer: &mut TcpStream) -> (u8, u32) {
        let mut header = [0; 12];
        peer.read_exact(&mut header).await.unwrap();
        (header[1], u32::from_be_bytes(*header.last_chunk().unwrap()))
    }

    #[tokio::test]
    async fn peer_that_delays_its_pong_gets_a_window_of_16_mib() {
        let (mut peer, stream, _ended) = connect().await;
        tokio::spawn(async { futures::io::copy(stream, &mut futures::io::sink()).await });
        let (kind, nonce) = next_header(&mut peer).await;
        assert_eq!(kind, PING);
        // The delay is the attack. The window doubles while it empties within two round trips.
        drop(timeout(Duration::from_secs(1), pending::<()>()).await);
        peer.write_all(&header(PING, ACK, 0, nonce)).await.unwrap();

        let frame = data(1, MIB / 8);
        let mut credit = MIB / 4;
        let mut largest = 0;
        for _ in 0..1024 {
            while credit < MIB / 8 {
                if let (WINDOW_UPDATE, more) = next_header(&mut peer).await {
                    credit += more;
                }
            }
            largest = largest.max(credit);
            peer.write_all(&frame).await.unwrap();
            credit -= MIB / 8;
        }
        assert!((MIB..=16 * MIB + MIB / 4).contains(&largest), "{largest}");
    }

    #[tokio::test]
    async fn tiny_frames_end_the_connection_only_while_they_stay_unread() {
        let (mut peer, mut stream, ended) = connect().await;
        let frames = data(1, 1).repeat(5000);
        for _ in 0..3 {
            peer.write_all(&frames).await.unwrap();
            stream.read_exact(&mut [0; 5000]).await.unwrap();
        }
        assert!(!ended.is_finished());

        peer.write_all(&frames.repeat(2)).await.unwrap();
        peer.shutdown().await.unwrap();
        let error = ended.await.unwrap().to_string();
        assert!(error.contains("too many unread frames"), "{error}");
    }

    #[tokio::test]
    async fn tiny_frames_for_a_dropped_stream_end_the_connection() {
        let (mut peer, stream, ended) = connect().await;
        drop(stream);
        peer.write_all(&data(1, 1).repeat(10_000)).await.unwrap();
        peer.shutdown().await.unwrap();
        let error = ended.await.unwrap().to_string();
        assert!(error.contains("too many unread frames"), "{error}");
    }
}
