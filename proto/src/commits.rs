//! The value of a record on `control.commits.v1`. Each height with outbound records has one commits record.
//! The commits record is self-authenticating, and proves all other records of its height. Its decision also
//! names the decision of the previous commits record, and so proves that record.
//!
//! A node follows these links when it fetches old records from its peers ([`RecordsRequest`]).

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::consensus::{Decision, OutboxHeads};
use crate::limits::{DECISION_BYTES_MAX, QC_BYTES_MAX};
use crate::receipt::DecisionProof;
use crate::refusal::ensure;
use crate::wire::{Blob, List, Wire};
use crate::{Code, Count, Refusal};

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

/// A response ends once its records reach 2 MiB.
pub const RESPONSE_BYTES: usize = 2 * 1024 * 1024;

/// A request for the outbound records of heights that precede the requester's stores.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct RecordsRequest {
    /// The sequence number of the commits record at whose height the response begins.
    pub commit: Count,
    /// The number of that height's records that the requester has, including the commits record.
    pub skip: Count,
}

/// The outbound records that Kafka may lack, as far as the sender has them.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct RecordsResponse {
    /// The answered request.
    pub request: RecordsRequest,
    /// The sender keeps the heights after this commits record for Kafka. A sender without a bridge has `None`.
    pub kept_after: Option<Count>,
    /// The heights, newest first. Each height has its commits record, and then its other records in order.
    pub records: List<Blob<{ CommitsRecord::BYTES_MAX }>, 16_384>,
}

impl Wire for RecordsRequest {
    const NAME: &'static str = "records request";
    /// The limit covers two numbers.
    const BYTES_MAX: usize = 32;
}

impl Wire for RecordsResponse {
    const NAME: &'static str = "records response";
    /// The limit covers [`RESPONSE_BYTES`], one more record, and the framing.
    const BYTES_MAX: usize = 3 * 1024 * 1024;
}
