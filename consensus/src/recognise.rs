//! This node's own signature, shown by somebody else (R15).
//!
//! What the record covers is an echo. What it does not cover was signed and forgotten, or by somebody with the same key:
//! this node counts among the faulty from here on, and says so on disk before anything else. Signatures inside
//! certificates are looked at, too: that may be all that is left of them.

use cybermesh_proto::agree::{ProposalStatement, Qc, Signed, Tc, TimeoutStatement, Vote};
use cybermesh_proto::planted::{Fault, planted};

use crate::core::Core;
use crate::effect::{Alarm, Effect};
use crate::invariants::covers;
use crate::variables::RecordState;

impl Core {
    pub(crate) fn check_own_proposal(&mut self, signed: &Signed<ProposalStatement>) {
        let record = self.safety.record();
        let newest = record.last_proposal.as_ref().map(|proposal| proposal.signed().statement);
        if Some(signed.author) == self.me && !covers(record, &signed.statement, newest.as_ref()) {
            self.on_unknown_own_signature();
        }
    }

    pub(crate) fn check_own_vote(&mut self, signed: &Vote) {
        let record = self.safety.record();
        let newest = record.last_vote.as_ref().map(|vote| &vote.statement);
        if Some(signed.author) == self.me && !covers(record, &signed.statement, newest) {
            self.on_unknown_own_signature();
        }
    }

    pub(crate) fn check_own_timeout(&mut self, signed: &Signed<TimeoutStatement>) {
        let record = self.safety.record();
        let newest = record.last_timeout.as_ref().map(|timeout| &timeout.statement);
        if Some(signed.author) == self.me && !covers(record, &signed.statement, newest) {
            self.on_unknown_own_signature();
        }
    }

    /// R15: this node's own signature inside a certificate shows what it signed, too.
    pub(crate) fn check_own_vote_in_qc(&mut self, qc: &Qc) {
        if !self.me.is_some_and(|me| qc.votes.signers.contains(me)) {
            return;
        }
        let record = self.safety.record();
        let newest = record.last_vote.as_ref().map(|vote| &vote.statement);
        if !covers(record, &qc.statement(self.committee.chain), newest) {
            self.on_unknown_own_signature();
        }
    }

    pub(crate) fn check_own_timeout_in_tc(&mut self, tc: &Tc) {
        let Some(claim) = tc.claims.iter().find(|claim| Some(claim.author) == self.me) else { return };
        let record = self.safety.record();
        let newest = record.last_timeout.as_ref().map(|timeout| &timeout.statement);
        if !covers(record, &tc.statement(self.committee.chain, claim), newest) {
            self.on_unknown_own_signature();
        }
    }

    /// R15: there is something that the record does not cover.
    fn on_unknown_own_signature(&mut self) {
        if planted(Fault::RejoinVotesAtOnce) || self.safety.record().state == RecordState::Lost {
            return;
        }
        let write = self.safety.mark_lost();
        self.push(write);
        self.push(Effect::Alarm(Alarm::SafetyRecordLost));
        self.restart_recovery();
    }
}
