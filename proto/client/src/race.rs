//! Asks the nodes so that no single node can slow a client.
//!
//! A [`Race`] begins at the first node of the client's [`Order`]. It asks the next node when the
//! caller wants another answer, or after a second without one, and keeps waiting for the nodes that
//! it has asked. A late node moves to the end of the order, even if it answers first
//! after all: it may only report what the next node has achieved.
//!
//! Right after a slow answer, a race can wait up to 8 s before it asks the next node. Its first
//! node still loses its place after a second, so later races begin elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cybermesh_service::process::lock;
use futures::StreamExt as _;
use futures::future::{Join, Ready, join, ready};
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::backoff::Backoff;
use crate::traffic::Traffic;

/// A node has 1 s before the next one is asked, which is several times the way to a decision.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// The time doubles with each late node, up to 8 s, so that a slow cluster does not get each
/// request from all sides.
const PATIENCE_MAX: Duration = Duration::from_secs(8);
/// A slow answer outweighs faster ones for 4 s.
const SLOWEST_KEPT: Duration = Duration::from_secs(4);
/// A detour from a common order lasts a minute. Its end then delays one request by a second, if the
/// node is still slow.
const DETOUR: Duration = Duration::from_secs(60);

/// The indexes of a client's nodes, the preferred one first. Many races share the list.
pub(crate) struct Order(Mutex<Vec<usize>>);

impl Order {
    pub(crate) fn new(nodes: usize) -> Self {
        Self::of((0..nodes).collect())
    }

    const fn of(nodes: Vec<usize>) -> Self {
        Self(Mutex::new(nodes))
    }

    /// Moves a node to the end.
    pub(crate) fn demote(&self, node: usize) {
        // The sort is stable, so the other nodes keep their order.
        self.lock().sort_by_key(|other| *other == node);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Vec<usize>> {
        lock(&self.0)
    }
}

/// An order with which several clients begin, and to which they return. A client that has demoted a
/// node is on a *detour*. Without the return, detours would drive the clients apart.
///
/// After a detour, one request tries the common order, and the others follow its result. A silent
/// node thus delays one request in each minute, instead of all requests of one second.
pub(crate) struct CommonOrder {
    common: Vec<usize>,
    present: Order,
    /// The time of the next trial, during a detour.
    trial_at: Mutex<Option<Instant>>,
}

impl CommonOrder {
    pub(crate) fn new(common: Vec<usize>) -> Self {
        Self {
            present: Order::of(common.clone()),
            common,
            trial_at: Mutex::default(),
        }
    }

    /// Runs a request in the present order, or as a trial of the common one.
    pub(crate) async fn run<T>(&self, now: Instant, request: impl AsyncFnOnce(&Order) -> T) -> T {
        let Some(trial) = self.trial(now) else {
            return request(&self.present).await;
        };
        let answer = request(&trial).await;
        self.present.lock().clone_from(&trial.lock());
        answer
    }

    /// Returns the order for a trial, if one is due.
    fn trial(&self, now: Instant) -> Option<Order> {
        let mut trial_at = lock(&self.trial_at);
        if *self.present.lock() == self.common {
            *trial_at = None;
            return None;
        }

        // The first request that notices the detour starts its timer.
        let due = *trial_at.get_or_insert(now + DETOUR);
        if now < due {
            return None;
        }

        // The timer restarts at once, so that concurrent requests do not all become trials.
        *trial_at = Some(now + DETOUR);
        Some(Order::of(self.common.clone()))
    }
}

/// The times at which a node was asked, and at which it answered.
#[derive(Clone, Copy)]
pub(crate) struct RoundTrip {
    asked_at: Instant,
    answered_at: Instant,
}

impl RoundTrip {
    /// Returns the slower of this and an earlier round trip, unless that one is old. Under load, the
    /// time to a decision can double from one block to the next.
    pub(crate) fn or_slower(self, earlier: Option<Self>) -> Self {
        match earlier {
            Some(earlier)
                if earlier.length() > self.length()
                    && self.answered_at - earlier.answered_at < SLOWEST_KEPT =>
            {
                earlier
            }
            _ => self,
        }
    }

