//! Attestations of results, and the decision certificates that q of them make.
//!
//! ```text
//!   executed ─▶ sign ─▶ into the write batch of the result ─▶ on disk ─▶ send, count ─▶ certificate ─▶ on disk
//! ```
//!
//! **Promise**: every height that this node applies is attested, however the block got here, unless a certificate at or
//! above it is held already. An attestation leaves only with its result on disk. A certificate counts, for anchors,
//! epochs and readers, only once it is on disk itself.
//!
//! **Limit**: attestations are collected for [`HEIGHTS_AHEAD`] heights above the newest certificate; others are sent
//! again later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::agree::{
    Attestation, AttestationStatement, Decision, DecisionCertificate, Evidence, Pair, QuorumSignatures,
};
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{DecisionHash, Height, ValidatorIndex};

use super::Core;
use crate::effect::{Alarm, Effect, Halt, Outbound, Recipient, ToSign};
use crate::input::Peer;
use crate::invariants::equivocates;

/// 128 heights: twice 2K, so that whoever is within the bound of ordering is heard.
const HEIGHTS_AHEAD: u64 = 128;

/// A decision with its certificate.
pub(super) type SharedCertificate = Arc<(Decision, DecisionCertificate)>;

/// A result on its way to the state's writer, which takes them in the order of heights.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum PendingCommit {
    /// Its attestation is being signed.
    Signing,
    /// It may be written, with its attestation or without one.
    Ready(Option<Attestation>),
}

