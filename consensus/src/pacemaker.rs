//! The current view and its timers (R5, R6, R13).
//!
//! The view never decreases, and a view timer always runs. Timeouts grow only with the number of
//! views since the last decision, not counting the two views that a decision by QCs needs.

use core::time::Duration;
use std::collections::BTreeSet;

use cybermesh_proto::{Epoch, ValidatorIndex, View};

use crate::config::Config;
use crate::coverage::reached;
use crate::effect::Effect;
use crate::input::Timer;

/// The number of growth steps after which every timeout has reached its cap.
const GROWTH_STEPS_MAX: u64 = 64;
/// A decision by QCs needs 2 views, so the first 2 views after a decided block count as no failure.
const VIEWS_PER_DECISION: u64 = 2;

/// A need for a new block, which shortens the view timeout.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum BlockDemand {
    /// The leader may be unaware of the need.
    Local,
    /// All validators know of the need, or will learn of it shortly.
    Shared,
}

/// The current view and its timeout state.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Pacemaker {
    epoch: Epoch,
    view: View,
    /// The view of the newest decided block of this epoch.
    decided: View,
    /// The demand for which the short timer of this view is running.
    demand: Option<BlockDemand>,
    /// The view has expired, so this node must sign a timeout as soon as it may.
    expired: bool,
    /// The validators that have acknowledged this node's timeout, and need no resend.
    acknowledged: BTreeSet<ValidatorIndex>,
    /// The resends of this view's timeout while a link was missing.
    gossip_resends: u32,
}

impl Pacemaker {
    pub(crate) fn new(epoch: Epoch, view: View, decided: View) -> Self {
        Self {
            epoch,
            view,
            decided,
            ..Self::default()
        }
    }

    pub(crate) fn view(&self) -> View {
        self.view
    }

    pub(crate) fn expired(&self) -> bool {
        self.expired
    }

    /// Marks the view as expired. Each expiry clears the acknowledgements, so that the timeout is
    /// resent to all validators.
    pub(crate) fn expire(&mut self) {
        self.expired = true;
        self.acknowledged.clear();
    }

    /// R6: enters `view` and returns true if it is later than the current view.
    pub(crate) fn enter(&mut self, view: View) -> bool {
        // R6: the view never decreases.
        if view <= self.view {
            return false;
        }

        reached(6);
        *self = Self::new(self.epoch, view, self.decided);
        true
    }

    /// Records a decision, which resets timeouts to their base.
    pub(crate) fn decided(&mut self, view: View) {
        self.decided = self.decided.max(view);
    }

    /// R13: schedules the long timer that runs in every view.
    pub(crate) fn arm(&self, config: &Config) -> Effect {
        Effect::Schedule(
            Timer::View(self.epoch, self.view),
            self.length(config, config.base_idle),
        )
    }

    /// R13: schedules the short timer, which starts from `base`.
    ///
    /// The timer starts again whenever the demand changes, and counts for nothing without demand. A
    /// view outlasts the decision of the payload before it, and must not time out for that payload.
    pub(crate) fn demand(
        &mut self,
        config: &Config,
        base: Duration,
        demand: Option<BlockDemand>,
    ) -> Option<Effect> {
        // R13: the core calls this after every input, and must not restart a running timer.
        if demand == self.demand {
            return None;
        }
        self.demand = demand;

        let grace = match demand {
            None => return None,
            // The leader may be in its idle pause. Without this grace, a request sent to a single
            // node could cost honest leaders their views.
            Some(BlockDemand::Local) => config.settling_block.saturating_add(config.idle_block),
            Some(BlockDemand::Shared) => Duration::ZERO,
        };
        reached(13);
        let length = self.length(config, base.saturating_add(grace));
        Some(Effect::Schedule(
            Timer::BusyView(self.epoch, self.view),
            length,
        ))
    }

    pub(crate) fn has_demand(&self) -> bool {
        self.demand.is_some()
    }

    /// Returns the timeout of the current view, which also bounds the age of a header (R9).
    pub(crate) fn current_timeout(&self, config: &Config, base: Duration) -> Duration {
        let base = if self.demand == Some(BlockDemand::Shared) {
            base
        } else {
            config.base_idle
        };
        self.length(config, base)
    }

    /// Grows `base` once for each view that has failed to bring a decision, up to the cap.
    fn length(&self, config: &Config, base: Duration) -> Duration {
        let views_since_decision = self.view.get().saturating_sub(self.decided.get());
        let failed_views = views_since_decision.saturating_sub(VIEWS_PER_DECISION);

        let mut length = base;
        for _ in 0..failed_views.min(GROWTH_STEPS_MAX) {
            if length >= config.timeout_max {
                break;
            }
            let longer = length.saturating_mul(config.growth.numerator);
            length = longer
                .checked_div(config.growth.denominator)
                .unwrap_or(config.timeout_max);
        }
        length.min(config.timeout_max)
    }

    /// Records that a validator acknowledged this node's timeout.
    pub(crate) fn acknowledge(&mut self, validator: ValidatorIndex, epoch: Epoch, view: View) {
        if epoch == self.epoch && view == self.view {
            self.acknowledged.insert(validator);
        }
    }

    /// Drops the acknowledgement of a validator that may have restarted.
    pub(crate) fn reconnected(&mut self, validator: ValidatorIndex) {
        self.acknowledged.remove(&validator);
    }

    /// Counts a resend of the timeout while a link is missing, and returns its number.
    pub(crate) fn count_gossip(&mut self) -> u32 {
        self.gossip_resends = self.gossip_resends.saturating_add(1);
        self.gossip_resends
    }

    pub(crate) fn has_acknowledged(&self, validator: ValidatorIndex) -> bool {
        self.acknowledged.contains(&validator)
    }
}
