//! Timer-driven work: the short view timer (R13), due times, resends and heartbeats.
//!
//! Heartbeats are advisory. A heartbeat can trigger catch-up, and shows the state of a [link](super::links).

use core::time::Duration;

use cybermesh_proto::DecisionHash;
use cybermesh_proto::consensus::{Heartbeat, HeartbeatStatement};
use cybermesh_proto::hash::Digest;
use cybermesh_proto::planted::{Fault, planted};

use super::Core;
use crate::config::micros;
use crate::effect::{Effect, ToSign};
use crate::input::{Peer, Timer};
use crate::pacemaker::BlockDemand;
use crate::rotation;

impl Core {
    /// R13: runs the short view timer while work is pending.
    pub(super) fn arm_busy_timer(&mut self) {
        if planted(Fault::NoIdleTimer) && !self.has_payload {
            return;
        }
        let demand = self.demand();
        let timer = self.pacemaker.demand(&self.config, self.pace.view_timeout(&self.config), demand);
        self.out.extend(timer);
    }

    /// R13: returns the demand for a new block, if there is any.
    pub(super) fn demand(&self) -> Option<BlockDemand> {
        // R13: demand comes from (a) undecided payload, (b) new payload, (c) an overdue time, (d) a silent
        // leader, (e) a recovering peer.
        let payload = self.payload_is_undecided() || self.has_orderable_payload();
        if payload || self.is_overdue() || self.waits_for_silent_leader() {
            return Some(BlockDemand::Shared);
        }
        self.peer_is_recovering().then_some(BlockDemand::Local)
    }

    /// R13: returns whether items of this node wait while the leader's heartbeats have stopped. A dead leader's views
    /// must then be shorter than idle views.
    ///
    /// Safety does not depend on timers. Liveness holds, because the short timer grows with each view without
    /// a decision, up to the same cap as the idle timer. Heartbeats go directly to each validator, so only
    /// the leader or the network can make a leader silent. An outage of three seconds can cost a leader one view.
    fn waits_for_silent_leader(&self) -> bool {
        if !self.unsettled {
            return false;
        }
        let tip = self.safety.record().high_qc.block;
        let Some(left_out) = self.left_out_on(tip, self.view()) else { return false };
        rotation::leader(self.n(), self.view(), left_out).is_some_and(|leader| self.silent().contains(leader))
    }

    fn payload_is_undecided(&self) -> bool {
        let is_proposed = self.candidates.values().any(super::vote::Candidate::has_payload);
        self.chain_has_undecided_payload() || (is_proposed && self.epoch_end.is_none())
    }

    pub(super) fn chain_has_undecided_payload(&self) -> bool {
        let branch = self.tree.branch(self.safety.record().high_qc.block);
        self.epoch_end.is_none() && branch.is_some_and(|branch| branch.iter().any(|node| node.has_payload()))
    }

    fn has_orderable_payload(&self) -> bool {
        let tip = self.safety.record().high_qc.block;
        self.has_payload && self.tree.info(tip).is_some_and(|parent| self.payload_is_allowed(&parent))
    }

    fn is_overdue(&self) -> bool {
        let grace = micros(self.config.due_grace);
        let Some(due) = self.due else { return false };
        let is_late = due.get().saturating_add(grace) <= self.clock.get();
        self.epoch_end.is_none() && is_late && self.tree.root().time < due
    }

    /// Schedules a timer for the next due time, or for the grace period if that time has passed.
    pub(super) fn schedule_due(&mut self) {
        let Some(due) = self.due else { return };
        let now = self.clock.get();
        let ahead = due.get().saturating_sub(now);
        let wait = if ahead > 0 { ahead } else { micros(self.config.due_grace) };
        self.push(Effect::Schedule(Timer::Due, Duration::from_micros(wait)));
    }

    /// Starts the resend timer unless it is running. A timer that restarted for each attestation would never
    /// fire under load, and a lost timeout would not be resent.
    pub(super) fn resend_later(&mut self) {
        if self.resends.is_none() {
            self.resends = Some(self.ledger.certified());
            self.push(Effect::Schedule(Timer::Resend, self.config.resend));
        }
    }

    /// Resends the unacknowledged timeout and uncertified attestations.
    pub(super) fn on_resend_timer(&mut self) {
        // Attestations are resent only when certification stalls. Otherwise the attestations are merely in
        // flight.
        let stalled = self.resends.take().is_none_or(|certified| certified == self.ledger.certified());
        let timeout = self.resend_timeout();
        let attestation =
            if stalled { self.resend_attestations() } else { self.attestations.awaits_certificate() };
        if timeout || attestation {
            self.resend_later();
        }
    }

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

    /// Handles a heartbeat that another peer has delivered. That peer may be as far ahead as the author.
    pub(super) fn on_relayed_heartbeat(&mut self, from: Peer, heartbeat: &Heartbeat) {
        if !self.handle_other_epoch(heartbeat.statement.epoch, from) {
            self.on_indirect_heartbeat(heartbeat.author, &heartbeat.statement);
            self.compare_position(from, &heartbeat.statement);
        }
    }

    /// Catches up with a peer that is ahead, or helps a peer that is behind.
    fn compare_position(&mut self, from: Peer, statement: &HeartbeatStatement) {
        // Message latency explains a difference of one view.
        if statement.view > self.view().next() || statement.certified_height > self.tree.root().height {
            self.request_catch_up(from);
        } else if statement.view.next() < self.view() {
            self.answer_old_view(from, statement.view);
        } else if statement.certified_height.get() < self.ledger.certified().get().saturating_sub(2) {
            // In the steady state, a peer lags by at most two certified heights.
            self.answer_old_height(from, statement.certified_height.next());
        }
    }
}
