//! Tells from heartbeats how this node hears each other validator: directly, only through others, or not at all.
//!
//! Safety does not depend on these judgements. They shorten the view of a silent leader (R13), switch
//! [gossip](super::gossip) on and off, and tell operators whether the node can take part.
//!
//! All times are counted in heartbeat periods, so a pause of this process counts as one period at most.

use std::collections::BTreeMap;

use cybermesh_proto::consensus::{HeartbeatStatement, IndexSet, ValidatorSet};
use cybermesh_proto::{Height, TimeUs, ValidatorIndex};

use super::Core;
use super::epoch::index_of;
use crate::config::micros;
use crate::effect::{Alarm, Effect};

/// A validator is silent after 3 periods without a heartbeat. Jitter alone can cause 2.
const SILENT_AFTER: u8 = 3;
/// A skew counts after 4 periods. Delayed heartbeats look like a wrong clock, but they end with a timely one.
const SKEWED_AFTER: u8 = 4;
/// A skew counts only while it stays within 500 ms of its first value. The delay in an overloaded queue varies more.
const STEADY_US: u64 = 500_000;
/// A skew raises an alarm after 10 periods.
const ALARM_AFTER: u8 = 10;
/// The node is stalled after work has waited for 5 periods without a new certificate.
const STALLED_AFTER: u8 = 5;

/// The heartbeats of one validator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Hearing {
    /// The periods since the last heartbeat on any path.
    missed: u8,
    /// The periods since the last heartbeat on the validator's own link.
    missed_directly: u8,
    /// Whether heartbeats keep coming through others, although the validator's own link has fallen silent.
    is_relayed: bool,
    /// The periods for which every direct heartbeat has been far from the local clock.
    skewed: Option<u8>,
    /// The distance between the clocks when the skew began, in µs.
    skew_us: u64,
}

/// The heartbeats of the other validators, and the progress of certification.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Links {
    validators: BTreeMap<ValidatorIndex, Hearing>,
    /// The last value of [`Effect::Unlinked`].
    unlinked: IndexSet,
    /// The certified height, and the periods for which work has waited at that height.
    stall: (Height, u8),
    /// The time at which this node last got a block with payload while a link was missing.
    pub(super) last_payload: TimeUs,
}

impl Links {
    /// Keeps the hearing of the validators that stay, so that gossip does not pause at an epoch change.
    pub(super) fn enter_epoch(&mut self, old: &ValidatorSet, new: &ValidatorSet) {
        let renumber = |(index, hearing): (ValidatorIndex, Hearing)| {
            Some((index_of(new, Some(old.get(index).ok()?.ed25519))?, hearing))
        };
        self.validators = core::mem::take(&mut self.validators).into_iter().filter_map(renumber).collect();
    }

    /// A completed handshake shows that the validator's own link is alive.
    pub(super) fn reconnected(&mut self, validator: ValidatorIndex) {
        self.validators.remove(&validator);
    }

    fn select(&self, condition: impl Fn(&Hearing) -> bool) -> IndexSet {
        self.validators.iter().filter(|(_, hearing)| condition(hearing)).map(|(index, _)| *index).collect()
    }
}

impl Core {
    /// Counts one heartbeat period.
    pub(super) fn count_period(&mut self) {
        for validator in self.others() {
            let hearing = self.links.validators.entry(validator).or_default();
            hearing.missed = hearing.missed.saturating_add(1).min(SILENT_AFTER);
            hearing.missed_directly = hearing.missed_directly.saturating_add(1).min(SILENT_AFTER);
            let is_alive = hearing.missed == 1 || (hearing.is_relayed && hearing.missed < SILENT_AFTER);
            hearing.is_relayed = is_alive && hearing.missed_directly >= SILENT_AFTER;
            hearing.skewed = match hearing.skewed {
                Some(periods) if hearing.missed_directly < SILENT_AFTER => Some(periods.saturating_add(1)),
                _ => None,
            };
        }

        let (height, periods) = self.links.stall;
        let waits = height == self.ledger.certified() && self.work_waits();
        self.links.stall = (self.ledger.certified(), if waits { periods.saturating_add(1) } else { 0 });
        self.announce_unlinked();
    }

    /// Records a heartbeat that its author has delivered.
    pub(super) fn on_direct_heartbeat(&mut self, author: ValidatorIndex, heartbeat: &HeartbeatStatement) {
        let is_timely = self.is_timely(heartbeat);
        let apart_us = heartbeat.time_us.get().abs_diff(self.clock.get());
        let hearing = self.links.validators.entry(author).or_default();
        let (skewed, skew_us) = match hearing.skewed {
            _ if is_timely => (None, 0),
            Some(periods) if apart_us.abs_diff(hearing.skew_us) <= STEADY_US => {
                (Some(periods), hearing.skew_us)
            }
            _ => (Some(0), apart_us),
        };

        *hearing = Hearing { skewed, skew_us, ..Hearing::default() };
        if skewed >= Some(ALARM_AFTER) {
            self.push(Effect::Alarm(Alarm::Clock(author)));
        }
        self.announce_unlinked();
    }

    /// Records a heartbeat that another peer has delivered. An untimely heartbeat may be a replay, so it says
    /// nothing about its author or any clock.
    pub(super) fn on_indirect_heartbeat(&mut self, author: ValidatorIndex, heartbeat: &HeartbeatStatement) {
        if self.is_timely(heartbeat) && Some(author) != self.me {
            let hearing = self.links.validators.entry(author).or_default();
            hearing.missed = 0;
            hearing.is_relayed = hearing.missed_directly >= SILENT_AFTER;
        }
    }

    pub(super) fn is_timely(&self, heartbeat: &HeartbeatStatement) -> bool {
        heartbeat.time_us.get().abs_diff(self.clock.get()) <= micros(self.config.drift)
    }

    pub(super) fn announce_unlinked(&mut self) {
        let unlinked = self.links.select(|hearing| hearing.missed_directly >= SILENT_AFTER);
        if core::mem::replace(&mut self.links.unlinked, unlinked) != unlinked {
            self.push(Effect::Unlinked(unlinked));
        }
    }

    /// A batch or a proposal of another validator does not count alone, because a liar may send it to this node only.
    fn work_waits(&self) -> bool {
        let is_uncertified = self.ledger.certified() < self.tree.root().height;
        (self.has_payload && self.unsettled) || self.chain_has_undecided_payload() || is_uncertified
    }

    /// Returns the validators whose heartbeats have stopped on every path.
    #[must_use]
    pub fn silent(&self) -> IndexSet {
        self.links.select(|hearing| hearing.missed >= SILENT_AFTER)
    }

    /// Returns the validators that this node hears only through others.
    #[must_use]
    pub fn relayed(&self) -> IndexSet {
        self.links.select(|hearing| hearing.is_relayed)
    }

    /// Returns whether the clocks of more than f validators stay far from the local clock. One of these
    /// validators is honest, so the local clock is wrong.
    #[must_use]
    pub fn has_wrong_clock(&self) -> bool {
        self.links.select(|hearing| hearing.skewed >= Some(SKEWED_AFTER)).len() > self.committee.set.f()
    }

    /// Returns whether work has waited for five heartbeat periods without a new certificate.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        let (height, periods) = self.links.stall;
        periods >= STALLED_AFTER && height == self.ledger.certified() && self.work_waits()
    }
}
