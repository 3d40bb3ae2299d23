//! Signer recovery (R15): keeps a validator that lost its safety record from equivocating.
//!
//! ```text
//!   start ─▶ request own statements from peers ─ q−1 responses ─▶ chain available ─▶ ready
//!                 │ a statement that the record does not cover
//!                 ▼
//!   record lost ─▶ collect q reports, highest view m ─▶ persist fence at m+1 ─▶ chain available ─▶ ready
//! ```
//!
//! The core also checks [its own signatures](super::own_signatures) in incoming messages and
//! certificates. If the record does not cover one, the node persists that its record is lost, and
//! counts as one of the f faulty validators.
//!
//! # Why the fence is high enough
//!
//! A validator signs in view w ≥ 2 of an epoch only after q validators have entered w − 1. That
//! quorum and the q reporters share an honest validator, which reports w − 1 or more. So w ≤ m + 1,
//! and the node never again signs at or below m + 1, except to attest a decided block. View 1 is
//! covered too, because every node in an epoch reports at least view 1.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, EntryCertificate, OwnStatements, OwnStatementsRequest, Qc, RecoveryReport,
    RecoveryReportStatement, RecoveryRequest, Signed,
};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ValidatorIndex, View};

use super::Core;
use super::catch_up::ResponseKind;
use crate::coverage::reached;
use crate::effect::{Alarm, Effect, Outbound, Recipient, ToSign};
use crate::input::Peer;
use crate::record::{Generation, RecordState};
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
    reports: BTreeMap<ValidatorIndex, UnsignedReport>,
    /// The validators that got a report in this tick.
    reported: BTreeSet<ValidatorIndex>,
    /// The view last reported to a recovering peer. That peer can sign again two views later.
    reported_view: Option<View>,
}

/// A report that waits for its signature.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct UnsignedReport {
    to: Peer,
    statement: RecoveryReportStatement,
    entry: Option<EntryCertificate>,
    high_qc: Arc<Qc>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase {
    /// The node requests its own statements from peers. The set lists the validators that have
    /// responded.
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
        Self {
            phase,
            nonce,
            needs_chain,
            reports: BTreeMap::new(),
            reported,
            reported_view: None,
        }
    }
}

impl Core {
    /// Whether this node may sign a proposal, a vote, a timeout or the attestation of an undecided
    /// block.
    pub(super) fn may_sign(&self) -> bool {
        let same_epoch = self.safety.record().epoch == self.epoch();
        self.me.is_some() && same_epoch && self.recovery.phase == Phase::Ready
    }

    /// Returns whether a recovering peer waits for the views to pass its fence.
    pub(super) fn peer_is_recovering(&self) -> bool {
        // The peer fences the view after the reported one, and signs again in the view after that.
        self.recovery
            .reported_view
            .is_some_and(|view| self.view() < view.next().next())
    }

