//! The inbound queue of a thread, with fair queuing between senders.
//!
//! [`Mailbox::send`] is for internal messages, which must not be lost. Internal messages have
//! priority and are never refused, because each sending thread bounds its own work in flight.
//!
//! [`Mailbox::offer`] is for work that peers or clients cause. Each sender has its own bounded
//! queue, and a full queue refuses and counts the item.
//!
//! The next offered item comes from the non-empty queue that has been served the fewest bytes. A
//! flood therefore delays other senders by at most one item.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_proto::wire::Fixed;
use prometheus::IntCounter;

use crate::locks::lock;

/// Each sender may queue 24 MiB, enough for all batches that an author may have in flight, or for
/// 1,536 small messages.
const QUEUE_BYTES_MAX: usize = 24 * 1024 * 1024;
/// Each item of a peer counts 16 KiB beyond its length, because verifying a signature takes as long
/// as reading 16 KiB.
pub(crate) const ITEM_COST: usize = 16 * 1024;
/// At 256 queues, twice the largest validator set, empty queues are removed even if they were
/// served more than others.
const QUEUES_KEPT: usize = 256;

/// The network key of a peer, so that reconnecting does not give the peer a new queue. Disconnected
/// peers share `None`.
pub(crate) type Sender = Option<Fixed<32>>;

/// The result of [`Mailbox::take`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Taken<T> {
    /// The next item.
    Item(T),
    /// The deadline passed.
    TimedOut,
    /// The mailbox is closed.
    Closed,
}

/// A blocking mailbox with one queue for internal messages and one queue for each sender `S`.
pub(crate) struct Mailbox<T, S = Sender> {
    inner: Mutex<Inner<T, S>>,
    /// The cost of each item beyond its length, in bytes.
    item_cost: usize,
    available: Condvar,
    refused: IntCounter,
}

struct Inner<T, S> {
    internal: VecDeque<T>,
    queues: BTreeMap<S, SenderQueue<T>>,
    /// The virtual time of fair queuing: the byte count of the most recently served queue. A new
    /// queue starts at this count.
    served: u64,
    /// The number of threads that wait for an item.
    idle: usize,
    closed: bool,
}

/// The offered items of one sender.
struct SenderQueue<T> {
    waiting: VecDeque<Offered<T>>,
    /// The total cost of the waiting items.
    bytes: usize,
    /// The virtual time of the sender, which advances by the cost of each served item.
    served: u64,
}

struct Offered<T> {
    item: T,
    /// The cost of the item, including [`Mailbox::item_cost`].
    bytes: usize,
}

impl<T, S: Ord> Inner<T, S> {
    /// Takes an internal message, or else an item of the sender that has been served least.
    fn next(&mut self) -> Option<T> {
        if let Some(item) = self.internal.pop_front() {
            return Some(item);
        }

        let waiting = self
            .queues
            .values_mut()
            .filter(|queue| !queue.waiting.is_empty());
        let queue = waiting.min_by_key(|queue| queue.served)?;
        let Offered { item, bytes } = queue.waiting.pop_front()?;

        self.served = self.served.max(queue.served);
        queue.served += bytes as u64;
        queue.bytes -= bytes;
        Some(item)
    }

    /// Removes the empty queues that no longer matter for fairness.
    fn remove_idle_queues(&mut self) {
        // One-time senders never advance the virtual time. Without this step, their queues would
        // pile up and always be served first.
        if self.queues.len() >= QUEUES_KEPT {
            for queue in self
                .queues
                .values()
                .filter(|queue| queue.waiting.is_empty())
            {
                self.served = self.served.max(queue.served);
            }
        }

        // A sender that was served more than others is remembered until they have caught up.
        self.queues
            .retain(|_, queue| !queue.waiting.is_empty() || queue.served > self.served);
    }

    /// Returns the queue of a sender, and creates it if necessary.
    fn queue(&mut self, from: S) -> &mut SenderQueue<T> {
        if !self.queues.contains_key(&from) {
            self.remove_idle_queues();
        }

        let served = self.served;
        let queue = self.queues.entry(from).or_insert_with(|| SenderQueue {
            waiting: VecDeque::new(),
            bytes: 0,
            served,
        });
        // A sender earns no credit while it is idle.
        if queue.waiting.is_empty() {
            queue.served = queue.served.max(served);
        }
        queue
    }
}

impl<T, S: Ord> Mailbox<T, S> {
    /// Creates a mailbox with the usual [`ITEM_COST`]. `refused` counts the refused items.
    pub(crate) fn new(refused: IntCounter) -> Self {
        Self::with_item_cost(ITEM_COST, refused)
    }

    /// Creates a mailbox in which each item costs `item_cost` bytes beyond its length.
    pub(crate) fn with_item_cost(item_cost: usize, refused: IntCounter) -> Self {
        let inner = Inner {
            internal: VecDeque::new(),
            queues: BTreeMap::new(),
            served: 0,
            idle: 0,
            closed: false,
        };
        Self {
            inner: Mutex::new(inner),
            item_cost,
            available: Condvar::new(),
            refused,
        }
    }

