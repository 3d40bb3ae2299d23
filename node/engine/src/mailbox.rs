//! The queue in front of a thread.
//!
//! **Two ways in.** What the thread has asked for, or must not miss, is *posted*: it comes first, never waits and is never refused,
//! because its number is bounded by what can be under way (each sender names its bound). What strangers cause is *offered*: every
//! sender has a line of its own, and what finds that one full is refused and counted here.
//!
//! **Whose turn it is**: of the lines in which something waits, the one that has been served least, in bytes. So a flood holds up
//! itself, and everybody else by one item of it at most.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use cybermesh_proto::wire::Fixed;
use prometheus::IntCounter;

/// 24 MiB of one sender: all batches that one author may have under way, or 1,536 small messages.
const QUEUE_BYTES_MAX: usize = 24 * 1024 * 1024;
/// 16 KiB that every item of a peer counts besides its length: a signature takes as long to check as so many bytes to read.
const ITEM_COST: usize = 16 * 1024;
/// 256 lines, twice the largest validator set: beyond that, empty lines are dropped although they have had more than others.
const QUEUES_KEPT: usize = 256;

/// Who offers: the holder of a network key, so that no new link gives a new line. Those whose link is gone share one.
pub(crate) type Sender = Option<Fixed<32>>;

/// What came of waiting.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Taken<T> {
    /// The next item.
    Item(T),
    /// The time was over first.
    TimedOut,
    /// Nothing comes any more.
    Closed,
}

/// A queue, with a line for each sender `S`.
pub(crate) struct Mailbox<T, S = Sender> {
    inner: Mutex<Inner<T, S>>,
    /// The bytes that every item counts besides its length.
    item_cost: usize,
    available: Condvar,
    refused: IntCounter,
}

struct Inner<T, S> {
    internal: VecDeque<T>,
    queues: BTreeMap<S, SenderQueue<T>>,
    /// How far the line had been served that was served last: whoever comes anew starts there.
    served: u64,
    /// Threads that wait for an item.
    idle: usize,
    closed: bool,
}

/// What one sender offered.
struct SenderQueue<T> {
    waiting: VecDeque<(usize, T)>,
    bytes: usize,
    served: u64,
}

impl<T, S: Ord> Inner<T, S> {
    fn next(&mut self) -> Option<T> {
        if let Some(item) = self.internal.pop_front() {
            return Some(item);
        }
        let waiting = self.queues.values_mut().filter(|queue| !queue.waiting.is_empty());
        let queue = waiting.min_by_key(|queue| queue.served)?;
        let (bytes, item) = queue.waiting.pop_front()?;
        self.served = self.served.max(queue.served);
        queue.served += bytes as u64;
        queue.bytes -= bytes;
        Some(item)
    }

    fn queue(&mut self, from: S) -> &mut SenderQueue<T> {
        let is_new = !self.queues.contains_key(&from);
        if is_new && self.queues.len() >= QUEUES_KEPT {
            // Senders that come once each never move the starting point: they would pile up, and always be served first.
            let empty = self.queues.values().filter(|queue| queue.waiting.is_empty());
            self.served = empty.map(|queue| queue.served).fold(self.served, u64::max);
        }
        let served = self.served;
        if is_new {
            // A sender that was served more than others is remembered until they have caught up.
            self.queues.retain(|_, queue| !queue.waiting.is_empty() || queue.served > served);
        }
        let queue = self.queues.entry(from).or_insert_with(|| SenderQueue {
            waiting: VecDeque::new(),
            bytes: 0,
            served,
        });
        if queue.waiting.is_empty() {
            queue.served = queue.served.max(served);
        }
        queue
    }
}

impl<T> Mailbox<T> {
    /// An empty queue for what peers cause, and where it counts what it refuses.
    pub(crate) fn new(refused: IntCounter) -> Self {
        Self::with_item_cost(ITEM_COST, refused)
    }
}

impl<T, S: Ord> Mailbox<T, S> {
    /// An empty queue in which every item counts so many bytes besides its length.
    pub(crate) fn with_item_cost(item_cost: usize, refused: IntCounter) -> Self {
        let inner =
            Inner { internal: VecDeque::new(), queues: BTreeMap::new(), served: 0, idle: 0, closed: false };
        Self { inner: Mutex::new(inner), item_cost, available: Condvar::new(), refused }
    }

    fn lock(&self) -> MutexGuard<'_, Inner<T, S>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes one thread, if any waits: not before it can have the lock, and no call of the system for one that is at work.
    fn wake(&self, inner: MutexGuard<'_, Inner<T, S>>) {
        let waits = inner.idle > 0;
        drop(inner);
        if waits {
            self.available.notify_one();
        }
    }

    /// Hands in what must not be lost. After the end it goes nowhere.
    pub(crate) fn send(&self, item: T) {
        let mut inner = self.lock();
        if !inner.closed {
            inner.internal.push_back(item);
            self.wake(inner);
        }
    }

    /// Hands in what may be refused, with the bytes that it takes or that its answer will take; false if it was.
    pub(crate) fn offer(&self, from: S, bytes: usize, item: T) -> bool {
        let mut inner = self.lock();
        if inner.closed {
            return false;
        }
        let (queue, bytes) = (inner.queue(from), bytes + self.item_cost);
        if queue.bytes + bytes > QUEUE_BYTES_MAX {
            self.refused.inc();
            return false;
        }
        queue.bytes += bytes;
        queue.waiting.push_back((bytes, item));
        self.wake(inner);
        true
    }

    /// The next item, if there is one.
    pub(crate) fn try_take(&self) -> Option<T> {
        let mut inner = self.lock();
        if inner.closed { None } else { inner.next() }
    }

