//! Rebuilds the outbound records of a block with their proofs. Kafka and the HTTP streams receive the same
//! bytes.

use cybermesh_executor::applied::{OutboundBody, OutboundRow};
use cybermesh_proto::Height;
use cybermesh_proto::merkle::BlockTree;
use cybermesh_proto::message::outbox_leaf_hash;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, Leaf};
use cybermesh_state::StateError;
use cybermesh_state::store::{OutboxLeaf, Transaction};
use prost::Message as _;

use super::{CertifiedView, ReadError, missing_data, path_bytes};

/// An outbound record that is ready to publish.
pub(crate) struct ProvenRecord {
    /// The index of the record's topic in the genesis.
    pub(crate) topic: u16,
    /// The record's topic, partition, sequence number, key, value and event.
    pub(crate) leaf: Leaf,
    /// The encoded record, including its inclusion proof.
    pub(crate) record: Vec<u8>,
    /// The index in the block of the item from which the record derives, if any.
    pub(crate) item: Option<u32>,
}

impl CertifiedView {
    /// Returns the outbound records of a block in order.
    pub(crate) fn outbound(
        &self,
        height: Height,
        decided_at_ms: u64,
    ) -> Result<Vec<ProvenRecord>, ReadError> {
        Ok(self.outbound_with_items(height, decided_at_ms, |_| true)?.0)
    }

    /// Returns the wanted outbound records, and also the block's items if any record derives from an item.
    pub(crate) fn outbound_with_items(
        &self,
        height: Height,
        decided_at_ms: u64,
        is_wanted: impl Fn(&OutboundRow) -> bool,
    ) -> Result<(Vec<ProvenRecord>, Vec<Transaction>), ReadError> {
        let leaves = self.engine.state.outbox(height)?;
        let hashes: Vec<_> = leaves.iter().map(|leaf| leaf.row.leaf_hash).collect();
        let tree = BlockTree::of_hashes(&hashes);
        let items = self.items_for(height, &leaves)?;
        let mut records = Vec::new();
        for (index, stored) in leaves.iter().enumerate().filter(|(_, stored)| is_wanted(&stored.row)) {
            let row = &stored.row;
            let missing = || missing_data(format!("outbound leaf {index} of height {height}"));
            let leaf = Some(outbound_leaf(stored, &items, decided_at_ms)?);
            let path = path_bytes(&tree.path(index).ok_or_else(missing)?);
            let proven = ControlRecord { leaf, height: height.get(), index: index as u64, path };
            let record = proven.encode_to_vec();
            let leaf = proven.leaf.ok_or_else(missing)?;
            let item = if let OutboundBody::Item { index, .. } = row.body { Some(index) } else { None };
            records.push(ProvenRecord { topic: row.topic, leaf, record, item });
        }
        Ok((records, items))
    }

    /// Returns the items of a block if any of its outbound leaves derives from an item.
    pub(crate) fn items_for(
        &self,
        height: Height,
        leaves: &[OutboxLeaf],
    ) -> Result<Vec<Transaction>, ReadError> {
        let needs_items = leaves.iter().any(|leaf| matches!(leaf.row.body, OutboundBody::Item { .. }));
        if needs_items { self.transactions(height) } else { Ok(Vec::new()) }
    }
}

/// Returns an outbound leaf, checked against its stored hash. `items` are the transactions of its block.
pub(crate) fn outbound_leaf(
    stored: &OutboxLeaf,
    items: &[Transaction],
    decided_at_ms: u64,
) -> Result<Leaf, ReadError> {
    let row = &stored.row;
    let leaf = match &row.body {
        OutboundBody::Inline(bytes) => Leaf::decode(bytes.as_slice()).ok(),
        OutboundBody::Item { index, .. } => items
            .get(*index as usize)
            .and_then(|item| row.leaf(item.event().as_deref()?, item.entry.outcome, decided_at_ms)),
    };
    let hash = leaf.as_ref().and_then(|leaf| outbox_leaf_hash(leaf).ok());
    leaf.filter(|_| hash == Some(row.leaf_hash)).ok_or_else(|| {
        let found = hash.map_or_else(|| "no valid leaf".to_owned(), |hash| hash.to_string());
        StateError::Mismatch { what: "hash of an outbound leaf", expected: row.leaf_hash.to_string(), found }
            .into()
    })
}

#[cfg(test)]
mod tests {
    use cybermesh_executor::applied::OutboundRow;

    use super::*;

    #[test]
    fn leaf_that_differs_from_its_stored_hash_is_never_published() {
        let leaf = Leaf { seq: 1, value: vec![7], ..Leaf::default() };
        let read = |stored: &Leaf| {
            let body = OutboundBody::Inline(stored.encode_to_vec());
            let leaf_hash = outbox_leaf_hash(&leaf).unwrap();
            let row = OutboundRow { topic: 1, partition: 0, seq: 1, leaf_hash, body };
            outbound_leaf(&OutboxLeaf { height: Height::new(1), position: 0, row }, &[], 0)
        };
        assert_eq!(read(&leaf).unwrap(), leaf);
        let forged = read(&Leaf { value: vec![8], ..leaf.clone() });
        assert!(matches!(forged, Err(ReadError::State(StateError::Mismatch { .. }))));
    }
}
