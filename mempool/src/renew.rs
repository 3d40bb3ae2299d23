//! From a parcel to a batch: the items are brought up to date with the registry that the header names.
//!
//! An item was checked when it came, against the registry of that day; its batch is judged by a newer one. A key that ended
//! between the two would make every replica refuse the batch, and an honest author look like a liar. A verdict depends on
//! nothing but the bytes and the registry's entry, so it stands while the entry stood, and only then is not repeated. An event with a
//! chain of custody rests on several entries, and is always checked again.

use cybermesh_proto::agree::{Batch, BatchHeader, Item, Signed};
use cybermesh_proto::wire::{List, encode_canonical};
use cybermesh_proto::{BatchSeq, Count, ItemId, Refusal};

use crate::check::{CheckError, Checker, Ground, Purpose};
use crate::checked::{CheckedBatch, CheckedItem, Facts, Holder};
use crate::own::BatchDraft;
use crate::rules::bytes;

/// A batch that its author has not signed yet.
#[derive(Clone, Debug)]
pub struct UnsignedBatch {
    header: BatchHeader,
    items: Vec<Item>,
    facts: Vec<Facts>,
}

/// What came of a parcel.
#[derive(Clone, Debug)]
pub struct Rechecked {
    /// The batch to be signed, if anything is left for it.
    pub unsigned: Option<UnsignedBatch>,
    /// Items that the newer registry refuses: for [`crate::Pool::refused`].
    pub refused: Vec<(ItemId, Refusal)>,
}

impl Checker<'_> {
    /// Makes the header for a parcel. The number is above every one that this author ever used.
    pub fn recheck(&self, parcel: &BatchDraft, number: BatchSeq) -> Result<Rechecked, CheckError> {
        let mut ground = self.ground(parcel.reg)?;
        let (mut items, mut facts, mut refused) = (Vec::new(), Vec::new(), Vec::new());
        for item in &parcel.items {
            match ground.renew(item) {
                Ok(renewed) => {
                    items.push(item.item().clone());
                    facts.push(renewed);
                }
                Err(CheckError::Refused(refusal)) => refused.push((item.id(), refusal)),
                Err(error) => return Err(error),
            }
        }
        let header = BatchHeader {
            chain: self.rules.chain,
            author: parcel.author,
            epoch: parcel.epoch,
            batch_seq: number,
            reg: parcel.reg,
            count: Count::new(bytes(items.len())),
            bytes: Batch::item_bytes(&items),
            root: Batch::root(&items),
        };
        let draft = (!items.is_empty()).then_some(UnsignedBatch { header, items, facts });
        Ok(Rechecked { unsigned: draft, refused })
    }
}

impl Ground<'_> {
    fn renew(&mut self, item: &CheckedItem) -> Result<Facts, CheckError> {
        let facts = item.facts();
        if let Holder::Key(_, kid) = &facts.holder
            && !facts.has_holders
            && facts.reg <= self.reg()
            && self.find(*kid)?.is_some_and(|key| key.since <= facts.reg)
        {
            return Ok(facts.clone());
        }
        let verdict = self.judge(std::slice::from_ref(item.item()), Purpose::Admission).pop();
        verdict.unwrap_or_else(|| Ok(facts.clone()))
    }
}

impl UnsignedBatch {
    /// What its author signs.
    #[must_use]
    pub const fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The batch, once its header is signed; `None` if another one was.
    #[must_use]
    pub fn signed(self, signed: Signed<BatchHeader>) -> Option<CheckedBatch> {
        if signed.statement != self.header {
            return None;
        }
        let batch = Batch { header: self.header, signature: signed.signature, items: List::new(self.items)? };
        let bytes = encode_canonical(&batch);
        Some(CheckedBatch::new(batch, bytes, self.facts))
    }
}
