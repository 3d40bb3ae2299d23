//! Attests execution results, and combines q equal attestations into a decision certificate.
//!
//! ```text
//!   execute ─▶ sign ─▶ write result and attestation ─▶ send, count ─▶ certificate ─▶ write certificate
//! ```
//!
//! A validator attests every height that it applies, also during catch-up, unless it knows a certificate at
//! or above that height. An attestation is sent only after its result is on disk. Anchors, epoch changes and
//! readers use a certificate only after the certificate is on disk.
//!
//! The core collects attestations for [`HEIGHTS_AHEAD`] heights above the newest certificate. Higher
//! attestations are dropped, and their authors resend them later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, Decision, DecisionCertificate, Evidence, Pair, QuorumSignatures,
};
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{DecisionHash, Height, ValidatorIndex};

use super::Core;
use crate::effect::{Alarm, Effect, Halt, Outbound, Recipient, ToSign};
use crate::input::Peer;
use crate::invariants::equivocates;

/// The collection window in heights. Twice 2K covers every validator within the ordering bound of R14.
const HEIGHTS_AHEAD: u64 = 128;

/// A decision with its certificate.
pub(super) type SharedCertificate = Arc<(Decision, DecisionCertificate)>;

/// A result that waits for [`Effect::Commit`]. Results are committed in height order.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum PendingCommit {
    /// The attestation is being signed.
    Signing,
    /// The result may be written, with its attestation if there is one.
    Ready(Option<Attestation>),
}

/// The uncertified local results, and the attestations and certificates received for them.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Attestations {
    /// The results that no known certificate covers, each with this node's statement.
    results: BTreeMap<Height, (Decision, AttestationStatement)>,
    /// The results for which no commit has been requested yet.
    uncommitted: BTreeMap<Height, PendingCommit>,
    /// The newest height whose result is on disk.
    committed: Height,
    /// This node's attestations above the newest certificate.
    own: BTreeMap<Height, Attestation>,
    collected: BTreeMap<(Height, ValidatorIndex), Attestation>,
    /// The height of each author's last attestation that arrived after the certificate.
    late: BTreeMap<ValidatorIndex, Height>,
    /// The newest certificate on disk.
    newest: Option<SharedCertificate>,
    /// The newest known certificate above `newest`.
    target: Option<SharedCertificate>,
    /// The first certificate received above `newest`, kept until this node reaches its height. `target` keeps
    /// moving, so a lagging node that waited only for `target` would never store a certificate.
    next: Option<SharedCertificate>,
    /// The certificate that is being written.
    storing: Option<SharedCertificate>,
    /// The newest height at which more than f validators attested a different result.
    contradicted: Height,
}

impl Attestations {
    /// Whether an attestation of this node has no certificate yet.
    pub(super) fn awaits_certificate(&self) -> bool {
        !self.own.is_empty()
    }

    pub(super) fn new(
        committed: Height,
        results: Vec<Decision>,
        own: Vec<Attestation>,
        newest: Option<SharedCertificate>,
    ) -> Self {
        let entry = |decision: Decision| {
            let statement = AttestationStatement::of(&decision);
            (decision.height, (decision, statement))
        };
        let results = results.into_iter().map(entry).collect();
        let own = own.into_iter().map(|attestation| (attestation.statement.height, attestation)).collect();
        Self { results, committed, own, newest, ..Self::default() }
    }

    pub(super) fn target(&self) -> Option<&(Decision, DecisionCertificate)> {
        self.target.as_deref()
    }

    pub(super) fn newest(&self) -> Option<&(Decision, DecisionCertificate)> {
        self.newest.as_deref()
    }

    pub(super) fn len(&self) -> usize {
        let queues = self.results.len().saturating_add(self.own.len());
        self.collected.len().saturating_add(queues).saturating_add(self.uncommitted.len())
    }

    /// Returns this node's statement for a height.
    pub(super) fn own_statement(&self, height: Height) -> Option<&AttestationStatement> {
        self.results.get(&height).map(|(_, statement)| statement)
    }

    pub(super) fn own(&self) -> impl Iterator<Item = &Attestation> {
        self.own.values()
    }

