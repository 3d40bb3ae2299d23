//! Decoded batches and items, the input of the executor.
//!
//! Decoding does not depend on the state, so the executor can use the events that the mempool's check decoded.

use std::sync::Arc;

use cybermesh_proto::consensus::{Batch, Evidence, Item, LogReport};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::{SignedGovernance, SignedRedrive};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ItemId, Refusal, ValidatorIndex};

use crate::subject::Subject;

/// A batch whose items are decoded.
pub struct DecodedBatch {
    /// The validator that created the batch.
    pub author: ValidatorIndex,
    /// The items, in batch order.
    pub items: Vec<DecodedItem>,
}

/// An item with its id and decoded content.
pub struct DecodedItem {
    pub(crate) raw: Item,
    pub(crate) id: ItemId,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    Event(DecodedEvent),
    Governance(Box<SignedGovernance>),
    Evidence(Box<Evidence>),
    Report(Box<LogReport>),
    Redrive(Box<SignedRedrive>),
}

/// An event with its id and canonical subject.
pub(crate) struct DecodedEvent {
    pub(crate) signed: Arc<SignedEvent>,
    pub(crate) id: ItemId,
    /// The subject, or `None` if the value is invalid for its kind.
    pub(crate) subject: Option<Subject>,
}

impl DecodedBatch {
    /// Decodes every item of a batch. Decoding cannot fail for a batch that passed verification.
    pub fn new(batch: Batch) -> Result<Self, Refusal> {
        let author = batch.header.author;
        let items = batch.items.into_vec().into_iter().map(DecodedItem::new).collect::<Result<_, _>>()?;
        Ok(Self { author, items })
    }

    /// Returns the sum of the items' bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.items.iter().map(|item| u64::try_from(item.raw.bytes().len()).unwrap_or(u64::MAX)).sum()
    }

    /// Decodes only the items for which `events` has no decoded event. Each event must come from the item at its
    /// position.
    pub fn with_events(
        batch: &Batch,
        mut events: impl Iterator<Item = Option<Arc<SignedEvent>>>,
    ) -> Result<Self, Refusal> {
        let decode = |item: &Item| match events.next().flatten() {
            Some(signed) => {
                debug_assert!(signed.received() == item.bytes(), "the event belongs to another item");
                let event = DecodedEvent::new(signed);
                Ok(DecodedItem { raw: item.clone(), id: event.id, content: Content::Event(event) })
            }
            None => DecodedItem::new(item.clone()),
        };
        Ok(Self {
            author: batch.header.author,
            items: batch.items.iter().map(decode).collect::<Result<_, _>>()?,
        })
    }
}

impl DecodedItem {
    /// Decodes an item.
    pub fn new(item: Item) -> Result<Self, Refusal> {
        let bytes = item.bytes();
        let content = match &item {
            Item::Event(bytes) => {
                Content::Event(DecodedEvent::new(SignedEvent::decode_shared(bytes.share())?))
            }
            Item::Governance(_) => Content::Governance(Box::new(SignedGovernance::decode(bytes)?)),
            Item::Redrive(_) => Content::Redrive(Box::new(SignedRedrive::decode(bytes)?)),
            Item::Evidence(_) => Content::Evidence(Box::new(decode_canonical(bytes)?)),
            Item::Report(_) => Content::Report(Box::new(decode_canonical(bytes)?)),
        };
        let id = match &content {
            Content::Event(event) => event.id,
            Content::Governance(transaction) => transaction.id(),
            Content::Redrive(redrive) => redrive.id(),
            Content::Evidence(_) | Content::Report(_) => item.identity()?,
        };
        Ok(Self { raw: item, id, content })
    }

    /// Returns the event, or the event of a redrive.
    #[must_use]
    pub fn event(&self) -> Option<&SignedEvent> {
        match &self.content {
            Content::Event(event) => Some(&event.signed),
            Content::Redrive(redrive) => Some(redrive.event()),
            Content::Governance(_) | Content::Evidence(_) | Content::Report(_) => None,
        }
    }
}

impl DecodedEvent {
    /// Computes the id and the subject of an event.
    pub(crate) fn new(signed: impl Into<Arc<SignedEvent>>) -> Self {
        let signed = signed.into();
        let event = signed.event();
        let subject = Subject::parse(&event.entity_kind, &event.entity_value);
        Self { id: signed.id(), subject, signed }
    }
}
