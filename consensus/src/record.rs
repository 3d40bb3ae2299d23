//! What voting depends on, each variable with its meaning and its one writer ([`crate::safety`]).
//!
//! **Promise**: the record on disk covers every statement that ever left this node. It changes epoch in one write,
//! and its generation grows by one with every write. What is not in here may be forgotten in a crash without harm.

use std::sync::Arc;

use cybermesh_proto::agree::{Committee, Proposal, Qc, Signed, Tc, TimeoutStatement, Vote};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::wire::{Wire, decode_canonical, encode_canonical};
use cybermesh_proto::{ChainId, Epoch, Refusal, View};
use serde::{Deserialize, Serialize};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// The number of a write of the safety record.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl Generation {
    /// The number of the next write.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Whether this node remembers everything that it signed (R15).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum RecordState {
    /// It does.
    #[serde(rename = "Whole")]
    Intact,
    /// It does not, and has no fence yet: it signs nothing.
    #[serde(rename = "Forgot")]
    Lost,
    /// It does not; it signs above its fence only, and still counts among the faulty.
    Fenced,
}

/// The safety record.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct SafetyRecord {
    /// Format; 1.
    pub version: u16,
    /// The chain.
    pub chain: ChainId,
    /// The number of this write.
    pub generation: Generation,
    /// The epoch of everything below.
    pub epoch: Epoch,
    /// No vote leaves for this view or one below. Written by voting and by timing out.
    pub last_voted_view: View,
    /// The highest QC view of any block voted for: no timeout claims less.
    pub lock_view: View,
    /// The newest QC known. Only ever raised.
    pub high_qc: Arc<Qc>,
    /// The newest TC known, if there was any. Only ever raised.
    pub high_tc: Option<Arc<Tc>>,
    /// No new timeout is signed for this view or one below.
    pub highest_timeout_view: View,
    /// No new proposal is made for this view or one below.
    pub last_proposal_view: View,
    /// The newest proposal, with its signature: asked again, the same bytes.
    pub last_proposal: Option<Arc<Proposal>>,
    /// The newest vote.
    pub last_vote: Option<Vote>,
    /// The newest timeout.
    pub last_timeout: Option<Signed<TimeoutStatement>>,
    /// Whether this node remembers everything.
    pub state: RecordState,
    /// m + 1 for a node that forgot, where m is the highest view reported to it: whatever carries its signature at or
    /// below this view of the epoch counts as covered. Else 0.
    pub fence: View,
}

impl SafetyRecord {
    /// The format this code writes and reads.
    pub const VERSION: u16 = 1;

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
            state: RecordState::Intact,
            fence: View::ZERO,
        }
    }
}

impl Wire for SafetyRecord {
    const NAME: &'static str = "safety record";
    /// 768 KiB: a proposal (256 KiB), a QC (80 KiB), a TC (160 KiB), a vote and a timeout (8 KiB), and room.
    const BYTES_MAX: usize = 768 * 1024;

    fn check_shape(&self) -> Result<(), Refusal> {
        if self.version == Self::VERSION {
            return Ok(());
        }
        let note = format!("safety record version {}", self.version);
        Err(Refusal::new(cybermesh_proto::Code::WireVersion, note))
    }
}

/// 1 MiB for a slot: the largest record and its head.
pub const SLOT_BYTES: usize = 1024 * 1024;
/// 2 MiB for the file.
pub const FILE_BYTES: usize = 2 * SLOT_BYTES;

const MAGIC: &[u8; 8] = b"CMSAFE\x00\x01";
const HEAD_BYTES: usize = 56;

/// One write: these bytes at this offset, then a sync.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotWrite {
    /// Where the slot begins, in bytes.
    pub offset: usize,
    /// Head and record.
    pub bytes: Vec<u8>,
}

/// What stands in a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Slot {
    /// It was never written.
    Empty,
    /// A whole record.
    Record(Box<SafetyRecord>),
    /// Something else: a torn write, or rot.
    Damaged,
}

/// Knows which slot may be overwritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Writer {
    /// The slot of the newest synced record.
    newest: usize,
}

impl Writer {
    /// Opens a file: the record to go on from, and the writer. `None` when there is no whole record; whether that is a
    /// first boot or a memory lost, the marker beside the file says.
    #[must_use]
    pub fn open(file: &[u8]) -> (Option<Box<SafetyRecord>>, Self) {
        let intact = slots(file).into_iter().enumerate().filter_map(|(number, slot)| match slot {
            Slot::Record(record) => Some((number, record)),
            Slot::Empty | Slot::Damaged => None,
        });
        match intact.max_by_key(|(_, record)| record.generation) {
            Some((newest, record)) => (Some(record), Self { newest }),
            None => (None, Self::default()),
        }
    }

    /// The write of a record, over the older one.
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

    /// The sync of the write has returned.
    pub fn synced(&mut self) {
        self.newest ^= 1;
    }
}

/// Both slots of a file; a file that is too short has empty ones.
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
    match decode_slot(head, rest, number) {
        Some(record) => Slot::Record(record),
        None => Slot::Damaged,
    }
}

fn decode_slot(head: &[u8], rest: &[u8], number: u32) -> Option<Box<SafetyRecord>> {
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
    let record: SafetyRecord = decode_canonical(body).ok()?;
    (record.generation == Generation(u64::from_le_bytes(*generation))).then(|| Box::new(record))
}