    /// The height up to which certificates are known, on disk or not.
    pub(super) fn known(&self) -> Option<Height> {
        let known = self.target.as_ref().or(self.newest.as_ref())?;
        Some(known.0.height)
    }

    /// Returns the certified decision at `height` if it differs from `own`.
    fn conflicting_decision(&self, height: Height, own: DecisionHash) -> Option<DecisionHash> {
        let known = self.next.iter().chain(&self.target).map(|one| &one.1);
        let other = known.filter(|one| one.height == height && one.decision != own);
        other.map(|one| one.decision).next()
    }

    /// Returns the newest known certificate whose result is on disk.
    fn storable_certificate(&self) -> Option<SharedCertificate> {
        let known = self.target.iter().chain(&self.next);
        known.filter(|one| one.0.height <= self.committed).max_by_key(|one| one.0.height).cloned()
    }

    /// Builds a certificate if q validators attested `statement`.
    fn certificate(&self, statement: &AttestationStatement, quorum: usize) -> Option<DecisionCertificate> {
        let height = statement.height;
        let same = || self.of_height(height).filter(|signed| signed.statement == *statement);
        // Most calls find no quorum, so counting first avoids cloning signatures.
        if same().count() < quorum {
            return None;
        }
        let signed = same().take(quorum).map(|one| (one.author, one.signature.clone())).collect();
        let attestations = QuorumSignatures::new(signed)?;
        Some(DecisionCertificate {
            epoch: statement.epoch,
            height,
            decision: statement.decision,
            attestations,
        })
    }

    fn of_height(&self, height: Height) -> impl Iterator<Item = &Attestation> {
        let first = ValidatorIndex::default();
        self.collected.range((height, first)..(height.next(), first)).map(|(_, signed)| signed)
    }

    /// Drops the attestations of the old epoch, which is certified to its end. Validator indexes change
    /// meaning with the epoch.
    pub(super) fn enter_epoch(&mut self) {
        self.collected.clear();
        self.late.clear();
    }

    /// Returns whether the author repeats a late attestation. One late attestation is normal, but a
    /// repetition shows that the author lacks the certificate.
    fn is_repeated(&mut self, attestation: &Attestation) -> bool {
        let height = attestation.statement.height;
        self.late.insert(attestation.author, height).is_some_and(|before| before >= height)
    }

    /// Counts the attestations that differ from `own` at its height.
    fn count_conflicting(&self, own: &AttestationStatement) -> usize {
        self.of_height(own.height).filter(|signed| signed.statement != *own).count()
    }

    /// Drops all entries that the stored certificate of `height` covers.
    fn stored(&mut self, height: Height) {
        let is_stored = |one: &mut SharedCertificate| one.0.height <= height;
        if let Some(stored) = self.storing.take_if(is_stored) {
            self.newest = Some(stored);
        }
        self.target.take_if(is_stored);
        self.next.take_if(is_stored);
        self.next = self.next.take().or_else(|| self.target.clone());
        self.results.retain(|at, _| *at > height);
        self.own.retain(|at, _| *at > height);
        self.collected.retain(|(at, _), _| *at > height);
    }
}

impl Core {
    /// Attests a result, unless a certificate already covers it.
    pub(super) fn attest_result(&mut self, decision: Decision) {
        let height = decision.height;
        let statement = AttestationStatement::of(&decision);
        let own = statement.decision;
        if let Some(certified) = self.attestations.conflicting_decision(height, own) {
            return self.diverge(height, own, certified);
        }
        let covered = self.attestations.known().is_some_and(|known| known >= height);
        let skipped = planted(Fault::AttestOnlyLive) && self.fetch.is_behind();
        self.attestations.results.insert(height, (decision, statement.clone()));
        if covered || skipped || self.me.is_none() {
            self.attestations.uncommitted.insert(height, PendingCommit::Ready(None));
            self.commit();
        } else {
            self.attestations.uncommitted.insert(height, PendingCommit::Signing);
            self.push(Effect::Sign(Box::new(ToSign::Attestation(statement))));
        }
        self.recount(height);
        if covered {
            // A covered result is never needed again, and catch-up produces many such results.
            self.attestations.results.remove(&height);
        }
        let lag = height.get().saturating_sub(self.ledger.certified().get());
        if !covered && lag.checked_rem(self.config.anchor_lag.max(1)) == Some(0) {
            self.push(Effect::Alarm(Alarm::Uncertified(height)));
        }
    }

