//! View changes: timeouts (R4), timeout certificates (R5) and entering a view (R6).
//!
//! The core adopts the certificates in a message before it validates the rest. A missing batch, an
//! unknown block or a wrong leader therefore never keeps a node in a finished view.

use cybermesh_proto::consensus::{Signed, Tc, Timeout, TimeoutStatement};
use cybermesh_proto::{Epoch, View};

use super::Core;
use super::catch_up::is_retry_tick;
use super::propose::Proposing;
use crate::coverage::reached;
use crate::effect::{Outbound, Recipient};
use crate::input::Peer;
use crate::tally::Counted;

impl Core {
    /// Adopts a verified TC, received or built locally.
    pub(super) fn adopt_tc(&mut self, tc: &Tc, from: Option<Peer>) {
        if tc.epoch != self.epoch() {
            return;
        }

        self.check_own_timeout_in_tc(tc);
        // R5: the TC carries a QC that covers all its claims, and the next block must extend a QC
        // at least that new (R2).
        self.adopt_qc(&tc.high_qc, from);
        self.safety.raise_tc(tc);
        self.enter_view(tc.view.next());
    }

    /// R6: enters the view after a QC or TC.
    pub(super) fn enter_view(&mut self, view: View) {
        // R6: a certificate of an old view never takes the node back.
        let entered = self.pacemaker.enter(view);
        if !entered {
            return;
        }

        self.tally.prune(view);
        self.forget_candidates();
        self.proposing = Proposing::default();

        let oldest = View::new(view.get().saturating_sub(self.config.views_ahead));
        // Pruned blocks stay on disk, because a withheld QC may still appear for a block that this
        // node voted for.
        self.tree.prune(oldest, self.safety.record().high_qc.block);

        self.arm_view();
        self.gossip_new_view();
    }

    /// R13: starts the long timer of the current view.
    pub(super) fn arm_view(&mut self) {
        self.out.push(self.pacemaker.arm(&self.config));
    }

    /// R13: marks the current view as expired and restarts its timer.
    pub(super) fn on_view_timer(&mut self, epoch: Epoch, view: View) {
        if self.is_current(epoch, view) {
            self.pacemaker.expire();
            self.arm_view();
        }
    }

    /// R4: requests the signature of a timeout once the view has expired and this node may sign.
    pub(super) fn try_timeout(&mut self) {
        if !self.pacemaker.expired() || !self.may_sign() {
            return;
        }
        // R4: the view stays expired until it ends, but the record allows only one timeout.
        if let Some(sign) = self.safety.time_out(self.pacemaker.view()) {
            self.out.push(sign);
        }
    }

    /// Handles a peer's timeout and the certificates that it carries, and returns the
    /// acknowledgement for its author.
    pub(super) fn on_timeout(&mut self, from: Peer, message: Timeout) -> Option<Outbound> {
        let Timeout {
            timeout,
            high_qc,
            entry,
        } = message;
        if self.handle_other_epoch(timeout.statement.epoch, from) {
            return None;
        }

        self.check_own_timeout(&timeout);
        // R6: the certificates come first, because they may move this node into the timeout's view.
        self.adopt_qc(&high_qc, Some(from));
        if let Some(entry) = entry {
            self.adopt_tc(&entry, Some(from));
        }

        let view = timeout.statement.view;
        if view < self.view() {
            // R11: timeouts of the previous view are still checked for equivocation.
            if view.next() == self.view() {
                self.count_timeout(timeout);
            }
            self.answer_old_view(from, view);
            return None;
        }

        if self.is_too_far_ahead(view) {
            self.request_catch_up(from);
            return None;
        }

        let epoch = timeout.statement.epoch;
        self.count_timeout(timeout);
        // Only a counted timeout is acknowledged, so that the sender resends a dropped timeout.
        Some(Outbound::TimeoutAck(epoch, view))
    }

    /// R5: counts a timeout. This node times out too after f + 1 timeouts, and q timeouts form a
    /// TC.
    fn count_timeout(&mut self, timeout: Signed<TimeoutStatement>) {
        let view = timeout.statement.view;
        match self.tally.timeout(timeout) {
            Counted::New => {}
            Counted::Known => return,
            Counted::Equivocation(evidence) => return self.report_equivocation(*evidence),
        }

        // R5: more than f timeouts include one of an honest validator, so liars alone cannot end
        // a view.
        if view == self.view() && self.tally.timeout_count(view) > self.committee.set.f() {
            self.pacemaker.expire();
        }

        let high_qc = self.safety.record().high_qc.clone();
        if let Some(tc) = self.tally.tc(view, &high_qc, &self.committee) {
            reached(5);
            self.adopt_tc(&tc, None);
        }
    }

    /// Broadcasts and counts this node's persisted timeout.
    pub(super) fn release_timeout(&mut self, timeout: Signed<TimeoutStatement>) {
        // The view ended during the write, so no peer needs the timeout.
        if timeout.statement.view < self.view() {
            return;
        }
        if let Some(message) = self.timeout_message(&timeout) {
            self.broadcast(message);
        }
        self.count_timeout(timeout);
        self.resend_later();
    }

    /// R4: resends the timeout of this view to each validator that has not acknowledged it. Returns
    /// whether such a timeout exists.
    pub(super) fn resend_timeout(&mut self) -> bool {
        let Some(timeout) = self.stored_timeout() else {
            return false;
        };
        if !self.may_sign() {
            return false;
        }

        let Some(message) = self.timeout_message(&timeout) else {
            return true;
        };
        // R4: while f validators are down, a TC may need the timeout of every other one.
        for member in self.others() {
            if !self.pacemaker.has_acknowledged(member) {
                self.send(Recipient::Validator(member), message.clone());
            }
        }

        // No acknowledgement comes back across a missing link, and gossip multiplies each copy, so
        // these resends slow down.
        if self.needs_gossip() {
            let resends = self.pacemaker.count_gossip();
            if is_retry_tick(resends) {
                self.gossip(message);
            }
        }
        true
    }

    /// The timeout of this view, if it was signed and is on disk.
    pub(super) fn stored_timeout(&self) -> Option<Signed<TimeoutStatement>> {
        let stored = self.safety.timeout_on_disk()?;
        if self.is_current(stored.statement.epoch, stored.statement.view) {
            Some(stored.clone())
        } else {
            None
        }
    }

    /// R4: returns a timeout with the newest QC, and with the previous view's TC if that QC is
    /// older.
    fn timeout_message(&self, timeout: &Signed<TimeoutStatement>) -> Option<Outbound> {
        let record = self.safety.record();
        let view = timeout.statement.view;

        // Peers refuse a timeout that does not prove that its view has begun.
        let qc_proves_view = record.high_qc.view.next() >= view;
        let entry = if qc_proves_view {
            None
        } else {
            Some(record.tc_before(view)?.clone())
        };

        let high_qc = (*record.high_qc).clone();
        Some(Outbound::Timeout(Box::new(Timeout {
            timeout: timeout.clone(),
            high_qc,
            entry,
        })))
    }

    /// Returns whether a view is beyond the window for which statements are kept.
    pub(super) fn is_too_far_ahead(&self, view: View) -> bool {
        view.get() > self.view().get().saturating_add(self.config.views_ahead)
    }
}
