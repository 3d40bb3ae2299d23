//! Sends the records of a leader or a probe, and asks for the log ends that writing needs.

use cybermesh_verify::Partition;

use super::{Probe, Relay};
use crate::relay::messages::{Effect, Takeover};
use crate::relay::outbox::{OutboxReader, StoreReadError};
use crate::relay::track::Track;

impl Relay {
    /// Sends all records that need not wait if this bridge leads, or else a probe if it has a reason.
    pub(super) fn write(&mut self, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        if !self.is_writing() {
            self.pipeline.clear();
            return Ok(());
        }
        self.pipeline.load(&self.tracks, outbox)?;
        let mut records = Vec::new();
        for partition in self.pipeline.partitions() {
            loop {
                let reason = self.probe_reason(partition);
                if (reason.is_none() && !self.leads) || self.is_contest_full(partition) {
                    break;
                }
                let Some(record) = self.pipeline.take(partition, &mut self.tracks, self.clock_ms, outbox)?
                else {
                    break;
                };
                if let Some(reason) = reason {
                    self.probe = Some(Probe { partition, seq: record.seq, reason });
                    self.lag.allowance = self.lag.allowance.saturating_sub(1);
                }
                records.push(record);
            }
        }
        if !records.is_empty() {
            self.effects.push(Effect::Send(records));
        }
        Ok(())
    }

    /// A contest begins with one unread copy in each partition, and each arrival allows another. A bridge whose reader is
    /// slow would otherwise repeat all that the old leader writes meanwhile.
    fn is_contest_full(&self, partition: Partition) -> bool {
        self.lag.is_contesting()
            && self.tracks.get(&partition).is_some_and(|track| track.outstanding() > 0)
            && self.tracks.values().map(Track::outstanding).sum::<u64>() > self.lag.arrivals
    }

    fn is_writing(&self) -> bool {
        self.leads || self.stall.is_stalled() || self.probe.is_some() || self.lag.allowance > 0
    }

    /// Returns why the bridge may send the next record of a partition as a probe. A probe stays in one partition.
    fn probe_reason(&self, partition: Partition) -> Option<Takeover> {
        let track = self.tracks.get(&partition)?;
        if self.leads || self.probe.is_some_and(|probe| probe.partition != partition) {
            None
        } else if self.stall.is_stalled() && self.probe.is_none() {
            Some(Takeover::Stall)
        } else if self.lag.allowance > 0 && track.is_next_overdue() {
            Some(Takeover::Lag)
        } else {
            None
        }
    }

    /// Asks for the log ends if the bridge cannot write without them, or must know whether the broker answers.
    pub(super) fn ask(&mut self) {
        if self.asked_ms.is_some() || self.clock_ms < self.next_ask_ms {
            return;
        }
        let is_unseen = |track: &Track| track.present() < track.head && !track.is_current(self.clock_ms);
        if self.stall.is_suspected()
            || self.tracks.values().any(|track| track.lacks() || (self.is_writing() && is_unseen(track)))
        {
            self.asked_ms = Some(self.clock_ms);
            self.effects.push(Effect::AskEnds);
        }
    }
}
