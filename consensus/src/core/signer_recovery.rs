//! Signer recovery (R15): keeps a validator that lost its safety record from equivocating.
//!
//! ```text
//!   start ─▶ request own statements from peers ─ q−1 responses ─▶ chain available ─▶ ready
//!                 │ a statement that the record does not cover
//!                 ▼
//!   record lost ─▶ collect q reports, highest view m ─▶ persist fence at m+1 ─▶ chain available ─▶ ready
//! ```
//!
//! The core also checks its own signatures in incoming messages and certificates, because a certificate may
//! contain the only remaining copy. A signature that the record does not cover means that the record is
//! stale, or that another process uses the same key. The node then persists that its record is lost, and
//! counts as one of the f faulty validators.
//!
//! # Why the fence is high enough
//!
//! A validator signs in view w ≥ 2 of an epoch only after q validators have entered w − 1. That quorum and
//! the q reporters share an honest validator, which reports w − 1 or more. So w ≤ m + 1, and the node never
//! again signs at or below m + 1, except to attest a decided block. View 1 is covered too, because every node
//! in an epoch reports at least view 1.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, DecisionCertificate, EntryCertificate, OwnStatements,
    OwnStatementsRequest, ProposalStatement, Qc, RecoveryReport, RecoveryReportStatement, RecoveryRequest,
    Signed, Slotted, Tc, TimeoutStatement, Vote,
};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ValidatorIndex, View};

use super::Core;
use super::catch_up::ResponseKind;
use crate::effect::{Alarm, Effect, Outbound, Recipient, ToSign};
use crate::input::Peer;
use crate::invariants::covers;
use crate::record::{Generation, RecordState, SafetyRecord};
use crate::tally::Newest;

/// The maximum number of recovery reports that wait for the signer. Further requesters must retry.
const REPORTS_MAX: usize = 16;

/// The state of this node's recovery, and of the reports that it gives to peers.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct SignerRecovery {
    phase: Phase,
    nonce: Fixed<32>,
    /// Data was lost, so the node must not sign until the chain of its newest QC is available.
    needs_chain: bool,
    /// The reports that wait for the signer, by requester.
    reports: BTreeMap<ValidatorIndex, (Peer, UnsignedReport)>,
    /// The validators that got a report in this tick.
    reported: BTreeSet<ValidatorIndex>,
    /// The view last reported to a recovering peer. That peer can sign again two views later.
    reported_view: Option<View>,
}

/// A report that waits for its signature.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct UnsignedReport {
    statement: RecoveryReportStatement,
    entry: Option<EntryCertificate>,
    high_qc: Arc<Qc>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase {
    /// The node requests its own statements from peers. The set lists the validators that have responded.
    QueryingStatements(BTreeSet<ValidatorIndex>),
    /// The record is lost, and the node collects the current view of each peer.
    CollectingReports(BTreeMap<ValidatorIndex, View>),
    /// The record with the fence is being written.
    Fencing(Generation),
    /// The node waits until the chain of its newest QC is available.
    FetchingChain,
    Ready,
}

impl SignerRecovery {
    pub(super) fn new(nonce: Fixed<32>, needs_chain: bool) -> Self {
        let phase = Phase::QueryingStatements(BTreeSet::new());
        let reported = BTreeSet::new();
        Self { phase, nonce, needs_chain, reports: BTreeMap::new(), reported, reported_view: None }
    }
}

impl Core {
    /// Whether this node may sign a proposal, a vote, a timeout or the attestation of an undecided block.
    pub(super) fn may_sign(&self) -> bool {
        let same_epoch = self.safety.record().epoch == self.epoch();
        self.me.is_some() && same_epoch && self.recovery.phase == Phase::Ready
    }

    /// Returns whether a recovering peer waits for the views to pass its fence.
    pub(super) fn peer_is_recovering(&self) -> bool {
        self.recovery.reported_view.is_some_and(|view| self.view() < view.next().next())
    }

