//! Attests results (R17, R18), and counts attestations, which are the second vote (R7).
//!
//! ```text
//!   result ─▶ sign ─▶ persist the record ─▶ send, count ─ q equal attestations ─▶ decided, certified
//! ```
//!
//! A validator attests the result of every decided block, also during catch-up, unless it knows a
//! certificate at or above that height. A validator also attests an early result, unless it has
//! timed out the block's view or a later one. Another block of that height may be decided instead,
//! so the core counts and compares attestations by view. An author may correct its result after a
//! bad build, so each of its results counts on its own, and a replayed old attestation displaces
//! none.
//!
//! # Limits
//!
//! The core signs and collects attestations for [`HEIGHTS_AHEAD`] heights above the newest
//! certificate, and keeps [`OTHERS_PER_HEIGHT`] attestations for each author and height, besides
//! that of the local result. Each author resends its lowest and its newest uncertified attestation.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, Decision, DecisionCertificate, IndexSet, QuorumSignatures,
};
use cybermesh_proto::wire::List;
use cybermesh_proto::{DecisionHash, Digest, Height, ValidatorIndex, View};

use super::Core;
use crate::coverage::reached;
use crate::effect::{Alarm, Effect, Halt, Outbound};
use crate::input::Peer;
use crate::invariants::may_attest;
use crate::watermark::{AttestationWatermark, WatermarkCheck};

/// The collection window in heights. Twice 2K covers every validator within the ordering bound of
/// R14.
const HEIGHTS_AHEAD: u64 = 128;
/// The 4 attestations of an author and height with the newest views are kept. An honest author has
/// one, and another after a view change or a rollback.
const OTHERS_PER_HEIGHT: usize = 4;
/// An early result lies one height above its author's decided block. An attestation more than 2
/// heights above this node's decided block thus shows that the author is at least two blocks ahead.
const CATCH_UP_HEIGHTS: u64 = 2;

/// A result that this node has computed, with the statement that attests it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct LocalResult {
    decision: Decision,
    statement: AttestationStatement,
}

/// Identifies a collected attestation. The view comes first, so that a view is one range of keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Key {
    view: View,
    author: ValidatorIndex,
    decision: DecisionHash,
}

impl Key {
    fn lowest_of(view: View) -> Self {
        Self {
            view,
            author: ValidatorIndex::default(),
            decision: DecisionHash(Digest::ZERO),
        }
    }
}

/// The uncertified local results, and the attestations of the heights above the newest certificate.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Attestations {
    /// The results that no certificate covers. The highest one may be early.
    results: BTreeMap<Height, LocalResult>,
    /// The attestations that this node has sent.
    sent: BTreeMap<View, Attestation>,
    /// The attestations of all validators, including this node.
    collected: BTreeMap<Key, Attestation>,
    /// The newest view with q equal attestations.
    attested: View,
    /// The heights of the results that more than f validators contradict.
    pub(super) contradicted: BTreeSet<Height>,
    /// The height at which the local result differs from the watermark.
    pub(super) abstains: Option<Height>,
}

impl Attestations {
    pub(super) fn new(results: Vec<Decision>) -> Self {
        let mut attestations = Self::default();
        for decision in results {
            attestations.insert_result(decision);
        }
        attestations
    }

    /// Whether an attestation of this node has no certificate yet.
    pub(super) fn awaits_certificate(&self) -> bool {
        !self.sent.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.collected
            .len()
            .saturating_add(self.results.len())
            .saturating_add(self.sent.len())
    }

    pub(super) fn result(&self, height: Height) -> Option<&Decision> {
        self.results.get(&height).map(|result| &result.decision)
    }

    fn insert_result(&mut self, decision: Decision) {
        let statement = AttestationStatement::of(&decision);
        self.results.insert(
            decision.height,
            LocalResult {
                decision,
                statement,
            },
        );
    }

    pub(super) fn drop_result(&mut self, height: Height) {
        self.results.remove(&height);
        self.contradicted.remove(&height);
    }