    /// Waits for the next item, at most until then.
    pub(crate) fn take(&self, until: Option<Instant>) -> Taken<T> {
        let mut inner = self.lock();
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
                None => self.available.wait(inner).unwrap_or_else(PoisonError::into_inner),
                Some(remaining) => {
                    self.available.wait_timeout(inner, remaining).unwrap_or_else(PoisonError::into_inner).0
                }
            };
            inner.idle -= 1;
        }
    }

    /// Nothing is taken or handed in any more.
    pub(crate) fn close(&self) {
        let mut inner = self.lock();
        inner.closed = true;
        inner.internal.clear();
        inner.queues.clear();
        self.available.notify_all();
    }

    /// Drops the offered items that are not wanted any more, if all lines together hold more than so many bytes. Frees the memory
    /// that lines have kept from longer times.
    pub(crate) fn sweep(&self, tolerated: usize, is_wanted: impl Fn(&T) -> bool) {
        let mut inner = self.lock();
        let total: usize = inner.queues.values().map(|queue| queue.bytes).sum();
        for queue in inner.queues.values_mut() {
            if total > tolerated {
                let before = queue.waiting.len();
                queue.waiting.retain(|(_, item)| is_wanted(item));
                queue.bytes = queue.waiting.iter().map(|(bytes, _)| bytes).sum();
                self.refused.inc_by((before - queue.waiting.len()) as u64);
            }
            queue.waiting.shrink_to_fit();
        }
    }

    /// Whether half of a sender's line is free.
    pub(crate) fn is_half_free(&self, from: &S) -> bool {
        self.lock().queues.get(from).is_none_or(|queue| queue.bytes <= QUEUE_BYTES_MAX / 2)
    }

    /// Whether nothing is taken any more.
    pub(crate) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    /// How many items wait.
    pub(crate) fn depth(&self) -> usize {
        let inner = self.lock();
        inner.internal.len() + inner.queues.values().map(|queue| queue.waiting.len()).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;
    const FLOODER: Sender = Some(Fixed([1; 32]));
    const HONEST: Sender = Some(Fixed([2; 32]));

    fn mailbox<T>() -> Mailbox<T> {
        Mailbox::new(IntCounter::new("refused", "What found no room").unwrap())
    }

    fn all<T, S: Ord>(mailbox: &Mailbox<T, S>) -> Vec<T> {
        std::iter::from_fn(|| mailbox.try_take()).collect()
    }

    #[test]
    fn internal_items_come_first_and_are_never_refused() {
        let mailbox = mailbox();
        assert!(mailbox.offer(HONEST, 0, 0));
        (1..10_000).for_each(|item| mailbox.send(item));
        assert_eq!(mailbox.depth(), 10_000);
        assert_eq!(all(&mailbox), (1..10_000).chain([0]).collect::<Vec<_>>());
    }

    #[test]
    fn flood_fills_only_the_queue_of_its_sender() {
        let mailbox = mailbox();
        let taken = (0..5000).filter(|_| mailbox.offer(FLOODER, 0, "ask")).count();
        assert_eq!((taken, mailbox.refused.get()), (1536, 5000 - 1536));
        assert!(mailbox.offer(HONEST, 0, "vote"));
        assert!(all(&mailbox)[..2].contains(&"vote"));
        let taken = (0..5000).filter(|_| mailbox.offer(FLOODER, 4 * MIB, "batch")).count();
        assert_eq!(taken, 5);
    }

    #[test]
    fn large_item_counts_against_its_sender_after_the_queue_drains() {
        let mailbox = mailbox();
        assert!(mailbox.offer(FLOODER, 4 * MIB, "large"));
        assert_eq!(mailbox.try_take(), Some("large"));
        (0..100).for_each(|_| assert!(mailbox.offer(HONEST, 0, "small")));
        assert!(mailbox.offer(FLOODER, 4 * MIB, "large"));
        assert_eq!(all(&mailbox).iter().position(|item| *item == "large"), Some(100));
    }

    #[test]
    fn idle_sender_accumulates_no_credit() {
        let mailbox = mailbox();
        (0..500).for_each(|_| assert!(mailbox.offer(HONEST, 0, "honest")));
        assert!((0..400).all(|_| mailbox.try_take().is_some()));
        (0..100).for_each(|_| assert!(mailbox.offer(FLOODER, 0, "liar")));
        assert!(all(&mailbox)[..100].iter().filter(|item| **item == "honest").count() >= 49);
    }

    #[test]
    fn a_new_sender_for_each_item_neither_piles_up_nor_starves_a_steady_sender() {
        let mailbox =
            Mailbox::with_item_cost(ITEM_COST, IntCounter::new("refused", "Refused items").unwrap());
        (0..3).for_each(|_| assert!(mailbox.offer(0, 0, "bus")));
        for connection in 1..=10 * QUEUES_KEPT {
            assert!(mailbox.offer(connection, 0, "client"));
            assert!(mailbox.try_take().is_some());
        }
        assert!(mailbox.lock().queues.len() <= QUEUES_KEPT);
        assert_eq!(all(&mailbox), ["client"; 3]);
    }

    #[test]
    fn send_and_offer_wake_a_waiting_thread() {
        let (there, back) = (mailbox(), mailbox());
        let minute = Some(Instant::now() + std::time::Duration::from_secs(60));
        let answered = std::thread::scope(|scope| {
            scope.spawn(|| {
                while let Taken::Item(number) = there.take(None) {
                    back.send(number);
                }
            });
            // Each waits for the other in every round.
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
