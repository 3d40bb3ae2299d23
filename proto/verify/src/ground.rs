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

/// Leads from a decision to the certified one it rests on: itself, or the newer one whose history holds it.
pub(crate) fn top<'a>(
    decision: &'a Decision,
    grounds: &'a Grounds,
    chain: ChainId,
) -> Result<Top<'a>, Refusal> {
    let same_chain = |decision: &Decision| {
        let note = || Refusal::new(Code::ChainOther, "the decision is of another chain");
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
    /// Proves a decision by its top: places first, signatures last.
    pub(crate) fn prove(
        &mut self,
        decision: &Decision,
        (top, certificate): Top<'_>,
        signatures: &dyn SignatureCheck,
    ) -> Result<Standing, Refusal> {
        let both = [decision, top];
        both.iter().try_for_each(|decision| self.check_within(decision))?;
        certificate.check_decision(top, self.committee(top.epoch)?, signatures)?;
        // Both are proven now: an epoch that one of them ends has ended, whether or not its epoch change is shown.
        let known = self.ends_known();
        both.iter().for_each(|decision| self.learn(decision));
        if let Err(refusal) = both.iter().try_for_each(|decision| self.check_within(decision)) {
            self.forget_beyond(known);
            return Err(refusal);
        }
        Ok(if self.has_ended(top.epoch) { Standing::RetiredKeys(top.epoch) } else { Standing::Verified })
    }
}
