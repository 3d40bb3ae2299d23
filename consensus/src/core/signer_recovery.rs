//! Who may sign: nobody who might have forgotten (R15).
//!
//! ```text
//!   start ─▶ asks what others hold of its own signatures ─ q−1 answers ─▶ whole chain held? ─▶ ready
//!                 │ something the record does not cover
//!                 ▼
//!   forgot ─▶ asks q others how far the views have come ─▶ fence at m+1, on disk ─▶ whole chain held? ─▶ ready
//! ```
//!
//! **Why the fence is high enough.** Whoever signed in view w ≥ 2 of an epoch did so after q members had entered w − 1.
//! Of the q others that report, one is an honest one of those; it reports w − 1 or more. So w ≤ m + 1, and nothing at or
//! below m + 1 is signed again. A node in an epoch is in view 1 at the least, and reports that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::agree::{
    Entry, OwnStatements, OwnStatementsRequest, ProposalStatement, Qc, RecoveryReport,
    RecoveryReportStatement, RecoveryRequest, Signed, Tc, TimeoutStatement, Vote,
};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ValidatorIndex, View};

use super::Core;
use super::catch_up::Topic;
use crate::effect::{Alarm, Effect, Outbound, Recipient, ToSign};
use crate::input::Peer;
use crate::invariants::covers;
use crate::record::{Generation, RecordState};

/// 16 answers to nodes that forgot are being signed at most; more ask again.
const REPORTS_MAX: usize = 16;

/// How far this node is on its way to sign.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct SignerRecovery {
    phase: Phase,
    nonce: Fixed<32>,
    /// Something was lost: nothing is signed before the chain of the newest QC is held.
    needs_chain: bool,
    /// Reports being signed for others, with the certificates that back them, and who asked.
    reports: BTreeMap<ValidatorIndex, (Peer, UnsignedReport)>,
    /// Who was given a report since the last tick.
    reported: BTreeSet<ValidatorIndex>,
    /// The view reported to somebody who forgot, until this node is two views further.
    reported_view: Option<View>,
}

/// A report that waits for its signature.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct UnsignedReport {
    statement: RecoveryReportStatement,
    entry: Option<Entry>,
    high_qc: Arc<Qc>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase {
    /// Asks what others hold of its signatures.
    QueryingStatements(BTreeSet<ValidatorIndex>),
    /// Forgot, and asks how far the views have come.
    CollectingReports(BTreeMap<ValidatorIndex, View>),
    /// Fenced; the record that says so is being written.
    Fencing(Generation),
    /// Waits until it holds the chain of its newest QC.
    FetchingChain,
    Ready,
}

impl SignerRecovery {
    pub(super) fn new(nonce: Fixed<32>, needs_chain: bool) -> Self {
        let phase = Phase::QueryingStatements(BTreeSet::new());
        let (reports, reported) = (BTreeMap::new(), BTreeSet::new());
        Self { phase, nonce, needs_chain, reports, reported, reported_view: None }
    }
}

impl Core {
    /// Whether this node may sign a proposal, a vote or a timeout.
    pub(super) fn may_sign(&self) -> bool {
        let same_epoch = self.safety.record().epoch == self.epoch();
        self.me.is_some() && same_epoch && self.recovery.phase == Phase::Ready
    }

    /// Whether a view timer matters to somebody who waits for this node's views to pass.
    pub(super) fn peer_is_recovering(&self) -> bool {
        self.recovery.reported_view.is_some_and(|view| self.view() < view.next().next())
    }