    /// Drops all entries that a certificate of this height covers.
    pub(super) fn drop_up_to(&mut self, certified: Height) {
        self.results.retain(|height, _| *height > certified);
        self.contradicted.retain(|height| *height > certified);
        self.sent
            .retain(|_, attestation| attestation.statement.height > certified);
        self.collected
            .retain(|_, attestation| attestation.statement.height > certified);
    }

    /// Returns the local result of the block that `statement` is about. The view identifies the
    /// block.
    fn result_for(&self, statement: &AttestationStatement) -> Option<&LocalResult> {
        self.results
            .get(&statement.height)
            .filter(|result| result.statement.view == statement.view)
    }

    /// Returns whether `statement` names the local result.
    pub(super) fn agrees(&self, statement: &AttestationStatement) -> bool {
        self.results
            .get(&statement.height)
            .is_some_and(|result| result.statement == *statement)
    }

    fn of_view(&self, view: View) -> impl Iterator<Item = &Attestation> {
        let keys = Key::lowest_of(view)..Key::lowest_of(view.next());
        self.collected
            .range(keys)
            .map(|(_, attestation)| attestation)
    }

    fn equal_to<'a>(
        &'a self,
        statement: &'a AttestationStatement,
    ) -> impl Iterator<Item = &'a Attestation> {
        self.of_view(statement.view)
            .filter(move |signed| signed.statement == *statement)
    }

    /// Returns the statement of this view that `quorum` validators have attested.
    pub(super) fn quorum(&self, view: View, quorum: usize) -> Option<&AttestationStatement> {
        // The last `quorum` − 1 attestations alone are no quorum, so only the earlier ones are
        // candidates.
        let candidates = self
            .of_view(view)
            .count()
            .checked_sub(quorum)?
            .saturating_add(1);
        let mut statements = self
            .of_view(view)
            .take(candidates)
            .map(|signed| &signed.statement);
        statements.find(|statement| self.equal_to(statement).count() >= quorum)
    }

    fn certificate(
        &self,
        statement: &AttestationStatement,
        quorum: usize,
    ) -> Option<DecisionCertificate> {
        // A certificate has exactly q signers (ADR 0005).
        let signatures = self
            .equal_to(statement)
            .take(quorum)
            .map(|signed| (signed.author, signed.signature.clone()));
        let attestations = QuorumSignatures::new(signatures.collect())?;

        let AttestationStatement {
            epoch,
            view,
            height,
            decision,
            ..
        } = *statement;
        Some(DecisionCertificate {
            epoch,
            view,
            height,
            decision,
            attestations,
        })
    }

    /// Inserts an attestation, and returns whether it is new.
    fn insert(&mut self, attestation: Attestation) -> bool {
        let author = attestation.author;
        let AttestationStatement {
            view,
            height,
            decision,
            ..
        } = attestation.statement;
        let key = Key {
            view,
            author,
            decision,
        };
        if self.collected.contains_key(&key) {
            return false;
        }

        self.collected.insert(key, attestation);
        self.evict_excess(author, height);
        true
    }

    /// Drops an author's attestation with the oldest view if it has too many at this height.
    fn evict_excess(&mut self, author: ValidatorIndex, height: Height) {
        // An attestation of the local result always stays, because the last block of an epoch can
        // get no other certificate.
        let mut newest_first = self.collected.iter().rev().filter(|(_, signed)| {
            signed.author == author
                && signed.statement.height == height
                && !self.agrees(&signed.statement)
        });
        if let Some((&excess, _)) = newest_first.nth(OTHERS_PER_HEIGHT) {
            self.collected.remove(&excess);
        }
    }
}

impl Core {
    /// Keeps a new result for `try_attest`, and compares it with the attestations that arrived
    /// before it.
    pub(super) fn add_result(&mut self, decision: Decision) {
        let height = decision.height;
        self.attestations.insert_result(decision);
        self.compare_result(height);
    }

    /// Returns the highest height for which this node signs and collects attestations.
    fn window_end(&self) -> Height {
        Height::new(self.ledger.certified().get().saturating_add(HEIGHTS_AHEAD))
    }

