//! Timer-driven work: the short view timer (R13), due times, resends and heartbeats.
//!
//! Heartbeats are advisory. A heartbeat can trigger catch-up, and shows the state of a
//! [link](super::links).

use core::time::Duration;

use cybermesh_proto::DecisionHash;
use cybermesh_proto::consensus::{Heartbeat, HeartbeatStatement};
use cybermesh_proto::hash::Digest;

use cybermesh_proto::ValidatorIndex;

use super::Core;
use super::vote::Candidate;
use crate::config::micros;
use crate::effect::{Effect, ToSign};
use crate::input::{Peer, Timer};
use crate::pacemaker::BlockDemand;
use crate::rotation;

/// In the steady state, a peer lags by at most 2 certified heights.
const STEADY_LAG_HEIGHTS: u64 = 2;

impl Core {
    /// R13: runs the short view timer while work is pending.
    pub(super) fn arm_busy_timer(&mut self) {
        let demand = self.demand();
        let base = self.pace.view_timeout(&self.config);
        if let Some(timer) = self.pacemaker.demand(&self.config, base, demand) {
            self.out.push(timer);
        }
    }

    /// R13: returns the demand for a new block, if there is any.
    pub(super) fn demand(&self) -> Option<BlockDemand> {
        // R13: all validators see these needs, or will see them shortly.
        let payload_waits = self.payload_is_undecided() || self.has_orderable_payload();
        if payload_waits || self.is_overdue() || self.waits_for_silent_leader() {
            return Some(BlockDemand::Shared);
        }

        // A recovering peer waits for views to pass, but the leader may not have heard from it.
        if self.peer_is_recovering() {
            Some(BlockDemand::Local)
        } else {
            None
        }
    }

    /// R13: returns whether items of this node wait while the leader's heartbeats have stopped. A
    /// dead leader's views must then be shorter than idle views.
    ///
    /// Safety does not depend on timers. Liveness holds, because the short timer grows with each
    /// view without a decision, up to the same cap as the idle timer. Heartbeats go directly to
    /// each validator, so only the leader or the network can make a leader silent. An outage of
    /// three seconds can cost a leader one view.
    fn waits_for_silent_leader(&self) -> bool {
        self.unsettled
            && self
                .leader()
                .is_some_and(|leader| self.silent().contains(leader))
    }

    /// Returns the leader of the current view, unless the block of the highest QC is missing.
    #[must_use]
    pub fn leader(&self) -> Option<ValidatorIndex> {
        let tip = self.safety.record().high_qc.block;
        rotation::leader(self.n(), self.view(), self.left_out_on(tip, self.view())?)
    }

    /// Returns whether a certified block or a candidate has payload that waits for its decision.
    fn payload_is_undecided(&self) -> bool {
        let is_proposed = self.candidates.values().any(Candidate::has_payload);
        self.chain_has_undecided_payload() || (is_proposed && self.epoch_end.is_none())
    }

    /// Returns whether an undecided block on the way to the newest QC has payload.
    pub(super) fn chain_has_undecided_payload(&self) -> bool {
        // R10: the blocks after the epoch's last block are void, so their payload does not count.
        if self.epoch_end.is_some() {
            return false;
        }
        let Some(undecided) = self.tree.branch(self.safety.record().high_qc.block) else {
            return false;
        };
        undecided.iter().any(|node| node.has_payload())
    }

    /// Returns whether the mempool has payload that a block on the newest QC may order.
    fn has_orderable_payload(&self) -> bool {
        let tip = self.safety.record().high_qc.block;
        self.has_payload
            && self
                .tree
                .info(tip)
                .is_some_and(|parent| self.payload_is_allowed(&parent))
    }

    /// Returns whether the grace period after a due time has passed without a block for that time.
    fn is_overdue(&self) -> bool {
        let Some(due) = self.due else { return false };
        let grace_is_over =
            due.get().saturating_add(micros(self.config.due_grace)) <= self.clock.get();
        let needs_block = self.tree.root().time < due;
        self.epoch_end.is_none() && grace_is_over && needs_block
    }

