//! Rebuilds the outbound records of a block with their proofs. Kafka and the HTTP streams receive the same
//! bytes.

use cybermesh_executor::applied::OutboundBody;
use cybermesh_executor::outbound::{leaf_of_item, name};
use cybermesh_proto::Height;
use cybermesh_proto::merkle::BlockTree;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, Leaf};
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_state::store::OutboxLeaf;
use prost::Message as _;

use super::{CertifiedView, ReadError, missing_data, path_bytes};

/// An outbound record that is ready to publish.
pub(crate) struct ProvenRecord {
    /// The index of the record's topic in the genesis.
    pub(crate) topic: u16,
    /// The record's topic, partition, sequence number, key and value.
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
        Ok(self.outbound_with_items(height, decided_at_ms)?.0)
    }

    /// Returns the outbound records, and also the block's items if any record derives from an item.
    pub(crate) fn outbound_with_items(
        &self,
        height: Height,
        decided_at_ms: u64,
    ) -> Result<(Vec<ProvenRecord>, Vec<TxLeaf>), ReadError> {
        let leaves = self.engine.state.outbox(height)?;
        let hashes: Vec<_> = leaves.iter().map(|leaf| leaf.row.leaf_hash).collect();
        let tree = BlockTree::of_hashes(&hashes);
        let items = self.items_for(height, &leaves)?;
        let mut records = Vec::with_capacity(leaves.len());
        for (index, stored) in leaves.iter().enumerate() {
            let row = &stored.row;
            let missing = || missing_data(format!("outbound leaf {index} of height {height}"));
            let bytes = self.outbound_leaf(stored, &items, decided_at_ms)?;
            let leaf = Leaf::decode(bytes.as_slice()).map_err(|_| missing())?;
            let path = path_bytes(&tree.path(index).ok_or_else(missing)?);
            let record =
                ControlRecord { leaf: Some(leaf.clone()), height: height.get(), index: index as u64, path };
            let item = if let OutboundBody::Item { index, .. } = row.body { Some(index) } else { None };
            records.push(ProvenRecord { topic: row.topic, leaf, record: record.encode_to_vec(), item });
        }
        Ok((records, items))
    }

    /// Returns the items of a block if any of its outbound leaves derives from an item.
    pub(crate) fn items_for(&self, height: Height, leaves: &[OutboxLeaf]) -> Result<Vec<TxLeaf>, ReadError> {
        let needs_items = leaves.iter().any(|leaf| matches!(leaf.row.body, OutboundBody::Item { .. }));
        if needs_items { self.leaves(height) } else { Ok(Vec::new()) }
    }

    /// Returns the bytes of an outbound leaf, checked against its stored hash.
    pub(crate) fn outbound_leaf(
        &self,
        stored: &OutboxLeaf,
        items: &[TxLeaf],
        decided_at_ms: u64,
    ) -> Result<Vec<u8>, ReadError> {
        let row = &stored.row;
        self.engine.state.outbox_bytes::<ReadError>(stored, |item| {
            let missing = || missing_data(format!("item {item} of height {}", stored.height));
            let leaf = items.get(item as usize).ok_or_else(missing)?;
            let rebuilt = leaf_of_item(row.topic, &leaf.item, leaf.outcome, decided_at_ms);
            let (key, value) = rebuilt.ok_or_else(missing)?;
            let topic = name(row.topic).into();
            Ok(Leaf { topic, partition: row.partition, seq: row.seq, key, value }.encode_to_vec())
        })
    }
}
