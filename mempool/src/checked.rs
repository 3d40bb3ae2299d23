//! Items and batches that passed the check. Nothing else makes them, and the pool takes nothing else.

use std::sync::Arc;

use cybermesh_proto::agree::{Batch, BatchRef, Item};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, Epoch, Height, ItemId, Kid, ValidatorIndex};

use crate::lane::Lane;
use crate::rules::bytes;

/// An item whose signatures held. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CheckedItem(Arc<Checked>);

#[derive(Debug)]
struct Checked {
    item: Item,
    facts: Facts,
}

/// What the check learned of an item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Facts {
    pub(crate) id: ItemId,
    pub(crate) lane: Lane,
    pub(crate) holder: Holder,
    pub(crate) position: Option<StreamPosition>,
    /// Whether its chain of custody rests on further keys.
    pub(crate) has_holders: bool,
    /// The height whose registry it was checked against.
    pub(crate) reg: Height,
}

/// Whose share of the pool an item takes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Holder {
    /// A registered key, with its tenant.
    Key(Arc<str>, Kid),
    /// The administrators together.
    Administrators,
    /// The validator who reports, or whom evidence is against.
    Validator(Epoch, ValidatorIndex),
}

/// The place of an event: used once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamPosition {
    /// Its producer.
    pub producer: Kid,
    /// The producer's stream.
    pub stream: u32,
    /// Its number in that stream.
    pub seq: u64,
}

/// A batch whose author's signature and every item held. Whether it is on disk is for whoever has it to know.
#[derive(Clone, Debug)]
pub struct CheckedBatch {
    id: BatchId,
    batch: Batch,
    bytes: Vec<u8>,
    facts: Vec<Facts>,
}

impl CheckedItem {
    pub(crate) fn new(item: Item, facts: Facts) -> Self {
        Self(Arc::new(Checked { item, facts }))
    }

    pub(crate) fn facts(&self) -> &Facts {
        &self.0.facts
    }

    /// The item as it was received.
    #[must_use]
    pub fn item(&self) -> &Item {
        &self.0.item
    }

    /// Its identity.
    #[must_use]
    pub fn id(&self) -> ItemId {
        self.0.facts.id
    }

    /// Its lane.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.0.facts.lane
    }

    /// The place of an event, `None` for anything else.
    #[must_use]
    pub fn position(&self) -> Option<StreamPosition> {
        self.0.facts.position
    }

    /// Its length in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        bytes(self.0.item.bytes().len())
    }
}

impl CheckedBatch {
    /// A batch of others, after its check.
    pub(crate) fn received(batch: Verified<Batch>, facts: Vec<Facts>) -> Self {
        let bytes = batch.bytes().to_vec();
        Self::new(batch.into_inner(), bytes, facts)
    }

    pub(crate) fn new(batch: Batch, bytes: Vec<u8>, facts: Vec<Facts>) -> Self {
        Self { id: batch.header.id(), batch, bytes, facts }
    }

    pub(crate) fn facts(&self) -> &[Facts] {
        &self.facts
    }

    /// Its name.
    #[must_use]
    pub const fn id(&self) -> BatchId {
        self.id
    }

    /// How blocks name it.
    #[must_use]
    pub const fn reference(&self) -> BatchRef {
        let header = &self.batch.header;
        BatchRef { id: self.id, author: header.author, batch_seq: header.batch_seq }
    }

    /// The batch.
    #[must_use]
    pub const fn batch(&self) -> &Batch {
        &self.batch
    }

    /// The batch as it is stored and pushed.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The batch, to be executed.
    #[must_use]
    pub fn into_batch(self) -> Batch {
        self.batch
    }

    /// Its items one by one, copied.
    #[must_use]
    pub fn items(&self) -> Vec<CheckedItem> {
        let pairs = self.batch.items.iter().zip(&self.facts);
        pairs.map(|(item, facts)| CheckedItem::new(item.clone(), facts.clone())).collect()
    }

    /// Whether it holds nothing but duties.
    pub(crate) fn is_duty(&self) -> bool {
        self.facts.iter().all(|facts| facts.lane == Lane::System)
    }
}
