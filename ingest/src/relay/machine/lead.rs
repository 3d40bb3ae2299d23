//! Decides when this bridge has a reason to probe, when it leads, and when it yields.

use std::mem::take;

use cybermesh_verify::Partition;

use super::{Probe, Relay};
use crate::relay::lag::Look;
use crate::relay::messages::{Effect, Takeover};
use crate::relay::outbox::{OutboxReader, StoreReadError};
use crate::relay::track::{Track, Writer};

/// A new leader ignores foreign copies for this long. The last copies of the old leader would otherwise leave no leader.
const GRACE_MS: u64 = 500;

impl Relay {
    /// Leads or yields, depending on whose copy became present.
    pub(super) fn on_judged(&mut self, partition: Partition, writer: Writer) {
        match (writer, self.probe) {
            (Writer::Own, Some(probe)) if probe.partition == partition => self.on_probe_won(probe),
            (Writer::Foreign, _) if self.leads && self.may_yield(partition) => self.step_down(),
            _ => {}
        }
    }

    pub(super) fn may_yield(&self, partition: Partition) -> bool {
        let is_blind = self.tracks.get(&partition).is_some_and(Track::is_blind);
        !is_blind && !self.lag.is_contesting() && self.clock_ms >= self.grace_until_ms
    }

    pub(super) fn on_probe_won(&mut self, probe: Probe) {
        if probe.reason == Takeover::Lag {
            self.lag.on_probe_won();
        }
        self.lead(probe.reason);
    }

    fn lead(&mut self, reason: Takeover) {
        (self.leads, self.probe) = (true, None);
        self.grace_until_ms = self.clock_ms.saturating_add(GRACE_MS);
        self.effects.push(Effect::TookOver(reason));
    }

    pub(super) fn step_down(&mut self) {
        if take(&mut self.leads) {
            self.effects.push(Effect::Yielded);
        }
        self.start_over();
    }

    /// Drops the producer, whose queue could arrive much later, and returns to the first record that is not acknowledged.
    pub(super) fn start_over(&mut self) {
        if self.tracks.values().any(Track::has_unreported) {
            self.effects.push(Effect::Abandon);
        }
        self.tracks.values_mut().for_each(Track::abandon);
        self.pipeline.clear();
        self.probe = None;
        self.stall.restart();
        self.doubt();
    }

    pub(super) fn doubt(&mut self) {
        self.tracks.values_mut().for_each(Track::doubt);
        self.next_ask_ms = 0;
    }

    pub(super) fn watch_for_stall(&mut self) {
        let is_wanted = |track: &Track| track.is_missing() && !track.is_paused(self.clock_ms);
        let is_missing = !self.leads && self.tracks.values().any(is_wanted);
        if self.stall.update(is_missing, self.standing.rank, self.tracks.values().any(Track::lacks)) {
            self.doubt();
        }
    }

    pub(super) fn watch_for_lag(&mut self, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        if self.lag.is_due(self.clock_ms) {
            self.tracks.values_mut().for_each(Track::on_look);
            let is_overdue = self.tracks.values().any(Track::is_overdue);
            let oldest_ms = self.pipeline.oldest_missing_ms(&self.tracks, outbox)?;
            self.lag.on_look(
                Look { now_ms: self.wall_ms, oldest_ms },
                is_overdue,
                &self.standing,
                self.clock_ms,
            );
            if !self.leads && (self.lag.allowance > 0 || self.lag.is_contesting()) {
                self.doubt();
            }
            if !self.leads && self.lag.is_contesting() {
                self.lead(Takeover::Lag);
            }
        }
        if self.lag.allowance > 0 && (self.leads || !self.tracks.values().any(Track::is_overdue)) {
            self.lag.allowance = 0;
        }
        Ok(())
    }
}