    /// Commits a signed attestation with its result. An attestation that was signed after a restart is sent
    /// at once, because its result is already on disk.
    pub(super) fn attestation_signed(&mut self, attestation: Attestation) {
        let height = attestation.statement.height;
        if height <= self.attestations.committed {
            if height > self.ledger.certified() {
                self.send_attestation(attestation);
            }
            return;
        }
        if let Some(slot) = self.attestations.uncommitted.get_mut(&height) {
            *slot = PendingCommit::Ready(Some(attestation));
        }
        self.commit();
    }

    /// Requests the commit of all ready results, lowest height first.
    fn commit(&mut self) {
        while let Some(entry) = self.attestations.uncommitted.first_entry() {
            if *entry.get() == PendingCommit::Signing {
                return;
            }
            let (height, PendingCommit::Ready(attestation)) = entry.remove_entry() else { return };
            if let Some(attestation) = &attestation {
                self.attestations.own.insert(height, attestation.clone());
            }
            self.push(Effect::Commit(height, attestation.map(Box::new)));
        }
    }

    /// Sends the attestation of a result that is now on disk.
    pub(super) fn on_committed(&mut self, height: Height) {
        self.attestations.committed = self.attestations.committed.max(height);
        if let Some(own) = self.attestations.own.get(&height).cloned() {
            self.send_attestation(own);
        }
        self.store_certificate();
    }

    pub(super) fn send_attestation(&mut self, attestation: Attestation) {
        self.attestations.own.insert(attestation.statement.height, attestation.clone());
        self.push(Effect::Send(Recipient::All, Outbound::Attestation(attestation.clone())));
        self.resend_later();
        self.collect(attestation);
    }

    /// Signs missing attestations after a restart.
    ///
    /// A stored result has no attestation if a certificate covered it, and that certificate may have been
    /// lost in the crash. The node attests its newest result, and the newest result within the collection
    /// window of slower peers.
    pub(super) fn attest_again(&mut self) {
        let certified = self.ledger.certified();
        let applied = self.ledger.applied();
        let window_end = Height::new(certified.get().saturating_add(HEIGHTS_AHEAD));
        for height in BTreeSet::from([applied.min(window_end), applied]) {
            let missing =
                height > certified && !self.attestations.own.contains_key(&height) && self.me.is_some();
            if missing && let Some(statement) = self.attestations.own_statement(height).cloned() {
                self.push(Effect::Sign(Box::new(ToSign::Attestation(statement))));
            }
        }
    }

    /// Resends the lowest and the newest uncertified attestation, and returns whether there was any.
    ///
    /// Every peer has reached the lowest height or has a certificate above it. The newest height within the
    /// collection window reflects the progress of the cluster.
    pub(super) fn resend_attestations(&mut self) -> bool {
        let window_end = Height::new(self.ledger.certified().get().saturating_add(HEIGHTS_AHEAD));
        let on_disk = self.attestations.own.range(..=self.attestations.committed.min(window_end));
        let all: Vec<_> = on_disk.map(|(_, attestation)| attestation.clone()).collect();
        let lowest = all.first().cloned();
        let newest = if all.len() > 1 { all.last().cloned() } else { None };
        for attestation in lowest.into_iter().chain(newest) {
            self.push(Effect::Send(Recipient::All, Outbound::Attestation(attestation)));
        }
        !all.is_empty()
    }

    /// Handles a peer's attestation.
    pub(super) fn on_attestation(&mut self, from: Peer, attestation: Attestation) {
        let statement = &attestation.statement;
        if self.handle_other_epoch(statement.epoch, from) {
            return;
        }
        if statement.height <= self.ledger.certified() {
            if self.attestations.is_repeated(&attestation) {
                self.answer_old_height(from, statement.height);
            }
            return;
        }
        // The sender has decided blocks that this node has not.
        if statement.height.get() > self.tree.root().height.get().saturating_add(2) {
            self.request_catch_up(from);
        }
        self.collect(attestation);
    }

