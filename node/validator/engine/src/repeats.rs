//! Finds the validator that is to blame for the items that a block repeats.

use std::collections::BTreeSet;

use cybermesh_proto::consensus::BatchRef;
use cybermesh_proto::{BatchId, Code, ValidatorIndex};

/// The outcomes of an item that was decided before, or that a validator can make up without limit.
const REPEATS: [Code; 7] = [
    Code::EventSeqUsed,
    Code::GovernanceRepeated,
    Code::RedriveRepeated,
    Code::EvidenceRepeated,
    Code::EvidenceEpoch,
    Code::AgentRepeated,
    Code::ReportStale,
];

pub(crate) fn is_repeat(outcome: u16) -> bool {
    REPEATS.iter().any(|code| code.number() == outcome)
}

/// The batches that blocks have ordered since this node started, as far as voters would still accept
/// them.
pub(crate) struct OrderedBatches {
    /// The number of blocks that fill one generation.
    span: u64,
    blocks: u64,
    newer: BTreeSet<BatchId>,
    older: BTreeSet<BatchId>,
}

impl OrderedBatches {
    pub(crate) fn new(registry_lag: u32) -> Self {
        Self {
            // Voters accept a batch for twice the lag.
            span: 2 * u64::from(registry_lag),
            blocks: 0,
            newer: BTreeSet::new(),
            older: BTreeSet::new(),
        }
    }

    /// Returns the validator that answers for each batch of the next block. That is the author, unless
    /// the proposer orders the batch a second time.
    pub(crate) fn blame(
        &mut self,
        batches: &[BatchRef],
        proposer: ValidatorIndex,
    ) -> Vec<ValidatorIndex> {
        if self.blocks == self.span {
            self.older = std::mem::take(&mut self.newer);
            self.blocks = 0;
        }
        self.blocks += 1;

        let mut blamed = Vec::new();
        for batch in batches {
            let is_new = self.newer.insert(batch.id) && !self.older.contains(&batch.id);
            blamed.push(if is_new { batch.author } else { proposer });
        }
        blamed
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::{BatchSeq, Digest};

    use super::*;

    #[test]
    fn leader_that_orders_an_honest_batch_again_gets_the_blame() {
        let [author, leader] = [0, 3].map(|index| ValidatorIndex::new(index).unwrap());
        let batch = |byte| BatchRef {
            id: BatchId(Digest::new([byte; 32])),
            author,
            batch_seq: BatchSeq::new(1),
        };
        let mut ordered = OrderedBatches::new(2);
        assert_eq!(ordered.blame(&[batch(1)], leader), [author]);
        for _ in 0..3 {
            ordered.blame(&[], leader);
        }
        assert_eq!(
            ordered.blame(&[batch(1), batch(2)], leader),
            [leader, author]
        );

        for _ in 0..8 {
            ordered.blame(&[], leader);
        }
        assert!(ordered.newer.is_empty() && ordered.older.is_empty());
    }

    #[test]
    fn stale_report_counts_and_an_applied_event_does_not() {
        assert!(is_repeat(Code::ReportStale.number()));
        assert!(!is_repeat(Code::EventApplied.number()));
    }
}
