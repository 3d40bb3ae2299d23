//! Why a decision is to be believed: it is certified itself, or it stands in the history of a certified one.

use cybermesh_proto::agree::{Decision, DecisionCertificate};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::merkle::{leaf_hash, verify_inclusion};
use cybermesh_proto::receipt::Grounds;
use cybermesh_proto::{ChainId, Code, Refusal};

use crate::Standing;
use crate::epochs::KnownEpochs;

/// The decision that has to be certified, and its certificate.
pub(crate) type Top<'a> = (&'a Decision, &'a DecisionCertificate);

/// Verifies the history path, if there is one, and returns the decision whose certificate remains to be
/// verified.
pub(crate) fn top<'a>(
    decision: &'a Decision,
    grounds: &'a Grounds,
    chain: ChainId,
) -> Result<Top<'a>, Refusal> {
    let same_chain = |decision: &Decision| {
        let note = || Refusal::new(Code::ChainOther, "the decision belongs to another chain");
        if decision.chain == chain { Ok(()) } else { Err(note()) }
    };
    same_chain(decision)?;
    match grounds {
        Grounds::Certificate(certificate) => Ok((decision, certificate)),
        Grounds::History(proof) => {
            same_chain(&proof.decision)?;
            let leaf = leaf_hash(decision.hash().0.as_bytes());
            let (index, size) = (decision.height.get(), proof.decision.height.get());
            verify_inclusion(&leaf, index, size, &proof.path, &proof.decision.history_root)
                .map_err(|refusal| Refusal::new(Code::ReceiptHistory, refusal.note))?;
            Ok((&proof.decision, &proof.certificate))
        }
    }
}

impl KnownEpochs {
    /// Checks the heights of both decisions against their epochs, and then verifies the certificate.
    pub(crate) fn prove(
        &mut self,
        decision: &Decision,
        (top, certificate): Top<'_>,
        signatures: &dyn SignatureCheck,
    ) -> Result<Standing, Refusal> {
        let both = [decision, top];
        both.iter().try_for_each(|decision| self.check_within(decision))?;
        certificate.check_decision(top, self.committee(top.epoch)?, signatures)?;
        // Both decisions are now proven. If either decision ends its epoch, the epoch has ended even without
        // an epoch change.
        let known = self.ends_known();
        both.iter().for_each(|decision| self.learn(decision));
        if let Err(refusal) = both.iter().try_for_each(|decision| self.check_within(decision)) {
            self.forget_beyond(known);
            return Err(refusal);
        }
        Ok(if self.has_ended(top.epoch) { Standing::RetiredKeys(top.epoch) } else { Standing::Verified })
    }
}
