//! The stateless checks of submitted items and of batches.
//!
//! Every replica checks a batch before it votes for it. The check reads the key registry at the
//! height `reg` in the batch's header, and the protocol version of the batch's epoch.
//!
//! | item | checked in a batch | also checked at admission |
//! |---|---|---|
//! | bundle | all signatures required at `reg`; for each event size, fields, content hash, custody, and the role of the key | network, tenant and each type match the key |
//! | governance | signatures of k administrators at `reg` | |
//! | evidence, report | signatures of an epoch that began by `reg` and ended at most a registry lag earlier | |
//! | redrive | all signatures of an operator registered at `reg`; custody, if no replica has seen the event | |
//!
//! The additional checks refuse early the events that the executor would refuse. These checks do
//! not apply to batches, because the state may change before execution. One faulty event fails its
//! bundle, and the refusal names it.
//!
//! Cheap checks come first: size, decoding, registry, authorization, signatures. No check reads
//! state newer than `reg`, and a replica that has not applied `reg` must wait.
//!
//! This file has the entry points and the checks of a whole batch. `items` checks each item.

mod items;

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::consensus::{Batch, BatchHeader, Committee, Item};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::protocol::check_not_too_new;
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchSeq, Code, Epoch, Height, Kid, Protocol, Refusal};

use crate::checked::{BatchDraft, CheckedBatch, CheckedItem, ItemInfo, Rechecked, UnsignedBatch};
use crate::rules::{KnownKey, PoolRules, Registry, Size, Unreadable, readable_until};

/// The signatures of 256 items are verified together. Larger groups are no faster.
const CHUNK_ITEMS: usize = 256;

/// The reason why an item or a batch did not pass.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CheckError {
    /// This node has not applied the registry height yet. The caller may try again later.
    #[error("this node has not applied height {0} yet")]
    Wait(Height),
    /// The item or batch breaks a rule.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The state could not be read.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
}

/// Checks items and batches. A checker has no state of its own, so checks can run on any number of
/// threads.
#[derive(Clone, Copy)]
pub struct Checker<'a> {
    /// The chain's rules.
    pub rules: &'a PoolRules,
    /// The key registry.
    pub registry: &'a dyn Registry,
    /// The signature verifier.
    pub signatures: &'a dyn SignatureCheck,
}

/// The purpose of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    /// A client submits an item to this node.
    Admission,
    /// A replica checks a received batch.
    Batch,
}

impl<'a> Checker<'a> {
    /// Checks submitted items against the registry of a certified height.
    ///
    /// The results have the order of the items. Signatures are verified in groups, but each item
    /// gets the result that it would get alone.
    #[must_use]
    pub fn check_items(
        &self,
        items: Vec<Item>,
        reg: Height,
    ) -> Vec<Result<CheckedItem, CheckError>> {
        let mut results = Vec::with_capacity(items.len());
        match self.view(reg, self.registry.current()) {
            Ok(mut view) => {
                for chunk in items.chunks(CHUNK_ITEMS) {
                    results.extend(view.check_chunk(chunk, Purpose::Admission));
                }
            }
            Err(error) => results.resize(items.len(), Err(error)),
        }

        let pairs = items.into_iter().zip(results);
        pairs
            .map(|(item, info)| Ok(CheckedItem::new(item, info?)))
            .collect()
    }

    /// Checks all items of a batch, and that the batch does not exceed its author's share of a
    /// block.
    pub fn check_batch(&self, batch: Verified<Batch>) -> Result<CheckedBatch, CheckError> {
        let info = self.check_contents(batch.get())?;
        let encoded = batch.share();
        Ok(CheckedBatch::new(batch.into_inner(), encoded, info))
    }

    /// Runs the checks of [`Self::check_batch`] on a stored batch, which a block has ordered.
    pub fn check_ordered(&self, batch: &Batch) -> Result<(), CheckError> {
        self.check_contents(batch)?;
        Ok(())
    }

