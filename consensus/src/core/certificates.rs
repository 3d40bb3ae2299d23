//! Adopts decision certificates, orders their writes, and announces certified heights.
//!
//! ```text
//!   certificate ─ block decided and executed ─▶ valid anchor ─ result written ─▶ readers
//!                                        the last certificate of an epoch written ─▶ next epoch
//! ```
//!
//! Only the last certificate of an epoch waits for the disk. A node that loses another certificate
//! in a crash attests its results again (R17). A certificate may also reach the disk before its
//! result, so a starting driver ignores certificates above its newest result.

use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, Decision, DecisionCertificate,
};
use cybermesh_proto::{ChainId, DecisionHash, Height, ValidatorIndex};

use super::Core;
use crate::effect::{Alarm, Effect, Halt};

/// A decision with its certificate.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct CertifiedDecision {
    pub(super) decision: Decision,
    pub(super) certificate: DecisionCertificate,
}

impl CertifiedDecision {
    /// Returns a copy in the form that messages and effects use.
    pub(super) fn to_pair(&self) -> (Decision, DecisionCertificate) {
        (self.decision.clone(), self.certificate.clone())
    }
}

/// The newest known certificates, and the progress of their writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Certificates {
    /// The newest certificate of an applied height.
    newest: Option<Arc<CertifiedDecision>>,
    /// The newest certificate above the applied height.
    target: Option<Arc<CertifiedDecision>>,
    /// The first certificate received above the applied height, kept until this node reaches its
    /// height. `target` keeps moving, so a lagging node that waited only for `target` would never
    /// use a certificate.
    next: Option<Arc<CertifiedDecision>>,
    /// The height of the last certificate that went to the driver. The next one follows its
    /// announcement.
    requested: Height,
    /// Whether that certificate ends the epoch and is not on disk yet.
    awaits_disk: bool,
    /// The height of the newest result on disk.
    committed: Height,
    /// The newest height whose result is on disk and whose certificate the driver has.
    announced: Height,
}

impl Certificates {
    pub(super) fn new(
        newest: Option<Arc<CertifiedDecision>>,
        certified: Height,
        committed: Height,
    ) -> Self {
        Self {
            newest,
            requested: certified,
            committed,
            announced: certified,
            ..Self::default()
        }
    }

    pub(super) fn newest(&self) -> Option<&CertifiedDecision> {
        self.newest.as_deref()
    }

    pub(super) fn target(&self) -> Option<&CertifiedDecision> {
        self.target.as_deref()
    }

    pub(super) fn announced(&self) -> Height {
        self.announced
    }

    /// Returns the height up to which certificates are known.
    pub(super) fn known(&self) -> Height {
        match self.highest() {
            Some(highest) => highest.decision.height,
            None => self.announced,
        }
    }

    /// Returns the highest known certificate, whether or not its height is applied.
    fn highest(&self) -> Option<&CertifiedDecision> {
        self.target().or(self.newest())
    }

    pub(super) fn result_written(&mut self, height: Height) {
        self.committed = self.committed.max(height);
    }

    /// Returns the attestation of `author` that the newest known certificate contains.
    pub(super) fn attestation_of(
        &self,
        author: ValidatorIndex,
        chain: ChainId,
    ) -> Option<Attestation> {
        let certificate = &self.highest()?.certificate;
        let quorum = &certificate.attestations;
        let (_, signature) = quorum
            .signers
            .iter()
            .zip(quorum.signatures.iter())
            .find(|(signer, _)| *signer == author)?;
        Some(Attestation {
            statement: certificate.statement(chain),
            author,
            signature: signature.clone(),
        })
    }

    /// Returns the certificate that has waited for this height.
    fn waiting_for(&self, height: Height) -> Option<&Arc<CertifiedDecision>> {
        match (&self.next, &self.target) {
            (Some(next), _) if next.decision.height == height => Some(next),
            (_, Some(target)) if target.decision.height == height => Some(target),
            _ => None,
        }
    }

    /// Sets the newest certificate of an applied height, and drops the waiting ones that it covers.
    fn set_newest(&mut self, certified: Arc<CertifiedDecision>) {
        let height = certified.decision.height;
        self.newest = Some(certified);

        if self
            .target
            .as_ref()
            .is_some_and(|target| target.decision.height <= height)
        {
            self.target = None;
        }
        if self
            .next
            .as_ref()
            .is_some_and(|next| next.decision.height <= height)
        {
            self.next = self.target.clone();
        }
    }
}

