//! Counts the matches of one clause for one subject, by the events' own times.
//!
//! The order in which events arrive does not matter, unless an event comes after more than `count`
//! newer ones, or after a newer one of its `distinct` value. Such an event can be missed, but a
//! counter never fires without `count` events inside one window.

mod fleet;

use std::cmp::Reverse;
use std::ops::Range;

use cybermesh_proto::{Digest, Kid};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::flat::{self, Buffer, Flat, take};
use crate::policy::{DAY_MS, Trigger};

pub use fleet::FleetCounter;

/// Offences are forgotten a week after the last rule ended.
pub const MEMORY_MS: u64 = 7 * DAY_MS;

/// The clause to which a counter belongs.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize_tuple, Deserialize_tuple,
)]
pub struct CounterId {
    /// Whether the policy is the tenant's own, and not one of `*`.
    pub is_own: bool,
    /// The policy's revision, which no other policy of its tenant has.
    pub revision: u64,
    /// The position of the clause.
    pub clause: u8,
    /// Whether the counter has the events for which `propose_if` holds.
    pub is_doubted: bool,
}

/// A counter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Counter {
    /// The clause.
    pub id: CounterId,
    /// The number of offences so far.
    pub offences: u32,
    /// The end of the last offence's rule. Earlier events no longer count.
    pub until_ms: u64,
    /// The newest counts, ascending.
    #[serde(with = "flat")]
    pub counts: Vec<Count>,
}

/// One counted event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Count {
    /// The event's time.
    pub at_ms: u64,
    /// The hash of the event's `distinct` value, or 0.
    pub value: u32,
    /// The event's key.
    pub kid: Kid,
}

/// The result of a counter that fired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Offence {
    /// The number of the offence, from 1.
    pub number: u32,
    /// The time between the first and the last counted event.
    pub span_ms: u64,
    /// The time of the last counted event.
    pub last_ms: u64,
    /// The end of the rule.
    pub until_ms: u64,
    /// The key of each counted event, ascending.
    pub keys: Vec<Kid>,
    /// The key with the most counted events.
    pub main_key: Kid,
    /// The positions of the counted events among the counter's counts.
    run: Range<usize>,
}

impl Counter {
    /// Returns a counter that has seen no event.
    #[must_use]
    pub const fn new(id: CounterId) -> Self {
        Self {
            id,
            offences: 0,
            until_ms: 0,
            counts: Vec::new(),
        }
    }

    /// Takes back the last offence, whose rule does not stand, and counts from this time again.
    pub fn reopen(&mut self, at_ms: u64) {
        self.offences = self.offences.saturating_sub(1);
        self.until_ms = at_ms;
    }

    /// Returns whether the counter is full of times that are later than this one.
    pub fn has_passed(&self, trigger: &Trigger, at_ms: u64) -> bool {
        self.counts.len() / 2 >= usize::from(trigger.count)
            && self.counts.first().is_some_and(|kept| kept.at_ms > at_ms)
    }

    /// Counts an event. After an offence, the caller [closes](Self::close) it, [skips](Self::skip)
    /// it, or drops some of its counts.
    pub fn add(&mut self, trigger: &Trigger, new: Count) -> Option<Offence> {
        let is_same = |kept: &Count| trigger.distinct.is_some() && kept.value == new.value;
        if new.at_ms < self.until_ms
            || self
                .counts
                .iter()
                .any(|kept| is_same(kept) && kept.at_ms >= new.at_ms)
        {
            return None;
        }
        self.counts.retain(|kept| !is_same(kept));
        self.counts
            .insert(self.counts.partition_point(|kept| *kept <= new), new);

        let count = usize::from(trigger.count.max(1));
        let mut runs = self.counts.windows(count).enumerate().rev();
        let offence = runs.find_map(|(first, run)| self.offence(trigger, first, run));
        if offence.is_none() {
            self.counts
                .drain(..self.counts.len().saturating_sub(count.saturating_mul(2)));
        }
        offence
    }

    /// Records an offence. The counter then skips the events before its end.
    pub fn close(&mut self, offence: &Offence) {
        self.offences = offence.number;
        self.until_ms = offence.until_ms;
        self.counts.retain(|count| count.at_ms >= offence.until_ms);
    }

    /// Drops the counts of an offence that is already over, and changes nothing else. Backdated
    /// events could otherwise prepare long blocks unseen, or erase the newer counts of other keys.
    pub fn skip(&mut self, offence: &Offence) {
        self.counts.drain(offence.run.clone());
    }

    /// Returns the number of an offence at this time, and the end of its rule.
    fn next_offence(&self, trigger: &Trigger, at_ms: u64) -> Option<(u32, u64)> {
        let earlier = if at_ms.saturating_sub(self.until_ms) < MEMORY_MS {
            self.offences
        } else {
            0
        };
        let lifetime_ms = trigger
            .for_ms
            .get(earlier as usize)
            .or(trigger.for_ms.last())?;
        Some((
            earlier.saturating_add(1),
            at_ms.saturating_add(*lifetime_ms),
        ))
    }

    fn offence(&self, trigger: &Trigger, first: usize, run: &[Count]) -> Option<Offence> {
        let last_ms = run.last()?.at_ms;
        let span_ms = last_ms.saturating_sub(run.first()?.at_ms);
        if span_ms > trigger.within_ms {
            return None;
        }

        let (number, until_ms) = self.next_offence(trigger, last_ms)?;
        let mut keys: Vec<_> = run.iter().map(|count| count.kid).collect();
        keys.sort_unstable();
        let main_key = *keys
            .chunk_by(Kid::eq)
            .min_by_key(|same| Reverse(same.len()))?
            .first()?;
        let run = first..first.saturating_add(run.len());
        Some(Offence {
            number,
            span_ms,
            last_ms,
            until_ms,
            keys,
            main_key,
            run,
        })
    }
}

impl Flat for Count {
    const BYTES: usize = 44;

    fn write(&self, out: &mut Buffer) {
        out.extend_from_slice(&self.at_ms.to_be_bytes());
        out.extend_from_slice(&self.value.to_be_bytes());
        out.extend_from_slice(self.kid.0.as_bytes());
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        let at_ms = u64::from_be_bytes(take(rest)?);
        let value = u32::from_be_bytes(take(rest)?);
        Some(Self {
            at_ms,
            value,
            kid: Kid(Digest::new(take(rest)?)),
        })
    }
}