    /// R15: from one step to the next, as soon as it may be.
    pub(super) fn advance_recovery(&mut self) {
        // In an epoch that the record is ahead of nothing is asked or answered for it.
        let same_epoch = self.safety.record().epoch == self.epoch();
        if matches!(self.recovery.phase, Phase::Ready) || self.me.is_none() || !same_epoch {
            return;
        }
        // R15
        let lost = self.safety.record().state == RecordState::Lost;
        let quorum = self.committee.quorum();
        match &self.recovery.phase {
            Phase::QueryingStatements(_) | Phase::FetchingChain if lost => self.begin_collecting_reports(),
            Phase::QueryingStatements(answered) if answered.len() >= quorum.saturating_sub(1) => {
                self.recovery.phase = Phase::FetchingChain;
            }
            Phase::CollectingReports(reports) if reports.len() >= quorum => self.fence(),
            Phase::FetchingChain if self.safety.waiting() == 0 && self.chain_is_available() => {
                self.become_ready()
            }
            Phase::QueryingStatements(_)
            | Phase::CollectingReports(_)
            | Phase::Fencing(_)
            | Phase::FetchingChain
            | Phase::Ready => {}
        }
    }

    /// R15: nothing is signed or reported any more; the way back begins with a question.
    pub(super) fn restart_recovery(&mut self) {
        self.recovery.needs_chain = true;
        self.recovery.reports.clear();
        self.begin_collecting_reports();
    }

    fn become_ready(&mut self) {
        self.recovery.phase = Phase::Ready;
        if core::mem::take(&mut self.recovery.needs_chain) {
            self.push(Effect::Recovered);
        }
        let record = self.safety.record().clone();
        // R5: own statements count here too: else all nodes, started at once, would be one short for ever.
        if let Some(vote) = record.last_vote.filter(|vote| vote.statement.epoch == self.epoch()) {
            self.count_vote(vote);
        }
        self.resend_proposal();
        if let Some(timeout) = self.stored_timeout() {
            self.release_timeout(timeout);
        }
    }

    /// A node that lost something votes again once it holds what a vote of its own may have rested on.
    fn chain_is_available(&self) -> bool {
        let record = self.safety.record();
        if !self.recovery.needs_chain {
            return true;
        }
        let Some(branch) = self.tree.branch(record.high_qc.block) else {
            return record.high_qc.height <= self.tree.root().height;
        };
        let voted = record.last_vote.as_ref().map(|vote| &vote.statement);
        let vote_available = voted.is_none_or(|voted| {
            voted.view <= record.high_qc.view
                || self.tree.get(voted.block).is_some_and(|node| node.is_available())
        });
        vote_available && branch.iter().all(|node| node.is_available())
    }

    /// Asks again, in another epoch or because nobody has answered.
    pub(super) fn begin_recovery_check(&mut self) {
        if self.me.is_none() {
            return;
        }
        self.recovery.reports.clear();
        self.recovery.reported_view = None;
        match (&self.recovery.phase, self.safety.record().state) {
            (Phase::Ready, RecordState::Intact) => {}
            (_, RecordState::Lost) => self.begin_collecting_reports(),
            (_, RecordState::Intact | RecordState::Fenced) => {
                self.recovery.phase = Phase::QueryingStatements(BTreeSet::new());
                self.request_own_statements();
            }
        }
    }

    fn request_own_statements(&mut self) {
        let Some(asker) = self.me else { return };
        let request = OwnStatementsRequest { chain: self.committee.chain, epoch: self.epoch(), asker };
        self.push(Effect::Send(Recipient::All, Outbound::OwnStatementsRequest(request)));
        self.schedule_retry();
    }

    /// R15: asks with a fresh nonce, so that no older report answers.
    fn begin_collecting_reports(&mut self) {
        let nonce = sha256(&[b"next", &self.recovery.nonce.0]);
        self.recovery.nonce = Fixed(*nonce.as_bytes());
        self.recovery.phase = Phase::CollectingReports(BTreeMap::new());
        self.request_reports();
    }

    fn request_reports(&mut self) {
        let Some(asker) = self.me else { return };
        let (chain, epoch, nonce) = (self.committee.chain, self.epoch(), self.recovery.nonce);
        self.push(Effect::Send(
            Recipient::All,
            Outbound::RecoveryRequest(RecoveryRequest { chain, epoch, asker, nonce }),
        ));
        self.schedule_retry();
    }

    /// Whether something of the way to signing is still open.
    pub(super) fn recovery_is_pending(&self) -> bool {
        self.me.is_some() && !matches!(self.recovery.phase, Phase::Fencing(_) | Phase::Ready)
    }

