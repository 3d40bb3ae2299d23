//! Attests results (R17), and counts attestations, which are the second vote (R7).
//!
//! ```text
//!   result ─▶ sign ─▶ persist the record ─▶ send, count ─ q equal attestations ─▶ decided, certified
//! ```
//!
//! A validator attests the result of every decided block, also during catch-up, unless it knows a certificate
//! at or above that height. A validator also attests an early result, unless it has timed out the block's view
//! or a later one. Another block of that height may be decided instead, so the core counts and compares
//! attestations by view.
//!
//! # Limits
//!
//! The core signs and collects attestations for [`HEIGHTS_AHEAD`] heights above the newest certificate, and
//! keeps [`VIEWS_PER_HEIGHT`] views for each author and height, and the view of the local result. Each
//! author resends its lowest and its newest uncertified attestation.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, Decision, DecisionCertificate, Evidence, Pair, QuorumSignatures,
};
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{Height, ValidatorIndex, View};

use super::Core;
use crate::effect::{Alarm, Effect, Halt, Outbound};
use crate::input::Peer;
use crate::invariants::{equivocates, may_attest};

/// The collection window in heights. Twice 2K covers every validator within the ordering bound of R14.
const HEIGHTS_AHEAD: u64 = 128;
/// The 4 newest views of an author and height are kept. An honest author has one, or two after a view change.
const VIEWS_PER_HEIGHT: usize = 4;

/// The uncertified local results, and the attestations of the heights above the newest certificate.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Attestations {
    /// The results that no certificate covers, each with its statement. The highest one may be early.
    results: BTreeMap<Height, (Decision, AttestationStatement)>,
    /// The attestations that this node has sent.
    own: BTreeMap<View, Attestation>,
    collected: BTreeMap<(View, ValidatorIndex), Attestation>,
    /// The newest view with q equal attestations.
    attested: View,
    /// The newest height at which more than f validators attested a different result.
    pub(super) contradicted: Height,
}

impl Attestations {
    pub(super) fn new(results: Vec<Decision>) -> Self {
        let mut attestations = Self::default();
        results.into_iter().for_each(|decision| attestations.insert_result(decision));
        attestations
    }

    /// Whether an attestation of this node has no certificate yet.
    pub(super) fn awaits_certificate(&self) -> bool {
        !self.own.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.collected.len().saturating_add(self.results.len()).saturating_add(self.own.len())
    }

    pub(super) fn result(&self, height: Height) -> Option<&Decision> {
        self.results.get(&height).map(|(decision, _)| decision)
    }

    fn insert_result(&mut self, decision: Decision) {
        let statement = AttestationStatement::of(&decision);
        self.results.insert(decision.height, (decision, statement));
    }

    pub(super) fn drop_result(&mut self, height: Height) {
        self.results.remove(&height);
    }

    /// Drops all entries that a certificate of `height` covers.
    pub(super) fn drop_up_to(&mut self, height: Height) {
        self.results.retain(|at, _| *at > height);
        self.own.retain(|_, own| own.statement.height > height);
        self.collected.retain(|_, signed| signed.statement.height > height);
    }

    /// Returns the local result of the block that `statement` is about. The view identifies the block.
    fn result_for(&self, statement: &AttestationStatement) -> Option<&(Decision, AttestationStatement)> {
        self.results.get(&statement.height).filter(|(_, own)| own.view == statement.view)
    }

    fn of_view(&self, view: View) -> impl Iterator<Item = &Attestation> {
        let first = ValidatorIndex::default();
        self.collected.range((view, first)..(view.next(), first)).map(|(_, signed)| signed)
    }

    fn equal_to<'a>(&'a self, statement: &'a AttestationStatement) -> impl Iterator<Item = &'a Attestation> {
        self.of_view(statement.view).filter(move |signed| signed.statement == *statement)
    }

