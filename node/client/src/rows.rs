//! The archive's view of the rules and scores in the state. [`NodeRows`](crate::NodeRows) implements [`RowSource`].
//!
//! Outbound records do not carry every change of these rows, so the archive reads them from the state tree.

use cybermesh_proto::Digest;
use cybermesh_proto::consensus::Decision;

use crate::{RowChange, SourceError};

/// The place at which a page begins: a hashed key. Only the source interprets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowCursor(pub Digest);

/// Some of the rules and scores at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowPage {
    /// The plain keys with their values. A page may be empty although more pages follow.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
    /// The start of the next page, or `None` after the last page.
    pub next: Option<RowCursor>,
}

/// Verified rules and scores. The source changes to another node if its node fails or lies.
pub trait RowSource: Send {
    /// Returns the verified, complete changes of a non-empty prefix of these consecutive decisions, one list for each.
    ///
    /// [`SourceError::Pruned`] means that no node proves the changes of the first decision. The caller then loads all
    /// rows with [`RowSource::page`], at that decision or at `oldest` if that is higher.
    fn changes(
        &mut self,
        decisions: &[Decision],
    ) -> impl Future<Output = Result<Vec<Vec<RowChange>>, SourceError>> + Send;

    /// Returns one page of all rules and scores after this decision, verified to be complete.
    ///
    /// [`SourceError::Pruned`] names the lowest height whose state a node keeps.
    fn page(
        &mut self,
        decision: &Decision,
        from: Option<RowCursor>,
    ) -> impl Future<Output = Result<RowPage, SourceError>> + Send;
}