    fn check_contents(&self, batch: &Batch) -> Result<Vec<ItemInfo>, CheckError> {
        let header = &batch.header;
        let mut view = self.view(header.reg, self.committee(header.epoch))?;
        let size = Size::of_batch(header);
        let max = Size::batch_max(&self.rules.limits, view.validators);
        if !size.fits(max) {
            let note = format!(
                "the batch has {} transactions and {} bytes; the limits are {} and {}",
                size.transactions, size.bytes, max.transactions, max.bytes
            );
            return Err(refused(Code::BatchItems, note));
        }

        let mut info = Vec::with_capacity(batch.items.len());
        for chunk in batch.items.chunks(CHUNK_ITEMS) {
            for result in view.check_chunk(chunk, Purpose::Batch) {
                let number = info.len();
                info.push(result.map_err(|error| at_item(error, number))?);
            }
        }
        Ok(info)
    }

    /// Checks the items of a draft against the draft's registry height, and builds the batch
    /// header.
    ///
    /// A key may have been revoked since its item was admitted, and every replica would then refuse
    /// the batch. The earlier result is reused if the key's registry entry and the protocol version
    /// have not changed. A bundle with a chain of custody depends on several entries, so it is
    /// always checked again.
    ///
    /// `number` must exceed every batch number that this author has used.
    pub fn recheck(&self, draft: &BatchDraft, number: BatchSeq) -> Result<Rechecked, CheckError> {
        let mut view = self.view(draft.reg, self.committee(draft.epoch))?;
        let mut items = Vec::new();
        let mut info = Vec::new();
        let mut refused = Vec::new();
        for item in &draft.items {
            match view.recheck(item) {
                Ok(current) => {
                    items.push(item.item().clone());
                    info.push(current);
                }
                Err(CheckError::Refused(refusal)) => refused.push((item.id(), refusal)),
                Err(error) => return Err(error),
            }
        }

        let header = BatchHeader {
            chain: self.rules.chain,
            author: draft.author,
            epoch: draft.epoch,
            batch_seq: number,
            reg: draft.reg,
            count: Batch::transaction_count(&items),
            bytes: Batch::item_bytes(&items),
            root: Batch::root(&items),
        };

        let unsigned = if items.is_empty() {
            None
        } else {
            Some(UnsignedBatch {
                header,
                items,
                info,
            })
        };
        Ok(Rechecked { unsigned, refused })
    }

    fn committee(&self, epoch: Epoch) -> Option<Arc<Committee>> {
        Some(self.registry.committee(epoch)?.committee)
    }

    /// Returns a view of the registry at height `reg`, with the rules of the committee's epoch.
    fn view(
        &self,
        reg: Height,
        committee: Option<Arc<Committee>>,
    ) -> Result<RegistryView<'a>, CheckError> {
        let applied = self.registry.applied();
        if reg > applied {
            return Err(CheckError::Wait(reg));
        }

        // No future block may name such a batch, so refusing it is harmless.
        if readable_until(&self.rules.limits, reg) <= applied {
            let note = format!("registry height {reg} is too old at height {applied}");
            return Err(refused(Code::BatchRegistryAge, note));
        }

        let Some(committee) = committee else {
            return Err(refused(Code::EpochOther, "the epoch is unknown"));
        };
        check_not_too_new(committee.protocol)?;
        let Some(protocol) = Protocol::of(committee.protocol) else {
            return Err(refused(
                Code::WireVersion,
                "the protocol version precedes the first release",
            ));
        };

        let validators = committee.set.n();
        Ok(RegistryView {
            checker: *self,
            reg,
            protocol,
            validators,
            keys: BTreeMap::new(),
        })
    }
}

/// The registry at one height, with a cache of the keys read so far.
struct RegistryView<'a> {
    checker: Checker<'a>,
    reg: Height,
    protocol: &'static Protocol,
    /// The number of validators of the epoch.
    validators: usize,
    keys: BTreeMap<Kid, Option<Arc<KnownKey>>>,
}

fn refused(code: Code, note: impl Into<std::borrow::Cow<'static, str>>) -> CheckError {
    CheckError::Refused(Refusal::new(code, note))
}

/// Names the item that has caused a refusal of its batch.
fn at_item(error: CheckError, number: usize) -> CheckError {
    match error {
        CheckError::Refused(Refusal { code, note, .. }) => {
            refused(code, format!("item {number}: {note}"))
        }
        other => other,
    }
}
