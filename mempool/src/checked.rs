//! Items and batches that have passed their check, and the lanes of items.
//!
//! Only [`crate::Checker`] creates checked values, and the pool accepts no others.

use std::sync::Arc;

use cybermesh_model::rows::{Key, Usage};
use cybermesh_proto::consensus::{Batch, BatchHeader, BatchRef, Item, ItemKind, Signed};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::event_type::is_unnumbered;
use cybermesh_proto::wire::{Bytes, List, encode_canonical};
use cybermesh_proto::{BatchId, Epoch, Height, ItemId, Kid, Refusal, ValidatorIndex};

use crate::rules::{Size, bytes};

/// The priority class of an item. Events and redrives share batches by the weight of their lanes.
/// System items have separate batches, so that they can be ordered while events cannot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Governance, evidence, the reports of validators and sources, the acknowledgements of agents,
    /// and small bundles of nothing but remedies (lifts or the kill switch).
    System,
    /// Severity 5 (critical) and 6 (fatal), in small bundles.
    Critical,
    /// Severity 4 in small bundles, redrives, and the remedies for which the system lane has no
    /// room.
    High,
    /// Severity 3, unknown and other, and all large bundles.
    Normal,
    /// Severity 1 and 2.
    Low,
}

impl Lane {
    /// Returns the name that metrics use.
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

    /// Returns the kind of batch in which the items of this lane travel.
    pub(crate) const fn batch_kind(self) -> BatchKind {
        match self {
            Self::System => BatchKind::System,
            Self::Critical | Self::High | Self::Normal | Self::Low => BatchKind::Events,
        }
    }

    /// Returns the lane's weight in a batch. The lowest lane gets at least a fifteenth, so it never
    /// starves.
    pub(crate) const fn weight(self) -> u32 {
        match self {
            Self::System | Self::Critical => 8,
            Self::High => 4,
            Self::Normal => 2,
            Self::Low => 1,
        }
    }

    /// Returns how many eighths of the pool this lane and the less urgent lanes may fill together.
    /// The rest is reserved for more urgent items.
    pub(crate) const fn eighths(self) -> u64 {
        match self {
            Self::System | Self::Critical => 8,
            Self::High => 7,
            Self::Normal => 6,
            Self::Low => 4,
        }
    }
}

/// The two kinds of batches that a node packs. Each kind has its own limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchKind {
    /// The items of [`Lane::System`].
    System,
    /// The events and redrives of all other lanes.
    Events,
}

/// An item with valid signatures. Clones share the data.
#[derive(Clone, Debug)]
pub struct CheckedItem(Arc<Checked>);

#[derive(Clone, Debug)]
struct Checked {
    item: Item,
    info: ItemInfo,
}

/// The properties of an item that its check has established.
#[derive(Clone, Debug)]
pub(crate) struct ItemInfo {
    pub(crate) id: ItemId,
    pub(crate) lane: Lane,
    pub(crate) owner: Owner,
    /// Whether the item has a chain of custody, which depends on further keys.
    pub(crate) has_custody: bool,
    /// The registry height against which the item was checked.
    pub(crate) reg: Height,
    /// The protocol version under which the item was checked.
    pub(crate) protocol: u32,
    /// The weight of the tenant in the fair queue.
    pub(crate) weight: u8,
    /// The quotas that apply to events of the bundle. Only submitted bundles have any.
    pub(crate) charges: Vec<Charge>,
}

impl ItemInfo {
    /// Returns whether the item is a bundle of lifts or kill switches in the system lane.
    pub(crate) const fn is_remedy(&self) -> bool {
        matches!((self.lane, &self.owner), (Lane::System, Owner::Key(..)))
    }
}

/// A quota that applies to events of a bundle, with the chain's usage at the time of the
/// submission.
#[derive(Clone, Debug)]
pub(crate) struct Charge {
    /// The key of the usage in the state.
    pub(crate) key: Key,
    pub(crate) usage: Usage,
    /// The time of the submission.
    pub(crate) now_ms: u64,
    /// The events that the pool charges.
    pub(crate) events: Vec<ChargedEvent>,
}

impl Charge {
    /// Returns the first charged event.
    pub(crate) fn first_event(&self) -> ChargedEvent {
        self.events.first().copied().unwrap_or_default()
    }
}

/// An event that counts against a quota.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChargedEvent {
    /// The position of the event in its bundle.
    pub(crate) index: u8,
    /// The bytes that the chain charges for the event.
    pub(crate) bytes: u64,
}

/// The party whose quota an item uses.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Owner {
    /// A registered key, with its tenant.
    Key(Arc<str>, Kid),
    /// The key of an agent or of a reporting source, with its tenant.
    Agent(Arc<str>, Kid),
    /// The administrators together.
    Administrators,
    /// The author of a report, or the offender that evidence names.
    Validator(Epoch, ValidatorIndex),
}

impl Owner {
    /// Returns the tenant, if the owner is a key.
    pub(crate) const fn tenant(&self) -> Option<&Arc<str>> {
        match self {
            Self::Key(tenant, _) | Self::Agent(tenant, _) => Some(tenant),
            Self::Administrators | Self::Validator(..) => None,
        }
    }
}

/// A batch with a valid author's signature and valid items. The batch is not necessarily on disk.
#[derive(Clone, Debug)]
pub struct CheckedBatch {
    id: BatchId,
    batch: Batch,
    bytes: Bytes,
    info: Vec<ItemInfo>,
}

