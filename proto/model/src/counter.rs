//! Counts the matches of one policy rule for one subject, by the events' own times.
//!
//! The order in which events arrive does not matter, unless an event comes after more than `count` newer ones, or after
//! a newer one of its `distinct` value. Such an event can be missed, but a counter never fires without `count` events inside one window.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::policy::{DAY_MS, Trigger};

/// Offences are forgotten a week after the last rule ended.
pub const MEMORY_MS: u64 = 7 * DAY_MS;

/// The policy rule to which a counter belongs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct CounterId {
    /// Whether the policy is the tenant's own, and not one of `*`.
    pub is_own: bool,
    /// The policy's revision, which no other policy of its tenant has.
    pub revision: u64,
    /// The position of the policy rule.
    pub rule: u8,
}

/// A counter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Counter {
    /// The policy rule.
    pub id: CounterId,
    /// The number of offences so far.
    pub offences: u32,
    /// The end of the last offence's rule. Earlier events no longer count.
    pub until_ms: u64,
    /// The newest times, ascending, each with the hash of its `distinct` value or 0.
    pub events: Vec<(u64, u32)>,
}

/// The result of a counter that fired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Offence {
    /// The number of the offence, from 1.
    pub number: u32,
    /// The time between the first and the last counted event.
    pub span_ms: u64,
    /// The end of the rule.
    pub until_ms: u64,
}

impl Counter {
    /// Returns a counter that has seen no event.
    #[must_use]
    pub const fn new(id: CounterId) -> Self {
        Self { id, offences: 0, until_ms: 0, events: Vec::new() }
    }

    /// Returns a copy that takes one more event without growing.
    pub fn with_room(&self) -> Self {
        let mut events = Vec::with_capacity(self.events.len().saturating_add(1));
        events.extend_from_slice(&self.events);
        Self { events, ..*self }
    }

    /// Takes back the last offence, whose rule does not stand, and counts from this time again.
    pub fn reopen(&mut self, at_ms: u64) {
        self.offences = self.offences.saturating_sub(1);
        self.until_ms = at_ms;
    }

    /// Returns whether the counter is full of times that are later than this one.
    pub fn has_passed(&self, trigger: &Trigger, at_ms: u64) -> bool {
        self.events.len() / 2 >= usize::from(trigger.count)
            && self.events.first().is_some_and(|kept| kept.0 > at_ms)
    }

    /// Counts an event of the time `at_ms`. `value` is the hash of its `distinct` value, if the trigger has one.
    pub fn add(&mut self, trigger: &Trigger, at_ms: u64, value: Option<u32>, now_ms: u64) -> Option<Offence> {
        if at_ms < self.until_ms {
            return None;
        }
        if let Some(position) = value.and_then(|value| self.events.iter().position(|kept| kept.1 == value)) {
            if self.events.get(position)?.0 >= at_ms {
                return None;
            }
            self.events.remove(position);
        }
        let event = (at_ms, value.unwrap_or(0));
        self.events.insert(self.events.partition_point(|kept| *kept <= event), event);
        // No window fired before, so a window that fires now contains the new event.
        let count = usize::from(trigger.count.max(1));
        let mut windows =
            self.events.windows(count).filter_map(|window| Some((window.first()?.0, window.last()?.0)));
        let Some((first, last)) =
            windows.rfind(|(first, last)| last.saturating_sub(*first) <= trigger.within_ms)
        else {
            self.events.drain(..self.events.len().saturating_sub(count.saturating_mul(2)));
            return None;
        };
        let earlier = if last.saturating_sub(self.until_ms) < MEMORY_MS { self.offences } else { 0 };
        let lifetime_ms = trigger.for_ms.get(earlier as usize).or(trigger.for_ms.last())?;
        let number = earlier.saturating_add(1);
        self.until_ms = last.saturating_add(*lifetime_ms);
        // An offence that is already over does not escalate, or backdated events could prepare long blocks unseen.
        self.offences = if self.until_ms > now_ms { number } else { earlier };
        self.events.retain(|(time, _)| *time >= self.until_ms);
        Some(Offence { number, span_ms: last.saturating_sub(first), until_ms: self.until_ms })
    }
}
