//! Counts the data frames that yamux has received and that their stream has not read.
//!
//! yamux does not tell that number, so the socket below it follows the headers of the frames.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures::{AsyncRead, AsyncWrite};

/// A stream may have 8,192 unread frames, which take 400 KiB beside their payload. Full frames fill
/// the largest window with an eighth of that number, and votes would take minutes to reach it.
const FRAMES_MAX: usize = 8192;

/// A header has the version, the kind, 2 bytes of flags, the stream and the length.
const HEADER_BYTES: usize = 12;
/// The only kind of frame that has a body.
const DATA: u8 = 0;
/// The flag of the frame that opens a stream.
const SYN: u8 = 1;

/// The counts of one connection.
#[derive(Clone, Default)]
pub(super) struct UnreadFrames(Arc<Mutex<Counts>>);

#[derive(Default)]
struct Counts {
    by_stream: BTreeMap<u32, usize>,
    /// All frames that have ever come for a dropped or unknown stream. yamux keeps filling a dropped
    /// stream while the peer refuses to read.
    stray: usize,
}

impl UnreadFrames {
    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_open(&self, stream: u32) {
        self.lock().by_stream.insert(stream, 0);
    }

    pub(super) fn on_drop(&self, stream: u32) {
        self.lock().by_stream.remove(&stream);
    }

    pub(super) fn on_read(&self, stream: u32) {
        if let Some(count) = self.lock().by_stream.get_mut(&stream) {
            // The frame that opened the stream was not counted.
            *count = count.saturating_sub(1);
        }
    }

    fn on_received(&self, stream: u32) -> io::Result<()> {
        let Counts { by_stream, stray } = &mut *self.lock();
        let count = by_stream.get_mut(&stream).unwrap_or(stray);
        *count = count.saturating_add(1);
        if *count > FRAMES_MAX {
            return Err(io::Error::other("the peer has sent too many unread frames"));
        }
        Ok(())
    }
}

/// A socket whose reads fail when a stream has too many unread frames.
pub(super) struct CountingSocket<S> {
    socket: S,
    unread: UnreadFrames,
    /// The bytes of the next header that have arrived.
    header: Vec<u8>,
    /// The bytes of the current body that have not arrived.
    body_left: usize,
}

impl<S> CountingSocket<S> {
    pub(super) fn new(socket: S, unread: UnreadFrames) -> Self {
        Self {
            socket,
            unread,
            header: Vec::with_capacity(HEADER_BYTES),
            body_left: 0,
        }
    }

    fn count(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (body, rest) = bytes.split_at(self.body_left.min(bytes.len()));
            self.body_left -= body.len();
            let missing = HEADER_BYTES - self.header.len();
            let (header, rest) = rest.split_at(missing.min(rest.len()));
            self.header.extend_from_slice(header);
            bytes = rest;

            if let &[[_, kind, _, flags], stream, length] = self.header.as_chunks::<4>().0 {
                self.header.clear();
                if kind == DATA {
                    self.body_left = u32::from_be_bytes(length) as usize;
                }
                // yamux keeps no empty frame, and takes only one opening frame for a stream.
                if self.body_left > 0 && flags & SYN == 0 {
                    self.unread.on_received(u32::from_be_bytes(stream))?;
                }
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CountingSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        self.count(buffer.split_at(count).0)?;
        Poll::Ready(Ok(count))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CountingSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(context)
    }
}
