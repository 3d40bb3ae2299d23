//! Outcome counts and latency histograms of a benchmark round.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_proto::Code;
use cybermesh_service::Failure;
use hdrhistogram::Histogram;

/// Latencies are capped at 10 minutes.
const LATENCY_US_MAX: u64 = 600_000_000;

/// The statistics of one connection, or the sum over all connections.
#[derive(Clone)]
pub struct Stats {
    /// Latency in µs from an event's scheduled time until the node applied the event.
    pub decided: Histogram<u64>,
    /// Latency in µs until the node had the certificate, or until the record arrived from Kafka.
    pub certified: Histogram<u64>,
    /// Number of events for each outcome code, including refusals.
    pub by_code: BTreeMap<&'static str, u64>,
    /// Number of submitted events.
    pub sent: u64,
    /// The nodes that have failed while they took these events.
    pub failed_nodes: Vec<String>,
    /// Scheduled times of the events that are applied but not yet certified, by height.
    uncertified: BTreeMap<u64, Vec<Duration>>,
    /// Number of events with an outcome in each bundle. A later refusal of the bundle concerns only
    /// its other events.
    outcomes_by_bundle: BTreeMap<u64, usize>,
}

impl Stats {
    /// Creates empty statistics.
    pub(super) fn new() -> Result<Self, Failure> {
        let empty = Histogram::<u64>::new_with_bounds(1, LATENCY_US_MAX, 3);
        let empty = empty.map_err(|error| Failure::usage(error.to_string(), ""))?;
        Ok(Self {
            decided: empty.clone(),
            certified: empty,
            by_code: BTreeMap::new(),
            sent: 0,
            failed_nodes: Vec::new(),
            uncertified: BTreeMap::new(),
            outcomes_by_bundle: BTreeMap::new(),
        })
    }

    /// Records a reply that arrived at `now`. `scheduled_at` maps a bundle's number to the
    /// scheduled times of its events.
    pub(super) fn on_reply<'a>(
        &mut self,
        reply: &pb::LoadReply,
        now: Duration,
        scheduled_at: impl Fn(u64) -> &'a [Duration],
    ) {
        for applied in &reply.applied {
            for ((number, position), outcome) in applied
                .numbers
                .iter()
                .zip(&applied.positions)
                .zip(&applied.outcomes)
            {
                let scheduled_at = scheduled_at(*number)
                    .get(*position as usize)
                    .copied()
                    .unwrap_or_default();
                *self.outcomes_by_bundle.entry(*number).or_default() += 1;
                self.count(*outcome, 1);
                record(&mut self.decided, now, scheduled_at);
                self.uncertified
                    .entry(applied.height)
                    .or_default()
                    .push(scheduled_at);
            }
        }

        for refused in &reply.refused {
            let decided = self
                .outcomes_by_bundle
                .remove(&refused.number)
                .unwrap_or_default();
            self.count(
                refused.code,
                scheduled_at(refused.number).len().saturating_sub(decided) as u64,
            );
        }

        if reply.certified > 0 {
            let later = self
                .uncertified
                .split_off(&reply.certified.saturating_add(1));
            for scheduled_at in std::mem::replace(&mut self.uncertified, later)
                .into_values()
                .flatten()
            {
                record(&mut self.certified, now, scheduled_at);
            }
        }
    }

    /// Counts an event whose record arrived from Kafka at `now`.
    pub(super) fn on_record(
        &mut self,
        outcome: u32,
        scheduled_at: Duration,
        decided_at: Duration,
        now: Duration,
    ) {
        self.count(outcome, 1);
        record(&mut self.decided, decided_at, scheduled_at);
        record(&mut self.certified, now, scheduled_at);
    }

    fn count(&mut self, number: u32, events: u64) {
        let code = u16::try_from(number).ok().and_then(Code::from_number);
        let count = self
            .by_code
            .entry(code.map_or("unknown", Code::name))
            .or_default();
        *count = count.saturating_add(events);
    }

    /// Returns the number of events with any outcome.
    pub fn answered(&self) -> u64 {
        self.by_code.values().sum()
    }

    /// Returns the number of applied events.
    pub fn applied(&self) -> u64 {
        [Code::EventApplied, Code::EventAppliedLate]
            .iter()
            .filter_map(|code| self.by_code.get(code.name()))
            .sum()
    }

    /// Adds the statistics of another connection.
    pub(super) fn add(&mut self, other: &Self) -> Result<(), hdrhistogram::AdditionError> {
        self.decided.add(&other.decided)?;
        self.certified.add(&other.certified)?;
        self.sent = self.sent.saturating_add(other.sent);
        for (code, count) in &other.by_code {
            let sum = self.by_code.entry(code).or_default();
            *sum = sum.saturating_add(*count);
        }
        Ok(())
    }
}

fn record(histogram: &mut Histogram<u64>, now: Duration, scheduled_at: Duration) {
    let us = u64::try_from(now.saturating_sub(scheduled_at).as_micros()).unwrap_or(u64::MAX);
    histogram.saturating_record(us.max(1));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_counts_from_schedule_and_later_certificate_covers_earlier_heights() {
        let mut stats = Stats::new().unwrap();
        let times = [0, 10, 20, 30].map(Duration::from_millis);
        let scheduled_at = |_: u64| times.as_slice();
        let code = u32::from(Code::EventApplied.number());
        let applied = vec![pb::Applied {
            height: 7,
            numbers: vec![0, 0],
            positions: vec![0, 3],
            outcomes: vec![code; 2],
        }];
        let reply = pb::LoadReply {
            applied,
            ..pb::LoadReply::default()
        };
        stats.on_reply(&reply, Duration::from_millis(50), scheduled_at);
        assert_eq!((stats.applied(), stats.certified.len()), (2, 0));
        assert!(
            stats.decided.max().abs_diff(50_000) < 100
                && stats.decided.min().abs_diff(20_000) < 100
        );
        let certified = |certified| pb::LoadReply {
            certified,
            ..pb::LoadReply::default()
        };
        stats.on_reply(&certified(6), Duration::from_millis(60), scheduled_at);
        assert_eq!(stats.certified.len(), 0);
        stats.on_reply(&certified(9), Duration::from_millis(70), scheduled_at);
        assert_eq!(stats.certified.len(), 2);
        assert!(stats.certified.max().abs_diff(70_000) < 100);
        let refused = |number| pb::Refused {
            number,
            code: Code::MempoolFull.number().into(),
            ..Default::default()
        };
        let reply = pb::LoadReply {
            refused: vec![refused(0), refused(1)],
            ..pb::LoadReply::default()
        };
        stats.on_reply(&reply, Duration::from_millis(80), scheduled_at);
        assert_eq!((stats.applied(), stats.answered()), (2, 8));
    }
}