    /// R15: moves to the next phase if the current phase is complete.
    pub(super) fn advance_recovery(&mut self) {
        // Recovery waits until the node has caught up with the epoch of its record.
        let same_epoch = self.safety.record().epoch == self.epoch();
        if matches!(self.recovery.phase, Phase::Ready) || self.me.is_none() || !same_epoch {
            return;
        }

        let is_lost = self.safety.record().state == RecordState::Lost;
        let quorum = self.committee.quorum();
        match &self.recovery.phase {
            Phase::QueryingStatements(_) | Phase::FetchingChain if is_lost => {
                self.begin_collecting_reports()
            }
            // R15: this node and q - 1 peers form a quorum.
            Phase::QueryingStatements(answered) if answered.len() >= quorum.saturating_sub(1) => {
                self.recovery.phase = Phase::FetchingChain;
            }
            // R15: the node has forgotten its own view, so the whole quorum must consist of peers.
            Phase::CollectingReports(reports) if reports.len() >= quorum => self.fence(),
            Phase::FetchingChain if self.safety.is_synced() && self.chain_is_available() => {
                self.become_ready();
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
        if self.recovery.needs_chain {
            self.recovery.needs_chain = false;
            self.push(Effect::Recovered);
        }

        // R5: stored statements count locally too. Otherwise nodes that restart together could stay
        // one short of a quorum.
        if let Some(vote) = &self.safety.record().last_vote
            && vote.statement.epoch == self.epoch()
        {
            self.count_vote(vote.clone());
        }

        self.resend_proposal();
        if let Some(timeout) = self.stored_timeout() {
            self.release_timeout(timeout);
        }
    }

    /// Returns whether every block on which an earlier vote may have relied is available again. The
    /// check applies only after data loss.
    fn chain_is_available(&self) -> bool {
        if !self.recovery.needs_chain {
            return true;
        }

        let record = self.safety.record();
        let Some(undecided) = self.tree.branch(record.high_qc.block) else {
            // The tree keeps no block below its root, so such a block does not count as missing.
            return record.high_qc.height <= self.tree.root().height;
        };

        // R2: a vote above the newest QC promised a block that this branch does not contain.
        if let Some(vote) = &record.last_vote
            && vote.statement.view > record.high_qc.view
            && !self
                .tree
                .get(vote.statement.block)
                .is_some_and(|node| node.is_available())
        {
            return false;
        }
        undecided.iter().all(|node| node.is_available())
    }

    /// Sends the first recovery requests, at startup or in a new epoch.
    pub(super) fn begin_recovery_check(&mut self) {
        if self.me.is_none() {
            return;
        }

        self.recovery.reports.clear();
        self.recovery.reported_view = None;

        match (&self.recovery.phase, self.safety.record().state) {
            // A node that enters a new epoch with a checked record has signed nothing in it yet.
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
        let request = OwnStatementsRequest {
            chain: self.committee.chain,
            epoch: self.epoch(),
            requester,
        };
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
        let request = RecoveryRequest {
            chain: self.committee.chain,
            epoch: self.epoch(),
            requester,
            nonce,
        };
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
        if request.chain != self.committee.chain || self.handle_other_epoch(request.epoch, from) {
            return;
        }
        if !self.may_answer(from, ResponseKind::OwnStatements, self.position()) {
            return;
        }

        // A record of a later epoch has no QC that the requester could verify.
        let record = self.safety.record();
        if record.epoch != self.epoch() {
            return;
        }

        let Newest {
            proposal,
            vote,
            timeout,
            attestation,
        } = self.tally.newest_of(request.requester);
        let statements = OwnStatements {
            proposal,
            vote,
            timeout,
            attestation: self.newest_attestation(request, attestation),
            high_qc: (*record.high_qc).clone(),
            high_tc: record.high_tc.as_deref().cloned(),
        };
        self.send(
            Recipient::Peer(from),
            Outbound::OwnStatements(Box::new(statements)),
        );
    }

    /// Returns the requester's attestation with the highest view: either the one that this node has
    /// `received` as a message, or the one in the newest certificate.
    fn newest_attestation(
        &self,
        request: &OwnStatementsRequest,
        received: Option<Attestation>,
    ) -> Option<Attestation> {
        // R15: an attestation binds like a vote, and a certificate may contain its only copy.
        let Some(certified) = self
            .certificates
            .attestation_of(request.requester, request.chain)
        else {
            return received;
        };
        if certified.statement.epoch != request.epoch {
            return received;
        }

        match received {
            Some(received) if received.statement.view > certified.statement.view => Some(received),
            _ => Some(certified),
        }
    }

    /// Checks a peer's copies of this node's statements against the record.
    pub(super) fn on_own_statements(
        &mut self,
        from: Peer,
        sender: ValidatorIndex,
        statements: OwnStatements,
    ) {
        let OwnStatements {
            proposal,
            vote,
            timeout,
            attestation,
            high_qc,
            high_tc,
        } = statements;
        if self.handle_other_epoch(high_qc.epoch, from) || Some(sender) == self.me {
            return;
        }

        if let Some(proposal) = proposal {
            self.check_own_proposal(&proposal);
        }
        if let Some(vote) = vote {
            self.check_own_vote(&vote);
        }
        if let Some(timeout) = timeout {
            self.check_own_timeout(&timeout);
        }
        if let Some(attestation) = attestation {
            self.check_own_attestation(&attestation);
        }

        self.adopt_qc(&high_qc, Some(from));
        if let Some(tc) = high_tc {
            self.adopt_tc(&tc, Some(from));
        }

        // If a check above has failed, the node has left this phase and collects reports.
        if let Phase::QueryingStatements(answered) = &mut self.recovery.phase {
            answered.insert(sender);
        }
    }

    /// Reports the current view to a recovering validator. Only a node with an intact record
    /// reports.
    pub(super) fn on_recovery_request(
        &mut self,
        from: Peer,
        sender: ValidatorIndex,
        request: &RecoveryRequest,
    ) {
        if request.chain != self.committee.chain || self.handle_other_epoch(request.epoch, from) {
            return;
        }

        // A request in another validator's name would use up that validator's report for this tick.
        if sender != request.requester || Some(sender) == self.me {
            return;
        }

        // R15: the requester's fence relies on this node's view. A node whose record is unchecked,
        // lost or fenced may have forgotten a view that it had entered.
        let knows_its_view = self.may_sign() && self.safety.record().state == RecordState::Intact;
        let has_capacity = self.recovery.reports.len() < REPORTS_MAX;
        let is_validator = self.committee.set.get(request.requester).is_ok();
        if !knows_its_view || !has_capacity || !is_validator {
            return;
        }

        // Each report costs a signature, so a validator gets one report per tick.
        let is_first_in_tick = self.recovery.reported.insert(request.requester);
        if !is_first_in_tick {
            return;
        }
        self.schedule_retry();

        let high_qc = self.safety.record().high_qc.clone();
        let statement = RecoveryReportStatement {
            chain: request.chain,
            epoch: request.epoch,
            requester: request.requester,
            nonce: request.nonce,
            entered: self.view(),
            hqc_view: high_qc.view,
            hqc_block: high_qc.block,
        };

        let entry = self.entry_certificate();
        let unsigned = UnsignedReport {
            to: from,
            statement: statement.clone(),
            entry,
            high_qc,
        };
        self.recovery.reports.insert(request.requester, unsigned);
        self.recovery.reported_view = Some(self.view());
        self.push(Effect::Sign(Box::new(ToSign::RecoveryReport(statement))));
    }

    /// Returns the certificate that proves that the current view has begun. Without this proof, a
    /// liar could report any view, and so fence the requester for ever.
    fn entry_certificate(&self) -> Option<EntryCertificate> {
        // View 1 begins with the epoch.
        if self.view() <= View::new(1) {
            return None;
        }

        let record = self.safety.record();
        if record.high_qc.view.next() == self.view() {
            return Some(EntryCertificate::Qc((*record.high_qc).clone()));
        }
        record.high_tc.as_deref().cloned().map(EntryCertificate::Tc)
    }

    /// Sends a signed report with the certificates that justify it.
    pub(super) fn report_signed(&mut self, report: Signed<RecoveryReportStatement>) {
        // While the signer worked, a newer request may have replaced this report.
        let Entry::Occupied(waiting) = self.recovery.reports.entry(report.statement.requester)
        else {
            return;
        };
        if waiting.get().statement != report.statement {
            return;
        }
        let UnsignedReport {
            to, entry, high_qc, ..
        } = waiting.remove();

        if self.safety.record().state != RecordState::Intact {
            return;
        }
        let report = RecoveryReport {
            report,
            entry,
            high_qc: (*high_qc).clone(),
        };
        self.send(
            Recipient::Peer(to),
            Outbound::RecoveryReport(Box::new(report)),
        );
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

        // R15: the nonce shows that the report is fresh. An old report could name too low a view.
        let answers_open_request =
            Some(statement.requester) == self.me && statement.nonce == self.recovery.nonce;
        if let Phase::CollectingReports(reports) = &mut self.recovery.phase
            && answers_open_request
            && Some(author) != self.me
        {
            let highest = reports.entry(author).or_default();
            *highest = statement.entered.max(*highest);
        }
    }

    /// R15: sets the fence after q peers have reported.
    fn fence(&mut self) {
        let Phase::CollectingReports(reports) = &self.recovery.phase else {
            return;
        };
        let highest = reports.values().copied().max().unwrap_or_default();
        let reported = highest
            .max(self.safety.record().high_qc.view)
            .max(self.view());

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

    /// R15: marks the record as lost, because it does not cover a statement signed with this node's
    /// key.
    pub(super) fn on_unknown_own_signature(&mut self) {
        if self.safety.record().state == RecordState::Lost {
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
