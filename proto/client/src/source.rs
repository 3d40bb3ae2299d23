//! A follower's view of the nodes. [`HeightSource`](crate::HeightSource) implements
//! [`ReadHeights`].

use std::sync::Arc;

use cybermesh_proto::Height;
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::{Decision, Header, ValidatorSet};
use cybermesh_proto::message::pb::control::v1::Leaf;
use cybermesh_proto::receipt::TxLeaf;

/// A certified height. All parts are verified against the decision, and the lists are complete.
#[derive(Clone, Debug)]
pub struct ProvenHeight {
    /// The decision.
    pub decision: Decision,
    /// The header of the block.
    pub header: Header,
    /// The outbound records, in order.
    pub leaves: Vec<Leaf>,
    /// The contents of the block, if the source was opened with items.
    pub contents: Option<Contents>,
    /// The commits record, if the source was opened with commits and the height has leaves.
    pub commit: Option<CommitsRecord>,
}

/// The parts of a height that only the archive needs.
#[derive(Clone, Debug)]
pub struct Contents {
    /// The items with their outcomes, in order.
    pub items: Vec<TxLeaf>,
    /// The parent's QC that the block carries (canonical CBOR), or `None` if the node has pruned
    /// the block.
    pub qc: Option<Vec<u8>>,
    /// The validators of the decision's epoch.
    pub validators: Arc<ValidatorSet>,
    /// Whether the chain continues an older chain, whose rules and scores it took over without
    /// records.
    pub is_continued: bool,
}

/// The reason why a source cannot continue.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SourceError {
    /// No node gave a valid answer. A later call may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// No node serves the height, and more than f nodes, or all nodes, claim to have pruned it.
    #[error("no node keeps the next height; the oldest is {oldest}")]
    Pruned {
        /// The lowest height that any node still keeps.
        oldest: Height,
    },
}

/// A stream of verified heights. The source changes to another node if its node fails, lies or
/// falls behind.
pub trait ReadHeights: Send {
    /// Returns one or more consecutive heights, starting at `from`, and waits until `from` is
    /// certified. The size of the result is bounded. A call that does not continue the previous
    /// call opens a new stream. The caller may cancel a call that waits.
    fn read(
        &mut self,
        from: Height,
    ) -> impl Future<Output = Result<Vec<ProvenHeight>, SourceError>> + Send;

    /// Returns the newest decision of n − f nodes.
    fn newest(&mut self) -> impl Future<Output = Result<Decision, SourceError>> + Send;
}
