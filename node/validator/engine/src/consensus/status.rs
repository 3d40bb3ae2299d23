//! Publishes the progress and the readiness of consensus, for operators and health checks.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_metrics::clamped;
use cybermesh_proto::Height;

use super::ConsensusTask;
use crate::handle::NodeState;
use crate::observer;

/// The status is updated at most every 50 ms.
const STATUS_EVERY: Duration = Duration::from_millis(50);

impl ConsensusTask {
    /// Updates the status and its gauges, at most once per [`STATUS_EVERY`].
    pub(super) fn update_status(&mut self) {
        if self
            .status_updated
            .is_some_and(|updated| updated.elapsed() < STATUS_EVERY)
        {
            return;
        }
        self.status_updated = Some(Instant::now());

        let linked = self.shared.committees.links();
        // A removed node serves nothing but its status, but only once the grace period is over.
        let is_removed = self.grace_ends.is_none()
            && self
                .shared
                .committees
                .removal_of(&self.shared.key)
                .is_some();
        let obstacle = self.readiness.obstacle(&self.shared, &self.core, &linked);
        // A node can follow the chain without being ready, for example as an observer.
        let is_caught_up = obstacle.is_none() || self.readiness.follows_chain(&self.core);

        // A binary that is too old reports the version that the chain runs.
        let needed_protocol = self.shared.needed_protocol.get().copied();
        let protocol = needed_protocol.unwrap_or(self.core.committee().protocol);
        let is_too_old = needed_protocol.is_some()
            || self.shared.handle.snapshots_too_new.load(Ordering::Relaxed);
        let abstains = self.core.abstains();

        let metrics = &self.shared.metrics;
        metrics.protocol.set(protocol.into());
        let is_observer = observer::is_observer(&self.shared, self.core.committee().epoch);
        metrics.observer.set(is_observer.into());
        metrics.upgrade_needed.set(is_too_old.into());
        metrics
            .contradicted
            .set(gauge_of(self.diverged.or(self.core.contradicted())));
        metrics.abstaining.set(gauge_of(abstains));

        self.shared.status.send_if_modified(|status| {
            let state = match (&status.state, obstacle) {
                // A halt is final, and any thread may have caused it.
                (NodeState::Halted(reason), _) => NodeState::Halted(reason.clone()),
                (_, Some(obstacle)) => NodeState::Waiting(obstacle),
                (_, None) => NodeState::Ready,
            };
            let epoch = self.core.committee().epoch;
            let view = self.core.view();
            let certified = self.core.certified();

            // All fields are stored, but only a change of these four wakes the subscribers.
            let has_changed = status.state != state
                || status.epoch != epoch
                || status.view != view
                || status.certified != certified;
            status.state = state;
            status.epoch = epoch;
            status.view = view;
            status.certified = certified;

            status.has_caught_up |= is_caught_up;
            status.is_removed = is_removed;
            status.protocol = protocol;
            status.abstains = abstains;
            status.highest_qc = Some(self.core.highest_qc());
            status.decided_qc = Some(self.core.decided_qc());
            has_changed
        });
    }
}

/// Returns the value of a gauge that shows a height, or 0 without one.
fn gauge_of(height: Option<Height>) -> i64 {
    height.map_or(0, |height| clamped(height.get()))
}