    fn length(self) -> Duration {
        self.answered_at - self.asked_at
    }
}

/// The attempts of one request. Dropping the race cancels them.
pub(crate) struct Race<'a, A, F: Future> {
    order: &'a Order,
    attempt: A,
    running: FuturesUnordered<Join<Ready<usize>, F>>,
    /// The nodes that have not answered yet, each with the time of its request and its progress.
    open: BTreeMap<usize, (Instant, Traffic)>,
    /// Whether another round follows the first.
    repeats: bool,
    /// The nodes of this round.
    asked: BTreeSet<usize>,
    /// The node that was asked last, until it answers.
    awaited: Option<usize>,
    /// The time at which that node loses its place.
    late_at: Option<Instant>,
    /// The time at which the next node is asked, if any is left.
    due: Option<Instant>,
    patience: Duration,
    backoff: Backoff,
    /// The times of the newest answer.
    pub(crate) round_trip: Option<RoundTrip>,
}

impl<'a, A: Fn(usize, Traffic) -> F, F: Future> Race<'a, A, F> {
    pub(crate) fn new(order: &'a Order, attempt: A) -> Self {
        Self {
            order,
            attempt,
            repeats: true,
            running: FuturesUnordered::new(),
            open: BTreeMap::new(),
            asked: BTreeSet::new(),
            awaited: None,
            late_at: None,
            due: Some(Instant::now()),
            patience: PATIENCE,
            backoff: Backoff::default(),
            round_trip: None,
        }
    }

    /// Gives the first node twice the time of an earlier answer, unless that answer is old.
    pub(crate) fn after(mut self, earlier: Option<RoundTrip>) -> Self {
        if let Some(earlier) = earlier
            && earlier.answered_at.elapsed() < PATIENCE_MAX
        {
            self.patience = (2 * earlier.length()).clamp(PATIENCE, PATIENCE_MAX);
        }
        self
    }

    /// Asks each node only once. The caller must not wait for more answers than there are nodes.
    pub(crate) const fn once(mut self) -> Self {
        self.repeats = false;
        self
    }

    /// Asks all nodes that this round has not asked yet.
    pub(crate) fn ask_all(&mut self) {
        while let Some(node) = self.unasked_node() {
            self.ask(node);
        }
        (self.awaited, self.late_at, self.due) = (None, None, None);
    }

    /// Returns the nodes that have owed an answer for longer than a node's patience, and were asked
    /// before the one that has answered last.
    pub(crate) fn silent(&self) -> Vec<usize> {
        let mut silent = Vec::new();
        for (node, (asked_at, traffic)) in &self.open {
            let active_at = traffic.lock().active_at.unwrap_or(*asked_at);
            let is_overtaken = self
                .round_trip
                .is_some_and(|last| *asked_at + PATIENCE <= last.asked_at);
            let is_left_behind = self.due.is_none() && active_at.elapsed() >= PATIENCE;
            if is_overtaken || is_left_behind {
                silent.push(*node);
            }
        }
        silent
    }

    /// Returns the next answer, with the node's index. After a round over all nodes, the race
    /// pauses and begins another round.
    pub(crate) async fn next(&mut self) -> (usize, F::Output) {
        loop {
            let now = Instant::now();
            if self.late_at.is_some_and(|late_at| now >= late_at) {
                self.on_late(now);
            }
            if self.due.is_some_and(|due| now >= due) {
                self.ask_next_node();
            }

            // An empty set of attempts would end at once. The endless tail makes the pause between
            // two rounds last until `wake_at`.
            let mut answers = (&mut self.running).chain(futures::stream::pending());
            let answer = match self.late_at.or(self.due) {
                Some(wake_at) => timeout_at(wake_at, answers.next()).await.ok().flatten(),
                None => answers.next().await,
            };
            let Some((node, result)) = answer else {
                continue;
            };

            let answered_at = Instant::now();
            self.round_trip = self.open.remove(&node).map(|(asked_at, _)| RoundTrip {
                asked_at,
                answered_at,
            });

            // If the caller wants another answer after this one, the next node is asked at once.
            if self.awaited == Some(node) {
                (self.awaited, self.late_at, self.due) = (None, None, Some(answered_at));
            }
            return (node, result);
        }
    }

    /// Demotes the awaited node, or gives it more time if it is making progress with many calls.
    fn on_late(&mut self, now: Instant) {
        self.late_at = None;
        let Some(node) = self.awaited else { return };
        let Some((asked_at, traffic)) = self.open.get(&node) else {
            return;
        };

        let active_at = traffic.lock().active_at.unwrap_or(*asked_at);
        // The limit keeps a node from holding the request with a trickle of replies.
        let extended = (active_at + PATIENCE).min(*asked_at + PATIENCE_MAX);
        if extended > now {
            self.late_at = Some(extended);
            self.due = self.due.max(Some(extended));
        }
        // The caller may give up before the limit, so a trickling node loses its place earlier.
        if extended <= now || now >= *asked_at + 2 * PATIENCE {
            self.order.demote(node);
        }
    }