    /// R17: requests the attestation of each uncertified result that the record permits.
    pub(super) fn try_attest(&mut self) {
        if self.halted || self.me.is_none() {
            return;
        }

        // R18: the operator gets one alarm, when the validator begins to abstain.
        let check = self.check_watermark();
        if let Some(height) = check.changed()
            && self.attestations.abstains.is_none()
        {
            reached(18);
            self.push(Effect::Alarm(Alarm::Abstains(height)));
        }
        self.attestations.abstains = check.changed();

        // R17: a result at or below a known certificate needs no attestation.
        let first_uncovered = self.certificates.known().next();
        let mut due = Vec::new();
        for (height, result) in self.attestations.results.range(first_uncovered..) {
            if *height > self.window_end() {
                break;
            }
            if check.permits(*height) && self.is_due(&result.statement) {
                due.push((result.statement.clone(), self.vouched_by(result)));
            }
        }

        for (statement, watermark) in due {
            if let Some(sign) = self.safety.attest(statement, watermark) {
                self.out.push(sign);
            }
        }
    }

    /// Returns the watermark, unless the record is of a later epoch.
    pub(super) fn watermark(&self) -> Option<&AttestationWatermark> {
        let record = self.safety.record();
        if record.epoch == self.epoch() {
            record.watermark.as_ref()
        } else {
            None
        }
    }

    /// R18: compares the local results with the watermark.
    fn check_watermark(&self) -> WatermarkCheck {
        let Some(watermark) = self.watermark() else {
            return WatermarkCheck::Free;
        };
        // R18: only a certificate of the node's own result releases the validator, not a
        // certificate above it.
        if self.ledger.certified() >= watermark.top() {
            return WatermarkCheck::Free;
        }

        // The ledger drops results below an anchor, certified or not. Every uncertified result is
        // here.
        let results = &self.attestations.results;
        let above_base = results.get(&watermark.height.next());
        let local_base = match above_base {
            // A result names its predecessor, even if a certificate has removed that one here.
            Some(result) => Some(result.decision.previous),
            // The base is of a decided block, so an early result of its height does not count.
            None if watermark.height > self.ledger.applied() => None,
            None => results
                .get(&watermark.height)
                .map(|result| result.statement.decision),
        };
        watermark.check(local_base, above_base.map(|result| &result.statement))
    }

    /// R18: returns the watermark that covers the attestation of one result.
    fn vouched_by(&self, result: &LocalResult) -> AttestationWatermark {
        let AttestationStatement {
            view,
            height,
            decision,
            ..
        } = result.statement;
        if height <= self.ledger.applied() {
            return AttestationWatermark {
                height,
                block: result.decision.block,
                decision,
                early: List::default(),
            };
        }

        // The block of an early result may never be decided, so it cannot be the base. The base is
        // the result of the newest decided block, on which the early result builds.
        AttestationWatermark {
            height: self.ledger.applied(),
            block: self.tree.root().id,
            decision: result.decision.previous,
            early: List::from([(view, decision)]),
        }
    }

    /// R17: returns whether this node has not attested `statement` yet, and may do so now.
    fn is_due(&self, statement: &AttestationStatement) -> bool {
        let is_sent = self
            .attestations
            .sent
            .get(&statement.view)
            .is_some_and(|sent| sent.statement == *statement);
        if is_sent || self.safety.is_attesting(statement) {
            return false;
        }

        // R17: the attestation of an early result is a second vote, so the node must be allowed to
        // vote. The attestation of a decided block decides nothing new, and is safe in recovery.
        let is_decided = statement.height <= self.ledger.applied();
        (is_decided || self.may_sign()) && may_attest(self.safety.record(), statement, is_decided)
    }

    /// Broadcasts and counts this node's persisted attestation.
    pub(super) fn release_attestation(&mut self, attestation: Attestation) {
        self.broadcast(Outbound::Attestation(attestation.clone()));
        if attestation.statement.height > self.ledger.certified() {
            self.attestations
                .sent
                .insert(attestation.statement.view, attestation.clone());
            self.resend_later();
            self.collect(attestation);
        }
    }

    /// Resends the lowest and the newest attestation that this node can still see certified, and
    /// returns whether there was any.
    ///
    /// Every peer has reached the lowest height or has a certificate above it. The newest
    /// attestation reflects the progress of the cluster.
    pub(super) fn resend_attestations(&mut self) -> bool {
        let mut pending = self
            .attestations
            .sent
            .values()
            .filter(|sent| self.may_be_certified(&sent.statement));
        let Some(lowest) = pending.next().cloned() else {
            return false;
        };
        let newest = pending.next_back().cloned();

        self.release_attestation(lowest);
        if let Some(newest) = newest {
            self.release_attestation(newest);
        }
        true
    }

