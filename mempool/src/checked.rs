//! How urgent an item is.

use std::sync::Arc;

use cybermesh_proto::agree::{Batch, BatchHeader, BatchRef, Item, ItemKind, Signed};
use cybermesh_proto::wire::{List, Verified, encode_canonical};
use cybermesh_proto::{BatchId, Epoch, Height, ItemId, Kid, Refusal, ValidatorIndex};

use crate::rules::bytes;

/// The lanes of the pool. Events and redrives share their batches by weight; duties have batches of their own, so that they
/// can be ordered when events may not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Governance, evidence and reports.
    System,
    /// Severity 5 (critical) and 6 (fatal).
    Critical,
    /// Severity 4, and redrives.
    High,
    /// Severity 3, unknown and other.
    Normal,
    /// Severity 1 and 2.
    Low,
}

impl Lane {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::System, Self::Critical, Self::High, Self::Normal, Self::Low];

    /// The word used in metrics and documents.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::Critical => "critical",
            Self::High => "high",
            Self::Normal => "normal",
            Self::Low => "low",
        }
    }

    /// The lane of an item, by its kind and, for an event, by its OCSF severity.
    pub(crate) const fn of(kind: ItemKind, severity: u32) -> Self {
        match (kind, severity) {
            (ItemKind::Governance | ItemKind::Evidence | ItemKind::Report, _) => Self::System,
            (ItemKind::Redrive, _) | (ItemKind::Event, 4) => Self::High,
            (ItemKind::Event, 5 | 6) => Self::Critical,
            (ItemKind::Event, 1 | 2) => Self::Low,
            (ItemKind::Event, _) => Self::Normal,
        }
    }

    /// Its part of a batch while all lanes wait: 8 to 4 to 2 to 1. The lowest gets a fifteenth, so that nothing starves.
    pub(crate) const fn weight(self) -> u32 {
        match self {
            Self::System | Self::Critical => 8,
            Self::High => 4,
            Self::Normal => 2,
            Self::Low => 1,
        }
    }

    /// How many eighths of the pool this lane and the less urgent ones may fill together: what is urgent finds room.
    pub(crate) const fn eighths(self) -> u64 {
        match self {
            Self::System | Self::Critical => 8,
            Self::High => 7,
            Self::Normal => 6,
            Self::Low => 4,
        }
    }
}

/// An item whose signatures held. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CheckedItem(Arc<Checked>);

#[derive(Debug)]
struct Checked {
    item: Item,
    info: ItemInfo,
}

/// What the check learned of an item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ItemInfo {
    pub(crate) id: ItemId,
    pub(crate) lane: Lane,
    pub(crate) owner: Owner,
    pub(crate) position: Option<StreamPosition>,
    /// Whether its chain of custody rests on further keys.
    pub(crate) has_custody: bool,
    /// The height whose registry it was checked against.
    pub(crate) reg: Height,
}

/// Whose share of the pool an item takes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Owner {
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
    info: Vec<ItemInfo>,
}

impl CheckedItem {
    pub(crate) fn new(item: Item, info: ItemInfo) -> Self {
        Self(Arc::new(Checked { item, info }))
    }

    pub(crate) fn info(&self) -> &ItemInfo {
        &self.0.info
    }

    /// The item as it was received.
    #[must_use]
    pub fn item(&self) -> &Item {
        &self.0.item
    }

    /// Its identity.
    #[must_use]
    pub fn id(&self) -> ItemId {
        self.0.info.id
    }

    /// Its lane.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.0.info.lane
    }

    /// The place of an event, `None` for anything else.
    #[must_use]
    pub fn position(&self) -> Option<StreamPosition> {
        self.0.info.position
    }

    /// Its length in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        bytes(self.0.item.bytes().len())
    }
}

impl CheckedBatch {
    /// A batch of others, after its check.
    pub(crate) fn received(batch: Verified<Batch>, info: Vec<ItemInfo>) -> Self {
        let bytes = batch.bytes().to_vec();
        Self::new(batch.into_inner(), bytes, info)
    }

    pub(crate) fn new(batch: Batch, bytes: Vec<u8>, info: Vec<ItemInfo>) -> Self {
        Self { id: batch.header.id(), batch, bytes, info }
    }

    pub(crate) fn info(&self) -> &[ItemInfo] {
        &self.info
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
        let pairs = self.batch.items.iter().zip(&self.info);
        pairs.map(|(item, info)| CheckedItem::new(item.clone(), info.clone())).collect()
    }

    /// Whether it holds nothing but duties.
    pub(crate) fn is_system(&self) -> bool {
        self.info.iter().all(|info| info.lane == Lane::System)
    }
}

/// Items for one batch of this node.
#[derive(Clone, Debug)]
pub struct BatchDraft {
    /// The epoch it is packed in.
    pub epoch: Epoch,
    /// This node in that epoch.
    pub author: ValidatorIndex,
    /// The newest certified height: the batch is judged by the registry of then.
    pub reg: Height,
    /// In the order of their turns.
    pub items: Vec<CheckedItem>,
}

/// A batch that its author has not signed yet.
#[derive(Clone, Debug)]
pub struct UnsignedBatch {
    pub(crate) header: BatchHeader,
    pub(crate) items: Vec<Item>,
    pub(crate) info: Vec<ItemInfo>,
}

/// What came of a parcel.
#[derive(Clone, Debug)]
pub struct Rechecked {
    /// The batch to be signed, if anything is left for it.
    pub unsigned: Option<UnsignedBatch>,
    /// Items that the newer registry refuses: for [`crate::Pool::refused`].
    pub refused: Vec<(ItemId, Refusal)>,
}

impl UnsignedBatch {
    /// What its author signs.
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The batch, once its header is signed; `None` if another one was.
    #[must_use]
    pub fn sign(self, sign: impl FnOnce(BatchHeader) -> Option<Signed<BatchHeader>>) -> Option<CheckedBatch> {
        let signed = sign(self.header.clone())?;
        if signed.statement != self.header {
            return None;
        }
        let batch = Batch { header: self.header, signature: signed.signature, items: List::new(self.items)? };
        let bytes = encode_canonical(&batch);
        Some(CheckedBatch::new(batch, bytes, self.info))
    }
}
