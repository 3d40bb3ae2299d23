//! Reads the pieces of a snapshot from the in-memory state, and compares a fetched snapshot with that state.

use std::convert::Infallible;
use std::rc::Rc;

use cybermesh_executor::block::outlook;
use cybermesh_executor::memory::MemoryStore;
use cybermesh_executor::tree::{RangeQuery, prove_range};
use cybermesh_executor::view::{LAST_HASH, Row, ViewError, scan_all};
use cybermesh_proto::Digest;
use cybermesh_proto::consensus::{Decision, DecisionCertificate};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::snapshot::{
    PART_BYTES, PART_ROWS_MAX, PartRequest, PastBlock, SnapshotHead, SnapshotPart,
};

use super::{Executed, Ledger, State, quarantines};

impl State {
    /// Returns the head of a certified decision at or below this state.
    #[must_use]
    pub fn snapshot_head(&self, decision: Decision, certificate: DecisionCertificate) -> SnapshotHead {
        let branch = self.branch.borrow();
        let Ok(head) = SnapshotHead::new(decision, certificate, |log, span| {
            Ok::<_, Infallible>(span.of_leaves(&branch.leaves(log)))
        });
        head
    }

    /// Returns the requested rows of a height at or below this state.
    #[must_use]
    pub fn snapshot_part(&self, PartRequest { height, from, to }: PartRequest) -> SnapshotPart {
        let branch = self.branch.borrow();
        let query = RangeQuery { height, from, to, rows_max: PART_ROWS_MAX, bytes_max: PART_BYTES };
        let proven = branch.store().at(height).and_then(|rows| prove_range(branch.store(), &rows, &query));
        let (range, rows) = proven.expect("the state in memory is readable");
        SnapshotPart::new(range, rows).expect("the query has the limits of a part")
    }
}

impl Ledger {
    /// Returns the result of a block if the fetched rows restore exactly that result. The restored node can
    /// then share the state with all other nodes.
    pub fn restore(
        &self,
        PastBlock { decision, header, .. }: &PastBlock,
        mut rows: Vec<Row>,
        signatures: &dyn SignatureCheck,
    ) -> Result<Rc<Executed>, ViewError> {
        let differs = |what| ViewError::Fault(format!("the snapshot of height {} has {what}", header.height));
        let executed = self.results.get(&(decision.previous, decision.block));
        let executed = executed.ok_or_else(|| differs("a block that no node has executed"))?;

        let branch = executed.state.branch.borrow();
        let view = branch.store().at(header.height)?;
        let expected =
            scan_all(&view, &Digest::ZERO, &LAST_HASH)?.map(|row| row.map(|row| (row.key, row.value)));
        let mut expected = expected.collect::<Result<Vec<_>, _>>()?;
        expected.sort();
        rows.sort();
        if rows != expected {
            return Err(differs("other rows than the state"));
        }

        let derived =
            outlook(&MemoryStore::from_rows(header.height, rows)?, &self.chain, signatures, header)?;
        let execution = cybermesh_consensus::Execution {
            decision: decision.clone(),
            next: derived.next,
            quarantines: quarantines(&derived.quarantines),
            due: derived.due,
        };
        if execution != executed.execution {
            return Err(differs("another result than the execution"));
        }
        Ok(Rc::clone(executed))
    }
}
