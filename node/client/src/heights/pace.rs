//! Tells a slow node from an idle chain.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cybermesh_proto::{Height, TimeUs};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::queries::Queries;

/// A stream that is behind must advance twice as fast as the chain, so that a node cannot keep the sink behind.
const CATCH_UP_FACTOR: u32 = 2;
/// A stream that delivers heights younger than 5 s is up to date, without a question to another node.
const FRESH_MS: u64 = 5000;

/// The progress of one stream between two checks.
pub(super) struct Pace {
    ticks: Interval,
    /// The newest height that was known to be certified at the previous check.
    due: Height,
    /// The block time of the newest delivered height, now and at the previous check.
    reached: TimeUs,
    reached_before: TimeUs,
}

impl Pace {
    pub(super) fn new(period: Duration) -> Self {
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { ticks, due: Height::ZERO, reached: TimeUs::ZERO, reached_before: TimeUs::ZERO }
    }

    /// Waits until the next check is due.
    pub(super) async fn tick(&mut self) {
        self.ticks.tick().await;
    }

    /// Records the block time of a delivered height.
    pub(super) const fn advance(&mut self, time: TimeUs) {
        self.reached = time;
    }

    /// Returns whether a fresh height has arrived since the previous check.
    pub(super) fn is_live(&self, now_ms: u64) -> bool {
        self.reached != self.reached_before && now_ms.abs_diff(self.reached.get() / 1000) < FRESH_MS
    }

    /// Returns whether the node has owed the height `next` for a whole period without catching up.
    pub(super) fn is_too_slow(&mut self, next: Height, certified: Height) -> bool {
        let advanced = Duration::from_micros(self.reached.get().saturating_sub(self.reached_before.get()));
        let is_behind = next <= self.due;
        self.due = certified;
        self.reached_before = self.reached;
        is_behind && advanced < self.ticks.period() * CATCH_UP_FACTOR
    }
}

/// A task that asks the nodes in turn for their newest height. A hanging node thus delays no stream.
pub(super) struct Watcher {
    newest: Arc<AtomicU64>,
    wanted: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Watcher {
    pub(super) fn start(queries: Queries) -> Self {
        let newest = Arc::new(AtomicU64::new(0));
        let wanted = Arc::new(Notify::new());
        let task = tokio::spawn(watch(queries, Arc::clone(&newest), Arc::clone(&wanted)));
        Self { newest, wanted, task }
    }

    pub(super) fn ask_next_node(&self) {
        self.wanted.notify_one();
    }

    /// Returns the highest height that any node has proven so far.
    pub(super) fn newest(&self) -> Height {
        Height::new(self.newest.load(Ordering::Relaxed))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn watch(mut queries: Queries, newest: Arc<AtomicU64>, wanted: Arc<Notify>) {
    // The first stream comes from the first node, so the task begins with the second.
    for node in queries.nodes.clone().into_iter().cycle().skip(1) {
        wanted.notified().await;
        if let Ok(Some(decision)) = queries.status(&node).await.map(|status| status.newest) {
            newest.fetch_max(decision.height.get(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs three checks, 2 s apart, on a chain with one block a second. Each pair has the number of delivered heights
    /// and the newest certified height.
    fn too_slow(checks: [(u64, u64); 3]) -> [bool; 3] {
        let mut pace = Pace::new(Duration::from_secs(2));
        checks.map(|(delivered, certified)| {
            pace.advance(TimeUs::new(delivered * 1_000_000));
            pace.is_too_slow(Height::new(delivered + 1), Height::new(certified))
        })
    }

    #[tokio::test]
    async fn idle_chain_a_live_stream_and_a_fast_catch_up_keep_the_node() {
        assert_eq!(too_slow([(9, 9), (9, 9), (9, 9)]), [false; 3]);
        assert_eq!(too_slow([(9, 10), (11, 12), (13, 14)]), [false; 3]);
        assert_eq!(too_slow([(10, 900), (20, 902), (30, 904)]), [false; 3]);
    }

    #[tokio::test]
    async fn stream_is_live_only_while_fresh_heights_arrive() {
        let mut pace = Pace::new(Duration::from_secs(2));
        pace.advance(TimeUs::new(100_000_000));
        assert_eq!([101_000, 106_000, 90_000].map(|now_ms| pace.is_live(now_ms)), [true, false, false]);
        assert!(!pace.is_too_slow(Height::new(2), Height::ZERO));
        assert!(!pace.is_live(101_000));
    }

    #[tokio::test]
    async fn silent_or_dripping_node_is_too_slow_one_period_after_a_newer_height_is_known() {
        assert_eq!(too_slow([(9, 9), (9, 10), (9, 10)]), [false, false, true]);
        assert_eq!(too_slow([(10, 900), (12, 902), (14, 904)]), [false, true, true]);
    }
}
