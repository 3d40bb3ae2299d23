//! Charges the memory that the unread requests of an HTTP/2 connection can hold.
//!
//! An unread DATA frame keeps a whole read buffer alive. A client that puts other traffic between
//! small frames therefore holds 160 times its window, as soon as a call stops reading. The library
//! does not show its queue, so the node charges an upper bound: all bytes that the connection has
//! received since the oldest frame that can still be unread.
//!
//! A call that waits for its next frame has no unread one, and costs nothing.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use axum::body::{Body, Bytes, HttpBody};
use futures::task::AtomicWaker;
use hyper::body::{Frame, SizeHint};

use super::budget::{Account, Charge};
use crate::runtime::lock;

/// A stream window of 512 KiB allows 50 MB/s at a round trip of 10 ms.
pub(crate) const STREAM_WINDOW: u32 = 512 * 1024;
/// The budget does not count bytes in a window, so the connection window is only 1 MiB.
pub(crate) const CONNECTION_WINDOW: u32 = 2 * STREAM_WINDOW;

/// The request bodies of one connection.
pub(crate) struct Backlog(Mutex<State>);

struct State {
    /// The number of bytes that the connection has received.
    received: usize,
    next_id: u64,
    bodies: BTreeMap<u64, Progress>,
    charge: Charge,
}

/// The place of a body's unread frames, in values of [`State::received`].
struct Progress {
    /// No unread frame is older than this. The value is `None` while the body waits for a frame.
    since: Option<usize>,
    /// At most one window was unread at this place, so it replaces `since` after a window is taken.
    next_since: usize,
    taken: usize,
    /// Whether a frame may have arrived since the newest poll began.
    is_woken: bool,
}

impl Progress {
    const fn at(received: usize) -> Self {
        Self {
            since: Some(received),
            next_since: received,
            taken: 0,
            is_woken: false,
        }
    }

    fn on_taken(&mut self, bytes: usize, received: usize) {
        self.taken = self.taken.saturating_add(bytes);
        if self.taken >= STREAM_WINDOW as usize {
            self.since = Some(self.next_since);
            self.next_since = received;
            self.taken = 0;
        }
    }
}

impl State {
    fn update_charge(&mut self) {
        let oldest = self.bodies.values().filter_map(|body| body.since).min();
        let held = oldest.map_or(0, |since| self.received.saturating_sub(since));
        self.charge
            .set(held.saturating_sub(CONNECTION_WINDOW as usize));
    }
}

impl Backlog {
    /// The backlog counts against this account until a client has logged in.
    pub(crate) fn new(account: &Arc<Account>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            received: 0,
            next_id: 0,
            bodies: BTreeMap::new(),
            charge: account.charge(0),
        })))
    }

    /// Moves the charge to the connection's newest client.
    pub(crate) fn count_for(&self, account: &Arc<Account>) {
        let mut state = lock(&self.0);
        state.charge = account.charge(0);
        state.update_charge();
    }

    /// Counts bytes from the socket.
    pub(crate) fn on_received(&self, bytes: usize) {
        let mut state = lock(&self.0);
        state.received = state.received.saturating_add(bytes);
        state.update_charge();
    }

    /// Returns a body that counts until it has ended, or is dropped.
    pub(crate) fn watch(self: &Arc<Self>, body: Body) -> Body {
        let mut state = lock(&self.0);
        let (id, progress) = (state.next_id, Progress::at(state.received));
        state.next_id = id.wrapping_add(1);
        state.bodies.insert(id, progress);

        let watcher = Arc::new(Watcher {
            backlog: Arc::clone(self),
            id,
            reader: AtomicWaker::new(),
        });
        Body::new(Watched { body, watcher })
    }
}

/// The waker of a body. The library calls it when a frame arrives, even if the call no longer reads.
struct Watcher {
    backlog: Arc<Backlog>,
    id: u64,
    reader: AtomicWaker,
}

impl Watcher {
    /// Changes the body's progress. The second argument of `change` is the count of received bytes.
    fn update(&self, change: impl FnOnce(&mut Progress, usize)) {
        let mut state = lock(&self.backlog.0);
        let received = state.received;
        if let Some(progress) = state.bodies.get_mut(&self.id) {
            change(progress, received);
        }
    }