    /// Schedules a timer for the next due time, or for the grace period if that time has passed.
    pub(super) fn schedule_due(&mut self) {
        let Some(due) = self.due else { return };
        let now = self.clock.get();
        let ahead_us = due.get().saturating_sub(now);
        let wait_us = if ahead_us > 0 {
            ahead_us
        } else {
            micros(self.config.due_grace)
        };
        self.push(Effect::Schedule(Timer::Due, Duration::from_micros(wait_us)));
    }

    /// Starts the resend timer unless it is running. A timer that restarted for each attestation
    /// would never fire under load, and a lost timeout would not be resent.
    pub(super) fn resend_later(&mut self) {
        if self.resends.is_none() {
            self.resends = Some(self.ledger.certified());
            self.push(Effect::Schedule(Timer::Resend, self.config.resend));
        }
    }

    /// Resends the unacknowledged timeout and uncertified attestations.
    pub(super) fn on_resend_timer(&mut self) {
        let certified_at_start = self.resends.take();
        let is_stalled = certified_at_start.is_none_or(|height| height == self.ledger.certified());

        let timeout_is_pending = self.resend_timeout();
        // Attestations are resent only when certification stalls. Otherwise the attestations are
        // merely in flight.
        let attestation_is_pending = if is_stalled {
            self.resend_attestations()
        } else {
            self.attestations.awaits_certificate()
        };

        if timeout_is_pending || attestation_is_pending {
            self.resend_later();
        }
    }

    /// Does the periodic work of catch-up, and requests the signature of a validator's heartbeat.
    pub(super) fn on_heartbeat_timer(&mut self) {
        self.push(Effect::Schedule(Timer::Heartbeat, self.config.heartbeat));
        self.want_missing();
        self.assess_replay();

        if self.me.is_none() {
            // Validators do not push messages to observers, so an observer polls.
            return self.poll_next_validator();
        }

        self.count_period();
        let newest = self.ledger.anchor(self.ledger.certified());
        let statement = HeartbeatStatement {
            chain: self.committee.chain,
            epoch: self.epoch(),
            view: self.view(),
            certified_height: self.ledger.certified(),
            certified_hash: newest.map_or(DecisionHash(Digest::ZERO), |anchor| anchor.decision),
            time_us: self.clock,
        };
        self.push(Effect::Sign(Box::new(ToSign::Heartbeat(statement))));
    }

    /// Handles a heartbeat that its author has delivered.
    pub(super) fn on_heartbeat(&mut self, from: Peer, heartbeat: &Heartbeat) {
        if !self.handle_other_epoch(heartbeat.statement.epoch, from) {
            self.on_direct_heartbeat(heartbeat.author, &heartbeat.statement);
            self.compare_position(from, &heartbeat.statement);
        }
    }

    /// Handles a heartbeat that another peer has delivered. That peer may be as far ahead as the
    /// author.
    pub(super) fn on_relayed_heartbeat(&mut self, from: Peer, heartbeat: &Heartbeat) {
        if !self.handle_other_epoch(heartbeat.statement.epoch, from) {
            self.on_indirect_heartbeat(heartbeat.author, &heartbeat.statement);
            self.compare_position(from, &heartbeat.statement);
        }
    }

    /// Catches up with a peer that is ahead, or helps a peer that is behind.
    fn compare_position(&mut self, from: Peer, heartbeat: &HeartbeatStatement) {
        // Message latency explains a difference of one view.
        let is_views_ahead = heartbeat.view > self.view().next();
        let is_views_behind = heartbeat.view.next() < self.view();

        let certified = heartbeat.certified_height;
        let is_heights_ahead = certified > self.tree.root().height;
        let is_heights_behind = certified.get()
            < self
                .ledger
                .certified()
                .get()
                .saturating_sub(STEADY_LAG_HEIGHTS);

        if is_views_ahead || is_heights_ahead {
            self.request_catch_up(from);
        } else if is_views_behind {
            self.answer_old_view(from, heartbeat.view);
        } else if is_heights_behind {
            self.answer_old_height(from, certified.next());
        }
    }
}