    /// Asks again what has not been answered.
    pub(super) fn repeat_recovery_requests(&mut self) {
        match self.recovery.phase {
            Phase::QueryingStatements(_) => self.request_own_statements(),
            Phase::CollectingReports(_) => self.request_reports(),
            Phase::FetchingChain | Phase::Fencing(_) | Phase::Ready => {}
        }
    }

    /// Others may ask for a report again.
    pub(super) fn reset_report_limit(&mut self) {
        self.recovery.reported.clear();
    }

    /// Another node starts: what this one holds of its signatures, at once and from memory.
    pub(super) fn on_own_statements_request(&mut self, from: Peer, request: &OwnStatementsRequest) {
        let progress = (self.epoch(), self.view(), self.ledger.certified());
        if request.chain != self.committee.chain
            || self.handle_other_epoch(request.epoch, from)
            || !self.may_answer(from, Topic::OwnStatements, progress)
        {
            return;
        }
        let (proposal, vote, timeout) = self.tally.newest_of(request.asker);
        let record = self.safety.record();
        let (high_qc, high_tc) = ((*record.high_qc).clone(), record.high_tc.as_deref().cloned());
        let own = OwnStatements { proposal, vote, timeout, high_qc, high_tc };
        if record.epoch == self.epoch() {
            self.push(Effect::Send(Recipient::Peer(from), Outbound::OwnStatements(Box::new(own))));
        }
    }

    /// What a validator holds of this node's signatures.
    pub(super) fn on_own_statements(&mut self, from: Peer, by: ValidatorIndex, own: OwnStatements) {
        if self.handle_other_epoch(own.high_qc.epoch, from) || Some(by) == self.me {
            return;
        }
        own.proposal.iter().for_each(|shown| self.check_own_proposal(shown));
        own.vote.iter().for_each(|shown| self.check_own_vote(shown));
        own.timeout.iter().for_each(|shown| self.check_own_timeout(shown));
        self.adopt_qc(&own.high_qc, Some(from));
        if let Some(tc) = own.high_tc {
            self.adopt_tc(&tc, Some(from));
        }
        if let Phase::QueryingStatements(answered) = &mut self.recovery.phase {
            answered.insert(by);
        }
    }

    /// A node that forgot asks how far the views have come. Who forgot something itself gives no report.
    pub(super) fn on_recovery_request(&mut self, from: Peer, by: ValidatorIndex, request: &RecoveryRequest) {
        if request.chain != self.committee.chain || self.handle_other_epoch(request.epoch, from) {
            return;
        }
        // Nobody asks in another's name, or the answer to that other would be taken for given.
        if by != request.asker || Some(by) == self.me {
            return;
        }
        let ready = self.may_sign() && self.safety.record().state == RecordState::Intact;
        let has_capacity = self.recovery.reports.len() < REPORTS_MAX;
        let known = self.committee.set.get(request.asker).is_ok();
        if !ready || !has_capacity || !known || !self.recovery.reported.insert(request.asker) {
            return;
        }
        self.schedule_retry();
        let record = self.safety.record();
        let high_qc = record.high_qc.clone();
        let statement = RecoveryReportStatement {
            chain: request.chain,
            epoch: request.epoch,
            asker: request.asker,
            nonce: request.nonce,
            entered: self.view(),
            hqc_view: high_qc.view,
            hqc_block: high_qc.block,
        };
        let entry = if self.view() <= View::new(1) {
            None
        } else if high_qc.view.next() == self.view() {
            Some(Entry::Qc((*high_qc).clone()))
        } else {
            record.high_tc.as_deref().cloned().map(Entry::Tc)
        };
        let draft = UnsignedReport { statement: statement.clone(), entry, high_qc };
        self.recovery.reports.insert(request.asker, (from, draft));
        self.recovery.reported_view = Some(self.view());
        self.push(Effect::Sign(Box::new(ToSign::RecoveryReport(statement))));
    }

