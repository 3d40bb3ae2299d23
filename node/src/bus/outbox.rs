//! What a node has to publish: the outbound records of certified heights, made of what its stores keep.

use cybermesh_executor::chain::Chain;
use cybermesh_executor::outbound::heads;
use cybermesh_executor::rows::{Logs, Space, keys, read};
use cybermesh_ingest::relay::{OutboundRecord, OutboxReader, StoreReadError};
use cybermesh_proto::Height;
use cybermesh_proto::agree::EpochChange;
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_state::StateError;
use cybermesh_verify::{Partition, Topics};

use super::store_error;
use crate::chain::{CertifiedView, ReadError};

/// The outbox as of the newest certified height.
pub(super) struct StoredOutbox<'a> {
    pub(super) certified_view: CertifiedView,
    pub(super) chain: &'a Chain,
    pub(super) topics: &'a Topics,
}

impl OutboxReader for StoredOutbox<'_> {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        let found = self.certified_view.engine.state.outbox_from(from).map_err(store_error)?;
        Ok(found.filter(|height| *height <= self.certified_view.certified.height))
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        self.read_records(height).map_err(store_error)
    }

    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        let found = if partition == self.topics.commits() {
            self.height_of_commit(seq)
        } else if partition == self.topics.epochs() {
            self.end_of_epoch(seq)
        } else {
            let above = seq.saturating_sub(1);
            let found =
                self.certified_view.engine.state.outbox_above(partition.topic, partition.number, above, 1);
            found.map(|leaves| leaves.first().map(|leaf| leaf.height)).map_err(ReadError::from)
        };
        Ok(found.map_err(store_error)?.filter(|height| *height <= self.certified_view.certified.height))
    }
}

impl StoredOutbox<'_> {
    fn read_records(&self, height: Height) -> Result<Vec<OutboundRecord>, ReadError> {
        let (decision, grounds) = self.certified_view.decision_proven_within_epoch(height)?;
        let mut sent = Vec::new();
        if decision.ends_epoch() {
            let missing = || missing(format!("the epoch change out of epoch {}", decision.epoch));
            let value = self.certified_view.epoch_change(decision.epoch)?.ok_or_else(missing)?;
            let (partition, seq) = (self.topics.epochs(), decision.epoch.next().get());
            sent.push(OutboundRecord { partition, seq, key: Vec::new(), value });
        }
        let heads = heads(self.chain, &self.certified_view.engine.state.at(height)?, decision.epoch)?;
        let (partition, seq) = (self.topics.commits(), self.commits(height)?);
        let leaves = self.certified_view.outbound(height, decision.time_us.get() / 1000)?;
        let value = encode_canonical(&CommitsRecord { decision, grounds, heads });
        sent.push(OutboundRecord { partition, seq, key: Vec::new(), value });
        sent.extend(leaves.into_iter().map(|one| {
            let partition = Partition { topic: one.topic, number: one.leaf.partition };
            OutboundRecord { partition, seq: one.leaf.seq, key: one.leaf.key, value: one.record }
        }));
        Ok(sent)
    }

    /// How many heights up to this one send something: the number of its commits record.
    fn commits(&self, height: Height) -> Result<u64, ReadError> {
        let logs = read::<Logs>(&self.certified_view.engine.state.at(height)?, &keys::single(Space::Logs))?;
        Ok(logs.map_or(0, |logs| logs.commits))
    }

    /// The height with this commits record: the first one that counts so many.
    pub(super) fn height_of_commit(&self, seq: u64) -> Result<Option<Height>, ReadError> {
        let (mut low, mut high) =
            (self.certified_view.engine.state.oldest().get(), self.certified_view.certified.height.get());
        if self.commits(Height::new(high))? < seq {
            return Ok(None);
        }
        while low < high {
            let middle = low.midpoint(high);
            if self.commits(Height::new(middle))? < seq {
                low = middle.saturating_add(1);
            } else {
                high = middle;
            }
        }
        Ok(Some(Height::new(low)))
    }

    /// The height that ends the epoch before this one.
    fn end_of_epoch(&self, epoch: u64) -> Result<Option<Height>, ReadError> {
        let Some(before) = epoch.checked_sub(1) else { return Ok(None) };
        let Some(bytes) = self.certified_view.epoch_change(cybermesh_proto::Epoch::new(before))? else {
            return Ok(None);
        };
        Ok(Some(decode_canonical::<EpochChange>(&bytes)?.decision.height))
    }
}

fn missing(place: String) -> ReadError {
    ReadError::State(StateError::Missing { store: "this node", location: place })
}