    fn end(&self) {
        let mut state = lock(&self.backlog.0);
        state.bodies.remove(&self.id);
        state.update_charge();
    }
}

impl Wake for Watcher {
    fn wake(self: Arc<Self>) {
        self.update(|progress, received| {
            if progress.since.is_none() {
                *progress = Progress::at(received);
            }
            progress.is_woken = true;
        });
        self.reader.wake();
    }
}

struct Watched {
    body: Body,
    watcher: Arc<Watcher>,
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Self { body, watcher } = &mut *self;
        watcher.reader.register(context.waker());
        watcher.update(|progress, _| progress.is_woken = false);
        let waker = Waker::from(Arc::clone(watcher));
        let polled = Pin::new(body).poll_frame(&mut Context::from_waker(&waker));

        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                watcher.update(|progress, received| progress.on_taken(bytes, received));
            }
            Poll::Ready(_) => watcher.end(),
            // The queue was empty, but another thread can have added a frame since.
            Poll::Pending => watcher.update(|progress, received| {
                let since = progress.is_woken.then_some(received);
                *progress = Progress {
                    since,
                    ..Progress::at(received)
                };
            }),
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watcher.end();
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::BodyDataStream;
    use cybermesh_engine::ItemSender;
    use cybermesh_proto::Digest;
    use futures::channel::mpsc::{Sender, channel};
    use futures::{FutureExt as _, StreamExt as _};

    use super::super::budget::{ApiBudget, Evicted};
    use super::*;
    use crate::audit::Recorder;

    const KIB: usize = 1024;
    const MIB: usize = 1024 * KIB;

    /// A connection with one call.
    struct Call {
        backlog: Arc<Backlog>,
        evicted: Evicted,
        frames: Sender<Result<Bytes, Infallible>>,
        body: BodyDataStream,
    }

    impl Call {
        fn new() -> Self {
            let (connection, evicted) =
                ApiBudget::new(Recorder::default()).open("api.listen", [0; 4].into());
            let backlog =
                Backlog::new(&connection.account(ItemSender::Principal(Digest::new([1; 32]))));
            let (frames, queue) = channel(1024);
            Self {
                body: backlog.watch(Body::from_stream(queue)).into_data_stream(),
                backlog,
                evicted,
                frames,
            }
        }

        fn receive(&mut self, bytes: usize) {
            self.backlog.on_received(bytes);
            self.frames.try_send(Ok(vec![0; bytes].into())).unwrap();
        }

        /// Returns whether the call has got a frame.
        fn read(&mut self) -> bool {
            self.body.next().now_or_never().is_some()
        }

        fn is_evicted(&mut self) -> bool {
            self.evicted.try_recv().is_err()
        }
    }

    #[test]
    fn call_that_waits_costs_nothing_until_it_leaves_a_frame_unread() {
        let mut call = Call::new();
        assert!(!call.read());
        call.backlog.on_received(1000 * MIB);
        assert!(!call.is_evicted());

        call.receive(175);
        call.backlog.on_received(64 * MIB);
        assert!(!call.is_evicted());
        call.backlog.on_received(2 * MIB);
        assert!(call.is_evicted());
    }

    #[test]
    fn call_that_reads_now_and_then_still_pays_for_its_old_frames() {
        let mut call = Call::new();
        for _ in 0..66 {
            call.receive(175);
            call.receive(175);
            call.backlog.on_received(MIB);
            assert!(call.read());
        }
        assert!(call.is_evicted());
    }

    #[test]
    fn upload_whose_window_is_always_full_goes_on() {
        let mut call = Call::new();
        for _ in 0..32 {
            call.receive(16 * KIB);
        }
        for _ in 0..10_000 {
            assert!(call.read());
            call.receive(16 * KIB);
        }
        assert!(!call.is_evicted());
    }

    #[test]
    fn dropped_body_costs_nothing() {
        let mut call = Call::new();
        call.receive(175);
        call.body = Body::empty().into_data_stream();
        call.backlog.on_received(1000 * MIB);
        assert!(!call.is_evicted());
    }
}