    /// R15: moves to the next phase if the current phase is complete.
    pub(super) fn advance_recovery(&mut self) {
        // Recovery waits until the node has caught up with the epoch of its record.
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
            Phase::FetchingChain if self.safety.is_synced() && self.chain_is_available() => {
                self.become_ready()
            }
            Phase::QueryingStatements(_)
            | Phase::CollectingReports(_)
            | Phase::Fencing(_)
            | Phase::FetchingChain
            | Phase::Ready => {}
        }
    }

    fn become_ready(&mut self) {
        self.recovery.phase = Phase::Ready;
        if core::mem::take(&mut self.recovery.needs_chain) {
            self.push(Effect::Recovered);
        }

        let record = self.safety.record().clone();
        // R5: stored statements count locally too. Otherwise nodes that restart together could stay one short
        // of a quorum.
        if let Some(vote) = record.last_vote.filter(|vote| vote.statement.epoch == self.epoch()) {
            self.count_vote(vote);
        }

        self.resend_proposal();
        if let Some(timeout) = self.stored_timeout() {
            self.release_timeout(timeout);
        }
    }

    /// Returns whether every block on which an earlier vote may have relied is available again. The check
    /// applies only after data loss.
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

    /// Sends the first recovery requests, at startup or in a new epoch.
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
        let Some(requester) = self.me else { return };
        let request = OwnStatementsRequest { chain: self.committee.chain, epoch: self.epoch(), requester };
        self.send(Recipient::All, Outbound::OwnStatementsRequest(request));
        self.schedule_retry();
    }

    /// R15: requests reports with a fresh nonce, so that old reports cannot be replayed.
    fn begin_collecting_reports(&mut self) {
        let nonce = sha256(&[b"next", &self.recovery.nonce.0]);
        self.recovery.nonce = Fixed(*nonce.as_bytes());
        self.recovery.phase = Phase::CollectingReports(BTreeMap::new());
        self.request_reports();
    }

    fn request_reports(&mut self) {
        let Some(requester) = self.me else { return };
        let nonce = self.recovery.nonce;
        let request = RecoveryRequest { chain: self.committee.chain, epoch: self.epoch(), requester, nonce };
        self.send(Recipient::All, Outbound::RecoveryRequest(request));
        self.schedule_retry();
    }

    /// Returns whether recovery still waits for peers or blocks.
    pub(super) fn recovery_is_pending(&self) -> bool {
        self.me.is_some() && !matches!(self.recovery.phase, Phase::Fencing(_) | Phase::Ready)
    }

    /// Repeats the request of the current phase.
    pub(super) fn repeat_recovery_requests(&mut self) {
        match self.recovery.phase {
            Phase::QueryingStatements(_) => self.request_own_statements(),
            Phase::CollectingReports(_) => self.request_reports(),
            Phase::FetchingChain | Phase::Fencing(_) | Phase::Ready => {}
        }
    }

    /// Allows each validator to request another report.
    pub(super) fn reset_report_limit(&mut self) {
        self.recovery.reported.clear();
    }

    /// Sends a starting validator its newest statements from the tally, without disk access.
    pub(super) fn on_own_statements_request(&mut self, from: Peer, request: &OwnStatementsRequest) {
        let position = self.position();
        if request.chain != self.committee.chain
            || self.handle_other_epoch(request.epoch, from)
            || !self.may_answer(from, ResponseKind::OwnStatements, position)
        {
            return;
        }

        let Newest { proposal, vote, timeout, attestation } = self.tally.newest_of(request.requester);
        let certified = self.certificates.attestation_of(request.requester, request.chain);
        let attestations =
            attestation.into_iter().chain(certified.filter(|own| own.statement.epoch == request.epoch));
        // R15: an attestation binds like a vote.
        let attestation = attestations.max_by_key(|own| own.statement.view);
        let record = self.safety.record();
        let high_qc = (*record.high_qc).clone();
        let high_tc = record.high_tc.as_deref().cloned();
        let own = OwnStatements { proposal, vote, timeout, attestation, high_qc, high_tc };
        if record.epoch == self.epoch() {
            self.send(Recipient::Peer(from), Outbound::OwnStatements(Box::new(own)));
        }
    }

    /// Checks a peer's copies of this node's statements against the record.
    pub(super) fn on_own_statements(&mut self, from: Peer, by: ValidatorIndex, own: OwnStatements) {
        if self.handle_other_epoch(own.high_qc.epoch, from) || Some(by) == self.me {
            return;
        }

        own.proposal.iter().for_each(|shown| self.check_own_proposal(shown));
        own.vote.iter().for_each(|shown| self.check_own_vote(shown));
        own.timeout.iter().for_each(|shown| self.check_own_timeout(shown));
        own.attestation.iter().for_each(|shown| self.check_own_attestation(shown));
        self.adopt_qc(&own.high_qc, Some(from));
        if let Some(tc) = own.high_tc {
            self.adopt_tc(&tc, Some(from));
        }

        if let Phase::QueryingStatements(answered) = &mut self.recovery.phase {
            answered.insert(by);
        }
    }

    /// Reports the current view to a recovering validator. Only a node with an intact record reports.
    pub(super) fn on_recovery_request(&mut self, from: Peer, by: ValidatorIndex, request: &RecoveryRequest) {
        if request.chain != self.committee.chain || self.handle_other_epoch(request.epoch, from) {
            return;
        }

        // A request in another validator's name would use up that validator's report for this tick.
        if by != request.requester || Some(by) == self.me {
            return;
        }

        let ready = self.may_sign() && self.safety.record().state == RecordState::Intact;
        let has_capacity = self.recovery.reports.len() < REPORTS_MAX;
        let known = self.committee.set.get(request.requester).is_ok();
        if !ready || !has_capacity || !known || !self.recovery.reported.insert(request.requester) {
            return;
        }

        self.schedule_retry();
        let record = self.safety.record();
        let high_qc = record.high_qc.clone();
        let statement = RecoveryReportStatement {
            chain: request.chain,
            epoch: request.epoch,
            requester: request.requester,
            nonce: request.nonce,
            entered: self.view(),
            hqc_view: high_qc.view,
            hqc_block: high_qc.block,
        };

        let entry = if self.view() <= View::new(1) {
            None
        } else if high_qc.view.next() == self.view() {
            Some(EntryCertificate::Qc((*high_qc).clone()))
        } else {
            record.high_tc.as_deref().cloned().map(EntryCertificate::Tc)
        };

        let draft = UnsignedReport { statement: statement.clone(), entry, high_qc };
        self.recovery.reports.insert(request.requester, (from, draft));
        self.recovery.reported_view = Some(self.view());
        self.push(Effect::Sign(Box::new(ToSign::RecoveryReport(statement))));
    }

    /// Sends a signed report with the certificates that justify it.
    pub(super) fn report_signed(&mut self, report: Signed<RecoveryReportStatement>) {
        let asker = report.statement.requester;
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
        self.send(Recipient::Peer(peer), Outbound::RecoveryReport(Box::new(report)));
    }

    /// Adopts the certificates of a report, and counts the report if it matches the open request.
    pub(super) fn on_recovery_report(&mut self, from: Peer, report: RecoveryReport) {
        let statement = report.report.statement;
        let author = report.report.author;
        if self.handle_other_epoch(statement.epoch, from) {
            return;
        }

        self.adopt_qc(&report.high_qc, Some(from));
        match report.entry {
            Some(EntryCertificate::Qc(qc)) => self.adopt_qc(&qc, Some(from)),
            Some(EntryCertificate::Tc(tc)) => self.adopt_tc(&tc, Some(from)),
            None => {}
        }

        let mine = Some(statement.requester) == self.me && statement.nonce == self.recovery.nonce;
        if let Phase::CollectingReports(reports) = &mut self.recovery.phase
            && mine
            && Some(author) != self.me
        {
            let highest = reports.entry(author).or_default();
            *highest = statement.entered.max(*highest);
        }
    }

    /// R15: sets the fence after q peers have reported.
    fn fence(&mut self) {
        let Phase::CollectingReports(reports) = &self.recovery.phase else { return };
        let highest = reports.values().copied().max().unwrap_or_default();
        let reported = highest.max(self.safety.record().high_qc.view).max(self.view());
        reached(15);
        let write = self.safety.fence(reported);
        self.push(write);
        self.recovery.phase = Phase::Fencing(self.safety.record().generation);
    }

    /// R15: continues recovery once the fence is on disk.
    pub(super) fn fence_persisted(&mut self, generation: Generation) {
        if matches!(self.recovery.phase, Phase::Fencing(awaited) if awaited <= generation) {
            self.recovery.phase = Phase::FetchingChain;
        }
    }

    pub(super) fn check_own_proposal(&mut self, signed: &Signed<ProposalStatement>) {
        if Some(signed.author) != self.me {
            return;
        }
        let record = self.safety.record();
        let newest = record.last_proposal.as_ref().map(|proposal| proposal.signed().statement);
        if !covers(record, &signed.statement, newest.as_ref()) {
            self.on_unknown_own_signature();
        }
    }

    pub(super) fn check_own_vote(&mut self, signed: &Vote) {
        if Some(signed.author) == self.me {
            self.check_covered(&signed.statement, |record| &record.last_vote);
        }
    }

    pub(super) fn check_own_timeout(&mut self, signed: &Signed<TimeoutStatement>) {
        if Some(signed.author) == self.me {
            self.check_covered(&signed.statement, |record| &record.last_timeout);
        }
    }

    pub(super) fn check_own_attestation(&mut self, signed: &Attestation) {
        if Some(signed.author) == self.me {
            self.check_attested(&signed.statement);
        }
    }

    /// R15: checks this node's signature inside a decision certificate against the record.
    pub(super) fn check_own_attestation_in(&mut self, certificate: &DecisionCertificate) {
        if self.me.is_some_and(|me| certificate.attestations.signers.contains(me)) {
            self.check_attested(&certificate.statement(self.committee.chain));
        }
    }

    /// R15: the record covers every result of its newest attested view, because the node may have corrected one.
    fn check_attested(&mut self, shown: &AttestationStatement) {
        let last = self.safety.record().last_attestation.as_ref();
        if last.is_none_or(|last| (last.statement.epoch, last.statement.view) != (shown.epoch, shown.view)) {
            self.check_covered(shown, |record| &record.last_attestation);
        }
    }

    /// R15: checks this node's signature inside a QC against the record.
    pub(super) fn check_own_vote_in_qc(&mut self, qc: &Qc) {
        if self.me.is_some_and(|me| qc.votes.signers.contains(me)) {
            self.check_covered(&qc.statement(self.committee.chain), |record| &record.last_vote);
        }
    }

    pub(super) fn check_own_timeout_in_tc(&mut self, tc: &Tc) {
        if let Some(claim) = tc.claims.iter().find(|claim| Some(claim.author) == self.me) {
            self.check_covered(&tc.statement(self.committee.chain, claim), |record| &record.last_timeout);
        }
    }

    /// Checks a statement of this node against the record. `last` selects the stored statement of that kind.
    fn check_covered<S: Slotted>(&mut self, shown: &S, last: fn(&SafetyRecord) -> &Option<Signed<S>>) {
        let record = self.safety.record();
        if !covers(record, shown, last(record).as_ref().map(|signed| &signed.statement)) {
            self.on_unknown_own_signature();
        }
    }

    /// R15: marks the record as lost, because it does not cover a statement signed with this node's key.
    fn on_unknown_own_signature(&mut self) {
        if planted(Fault::RejoinVotesAtOnce) || self.safety.record().state == RecordState::Lost {
            return;
        }
        let write = self.safety.mark_lost();
        self.push(write);
        self.push(Effect::Alarm(Alarm::SafetyRecordLost));
        // R15: the node stops signing and reporting, and requests recovery reports.
        self.recovery.needs_chain = true;
        self.recovery.reports.clear();
        self.begin_collecting_reports();
    }
}
