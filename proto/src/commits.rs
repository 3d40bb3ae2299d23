//! The value of a record on `control.commits.v1`. Each height with outbound records has one commits record.
//! The commits record is self-authenticating, and proves all other records of its height. Its decision also
//! names the decision of the previous commits record, and so proves that record.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::consensus::{Decision, OutboxHeads};
use crate::limits::{DECISION_BYTES_MAX, QC_BYTES_MAX};
use crate::receipt::DecisionProof;
use crate::refusal::ensure;
use crate::wire::Wire;
use crate::{Code, Refusal};

/// A commits record.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct CommitsRecord {
    /// The decision.
    pub decision: Decision,
    /// The proof that the decision is certified.
    pub decision_proof: DecisionProof,
    /// The newest sequence number of every outbound partition after the decision.
    pub heads: OutboxHeads,
}

impl Wire for CommitsRecord {
    const NAME: &'static str = "commits record";
    /// The limit covers two decisions, a certificate, the history path and the heads.
    const BYTES_MAX: usize = 2 * DECISION_BYTES_MAX + QC_BYTES_MAX + 4 * 1024 + OutboxHeads::BYTES_MAX;

    fn check_shape(&self) -> Result<(), Refusal> {
        self.decision.check_shape()?;
        self.decision_proof.check_shape()?;
        self.heads.check_shape()?;
        let named = self.decision.outbox.heads_hash == self.heads.hash();
        ensure(named, Code::RecordHeads, || "the heads do not match the decision".into())?;
        // A height without records has the heads of the previous height, so its commits record could replace
        // the real one.
        let sends = self.decision.outbox.count.get() > 0;
        ensure(sends, Code::RecordHeads, || "a height without outbound records has no commits record".into())
    }
}
