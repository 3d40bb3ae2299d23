//! A batch is a list of items under a header that its author has signed. Blocks refer to batches by
//! id.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{Checked, Committee, Item, Signed, Slotted, Statement};
use crate::domain::Domain;
use crate::hash::tagged;
use crate::keys::{SignatureCheck, ValidatorSignature};
use crate::limits::{BATCH_BYTES_MAX, BATCH_TRANSACTIONS_MAX};
use crate::merkle::root_of;
use crate::refusal::ensure;
use crate::wire::{
    Blob, Bytes, List, Wire, content, decode_canonical, elements, encode_canonical, nth, part,
};
use crate::{
    BatchId, BatchSeq, ChainId, Code, Count, Digest, Epoch, Height, Refusal, ValidatorIndex,
};

/// The header that the author of a batch signs.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct BatchHeader {
    /// The chain.
    pub chain: ChainId,
    /// The validator that packed the batch.
    pub author: ValidatorIndex,
    /// The epoch in which the batch was packed.
    pub epoch: Epoch,
    /// The author's batch number. The numbers increase strictly and may have gaps.
    pub batch_seq: BatchSeq,
    /// The certified height whose key registry the items were validated against.
    pub reg: Height,
    /// The number of transactions: the events of the bundles, and the other items.
    pub count: Count,
    /// The sum of the items' bytes.
    pub bytes: Count,
    /// RFC 6962 root over `[kind, bytes]` of each item, with the hash of its seal as the bytes of a
    /// bundle.
    pub root: Digest,
}

/// A batch as it is sent and stored.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Batch {
    /// The header.
    pub header: BatchHeader,
    /// The author's signature over the header.
    pub signature: ValidatorSignature,
    /// The items, as they were received.
    pub items: List<Item, BATCH_TRANSACTIONS_MAX>,
}

/// A block's reference to a batch.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize_tuple, Deserialize_tuple,
)]
pub struct BatchRef {
    /// The batch id.
    pub id: BatchId,
    /// The author.
    pub author: ValidatorIndex,
    /// The author's batch number.
    pub batch_seq: BatchSeq,
}

impl BatchHeader {
    /// Returns the batch id.
    #[must_use]
    pub fn id(&self) -> BatchId {
        BatchId(tagged(Domain::BATCH_ID, &encode_canonical(self)))
    }
}

impl Batch {
    /// Computes the value of [`BatchHeader::root`] for these items.
    #[must_use]
    pub fn root(items: &[Item]) -> Digest {
        root_of(&items.iter().map(Item::leaf_in_batch).collect::<Vec<_>>())
    }

    /// Computes the value of [`BatchHeader::count`] for these items.
    #[must_use]
    pub fn transaction_count(items: &[Item]) -> Count {
        Count::new(
            items
                .iter()
                .map(|item| item.transaction_count() as u64)
                .sum(),
        )
    }

    /// The sum of the items' bytes.
    #[must_use]
    pub fn item_bytes(items: &[Item]) -> Count {
        let bytes = items
            .iter()
            .fold(0_usize, |sum, item| sum.saturating_add(item.bytes().len()));
        Count::new(u64::try_from(bytes).unwrap_or(u64::MAX))
    }

    /// Returns the signed header without the items, as used in evidence.
    #[must_use]
    pub fn signed(&self) -> Signed<BatchHeader> {
        Signed {
            statement: self.header.clone(),
            author: self.header.author,
            signature: self.signature.clone(),
        }
    }
}

impl Statement for BatchHeader {
    const DOMAIN: Domain = Domain::BATCH;
    const SIGNED_NAME: &'static str = "signed batch header";

    fn chain(&self) -> ChainId {
        self.chain
    }

    fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn named_author(&self) -> Option<ValidatorIndex> {
        Some(self.author)
    }
}

impl Slotted for BatchHeader {
    fn slot(&self) -> u64 {
        self.batch_seq.get()
    }
}

impl Wire for BatchHeader {
    const NAME: &'static str = "batch header";
    /// The limit covers eight fields, two of them hashes.
    const BYTES_MAX: usize = 256;
}

impl Wire for Batch {
    const NAME: &'static str = "batch";
    /// The limit covers the items' bytes, 8 bytes of framing per item, and 8 KiB for the header and
    /// its signature.
    const BYTES_MAX: usize = BATCH_BYTES_MAX + 8 * BATCH_TRANSACTIONS_MAX + 8 * 1024;

    /// Only a batch of bundles shares its buffer. Other items are few and small.
    fn guess_shared(bytes: &Bytes) -> Option<Self> {
        let header = decode_canonical(part(bytes, &[0])?).ok()?;
        let signature = ValidatorSignature(Blob::new(content(part(bytes, &[1])?)?.to_vec())?);

        let mut items = Vec::new();
        let mut rest = elements(bytes, 2)?;
        while !rest.is_empty() && items.len() < BATCH_TRANSACTIONS_MAX {
            let item = rest.split_off(..nth(rest, 0)?.len())?;
            let bundle = bytes.slice_ref(content(part(item, &[1])?)?);
            items.push(Item::Event(Blob::shared(bundle)?.into()));
        }
        Some(Self {
            header,
            signature,
            items: List::new(items)?,
        })
    }

    fn check_shape(&self) -> Result<(), Refusal> {
        let header = &self.header;
        let fits = header.bytes.get() <= BATCH_BYTES_MAX as u64
            && header.count.get() <= BATCH_TRANSACTIONS_MAX as u64;
        ensure(
            fits,
            Code::BatchItems,
            "the items exceed the limits of a batch",
        )?;

        // Counting decodes the bundles, so it stops at the number that the header claims.
        let count_down = |left: u64, item: &Item| left.checked_sub(item.transaction_count() as u64);
        let counted = Self::item_bytes(&self.items) == header.bytes
            && self.items.iter().try_fold(header.count.get(), count_down) == Some(0);
        ensure(
            counted,
            Code::BatchItems,
            "the number of transactions or bytes does not match the header",
        )?;

        ensure(
            !self.items.is_empty(),
            Code::BatchItems,
            "the batch is empty",
        )?;
        let is_rooted = Self::root(&self.items) == header.root;
        ensure(
            is_rooted,
            Code::BatchItems,
            "the items do not match the root in the header",
        )
    }
}

impl Checked for Batch {
    /// Verifies the author's signature. The mempool validates the items against the key registry.
    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal> {
        self.signed().check(committee, signatures)
    }
}
