//! Measures the views of each leader. A leader that stays just below the timeout keeps its turn, and
//! only these metrics show it.

use std::time::Instant;

use cybermesh_consensus::Core;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Epoch, View};

use crate::metrics::Metrics;

/// The view that the core is in.
pub(super) struct Turn {
    place: (Epoch, View),
    began: Instant,
    leader: Option<Text<64>>,
}

impl Turn {
    pub(super) fn new(core: &Core) -> Self {
        Self {
            place: (core.committee().epoch, core.view()),
            began: Instant::now(),
            leader: None,
        }
    }

    /// Charges a view that has just ended to its leader. Votes go to all validators, so a view
    /// lasts from its leader's turn to the QC of that leader's block.
    pub(super) fn follow(&mut self, core: &Core, metrics: &Metrics) {
        let (epoch, view) = self.place;
        if self.place != (core.committee().epoch, core.view()) {
            // A node that skips views was behind, which isn't the leader's fault.
            let is_next = core.committee().epoch == epoch && core.view().get() == view.get() + 1;
            if let Some(leader) = self.leader.as_ref().filter(|_| is_next) {
                let labels = [leader.as_str()];
                let (highest_qc, ..) = core.highest_qc();
                let seconds = self.began.elapsed().as_secs_f64();
                metrics.leader_views.with_label_values(&labels).inc();
                metrics
                    .leader_seconds
                    .with_label_values(&labels)
                    .inc_by(seconds);
                let timeouts = metrics.leader_timeouts.with_label_values(&labels);
                timeouts.inc_by((highest_qc < view).into());
            }
            *self = Self::new(core);
        }

        if self.leader.is_none()
            && let Some(index) = core.leader()
            && let Ok(validator) = core.committee().set.get(index)
        {
            self.leader = Some(validator.name.clone());
        }
    }
}