    pub(super) fn collect(&mut self, attestation: Attestation) {
        let statement = attestation.statement.clone();
        let floor = self.ledger.certified().get();
        if statement.height.get() <= floor || statement.height.get() > floor.saturating_add(HEIGHTS_AHEAD) {
            return;
        }
        let slot = (statement.height, attestation.author);
        match self.attestations.collected.get(&slot) {
            None => drop(self.attestations.collected.insert(slot, attestation)),
            // R11
            Some(first) if equivocates(first, &attestation) => {
                let pair = Pair::new(first.clone(), attestation);
                return self.report_equivocation(Evidence::Attestations(pair));
            }
            Some(_) => return,
        }
        // Without a local result, `recount` checks this height after execution.
        let Some(own) = self.attestations.own_statement(statement.height) else { return };
        if *own != statement {
            self.compare_result(statement.height);
        } else if self.attestations.known().is_some_and(|known| known >= statement.height) {
            return;
        }
        if let Some(certificate) = self.attestations.certificate(&statement, self.committee.quorum()) {
            self.on_attestation_quorum(certificate);
        }
    }

    /// Raises an alarm if more than f validators contradict the local result. At least one of these
    /// validators is honest, so the operator is warned before a quorum forms.
    fn compare_result(&mut self, height: Height) {
        let Some(own) = self.attestations.own_statement(height) else { return };
        let contradicted = self.attestations.count_conflicting(own) > self.committee.set.f();
        if contradicted && self.attestations.contradicted < height {
            self.attestations.contradicted = height;
            self.push(Effect::Alarm(Alarm::Contradicted(height)));
        }
    }

    /// Adopts the certificate of q equal attestations, or halts if the local result differs. A node without a
    /// local result adopts the certificate later.
    fn on_attestation_quorum(&mut self, certificate: DecisionCertificate) {
        let Some((decision, statement)) = self.attestations.results.get(&certificate.height) else { return };
        if statement.decision != certificate.decision {
            return self.diverge(certificate.height, statement.decision, certificate.decision);
        }
        let certified = Arc::new((decision.clone(), certificate));
        self.adopt_certificate(certified);
    }

    /// Adopts a verified decision certificate, received or built locally.
    pub(super) fn adopt_certificate(&mut self, certified: SharedCertificate) {
        let DecisionCertificate { height, decision, .. } = certified.1;
        if self.attestations.known().is_some_and(|known| known >= height) {
            return;
        }
        if let Some(own) = self.ledger.decision(height).filter(|own| *own != decision) {
            return self.diverge(height, own, decision);
        }
        self.attestations.next.take_if(|_| planted(Fault::NewestAwaited));
        self.attestations.next.get_or_insert_with(|| Arc::clone(&certified));
        self.attestations.target = Some(certified);
        self.decide_target();
        self.store_certificate();
    }

    /// Writes a certificate once the result that it certifies is on disk.
    fn store_certificate(&mut self) {
        if self.attestations.storing.is_some() {
            return;
        }
        let Some(certified) = self.attestations.storable_certificate() else {
            return;
        };
        let epoch_change = self.epoch_change_of(&certified).map(Box::new);
        self.push(Effect::StoreCertificate(Box::new((*certified).clone()), epoch_change));
        self.attestations.storing = Some(certified);
    }

    pub(super) fn on_certificate_stored(&mut self, height: Height) {
        self.ledger.certify(height);
        self.attestations.stored(height);
        self.push(Effect::Certified(height));
        self.enter_next_epoch();
        // Another certificate may have become storable during the write.
        self.store_certificate();
    }

    /// Checks whether the attestations that arrived before a local result already form a quorum.
    fn recount(&mut self, height: Height) {
        self.compare_result(height);
        let Some(own) = self.attestations.own_statement(height).cloned() else { return };
        let others: Vec<_> =
            self.attestations.of_height(height).map(|signed| signed.statement.clone()).collect();
        for statement in core::iter::once(own).chain(others) {
            if let Some(certificate) = self.attestations.certificate(&statement, self.committee.quorum()) {
                return self.on_attestation_quorum(certificate);
            }
        }
    }

    fn diverge(&mut self, height: Height, own: DecisionHash, certified: DecisionHash) {
        self.halt(Halt::Diverged { height, own, certified });
    }
}
