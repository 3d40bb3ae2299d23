//! Adopts decision certificates, orders their writes, and announces certified heights.
//!
//! ```text
//!   certificate ─ block decided and executed ─▶ valid anchor ─ result written ─▶ readers
//!                                        the last certificate of an epoch written ─▶ next epoch
//! ```
//!
//! Only the last certificate of an epoch waits for the disk. A node that loses another certificate in a crash attests
//! its results again (R17). A certificate may also reach the disk before its result, so a starting driver ignores
//! certificates above its newest result.

use std::sync::Arc;

use cybermesh_proto::consensus::{Attestation, AttestationStatement, Decision, DecisionCertificate};
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{ChainId, DecisionHash, Height, ValidatorIndex};

use super::Core;
use crate::effect::{Alarm, Effect, Halt};

/// A decision with its certificate.
pub(super) type SharedCertificate = Arc<(Decision, DecisionCertificate)>;

/// The newest known certificates, and the progress of their writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Certificates {
    /// The newest certificate of an applied height.
    newest: Option<SharedCertificate>,
    /// The newest certificate above the applied height.
    target: Option<SharedCertificate>,
    /// The first certificate received above the applied height, kept until this node reaches its height.
    /// `target` keeps moving, so a lagging node that waited only for `target` would never use a certificate.
    next: Option<SharedCertificate>,
    /// The height of the last certificate that went to the driver. The next one follows its announcement.
    requested: Height,
    /// Whether that certificate ends the epoch and is not on disk yet.
    awaits_disk: bool,
    /// The height of the newest result on disk.
    committed: Height,
    /// The newest height whose result is on disk and whose certificate the driver has.
    announced: Height,
}

impl Certificates {
    pub(super) fn new(newest: Option<SharedCertificate>, certified: Height, committed: Height) -> Self {
        Self { newest, requested: certified, committed, announced: certified, ..Self::default() }
    }

    pub(super) fn newest(&self) -> Option<&(Decision, DecisionCertificate)> {
        self.newest.as_deref()
    }

    pub(super) fn target(&self) -> Option<&(Decision, DecisionCertificate)> {
        self.target.as_deref()
    }

    pub(super) fn announced(&self) -> Height {
        self.announced
    }

    /// Returns the height up to which certificates are known.
    pub(super) fn known(&self) -> Height {
        self.target().or(self.newest()).map_or(self.announced, |(decision, _)| decision.height)
    }

    pub(super) fn result_written(&mut self, height: Height) {
        self.committed = self.committed.max(height);
    }

    /// Returns the attestation of `author` that the newest known certificate contains.
    pub(super) fn attestation_of(&self, author: ValidatorIndex, chain: ChainId) -> Option<Attestation> {
        let (_, certificate) = self.target().or(self.newest())?;
        let quorum = &certificate.attestations;
        let (_, signature) =
            quorum.signers.iter().zip(quorum.signatures.iter()).find(|(signer, _)| *signer == author)?;
        Some(Attestation { statement: certificate.statement(chain), author, signature: signature.clone() })
    }

    /// Returns the certificate that has waited for this height.
    fn waiting_for(&self, height: Height) -> Option<&SharedCertificate> {
        self.next.iter().chain(&self.target).find(|waiting| waiting.0.height == height)
    }
}

impl Core {
    /// Adopts a verified decision certificate, received or built locally.
    pub(super) fn adopt_certificate(&mut self, certified: SharedCertificate) {
        let DecisionCertificate { height, decision, .. } = certified.1;
        self.check_own_attestation_in(&certified.1);
        if self.certificates.known() >= height {
            return;
        }

        let own = if planted(Fault::ResultsComparedByHeight) {
            self.attestations.result(height).map(Decision::hash)
        } else {
            // An early result of this height may belong to another block, so only decided results count.
            self.ledger.decision(height)
        };
        if let Some(own) = own.filter(|own| *own != decision) {
            return self.halt(Halt::Diverged { height, own, certified: decision });
        }

        if height <= self.ledger.applied() {
            return self.use_certificate(certified);
        }

        if self.certificates.next.is_none() || planted(Fault::NewestAwaited) {
            self.certificates.next = Some(Arc::clone(&certified));
        }

        self.certificates.target = Some(certified);
        self.decide_target();
    }

    /// Returns the decision that a quorum has attested for a decided block, if it differs from `own`.
    pub(super) fn conflicting_decision(&self, own: &Decision) -> Option<DecisionHash> {
        let certified = match self.certificates.waiting_for(own.height) {
            Some(certified) => certified.1.decision,
            None => self.attestations.quorum(own.view, self.committee.quorum())?.decision,
        };
        (certified != own.hash()).then_some(certified)
    }

    /// Certifies a newly applied result with a certificate or with attestations that arrived before it.
    pub(super) fn certify_result(&mut self, decision: &Decision) {
        let height = decision.height;
        match self.certificates.waiting_for(height).cloned() {
            Some(certified) => self.use_certificate(certified),
            None => self.count_attestations(&AttestationStatement::of(decision)),
        }
        let lag = height.get().saturating_sub(self.ledger.certified().get());
        if self.certificates.known() >= height {
            // A covered result is never needed again, and catch-up produces many such results.
            self.attestations.drop_result(height);
        } else if lag.checked_rem(self.config.anchor_lag.max(1)) == Some(0) {
            self.push(Effect::Alarm(Alarm::Uncertified(height)));
        }
    }

    /// R14: makes the certificate of an applied height the newest one, and thus a valid anchor.
    fn use_certificate(&mut self, certified: SharedCertificate) {
        let height = certified.0.height;
        let certificates = &mut self.certificates;
        certificates.newest = Some(certified);
        certificates.target.take_if(|waiting| waiting.0.height <= height);
        if certificates.next.take_if(|waiting| waiting.0.height <= height).is_some() {
            certificates.next = certificates.target.clone();
        }
        self.ledger.certify(height);
        self.attestations.drop_up_to(height);
        self.safety.drop_attestations_below(height);
        self.store_certificate();
    }

    /// Orders the write of the newest certificate, once the previous one is announced.
    fn store_certificate(&mut self) {
        let Certificates { newest: Some(newest), requested, announced, .. } = &self.certificates else {
            return;
        };
        if requested > announced || newest.0.height <= *announced {
            return;
        }
        let certified = Box::new((**newest).clone());
        let epoch_change = self.epoch_change_of(newest).map(Box::new);
        self.certificates.requested = certified.0.height;
        self.certificates.awaits_disk = epoch_change.is_some();
        self.push(Effect::StoreCertificate(certified, epoch_change));
        self.announce();
    }

    pub(super) fn on_epoch_change_stored(&mut self) {
        self.certificates.awaits_disk = false;
        self.announce();
    }

    /// Announces the height of the driver's newest certificate once its result is on disk.
    pub(super) fn announce(&mut self) {
        let Certificates { requested, awaits_disk, committed, announced, .. } = self.certificates;
        if awaits_disk || requested <= announced || requested > committed {
            return;
        }
        self.certificates.announced = requested;
        self.push(Effect::Certified(requested));
        self.on_anchor_raised();
        self.enter_next_epoch();
        self.store_certificate();
    }
}