    /// Releases the lock, and then wakes one waiting thread. The system call is skipped if no
    /// thread waits.
    fn wake(&self, inner: MutexGuard<'_, Inner<T, S>>) {
        let has_idle_thread = inner.idle > 0;
        drop(inner);
        if has_idle_thread {
            self.available.notify_one();
        }
    }

    /// Enqueues an internal message. Only a closed mailbox discards the message.
    pub(crate) fn send(&self, item: impl Into<T>) {
        let mut inner = lock(&self.inner);
        if !inner.closed {
            inner.internal.push_back(item.into());
            self.wake(inner);
        }
    }

    /// Enqueues an internal message that can wait for the next message, or for the deadline of the
    /// receiver. Waking a thread costs more than handling most messages.
    pub(crate) fn send_quietly(&self, item: impl Into<T>) {
        let mut inner = lock(&self.inner);
        if !inner.closed {
            inner.internal.push_back(item.into());
        }
    }

    /// Enqueues an item of an untrusted sender. `bytes` is the size of the item or of its response.
    /// The function returns `false` if the item is refused.
    pub(crate) fn offer(&self, from: S, bytes: usize, item: T) -> bool {
        let mut inner = lock(&self.inner);
        if inner.closed {
            return false;
        }

        let queue = inner.queue(from);
        let bytes = bytes + self.item_cost;
        if queue.bytes + bytes > QUEUE_BYTES_MAX {
            self.refused.inc();
            return false;
        }

        queue.bytes += bytes;
        queue.waiting.push_back(Offered { item, bytes });
        self.wake(inner);
        true
    }

    /// Returns the next item without waiting.
    pub(crate) fn try_take(&self) -> Option<T> {
        let mut inner = lock(&self.inner);
        if inner.closed { None } else { inner.next() }
    }

    /// Returns the waiting items for a limited time, because peers can keep a mailbox filled.
    pub(crate) fn burst(&self, time: Duration) -> impl Iterator<Item = T> {
        let began = Instant::now();
        std::iter::from_fn(move || {
            if began.elapsed() < time {
                self.try_take()
            } else {
                None
            }
        })
    }

    /// Waits for the next item, or until the deadline.
    pub(crate) fn take(&self, until: Option<Instant>) -> Taken<T> {
        let mut inner = lock(&self.inner);
        loop {
            if inner.closed {
                return Taken::Closed;
            }
            if let Some(item) = inner.next() {
                return Taken::Item(item);
            }

            let remaining = until.map(|until| until.saturating_duration_since(Instant::now()));
            if remaining.is_some_and(|remaining| remaining.is_zero()) {
                return Taken::TimedOut;
            }

            inner.idle += 1;
            inner = match remaining {
                None => self
                    .available
                    .wait(inner)
                    .unwrap_or_else(PoisonError::into_inner),
                Some(remaining) => {
                    let waited = self.available.wait_timeout(inner, remaining);
                    let (inner, _) = waited.unwrap_or_else(PoisonError::into_inner);
                    inner
                }
            };
            inner.idle -= 1;
        }
    }

