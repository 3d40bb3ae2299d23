//! Asks the nodes so that no single node can slow a client.
//!
//! A [`Race`] begins at the first node of the client's [`Order`]. It asks the next node when the caller wants another
//! answer, or after a second without one, and keeps waiting for the nodes that it has asked. A late or failing node moves
//! to the end of the order, even if it answers first after all: it may only report what the next node has achieved.
//!
//! A race can wait longer before it asks the next node, if the previous request was slow. A node that needs more than a
//! second still loses its place, so it cannot teach the client to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cybermesh_service::process::lock;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout_at};

use crate::backoff::Backoff;
use crate::error::ClientError;

/// A node has 1 s before the next one is asked, which is several times the way to a decision.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// The time doubles with each late node, up to 8 s, so that a slow cluster does not get each request from all sides.
const PATIENCE_MAX: Duration = Duration::from_secs(8);

/// The indexes of a client's nodes, the preferred one first. All races of the client share the list.
pub(crate) struct Order(Mutex<Vec<usize>>);

impl Order {
    pub(crate) fn new(nodes: usize) -> Self {
        Self(Mutex::new((0..nodes).collect()))
    }

    /// Moves a node to the end.
    pub(crate) fn demote(&self, node: usize) {
        self.lock().sort_by_key(|other| *other == node);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<usize>> {
        lock(&self.0)
    }
}

/// The answer of one node, with the node's index.
type Answer<T> = (usize, Result<T, ClientError>);

/// The attempts of one request. Dropping the race cancels them.
pub(crate) struct Race<'a, T> {
    order: &'a Order,
    attempt: Box<dyn Fn(usize) -> BoxFuture<'a, Answer<T>> + Send + 'a>,
    running: FuturesUnordered<BoxFuture<'a, Answer<T>>>,
    /// The nodes that have not answered yet, each with the time of its request.
    open: BTreeMap<usize, Instant>,
    /// The nodes of this round.
    asked: BTreeSet<usize>,
    /// The node whose time runs.
    awaited: Option<usize>,
    /// The time at which the next node is asked.
    due: Instant,
    patience: Duration,
    backoff: Backoff,
}

impl<'a, T> Race<'a, T> {
    pub(crate) fn new<F>(order: &'a Order, attempt: impl Fn(usize) -> F + Send + 'a) -> Self
    where
        F: Future<Output = Result<T, ClientError>> + Send + 'a,
    {
        Self {
            order,
            attempt: Box::new(move |node| attempt(node).map(move |result| (node, result)).boxed()),
            running: FuturesUnordered::new(),
            open: BTreeMap::new(),
            asked: BTreeSet::new(),
            awaited: None,
            due: Instant::now(),
            patience: PATIENCE,
            backoff: Backoff::default(),
        }
    }

    /// Gives the first node twice the time that the previous request took.
    pub(crate) fn after_request_of(self, previous: Duration) -> Self {
        Self { patience: previous.saturating_mul(2).clamp(PATIENCE, PATIENCE_MAX), ..self }
    }

    /// Returns the next answer. After a round over all nodes, the race pauses and begins another round.
    pub(crate) async fn next(&mut self) -> Answer<T> {
        loop {
            if Instant::now() >= self.due {
                self.ask_next_node();
            }

            let mut answers = (&mut self.running).chain(futures::stream::pending());
            let Ok(Some((node, result))) = timeout_at(self.due, answers.next()).await else { continue };

            let is_late = self.open.remove(&node).is_some_and(|asked_at| asked_at.elapsed() > PATIENCE);
            if is_late || result.is_err() {
                self.order.demote(node);
            }
            if self.awaited == Some(node) {
                self.awaited = None;
                self.due = Instant::now();
            }
            return (node, result);
        }
    }

    fn ask_next_node(&mut self) {
        if let Some(late) = self.awaited {
            self.order.demote(late);
            self.patience = PATIENCE_MAX.min(self.patience * 2);
        }

        self.awaited = self.order.lock().iter().copied().find(|node| !self.asked.contains(node));
        let Some(node) = self.awaited else {
            self.asked = self.open.keys().copied().collect();
            self.due = Instant::now() + self.backoff.next_pause(None);
            return;
        };

        self.asked.insert(node);
        self.open.insert(node, Instant::now());
        self.running.push((self.attempt)(node));
        self.due = Instant::now() + self.patience;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn hanging_node_is_left_and_not_asked_first_again() {
        let order = Order::new(3);
        let asked = &Mutex::new(Vec::new());
        let attempt = |node| async move {
            asked.lock().unwrap().push(node);
            if node == 0 { pending().await } else { Ok(()) }
        };

        for _ in 0..2 {
            assert_eq!(Race::new(&order, attempt).next().await.0, 1);
        }
        assert_eq!(*asked.lock().unwrap(), [0, 1, 1]);
    }

    #[tokio::test]
    async fn late_node_loses_its_place_even_if_it_answers_first() {
        let order = Order::new(3);
        let decided = &Notify::new();
        let mut race = Race::new(&order, |node| async move {
            if node == 0 {
                decided.notified().await;
                return Ok(());
            }
            decided.notify_one();
            pending().await
        });

        assert_eq!(race.next().await.0, 0);
        assert_eq!(*order.lock(), [1, 2, 0]);
    }

    #[tokio::test]
    async fn slow_request_lengthens_the_next_wait_up_to_a_limit() {
        let order = Order::new(3);
        let patience = |previous_ms| {
            let race = Race::new(&order, |_| ready(Ok(())));
            race.after_request_of(Duration::from_millis(previous_ms)).patience.as_millis()
        };
        assert_eq!([0, 300, 1500, 60_000].map(patience), [1000, 1000, 3000, 8000]);
    }

    #[tokio::test]
    async fn node_that_uses_a_longer_wait_loses_its_place_and_no_other_node_is_asked() {
        let order = Order::new(3);
        let mut race = Race::new(&order, |_| ready(Ok(()))).after_request_of(PATIENCE_MAX);
        race.ask_next_node();
        race.open.insert(0, Instant::now() - 2 * PATIENCE);

        assert_eq!(race.next().await.0, 0);
        assert_eq!((order.lock().clone(), race.asked), (vec![1, 2, 0], [0].into()));
    }

    #[tokio::test]
    async fn lone_slow_node_is_asked_once_and_its_answer_counts() {
        let order = Order::new(1);
        let mut race = Race::new(&order, |_| ready(Ok(7)));
        for _ in 0..5 {
            race.ask_next_node();
        }

        assert_eq!(race.running.len(), 1);
        assert!(matches!(race.next().await, (0, Ok(7))));
    }

    #[tokio::test]
    async fn failing_node_comes_last_in_the_next_round() {
        let order = Order::new(3);
        let attempt =
            |node| ready(if node == 0 { Err(ClientError::unreachable("node-1", "down")) } else { Ok(()) });
        let mut race = Race::new(&order, attempt);
        for node in [0, 1, 2, 1, 2, 0] {
            assert_eq!(race.next().await.0, node);
        }
    }
}