    /// Returns the statement of this view that `quorum` validators have attested.
    pub(super) fn quorum(&self, view: View, quorum: usize) -> Option<&AttestationStatement> {
        // The last `quorum` − 1 authors alone are no quorum, so only the earlier authors are candidates.
        let candidates = self.of_view(view).count().checked_sub(quorum)?.saturating_add(1);
        let mut statements = self.of_view(view).take(candidates).map(|signed| &signed.statement);
        statements.find(|statement| self.equal_to(statement).count() >= quorum)
    }

    fn certificate(&self, statement: &AttestationStatement, quorum: usize) -> Option<DecisionCertificate> {
        let signed = self.equal_to(statement).take(quorum).map(|one| (one.author, one.signature.clone()));
        let attestations = QuorumSignatures::new(signed.collect())?;
        let AttestationStatement { epoch, view, height, decision, .. } = *statement;
        Some(DecisionCertificate { epoch, view, height, decision, attestations })
    }

    /// Inserts an attestation, and drops the author's oldest view of that height beyond the limit. The view of
    /// the local result stays, because the last block of an epoch can get no other certificate.
    fn insert(&mut self, attestation: Attestation) {
        let author = attestation.author;
        let height = attestation.statement.height;
        self.collected.insert((attestation.statement.view, author), attestation);
        let same = |signed: &Attestation| {
            signed.author == author
                && signed.statement.height == height
                && self.result_for(&signed.statement).is_none()
        };
        let excess = self.collected.iter().rev().filter(|(_, signed)| same(signed)).nth(VIEWS_PER_HEIGHT);
        if let Some((&slot, _)) = excess {
            self.collected.remove(&slot);
        }
    }
}

impl Core {
    /// Keeps a new result for `try_attest`, and compares it with the attestations that arrived before it.
    pub(super) fn add_result(&mut self, decision: Decision) {
        let height = decision.height;
        self.attestations.insert_result(decision);
        self.compare_result(height);
    }

    fn window_end(&self) -> Height {
        Height::new(self.ledger.certified().get().saturating_add(HEIGHTS_AHEAD))
    }

    /// R17: requests the attestation of each uncertified result that the record permits.
    pub(super) fn try_attest(&mut self) {
        if self.me.is_none() || (planted(Fault::AttestOnlyLive) && self.fetch.is_behind()) {
            return;
        }
        let uncovered = self.attestations.results.range(self.certificates.known().next()..);
        let statements = uncovered.map(|(_, (_, statement))| statement);
        let within_window = statements.take_while(|statement| statement.height <= self.window_end());
        let due: Vec<_> = within_window.filter(|statement| self.is_due(statement)).cloned().collect();
        for statement in due {
            // R17: another build or a damaged state must not make an honest validator equivocate.
            if let Some(last) = &self.safety.record().last_attestation
                && last.statement.view == statement.view
                && last.statement != statement
            {
                let attested = last.statement.decision;
                return self.halt(Halt::ResultChanged {
                    height: statement.height,
                    own: statement.decision,
                    attested,
                });
            }
            let sign = self.safety.attest(statement);
            self.push(sign);
        }
    }

    fn is_due(&self, statement: &AttestationStatement) -> bool {
        let own = self.attestations.own.get(&statement.view);
        if own.is_some_and(|own| own.statement == *statement) || self.safety.is_attesting(statement) {
            return false;
        }
        // R17
        let decided = statement.height <= self.ledger.applied();
        (decided || self.may_sign()) && may_attest(self.safety.record(), statement, decided)
    }

    /// Broadcasts and counts this node's persisted attestation.
    pub(super) fn release_attestation(&mut self, attestation: Attestation) {
        self.broadcast(Outbound::Attestation(attestation.clone()));
        if attestation.statement.height > self.ledger.certified() {
            self.attestations.own.insert(attestation.statement.view, attestation.clone());
            self.resend_later();
            self.collect(attestation);
        }
    }

