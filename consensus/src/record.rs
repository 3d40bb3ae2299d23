//! The safety record, which contains the durable voting state, and its file format.
//!
//! The record on disk covers every proposal, vote, timeout and attestation that this node has sent. Only the `safety`
//! module changes the record. An epoch change takes one write, and every write increments the generation.
//!
//! # File format
//!
//! The file has two slots, so that a torn write never destroys the previous record. After a crash,
//! [`Writer::open`] returns the newest synced record or a later record, and never a damaged record.
//!
//! ```text
//!   offset      0        8       12           20        24         56         56 + length
//!   slot 0      magic    slot    generation   length    checksum   record …
//!   offset      1 MiB …
//!   slot 1      the same layout
//! ```
//!
//! Numbers are little-endian. The checksum is SHA-256 over slot, generation, length and record. A write goes
//! to the slot that does not contain the newest *synced* record. The generation does not select the slot,
//! because the driver may skip queued records. Before each write, the driver must have synced the previous
//! write and the bytes that it passed to [`Writer::open`].
//!
//! # Disk model
//!
//! The disk may lose or tear an unsynced write, but only within the slot being written. The file alone cannot
//! reveal a rollback or the corruption of the newest slot. The synced generation in the state store and the
//! peers' copies of this node's statements detect both cases (R15).

use std::sync::Arc;

use cybermesh_proto::consensus::{Attestation, Committee, Proposal, Qc, Signed, Tc, TimeoutStatement, Vote};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::wire::{Wire, decode_canonical, encode_canonical};
use cybermesh_proto::{ChainId, Epoch, Refusal, View};
use serde::{Deserialize, Serialize};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::pledge::Pledge;

/// The sequence number of a write of the safety record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl Generation {
    /// The number of the next write.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Whether the record covers all statements that this node has signed (R15).
///
/// The serialized names are part of the file format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum RecordState {
    /// The record covers all statements.
    Intact,
    /// The record was lost and has no fence yet, so the node does not sign.
    Lost,
    /// The node signs only above its fence, and still counts as one of the f faulty validators.
    Fenced,
}

/// The voting state that must survive a crash.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct SafetyRecord {
    /// The format version.
    pub version: u16,
    /// The chain.
    pub chain: ChainId,
    /// The number of this write.
    pub generation: Generation,
    /// The epoch to which the following fields belong.
    pub epoch: Epoch,
    /// The node signs no further vote at or below this view. Votes and timeouts both raise the value.
    pub last_voted_view: View,
    /// The highest view of an attested block, or of the QC in a block voted for. No timeout claims less.
    pub lock_view: View,
    /// The newest known QC.
    pub high_qc: Arc<Qc>,
    /// The newest known TC, if any.
    pub high_tc: Option<Arc<Tc>>,
    /// The node signs no new timeout at or below this view.
    pub highest_timeout_view: View,
    /// The node signs no new proposal at or below this view.
    pub last_proposal_view: View,
    /// The newest signed proposal, kept so that a restarted leader resends the same bytes. The proposal loses its
    /// signatures when its view or a later one gets a QC.
    pub last_proposal: Option<Arc<Proposal>>,
    /// The newest vote.
    pub last_vote: Option<Vote>,
    /// The newest timeout.
    pub last_timeout: Option<Signed<TimeoutStatement>>,
    /// The attestation of the highest view.
    pub last_attestation: Option<Attestation>,
    /// Whether the record is intact, lost or fenced.
    pub state: RecordState,
    /// The fence: m + 1 after a recovery whose highest reported view was m, and otherwise 0. The record
    /// covers all statements at or below this view.
    pub fence: View,
    /// The results for which this epoch's attestations vouch (R18). Only an operator's rollback clears the pledge
    /// within an epoch.
    pub pledge: Option<Pledge>,
}

impl SafetyRecord {
    /// The format this code writes and reads.
    pub const VERSION: u16 = 3;

    /// The record of a node that has signed nothing in this epoch.
    #[must_use]
    pub fn fresh(committee: &Committee, generation: Generation) -> Self {
        Self {
            version: Self::VERSION,
            chain: committee.chain,
            generation,
            epoch: committee.epoch,
            last_voted_view: View::ZERO,
            lock_view: View::ZERO,
            high_qc: Arc::new(Qc::of_root(committee)),
            high_tc: None,
            highest_timeout_view: View::ZERO,
            last_proposal_view: View::ZERO,
            last_proposal: None,
            last_vote: None,
            last_timeout: None,
            last_attestation: None,
            state: RecordState::Intact,
            fence: View::ZERO,
            pledge: None,
        }
    }
}

