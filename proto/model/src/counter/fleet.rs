//! Counts the events of a tenant's host keys together, so that no single key decides.
//!
//! The counter fires if two hosts have each had an offence within a day, or if the events of the
//! last `within` reach the count with any one host left out. Its window ends at the block's time,
//! so a backdated event can neither shorten a rule nor erase counts. It holds at most 3 × `count`
//! counts. See `docs/spec/effects.md`, section 14.

use std::collections::BTreeSet;

use cybermesh_proto::Kid;

use super::{Count, Counter, Offence};
use crate::policy::{DAY_MS, Trigger};

/// The value of the count that stands for a host's offence.
const OFFENCE: u32 = u32::MAX;

/// A counter of a fleet row, at the time of a block.
pub struct FleetCounter<'a> {
    /// The stored part.
    pub counter: Counter,
    trigger: &'a Trigger,
    now_ms: u64,
}

impl<'a> FleetCounter<'a> {
    /// Drops the counts that are too old at `now_ms`.
    #[must_use]
    pub fn new(mut counter: Counter, trigger: &'a Trigger, now_ms: u64) -> Self {
        counter.counts.retain(|count| {
            let lifetime_ms = match count.value {
                OFFENCE => DAY_MS,
                _ => trigger.within_ms,
            };
            now_ms.saturating_sub(count.at_ms) <= lifetime_ms
        });
        Self {
            counter,
            trigger,
            now_ms,
        }
    }

    /// Counts an event, and the offence that it has completed on its host. After an offence, the
    /// caller [closes](Self::close) it, or discards the counter.
    pub fn add(&mut self, event: Count, on_host: Option<&Offence>) -> Option<Offence> {
        if let Some(on_host) = on_host
            && let Some(other) = self.add_offence(on_host)
        {
            return self.offence(event.kid, on_host.span_ms, [other, event.kid].into());
        }

        let event = Count {
            value: event.value.min(OFFENCE.saturating_sub(1)),
            ..event
        };
        if !self.add_event(event) {
            return None;
        }
        let keys: BTreeSet<_> = self.events().map(|count| count.kid).collect();
        let count = usize::from(self.trigger.count);
        if keys.iter().any(|kid| self.count_without(kid) < count) {
            return None;
        }

        let first_ms = self.events().next()?.at_ms;
        let span_ms = self.events().last()?.at_ms.saturating_sub(first_ms);
        self.offence(event.kid, span_ms, keys)
    }

    /// Records an offence. The counter then skips all that began before its end.
    pub fn close(&mut self, offence: &Offence) {
        self.counter.close(offence);
        self.counter.counts.clear();
    }

    /// Returns the host of an earlier offence if it is another one, and else stores this offence.
    fn add_offence(&mut self, offence: &Offence) -> Option<Kid> {
        let begin_ms = offence.last_ms.saturating_sub(offence.span_ms);
        if begin_ms < self.counter.until_ms || self.now_ms.saturating_sub(offence.last_ms) > DAY_MS
        {
            return None;
        }

        let is_offence = |count: &Count| count.value == OFFENCE;
        if let Some(earlier) = self.counter.counts.iter().find(|count| is_offence(count))
            && earlier.kid != offence.main_key
        {
            return Some(earlier.kid);
        }
        self.insert(Count {
            at_ms: offence.last_ms,
            value: OFFENCE,
            kid: offence.main_key,
        });
        self.keep_newest(1, is_offence);
        None
    }

    /// Returns whether the event is recent enough to count.
    fn add_event(&mut self, event: Count) -> bool {
        if event.at_ms < self.counter.until_ms
            || self.now_ms.saturating_sub(event.at_ms) > self.trigger.within_ms
        {
            return false;
        }

        self.insert(event);
        if self.trigger.distinct.is_some() {
            // A value that two hosts have seen stays when any one host is left out.
            self.keep_newest(1, |count| {
                (count.value, count.kid) == (event.value, event.kid)
            });
            self.keep_newest(2, |count| count.value == event.value);
        }
        self.keep_newest(self.trigger.count.into(), |count| {
            count.value != OFFENCE && count.kid == event.kid
        });
        true
    }

    fn insert(&mut self, new: Count) {
        let counts = &mut self.counter.counts;
        counts.insert(counts.partition_point(|kept| *kept <= new), new);
    }

    /// Drops the oldest of the selected counts, until at most `limit` remain.
    fn keep_newest(&mut self, limit: usize, is_selected: impl Fn(&Count) -> bool) {
        let counts = &mut self.counter.counts;
        let selected = counts.iter().filter(|count| is_selected(count)).count();
        let mut excess = selected.saturating_sub(limit);
        counts.retain(|count| {
            let is_dropped = excess > 0 && is_selected(count);
            excess = excess.saturating_sub(is_dropped.into());
            !is_dropped
        });
    }

    fn events(&self) -> impl Iterator<Item = &Count> {
        let counts = self.counter.counts.iter();
        counts.filter(|count| count.value != OFFENCE)
    }

    /// Returns the number of the other hosts' events, or of their different values.
    fn count_without(&self, kid: &Kid) -> usize {
        let others = self.events().filter(|count| count.kid != *kid);
        if self.trigger.distinct.is_some() {
            let values: BTreeSet<_> = others.map(|count| count.value).collect();
            values.len()
        } else {
            others.count()
        }
    }

    fn offence(&self, payer: Kid, span_ms: u64, keys: BTreeSet<Kid>) -> Option<Offence> {
        let (number, until_ms) = self.counter.next_offence(self.trigger, self.now_ms)?;
        Some(Offence {
            number,
            span_ms,
            last_ms: self.now_ms,
            until_ms,
            keys: keys.into_iter().collect(),
            main_key: payer,
            run: 0..0,
        })
    }
}