    /// Resends the lowest and the newest attestation that can still be certified, and returns whether there
    /// was any.
    ///
    /// Every peer has reached the lowest height or has a certificate above it. The newest attestation
    /// reflects the progress of the cluster.
    pub(super) fn resend_attestations(&mut self) -> bool {
        let is_live = |own: &&Attestation| {
            own.statement.height > self.ledger.applied()
                || self.attestations.result_for(&own.statement).is_some()
        };
        let mut live = self.attestations.own.values().filter(is_live).cloned();
        let ends = [live.next(), live.next_back()];
        let any = ends.iter().any(Option::is_some);
        for attestation in ends.into_iter().flatten() {
            self.release_attestation(attestation);
        }
        any
    }

    /// Handles a peer's attestation.
    pub(super) fn on_attestation(&mut self, from: Peer, attestation: Attestation) {
        let statement = &attestation.statement;
        if self.handle_other_epoch(statement.epoch, from) {
            return;
        }
        self.check_own_attestation(&attestation);
        let is_new = self.tally.attestation(&attestation);
        if statement.height <= self.ledger.certified() {
            // R16: one late attestation is normal, but a repetition shows that the author lacks the certificate.
            if !is_new {
                self.answer_old_height(from, statement.height);
            }
            return;
        }
        // R16: the sender has a QC that this node lacks, or has decided blocks that this node has not.
        if statement.view > self.safety.record().high_qc.view
            || statement.height.get() > self.tree.root().height.get().saturating_add(2)
        {
            self.request_catch_up(from);
        }
        self.collect(attestation);
    }

    fn collect(&mut self, attestation: Attestation) {
        let statement = attestation.statement.clone();
        match self.attestations.collected.get(&(statement.view, attestation.author)) {
            None if statement.height <= self.window_end() => self.attestations.insert(attestation),
            // R11
            Some(first) if equivocates(first, &attestation) => {
                let pair = Pair::new(first.clone(), attestation);
                return self.report_equivocation(Evidence::Attestations(pair));
            }
            _ => return,
        }
        self.compare_result(statement.height);
        self.count_attestations(&statement);
    }

    /// Raises an alarm if more than f validators contradict the local result. At least one of these
    /// validators is honest, so the operator is warned before a quorum forms.
    fn compare_result(&mut self, height: Height) {
        let Some((_, own)) = self.attestations.results.get(&height) else { return };
        let conflicting = self.attestations.of_view(own.view).filter(|signed| signed.statement != *own);
        if conflicting.count() > self.committee.set.f() && self.attestations.contradicted < height {
            self.attestations.contradicted = height;
            self.push(Effect::Alarm(Alarm::Contradicted(height)));
        }
    }

    /// Acts on q attestations of `statement`. If the block is applied, the core builds the certificate, or
    /// halts because its result differs. Otherwise `decide_attested` decides the block first.
    pub(super) fn count_attestations(&mut self, statement: &AttestationStatement) {
        let quorum = self.committee.quorum();
        if self.attestations.equal_to(statement).count() < quorum {
            return;
        }
        self.attestations.attested = self.attestations.attested.max(statement.view);
        let height = statement.height;
        let applied = self.attestations.result_for(statement).filter(|_| height <= self.ledger.applied());
        let Some((decision, own)) = applied else { return };
        if own != statement {
            return self.halt(Halt::Diverged { height, own: own.decision, certified: statement.decision });
        }
        if let Some(certificate) = self.attestations.certificate(statement, quorum) {
            self.adopt_certificate(Arc::new((decision.clone(), certificate)));
        }
    }

    /// R7: decides the block that q validators have attested. An honest validator attests only a block with a
    /// QC, and a view has at most one such block.
    pub(super) fn decide_attested(&mut self) {
        // R7
        let view = self.attestations.attested;
        if view > self.tree.root().view
            && let Some(block) = self.tree.certified_in(view)
        {
            self.decide(block);
        }
    }
}