    /// Asks the first node that this round has not asked yet, or else ends the round.
    fn ask_next_node(&mut self) {
        // The previous node has not answered in time.
        if self.awaited.is_some() {
            self.patience = PATIENCE_MAX.min(self.patience * 2);
        }

        self.awaited = self.unasked_node();
        if let Some(node) = self.awaited {
            let now = self.ask(node);
            self.late_at = Some(now + PATIENCE);
            self.due = Some(now + self.patience);
        } else if self.repeats {
            // The next round begins after a pause, and skips the nodes that still owe an answer.
            self.asked = self.open.keys().copied().collect();
            self.due = Some(Instant::now() + self.backoff.next_pause(None));
        } else {
            self.due = None;
        }
    }

    fn unasked_node(&self) -> Option<usize> {
        let order = self.order.lock();
        order
            .iter()
            .copied()
            .find(|node| !self.asked.contains(node))
    }

    fn ask(&mut self, node: usize) -> Instant {
        let now = Instant::now();
        let traffic = Traffic::default();
        self.asked.insert(node);
        self.open.insert(node, (now, traffic.clone()));
        self.running
            .push(join(ready(node), (self.attempt)(node, traffic)));
        now
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt as _;
    use tokio::sync::Notify;

    use super::*;

    /// Returns the node that gives the next answer.
    async fn next_node<F: Future>(race: &mut Race<'_, impl Fn(usize, Traffic) -> F, F>) -> usize {
        let (node, _) = race.next().await;
        node
    }

    #[tokio::test]
    async fn hanging_node_is_left_and_not_asked_first_again() {
        let order = Order::new(3);
        let asked = &Mutex::new(Vec::new());
        let attempt = |node, _| async move {
            asked.lock().unwrap().push(node);
            if node == 0 {
                pending::<()>().await;
            }
        };

        assert_eq!(next_node(&mut Race::new(&order, attempt)).await, 1);
        assert_eq!(*asked.lock().unwrap(), [0, 1]);

        assert_eq!(next_node(&mut Race::new(&order, attempt)).await, 1);
        assert_eq!(*asked.lock().unwrap(), [0, 1, 1]);
    }

    #[tokio::test]
    async fn late_node_loses_its_place_even_if_it_answers_first() {
        let order = Order::new(3);
        // Node 0 answers only after node 1 was asked, and node 1 never answers.
        let decided = &Notify::new();
        let mut race = Race::new(&order, |node, _| async move {
            if node == 0 {
                decided.notified().await;
                return;
            }
            decided.notify_one();
            pending().await
        });

        assert_eq!(next_node(&mut race).await, 0);
        assert_eq!(*order.lock(), [1, 2, 0]);
    }

    /// Runs a request in which the nodes `late` are demoted, and returns the node that it began at.
    async fn first_node(order: &CommonOrder, now: Instant, late: &[usize]) -> usize {
        order
            .run(now, async |order: &Order| {
                let first = order.lock()[0];
                for node in late {
                    order.demote(*node);
                }
                first
            })
            .await
    }

    #[tokio::test]
    async fn one_request_in_each_minute_of_a_detour_tries_the_common_order() {
        let start = Instant::now();
        let second = |seconds| start + Duration::from_secs(seconds);
        let order = CommonOrder::new(vec![2, 0, 1]);

        // Nodes 2 and 0 are late, so the detour leads to node 1 for a minute.
        assert_eq!(first_node(&order, second(0), &[2, 0]).await, 2);
        assert_eq!(first_node(&order, second(1), &[]).await, 1);
        assert_eq!(first_node(&order, second(60), &[]).await, 1);

        // The first trial finds node 2 still slow, but node 0 has recovered.
        assert_eq!(first_node(&order, second(61), &[2]).await, 2);
        assert_eq!(first_node(&order, second(61), &[]).await, 0);
        assert_eq!(first_node(&order, second(120), &[]).await, 0);

        // The second trial succeeds, and ends the detour.
        assert_eq!(first_node(&order, second(121), &[]).await, 2);
        assert_eq!(first_node(&order, second(121), &[]).await, 2);
    }

    /// Returns an answer that has just arrived, and that took this long.
    fn answer_after(length: Duration) -> RoundTrip {
        let answered_at = Instant::now();
        RoundTrip {
            asked_at: answered_at - length,
            answered_at,
        }
    }

    fn patience_after(earlier: Option<RoundTrip>) -> Duration {
        let order = Order::new(3);
        Race::new(&order, |_, _| ready(())).after(earlier).patience
    }

    #[tokio::test]
    async fn first_node_gets_a_second_unless_an_answer_was_slow() {
        assert_eq!(patience_after(None), Duration::from_secs(1));
        assert_eq!(
            patience_after(Some(answer_after(Duration::from_millis(300)))),
            Duration::from_secs(1)
        );
    }

    #[tokio::test]
    async fn recent_slow_answer_lengthens_the_wait_up_to_a_limit() {
        assert_eq!(
            patience_after(Some(answer_after(Duration::from_millis(1500)))),
            Duration::from_secs(3)
        );
        assert_eq!(
            patience_after(Some(answer_after(Duration::from_secs(9)))),
            Duration::from_secs(8)
        );
    }

    #[tokio::test]
    async fn fast_answer_shortens_the_wait_only_4_seconds_after_a_slow_one() {
        let slow = answer_after(Duration::from_millis(900));
        let patience_ms = [3900, 4100].map(|later_ms| {
            let answered_at = slow.answered_at + Duration::from_millis(later_ms);
            let fast = RoundTrip {
                asked_at: answered_at - Duration::from_millis(300),
                answered_at,
            };
            patience_after(Some(fast.or_slower(Some(slow)))).as_millis()
        });
        assert_eq!(patience_ms, [1800, 1000]);
    }

    #[tokio::test]
    async fn old_slow_answer_no_longer_lengthens_the_wait() {
        let answered_at = Instant::now() - Duration::from_secs(9);
        let old = RoundTrip {
            asked_at: answered_at - Duration::from_millis(1500),
            answered_at,
        };
        assert_eq!(patience_after(Some(old)), Duration::from_secs(1));
    }

    #[tokio::test]
    async fn silent_node_loses_its_place_before_a_longer_wait_ends() {
        let order = Order::new(3);
        let slow = answer_after(Duration::from_secs(9));
        let mut race = Race::new(&order, |_, _| pending::<()>()).after(Some(slow));
        assert!(race.next().now_or_never().is_none());
        assert_eq!(*order.lock(), [0, 1, 2]);

        // The first second is over, but the 8 s before the next node is asked are not.
        race.on_late(Instant::now() + PATIENCE);
        assert!(race.next().now_or_never().is_none());

        assert_eq!(*order.lock(), [1, 2, 0]);
        assert_eq!(race.asked, BTreeSet::from([0]));
    }

    #[tokio::test]
    async fn round_trip_does_not_contain_the_wait_for_an_earlier_node() {
        let order = Order::new(2);
        let mut race = Race::new(&order, async |node, _| {
            if node == 0 {
                pending::<()>().await;
            }
        });
        assert_eq!(next_node(&mut race).await, 1);
        assert!(race.round_trip.unwrap().asked_at > race.open[&0].0);
    }

    #[tokio::test]
    async fn lone_slow_node_is_asked_once_and_its_answer_counts() {
        let order = Order::new(1);
        let mut race = Race::new(&order, |_, _| ready(7));
        for _ in 0..5 {
            race.ask_next_node();
        }

        assert_eq!(race.running.len(), 1);
        assert!(matches!(race.next().await, (0, 7)));
    }

    #[tokio::test]
    async fn node_that_makes_progress_is_given_more_time_but_not_for_ever() {
        let order = Order::new(2);
        let mut race = Race::new(&order, |_, _| pending::<()>());
        assert!(race.next().now_or_never().is_none());
        let (asked_at, traffic) = race.open[&0].clone();
        let second = |seconds| asked_at + Duration::from_secs(seconds);

        let mut active_at = |seconds| {
            traffic.lock().active_at = Some(second(seconds));
            race.on_late(second(seconds));
            (race.due, order.lock()[0])
        };
        assert_eq!(active_at(1), (Some(second(2)), 0));
        assert_eq!(active_at(3), (Some(second(4)), 1));
        assert_eq!(active_at(8), (Some(second(4)), 1));
    }
}