    /// A report is signed: it leaves with the certificates that back it.
    pub(super) fn report_signed(&mut self, report: Signed<RecoveryReportStatement>) {
        let asker = report.statement.asker;
        let asked = |(_, draft): &(Peer, UnsignedReport)| draft.statement == report.statement;
        if !self.recovery.reports.get(&asker).is_some_and(asked) {
            return;
        }
        let Some((peer, draft)) = self.recovery.reports.remove(&asker) else { return };
        if self.safety.record().state != RecordState::Intact {
            return;
        }
        let high_qc = (*draft.high_qc).clone();
        let report = RecoveryReport { report, entry: draft.entry, high_qc };
        self.push(Effect::Send(Recipient::Peer(peer), Outbound::RecoveryReport(Box::new(report))));
    }

    /// A report to this node.
    pub(super) fn on_recovery_report(&mut self, from: Peer, report: RecoveryReport) {
        let (statement, author) = (report.report.statement, report.report.author);
        if self.handle_other_epoch(statement.epoch, from) {
            return;
        }
        self.adopt_qc(&report.high_qc, Some(from));
        match report.entry {
            Some(Entry::Qc(qc)) => self.adopt_qc(&qc, Some(from)),
            Some(Entry::Tc(tc)) => self.adopt_tc(&tc, Some(from)),
            None => {}
        }
        let mine = Some(statement.asker) == self.me && statement.nonce == self.recovery.nonce;
        if let Phase::CollectingReports(reports) = &mut self.recovery.phase
            && mine
            && Some(author) != self.me
        {
            let highest = reports.entry(author).or_default();
            *highest = statement.entered.max(*highest);
        }
    }

    /// R15: q others have reported.
    fn fence(&mut self) {
        let Phase::CollectingReports(reports) = &self.recovery.phase else { return };
        let highest = reports.values().copied().max().unwrap_or_default();
        let reported = highest.max(self.safety.record().high_qc.view).max(self.view());
        reached(15);
        let write = self.safety.fence(reported);
        self.push(write);
        self.recovery.phase = Phase::Fencing(self.safety.record().generation);
    }

    /// R15: the record is on disk; a fence counts from here on.
    pub(super) fn fence_persisted(&mut self, generation: Generation) {
        if matches!(self.recovery.phase, Phase::Fencing(awaited) if awaited <= generation) {
            self.recovery.phase = Phase::FetchingChain;
        }
    }

    pub(super) fn check_own_proposal(&mut self, signed: &Signed<ProposalStatement>) {
        let record = self.safety.record();
        let newest = record.last_proposal.as_ref().map(|proposal| proposal.signed().statement);
        if Some(signed.author) == self.me && !covers(record, &signed.statement, newest.as_ref()) {
            self.on_unknown_own_signature();
        }
    }

    pub(super) fn check_own_vote(&mut self, signed: &Vote) {
        let record = self.safety.record();
        let newest = record.last_vote.as_ref().map(|vote| &vote.statement);
        if Some(signed.author) == self.me && !covers(record, &signed.statement, newest) {
            self.on_unknown_own_signature();
        }
    }

    pub(super) fn check_own_timeout(&mut self, signed: &Signed<TimeoutStatement>) {
        let record = self.safety.record();
        let newest = record.last_timeout.as_ref().map(|timeout| &timeout.statement);
        if Some(signed.author) == self.me && !covers(record, &signed.statement, newest) {
            self.on_unknown_own_signature();
        }
    }

    /// R15: this node's own signature inside a certificate shows what it signed, too.
    pub(super) fn check_own_vote_in_qc(&mut self, qc: &Qc) {
        if !self.me.is_some_and(|me| qc.votes.signers.contains(me)) {
            return;
        }
        let record = self.safety.record();
        let newest = record.last_vote.as_ref().map(|vote| &vote.statement);
        if !covers(record, &qc.statement(self.committee.chain), newest) {
            self.on_unknown_own_signature();
        }
    }

    pub(super) fn check_own_timeout_in_tc(&mut self, tc: &Tc) {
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