    /// Discards all items, refuses new items, and wakes all waiting threads.
    pub(crate) fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.closed = true;
        inner.internal.clear();
        inner.queues.clear();
        self.available.notify_all();
    }

    /// Drops the unwanted offered items if all queues together exceed `tolerated` bytes. The
    /// function also frees the spare capacity of the queues.
    pub(crate) fn purge(&self, tolerated: usize, is_wanted: impl Fn(&T) -> bool) {
        let mut inner = lock(&self.inner);
        let total: usize = inner.queues.values().map(|queue| queue.bytes).sum();
        for queue in inner.queues.values_mut() {
            if total > tolerated {
                let before = queue.waiting.len();
                queue.waiting.retain(|offered| is_wanted(&offered.item));
                queue.bytes = queue.waiting.iter().map(|offered| offered.bytes).sum();
                self.refused.inc_by((before - queue.waiting.len()) as u64);
            }
            queue.waiting.shrink_to_fit();
        }
    }

    /// Returns whether at least half of a sender's queue is free.
    pub(crate) fn is_half_free(&self, from: &S) -> bool {
        lock(&self.inner)
            .queues
            .get(from)
            .is_none_or(|queue| queue.bytes <= QUEUE_BYTES_MAX / 2)
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.inner).closed
    }

    /// Returns the number of queued items.
    pub(crate) fn depth(&self) -> usize {
        let inner = lock(&self.inner);
        inner.internal.len()
            + inner
                .queues
                .values()
                .map(|queue| queue.waiting.len())
                .sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;
    const FLOODER: Sender = Some(Fixed([1; 32]));
    const HONEST: Sender = Some(Fixed([2; 32]));

    fn mailbox<T>() -> Mailbox<T> {
        Mailbox::new(IntCounter::new("refused", "Refused items").unwrap())
    }

    /// Offers `count` small items of one sender, all of which must fit.
    fn offer_many<S: Ord + Copy>(
        mailbox: &Mailbox<&'static str, S>,
        from: S,
        count: usize,
        item: &'static str,
    ) {
        for _ in 0..count {
            assert!(mailbox.offer(from, 0, item));
        }
    }

    /// Takes all items.
    fn all<T, S: Ord>(mailbox: &Mailbox<T, S>) -> Vec<T> {
        std::iter::from_fn(|| mailbox.try_take()).collect()
    }

    #[test]
    fn internal_items_come_first_and_are_never_refused() {
        let mailbox = mailbox::<u32>();
        assert!(mailbox.offer(HONEST, 0, 0));
        for item in 1..10_000_u32 {
            mailbox.send(item);
        }
        assert_eq!(mailbox.depth(), 10_000);
        assert_eq!(all(&mailbox), (1..10_000).chain([0]).collect::<Vec<_>>());
    }

    #[test]
    fn burst_ends_although_a_peer_replaces_each_item() {
        let mailbox = mailbox();
        assert!(mailbox.offer(FLOODER, 0, 0));
        for item in mailbox.burst(Duration::from_millis(1)) {
            assert!(item < 1_000_000 && mailbox.offer(FLOODER, 0, item + 1));
        }
        assert_eq!(mailbox.depth(), 1);
    }

    #[test]
    fn flood_fills_only_the_queue_of_its_sender() {
        let mailbox = mailbox();
        let taken = (0..5000)
            .filter(|_| mailbox.offer(FLOODER, 0, "ask"))
            .count();
        assert_eq!(taken, 1536, "24 MiB hold this many items of 16 KiB");
        assert_eq!(mailbox.refused.get(), 5000 - 1536);

        assert!(mailbox.offer(HONEST, 0, "vote"));
        assert!(all(&mailbox)[..2].contains(&"vote"));
        let taken = (0..5000)
            .filter(|_| mailbox.offer(FLOODER, 4 * MIB, "batch"))
            .count();
        assert_eq!(taken, 5);
    }

    #[test]
    fn large_item_counts_against_its_sender_after_the_queue_drains() {
        let mailbox = mailbox();
        assert!(mailbox.offer(FLOODER, 4 * MIB, "large"));
        assert_eq!(mailbox.try_take(), Some("large"));
        offer_many(&mailbox, HONEST, 100, "small");
        assert!(mailbox.offer(FLOODER, 4 * MIB, "large"));
        assert_eq!(
            all(&mailbox).iter().position(|item| *item == "large"),
            Some(100)
        );
    }

    #[test]
    fn idle_sender_accumulates_no_credit() {
        let mailbox = mailbox();
        offer_many(&mailbox, HONEST, 500, "honest");
        assert!((0..400).all(|_| mailbox.try_take().is_some()));

        // The flooder was idle so far, and now only takes turns with the honest sender.
        offer_many(&mailbox, FLOODER, 100, "liar");
        assert!(
            all(&mailbox)[..100]
                .iter()
                .filter(|item| **item == "honest")
                .count()
                >= 49
        );
    }

    #[test]
    fn a_new_sender_for_each_item_neither_piles_up_nor_starves_a_steady_sender() {
        let mailbox = Mailbox::new(IntCounter::new("refused", "Refused items").unwrap());
        offer_many(&mailbox, 0, 3, "other");
        for connection in 1..=10 * QUEUES_KEPT {
            assert!(mailbox.offer(connection, 0, "client"));
            assert!(mailbox.try_take().is_some());
        }
        assert!(lock(&mailbox.inner).queues.len() <= QUEUES_KEPT);
        assert_eq!(all(&mailbox), ["client"; 3]);
    }

    #[test]
    fn send_and_offer_wake_a_waiting_thread() {
        let there = mailbox::<u32>();
        let back = mailbox::<u32>();
        let minute = Some(Instant::now() + std::time::Duration::from_secs(60));
        let answered = std::thread::scope(|scope| {
            scope.spawn(|| {
                while let Taken::Item(number) = there.take(None) {
                    back.send(number);
                }
            });
            // The two threads wait for each other in every round.
            let round = |number: &u32| {
                if number.is_multiple_of(2) {
                    there.send(*number);
                } else if !there.offer(HONEST, 0, *number) {
                    return false;
                }
                back.take(minute) == Taken::Item(*number)
            };
            let answered = (0..10_000).take_while(round).count();
            there.close();
            answered
        });
        assert_eq!(answered, 10_000);
    }

    #[test]
    fn close_wakes_a_waiting_thread() {
        let mailbox = mailbox::<u8>();
        std::thread::scope(|scope| {
            let taker = scope.spawn(|| mailbox.take(None));
            mailbox.close();
            assert_eq!(taker.join().unwrap(), Taken::Closed);
        });
        assert!(!mailbox.offer(HONEST, 0, 1));
    }
}