impl CheckedItem {
    pub(crate) fn new(item: Item, info: ItemInfo) -> Self {
        Self(Arc::new(Checked { item, info }))
    }

    pub(crate) fn info(&self) -> &ItemInfo {
        &self.0.info
    }

    pub(crate) fn info_mut(&mut self) -> &mut ItemInfo {
        &mut Arc::make_mut(&mut self.0).info
    }

    /// The item as it was received.
    #[must_use]
    pub fn item(&self) -> &Item {
        &self.0.item
    }

    /// Returns the ID of the item.
    #[must_use]
    pub fn id(&self) -> ItemId {
        self.0.info.id
    }

    /// Returns the IDs that get outcomes: those of a bundle's events, or else the ID of the item.
    #[must_use]
    pub fn ids(&self) -> Vec<ItemId> {
        match self.item().bundle() {
            Some(bundle) => bundle.events().iter().map(|signed| signed.id()).collect(),
            None => vec![self.id()],
        }
    }

    /// Returns the lane of the item.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.0.info.lane
    }

    /// Returns the event, if the item is an enrolment, an acknowledgement or a source's report.
    #[must_use]
    pub fn agent_event(&self) -> Option<&SignedEvent> {
        // Such an event is alone in its bundle.
        let first = self.item().bundle()?.first();
        if is_unnumbered(&first.event().r#type) {
            Some(first)
        } else {
            None
        }
    }

    /// Names the event at `index` in a refusal, if the item is a bundle.
    #[must_use]
    pub fn blame(&self, refusal: Refusal, index: u8) -> Refusal {
        match self.item().bundle() {
            Some(bundle) => refusal.at_event(index, bundle.events().len()),
            None => refusal,
        }
    }

    pub(crate) fn size(&self) -> Size {
        Size {
            transactions: bytes(self.item().transaction_count()),
            bytes: self.bytes(),
        }
    }

    /// Returns the length of the item in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        bytes(self.0.item.bytes().len())
    }
}

impl CheckedBatch {
    pub(crate) fn new(batch: Batch, bytes: Bytes, info: Vec<ItemInfo>) -> Self {
        Self {
            id: batch.header.id(),
            batch,
            bytes,
            info,
        }
    }

    pub(crate) fn info(&self) -> &[ItemInfo] {
        &self.info
    }

    /// Returns the ID of the batch.
    #[must_use]
    pub const fn id(&self) -> BatchId {
        self.id
    }

    /// Returns the reference by which a block names the batch.
    #[must_use]
    pub const fn reference(&self) -> BatchRef {
        let header = &self.batch.header;
        BatchRef {
            id: self.id,
            author: header.author,
            batch_seq: header.batch_seq,
        }
    }

    /// Returns the decoded batch.
    #[must_use]
    pub const fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Returns the encoded batch, as it is stored and pushed.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns a copy of each item.
    #[must_use]
    pub fn items(&self) -> Vec<CheckedItem> {
        let pairs = self.batch.items.iter().zip(&self.info);
        pairs
            .map(|(item, info)| CheckedItem::new(item.clone(), info.clone()))
            .collect()
    }

    pub(crate) fn has_critical(&self) -> bool {
        self.info.iter().any(|info| info.lane == Lane::Critical)
    }

    /// Returns whether a node with a low disk still orders the batch, which it does for system
    /// items, lifts and the kill switch.
    pub(crate) fn may_use_reserve(&self) -> bool {
        self.info.iter().all(|info| info.lane == Lane::System)
    }
}

/// The items that the pool has selected for the next own batch.
#[derive(Clone, Debug)]
pub struct BatchDraft {
    /// The current epoch.
    pub epoch: Epoch,
    /// The index of this node in that epoch.
    pub author: ValidatorIndex,
    /// The newest certified height, whose registry replicas will use to check the batch.
    pub reg: Height,
    /// The items that the fair queue has chosen, in the order of their arrival.
    pub items: Vec<CheckedItem>,
}

/// A batch that its author has not signed yet.
#[derive(Clone, Debug)]
pub struct UnsignedBatch {
    pub(crate) header: BatchHeader,
    pub(crate) items: Vec<Item>,
    pub(crate) info: Vec<ItemInfo>,
}

/// The result of [`crate::Checker::recheck`].
#[derive(Clone, Debug)]
pub struct Rechecked {
    /// The batch to sign, or `None` if all items were refused.
    pub unsigned: Option<UnsignedBatch>,
    /// The items that the newer registry refuses.
    pub refused: Vec<(ItemId, Refusal)>,
}

impl UnsignedBatch {
    /// Returns the header that the author signs.
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Signs the batch. Returns `None` if `sign` fails or signs a different header.
    #[must_use]
    pub fn sign(
        self,
        sign: impl FnOnce(BatchHeader) -> Option<Signed<BatchHeader>>,
    ) -> Option<CheckedBatch> {
        let signed = sign(self.header.clone())?;
        if signed.statement != self.header {
            return None;
        }

        let batch = Batch {
            header: self.header,
            signature: signed.signature,
            items: List::new(self.items)?,
        };
        let bytes = encode_canonical(&batch);
        Some(CheckedBatch::new(batch, bytes.into(), self.info))
    }
}