impl Core {
    /// Adopts a verified decision certificate, received or built locally.
    pub(super) fn adopt_certificate(
        &mut self,
        decision: Decision,
        certificate: DecisionCertificate,
    ) {
        let height = certificate.height;
        self.check_own_attestation_in(&certificate);
        // A certificate covers all lower heights, so an older one adds nothing.
        if self.certificates.known() >= height {
            return;
        }

        // R18: a quorum for another result halts the node.
        if let Some(own) = self.applied_result(height)
            && own != certificate.decision
        {
            return self.halt(Halt::Diverged {
                height,
                own,
                certified: certificate.decision,
            });
        }

        let certified = Arc::new(CertifiedDecision {
            decision,
            certificate,
        });
        if height <= self.ledger.applied() {
            return self.use_certificate(certified);
        }

        // The certificate waits until this node has applied its height. An older certificate stays
        // in `next`, because a lagging node would never reach a target that keeps moving.
        if self.certificates.next.is_none() {
            self.certificates.next = Some(Arc::clone(&certified));
        }
        self.certificates.target = Some(certified);
        self.decide_target();
    }

    /// Returns this node's result of an applied height, if it still has that result.
    fn applied_result(&self, height: Height) -> Option<DecisionHash> {
        // An early result of this height may belong to another block, so it does not count.
        if height > self.ledger.applied() {
            return None;
        }

        // The ledger forgets the heights below the anchor, also those without a certificate.
        let uncertified = self.attestations.result(height).map(Decision::hash);
        self.ledger.decision(height).or(uncertified)
    }

    /// Returns the result that a quorum has attested for a decided block, if `local` differs.
    pub(super) fn conflicting_decision(&self, local: &Decision) -> Option<DecisionHash> {
        let certified = match self.certificates.waiting_for(local.height) {
            Some(waiting) => waiting.certificate.decision,
            None => {
                self.attestations
                    .quorum(local.view, self.committee.quorum())?
                    .decision
            }
        };
        if certified == local.hash() {
            None
        } else {
            Some(certified)
        }
    }

    /// Certifies a newly applied result with a certificate or with attestations that arrived before
    /// it.
    pub(super) fn certify_result(&mut self, decision: &Decision) {
        let height = decision.height;
        match self.certificates.waiting_for(height).cloned() {
            Some(certified) => self.use_certificate(certified),
            None => self.count_attestations(&AttestationStatement::of(decision)),
        }

        if self.certificates.known() >= height {
            // A covered result is never needed again, and catch-up produces many such results.
            self.attestations.drop_result(height);
            return;
        }

        // The alarm is raised when certification lags K heights, and again after each further K.
        let lag = height.get().saturating_sub(self.ledger.certified().get());
        if lag.is_multiple_of(self.config.anchor_lag.max(1)) {
            self.push(Effect::Alarm(Alarm::Uncertified(height)));
        }
    }

    /// R14: makes the certificate of an applied height the newest one, and thus a valid anchor.
    fn use_certificate(&mut self, certified: Arc<CertifiedDecision>) {
        let height = certified.decision.height;
        self.certificates.set_newest(certified);
        self.ledger.certify(height);
        self.attestations.drop_up_to(height);
        self.safety.drop_attestations_below(height);
        self.store_certificate();
    }

    /// Orders the write of the newest certificate, once the previous one is announced.
    fn store_certificate(&mut self) {
        let Certificates {
            newest: Some(newest),
            requested,
            announced,
            ..
        } = &self.certificates
        else {
            return;
        };
        let height = newest.decision.height;
        let previous_is_announced = requested <= announced;
        if !previous_is_announced || height <= *announced {
            return;
        }

        let certified = Box::new(newest.to_pair());
        let epoch_change = self.epoch_change_of(newest).map(Box::new);
        self.certificates.requested = height;
        // Only the last certificate of an epoch waits for the disk. If a crash loses another one,
        // the node attests its results again, but it attests nothing of an epoch that it has left.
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
        let Certificates {
            requested,
            awaits_disk,
            committed,
            announced,
            ..
        } = self.certificates;
        let is_new = requested > announced;
        let result_is_on_disk = requested <= committed;
        if !is_new || !result_is_on_disk || awaits_disk {
            return;
        }

        self.certificates.announced = requested;
        self.push(Effect::Certified(requested));
        self.on_anchor_raised();
        self.enter_next_epoch();

        // A newer certificate may have waited for this announcement.
        self.store_certificate();
    }
}