impl Wire for SafetyRecord {
    const NAME: &'static str = "safety record";
    /// The limit of 768 KiB fits a proposal (256 KiB), a QC (80 KiB), a TC (160 KiB), and three small
    /// statements (12 KiB), with a margin.
    const BYTES_MAX: usize = 768 * 1024;

    fn check_shape(&self) -> Result<(), Refusal> {
        if self.version == Self::VERSION {
            return Ok(());
        }
        let note = format!("unsupported safety record version {}", self.version);
        Err(Refusal::new(cybermesh_proto::Code::WireVersion, note))
    }
}

/// The size of a slot, which fits the largest record and its header.
pub const SLOT_BYTES: usize = 1024 * 1024;
/// The size of the file.
pub const FILE_BYTES: usize = 2 * SLOT_BYTES;

const MAGIC: &[u8; 8] = b"CMSAFE\x00\x01";
const HEAD_BYTES: usize = 56;

/// A write that the driver must perform and sync.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotWrite {
    /// The file offset of the slot, in bytes.
    pub offset: usize,
    /// The slot header and the record.
    pub bytes: Vec<u8>,
}

/// The content of a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Slot {
    /// The slot was never written.
    Empty,
    /// A valid record.
    Record(Box<SafetyRecord>),
    /// A torn write or corrupt data.
    Damaged,
    /// A complete write in a format that this program cannot read. The driver must not start, because it would
    /// overwrite the record.
    TooNew,
}

/// Tracks which slot may be overwritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Writer {
    /// The slot of the newest synced record.
    newest: usize,
}

impl Writer {
    /// Returns the newest valid record of a file, if any, and a writer. Without a record, the marker next to
    /// the file distinguishes a first start from a lost record.
    #[must_use]
    pub fn open(file: &[u8]) -> (Option<Box<SafetyRecord>>, Self) {
        let intact = slots(file).into_iter().enumerate().filter_map(|(number, slot)| match slot {
            Slot::Record(record) => Some((number, record)),
            Slot::Empty | Slot::Damaged | Slot::TooNew => None,
        });
        match intact.max_by_key(|(_, record)| record.generation) {
            Some((newest, record)) => (Some(record), Self { newest }),
            None => (None, Self::default()),
        }
    }

    /// Returns the write that replaces the older slot with `record`.
    #[must_use]
    pub fn write(&self, record: &SafetyRecord) -> SlotWrite {
        let number = self.newest ^ 1;
        let body = encode_canonical(record);
        let slot = u32::from(number == 1).to_le_bytes();
        let generation = record.generation.0.to_le_bytes();
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes();
        let checksum = sha256(&[&slot, &generation, &length, &body]);
        let parts: [&[u8]; 6] = [MAGIC, &slot, &generation, &length, checksum.as_bytes(), &body];
        SlotWrite { offset: if number == 1 { SLOT_BYTES } else { 0 }, bytes: parts.concat() }
    }

    /// Records that the last write is synced.
    pub fn synced(&mut self) {
        self.newest ^= 1;
    }
}

/// Decodes both slots of a file. A slot beyond the end of the file is empty.
#[must_use]
pub fn slots(file: &[u8]) -> [Slot; 2] {
    let (first, second) = file.split_at_checked(SLOT_BYTES).unwrap_or((file, &[]));
    [slot(first, 0), slot(second, 1)]
}

fn slot(bytes: &[u8], number: u32) -> Slot {
    let Some((head, rest)) = bytes.split_at_checked(HEAD_BYTES) else {
        return if bytes.iter().all(|byte| *byte == 0) { Slot::Empty } else { Slot::Damaged };
    };
    if head.iter().all(|byte| *byte == 0) {
        return Slot::Empty;
    }
    let Some((generation, body)) = complete_write(head, rest, number) else {
        return Slot::Damaged;
    };
    match decode_canonical::<SafetyRecord>(body) {
        Ok(record) if record.generation == generation => Slot::Record(Box::new(record)),
        Ok(_) => Slot::Damaged,
        Err(_) => Slot::TooNew,
    }
}

/// Returns the generation and the body of a slot whose checksum is right.
fn complete_write<'a>(head: &[u8], rest: &'a [u8], number: u32) -> Option<(Generation, &'a [u8])> {
    let (magic, head) = head.split_first_chunk::<8>()?;
    let (slot, head) = head.split_first_chunk::<4>()?;
    let (generation, head) = head.split_first_chunk::<8>()?;
    let (length, checksum) = head.split_first_chunk::<4>()?;
    let size = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    if magic != MAGIC || *slot != number.to_le_bytes() || size > SafetyRecord::BYTES_MAX {
        return None;
    }
    let body = rest.get(..size)?;
    if sha256(&[slot, generation, length, body]).as_bytes().as_slice() != checksum {
        return None;
    }
    Some((Generation(u64::from_le_bytes(*generation)), body))
}