    /// Returns whether an attestation that this node has sent can still match its own chain.
    fn may_be_certified(&self, sent: &AttestationStatement) -> bool {
        match self.attestations.result_for(sent) {
            // R18: the node may have executed the block again, with another result.
            Some(local) => local.statement == *sent,
            // Without a result, the block matters only while its height is not applied.
            None => sent.height > self.ledger.applied(),
        }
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
            // R16: one late attestation is normal, but a repetition shows that the author lacks the
            // certificate.
            if !is_new {
                self.answer_old_height(from, statement.height);
            }
            return;
        }

        // R16: the sender has a QC that this node lacks, or has decided blocks that this node has
        // not.
        let lacks_qc = statement.view > self.safety.record().high_qc.view;
        let lacks_decisions = statement.height.get()
            > self
                .tree
                .root()
                .height
                .get()
                .saturating_add(CATCH_UP_HEIGHTS);
        if lacks_qc || lacks_decisions {
            self.request_catch_up(from);
        }
        self.collect(attestation);
    }

    /// Keeps and counts an attestation, unless it lies beyond the window or is a repetition.
    fn collect(&mut self, attestation: Attestation) {
        let statement = attestation.statement.clone();
        if statement.height > self.window_end() {
            return;
        }

        let is_new = self.attestations.insert(attestation);
        if is_new {
            self.compare_result(statement.height);
            self.count_attestations(&statement);
        }
    }

    /// R18: notes whether more than f validators have attested other results of a block, and not
    /// the local one. At least one of these validators is honest, so the operator is warned before
    /// a quorum forms.
    fn compare_result(&mut self, height: Height) {
        let Some(LocalResult { statement, .. }) = self.attestations.results.get(&height) else {
            return;
        };

        // R18: a validator that has corrected its result to the local one no longer contradicts it.
        let authors: IndexSet = self
            .attestations
            .of_view(statement.view)
            .map(|signed| signed.author)
            .collect();
        let agreeing = self.attestations.equal_to(statement).count();
        let contradicting = authors.len().saturating_sub(agreeing);
        if contradicting <= self.committee.set.f() {
            self.attestations.contradicted.remove(&height);
            return;
        }

        // The operator gets one alarm, for the first contradicted result.
        if self.attestations.contradicted.is_empty() {
            reached(18);
            self.push(Effect::Alarm(Alarm::Contradicted(height)));
        }
        self.attestations.contradicted.insert(height);
    }

    /// Acts on q attestations of `statement`. If the block is applied, the core builds the
    /// certificate, or halts because its result differs. Otherwise `decide_attested` decides the
    /// block first.
    pub(super) fn count_attestations(&mut self, statement: &AttestationStatement) {
        let quorum = self.committee.quorum();
        if self.attestations.equal_to(statement).count() < quorum {
            return;
        }
        self.attestations.attested = self.attestations.attested.max(statement.view);

        // The commit of the block's result counts these attestations again.
        let height = statement.height;
        if height > self.ledger.applied() {
            return;
        }

        let Some(local) = self.attestations.result_for(statement) else {
            return;
        };
        // R18: a quorum for another result halts the node.
        if local.statement != *statement {
            let own = local.statement.decision;
            return self.halt(Halt::Diverged {
                height,
                own,
                certified: statement.decision,
            });
        }

        if let Some(certificate) = self.attestations.certificate(statement, quorum) {
            self.adopt_certificate(local.decision.clone(), certificate);
        }
    }

    /// R7: decides the block that q validators have attested. An honest validator attests only a
    /// block with a QC, and a view has at most one such block.
    pub(super) fn decide_attested(&mut self) {
        // R7: the block or its QC may arrive after the attestations, so each step looks again.
        let view = self.attestations.attested;
        if view > self.tree.root().view
            && let Some(block) = self.tree.certified_in(view)
        {
            self.decide(block);
        }
    }
}