/// Results that are not certified yet, and what is known of the others' results.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Attestations {
    /// Executed, and no certificate known of it or above it; with what this node says of each.
    results: BTreeMap<Height, (Decision, AttestationStatement)>,
    /// Executed, not handed to the state's writer.
    uncommitted: BTreeMap<Height, PendingCommit>,
    /// The newest height whose result is on disk.
    committed: Height,
    /// Own attestations on disk, above the newest certificate.
    own: BTreeMap<Height, Attestation>,
    collected: BTreeMap<(Height, ValidatorIndex), Attestation>,
    /// The newest height of each author that was certified here before its attestation came.
    late: BTreeMap<ValidatorIndex, Height>,
    /// The newest certificate on disk.
    newest: Option<SharedCertificate>,
    /// The newest certificate known, above that.
    target: Option<SharedCertificate>,
    /// The first one known above that. It stays until this node has come so far: one that is behind and waited for the
    /// newest alone would wait for another each time, and certify nothing.
    next: Option<SharedCertificate>,
    /// The certificate that is being written.
    storing: Option<SharedCertificate>,
    /// The newest height at which too many came to another result.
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

    /// What this node says of a height.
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

    /// Another decision than this one, certified at the same height.
    fn conflicting_decision(&self, height: Height, own: DecisionHash) -> Option<DecisionHash> {
        let known = self.next.iter().chain(&self.target).map(|one| &one.1);
        let other = known.filter(|one| one.height == height && one.decision != own);
        other.map(|one| one.decision).next()
    }

    /// The newest certificate that this node has come to.
    fn storable_certificate(&self) -> Option<SharedCertificate> {
        let known = self.target.iter().chain(&self.next);
        known.filter(|one| one.0.height <= self.committed).max_by_key(|one| one.0.height).cloned()
    }

    /// The attestations of one result, once there are q.
    fn certificate(&self, statement: &AttestationStatement, quorum: usize) -> Option<DecisionCertificate> {
        let height = statement.height;
        let same = || self.of_height(height).filter(|signed| signed.statement == *statement);
        // Most of the time there are not: nothing is made before that is known.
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

    /// Indexes mean other members now; what the old ones said is certified up to the epoch's end.
    pub(super) fn enter_epoch(&mut self) {
        self.collected.clear();
        self.late.clear();
    }

    /// Whether an author sends again what was too late already. The first time it will have the certificate soon, like
    /// everybody; the second time it lacks it.
    fn is_repeated(&mut self, attestation: &Attestation) -> bool {
        let height = attestation.statement.height;
        self.late.insert(attestation.author, height).is_some_and(|before| before >= height)
    }

    /// How many say something else of a height than this.
    fn count_conflicting(&self, own: &AttestationStatement) -> usize {
        self.of_height(own.height).filter(|signed| signed.statement != *own).count()
    }

    /// A certificate of this height is on disk.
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
    /// A result: it is attested unless a certificate covers it.
    pub(super) fn attest_result(&mut self, decision: Decision) {
        let (height, statement) = (decision.height, AttestationStatement::of(&decision));
        let own = statement.decision;
        if let Some(certified) = self.attestations.conflicting_decision(height, own) {
            return self.diverge(height, own, certified);
        }
        let covered = self.attestations.known().is_some_and(|known| known >= height);
        let skipped = planted(Fault::AttestOnlyLive) && self.catch_up.is_behind();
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
            // Nothing is certified from it any more, and whoever catches up has many.
            self.attestations.results.remove(&height);
        }
        let lag = height.get().saturating_sub(self.ledger.certified().get());
        if !covered && lag.checked_rem(self.config.anchor_lag.max(1)) == Some(0) {
            self.push(Effect::Alarm(Alarm::Uncertified(height)));
        }
    }

    /// The signature of a result: it is written with it, in the order of heights. A statement that was signed again
    /// after a start has its result on disk already.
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

    /// Hands over what is ready, lowest height first.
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

    /// A result is on disk: its attestation may leave.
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

    /// Results may be on disk without an attestation: they were covered by a certificate that is lost with the process.
    /// The newest one is said again, and the newest one that those can count who have not come as far.
    pub(super) fn attest_again(&mut self) {
        let (certified, applied) = (self.ledger.certified(), self.ledger.applied());
        let window_end = Height::new(certified.get().saturating_add(HEIGHTS_AHEAD));
        for height in BTreeSet::from([applied.min(window_end), applied]) {
            let missing =
                height > certified && !self.attestations.own.contains_key(&height) && self.me.is_some();
            if let Some(statement) = self.attestations.own_statement(height).filter(|_| missing).cloned() {
                self.push(Effect::Sign(Box::new(ToSign::Attestation(statement))));
            }
        }
    }

    /// The lowest height without a certificate is one that everybody has come to, or has a certificate above; the
    /// newest one that others keep is where the cluster stands.
    pub(super) fn resend_attestations(&mut self) -> bool {
        let window_end = Height::new(self.ledger.certified().get().saturating_add(HEIGHTS_AHEAD));
        let on_disk = self.attestations.own.range(..=self.attestations.committed.min(window_end));
        let all: Vec<_> = on_disk.map(|(_, attestation)| attestation.clone()).collect();
        let (lowest, newest) = (all.first().cloned(), all.last().cloned());
        let newest = newest.filter(|_| all.len() > 1);
        for attestation in lowest.into_iter().chain(newest) {
            self.push(Effect::Send(Recipient::All, Outbound::Attestation(attestation)));
        }
        !all.is_empty()
    }

    /// A peer's attestation.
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
        // Whoever is that far ahead has decided what this node has not.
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
        // Whoever has no result of the height counts again when there is one.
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

    /// More than f against this node's own result: one of them is honest. A person should look before q of them are.
    fn compare_result(&mut self, height: Height) {
        let Some(own) = self.attestations.own_statement(height) else { return };
        let contradicted = self.attestations.count_conflicting(own) > self.committee.set.f();
        if contradicted && self.attestations.contradicted < height {
            self.attestations.contradicted = height;
            self.push(Effect::Alarm(Alarm::Contradicted(height)));
        }
    }

    /// q say the same of a height. A node without this result learns it by and by; one with another result is wrong.
    fn on_attestation_quorum(&mut self, certificate: DecisionCertificate) {
        let Some((decision, statement)) = self.attestations.results.get(&certificate.height) else { return };
        if statement.decision != certificate.decision {
            return self.diverge(certificate.height, statement.decision, certificate.decision);
        }
        let certified = Arc::new((decision.clone(), certificate));
        self.adopt_certificate(certified);
    }

    /// A decision with a verified certificate, from a peer or made here.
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
        let Some(certified) =
            self.attestations.storable_certificate().filter(|_| self.attestations.storing.is_none())
        else {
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
        // What was collected before this node had come so far may be enough by now.
        self.store_certificate();
    }

    /// After a result: whether others have certified it already.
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
