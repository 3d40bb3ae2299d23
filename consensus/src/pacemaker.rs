//! Views and their timers (R5, R6, R13).
//!
//! **Promise**: the view never goes back. A view timer always runs. The length of a view depends on one thing only: how
//! many views have passed since the last decision, beyond the two that the steady state needs.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::{Epoch, ValidatorIndex, View};

use crate::config::Config;
use crate::effect::Effect;
use crate::input::Timer;

/// Steps of growth after which any timeout is at its cap.
const GROWTH_STEPS_MAX: u64 = 64;
/// 3 of this node's heartbeats without one from a validator: jitter alone can make it 2.
const SILENT_AFTER: u8 = 3;

/// Why a view may not take long.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Demand {
    /// The leader need not know.
    Local,
    /// Everybody knows, or is being told.
    Shared,
}

/// Where this node is in time.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Pacemaker {
    epoch: Epoch,
    view: View,
    /// The view of the newest decided block of this epoch.
    decided: View,
    /// Work waits in this view, and its timer runs; whether the leader knows of it, too.
    demand: Option<Demand>,
    /// The view timer ran out; the timeout could not be signed so far.
    expired: bool,
    acknowledged: BTreeSet<ValidatorIndex>,
    /// For each other validator: this node's heartbeats since the last one of that validator.
    missed_heartbeats: BTreeMap<ValidatorIndex, u8>,
}

impl Pacemaker {
    pub(crate) fn new(epoch: Epoch, view: View, decided: View) -> Self {
        Self {
            epoch,
            view,
            decided,
            demand: None,
            expired: false,
            acknowledged: BTreeSet::new(),
            missed_heartbeats: BTreeMap::new(),
        }
    }

    /// Counts one period of heartbeats for each of the other validators.
    pub(crate) fn heartbeat_due(&mut self, others: impl Iterator<Item = ValidatorIndex>) {
        for validator in others {
            let periods = self.missed_heartbeats.entry(validator).or_default();
            *periods = periods.saturating_add(1).min(SILENT_AFTER);
        }
    }

    pub(crate) fn heartbeat_received(&mut self, author: ValidatorIndex) {
        self.missed_heartbeats.remove(&author);
    }

    /// Whether the heartbeats of a validator have stopped.
    pub(crate) fn is_silent(&self, validator: ValidatorIndex) -> bool {
        self.missed_heartbeats.get(&validator) == Some(&SILENT_AFTER)
    }

    pub(crate) fn view(&self) -> View {
        self.view
    }

    pub(crate) fn expired(&self) -> bool {
        self.expired
    }

    /// The view took too long. Each time it does, everybody is told again, acknowledged or not.
    pub(crate) fn expire(&mut self) {
        self.expired = true;
        self.acknowledged.clear();
    }

    /// R6: a later view; false if it is none.
    pub(crate) fn enter(&mut self, view: View) -> bool {
        // R6: on a QC or TC of the view before, and never backwards.
        if view <= self.view {
            return false;
        }
        reached(6);
        self.view = view;
        (self.demand, self.expired) = (None, false);
        self.acknowledged.clear();
        true
    }

    /// A decision: timeouts start from their base again.
    pub(crate) fn decided(&mut self, view: View) {
        self.decided = self.decided.max(view);
    }

    /// R13: the timer that runs in every view, work or not.
    pub(crate) fn arm(&self, config: &Config) -> Option<Effect> {
        // R13
        if planted(Fault::NoIdleTimer) {
            return None;
        }
        Some(Effect::Schedule(Timer::View(self.epoch, self.view), self.length(config, config.base_idle)))
    }

    /// R13: once it is known that work waits, the view takes `base` more at most. Work that the leader cannot know of
    /// gives it the time of an idle block first: else one who asks a single node in secret could cost honest leaders
    /// their views.
    pub(crate) fn demand(&mut self, config: &Config, demand: Demand) -> Option<Effect> {
        // R13
        if self.demand >= Some(demand) {
            return None;
        }
        reached(13);
        self.demand = Some(demand);
        let grace = match demand {
            Demand::Local => config.settling_block.saturating_add(config.idle_block),
            Demand::Shared => Duration::ZERO,
        };
        let length = self.length(config, config.base.saturating_add(grace));
        Some(Effect::Schedule(Timer::BusyView(self.epoch, self.view), length))
    }

    pub(crate) fn demand_is_shared(&self) -> bool {
        self.demand == Some(Demand::Shared)
    }

    /// The longest that this view may take: what a header's age is measured with.
    pub(crate) fn current_timeout(&self, config: &Config) -> Duration {
        self.length(config, if self.demand_is_shared() { config.base } else { config.base_idle })
    }

    fn length(&self, config: &Config, base: Duration) -> Duration {
        let since = self.view.get().saturating_sub(self.decided.get()).saturating_sub(2);
        let mut length = base;
        for _ in 0..since.min(GROWTH_STEPS_MAX) {
            if length >= config.timeout_max {
                break;
            }
            let longer = length.saturating_mul(config.growth.numerator);
            length = longer.checked_div(config.growth.denominator).unwrap_or(config.timeout_max);
        }
        length.min(config.timeout_max)
    }

    /// A validator has this node's timeout of this view.
    pub(crate) fn acknowledge(&mut self, by: ValidatorIndex, epoch: Epoch, view: View) {
        if (epoch, view) == (self.epoch, self.view) {
            self.acknowledged.insert(by);
        }
    }

    /// A validator may have forgotten what it acknowledged.
    pub(crate) fn reconnected(&mut self, validator: ValidatorIndex) {
        self.acknowledged.remove(&validator);
    }

    pub(crate) fn has_acknowledged(&self, validator: ValidatorIndex) -> bool {
        self.acknowledged.contains(&validator)
    }
}
