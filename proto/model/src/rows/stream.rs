//! The rows that track the used sequence numbers of a producer's streams.

use cybermesh_proto::ItemId;
use cybermesh_proto::wire::{Fixed, List};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;

/// The sequence numbers in one chunk. A chunk's bitmap takes 128 bytes in one row.
pub const CHUNK_SEQS: u64 = 1024;

/// The maximum number of streams of a producer, which uses one stream for each partition that it writes to.
pub const STREAMS_MAX: u16 = 64;

/// The sequence numbers in one group. The marks of a group share a row of about 170 bytes.
pub const GROUP_SEQS: u64 = USERS_MAX as u64;
/// The number of groups whose marks are stored. These groups cover 65,536 sequence numbers.
pub const GROUPS_KEPT: u64 = 2048;
/// The number of events that consume the sequence numbers of a group.
pub const USERS_MAX: usize = 32;

/// The maximum number of conflicting events recorded in a group: two for each sequence number.
pub const OTHERS_MAX: usize = 64;

/// The marks of the events seen for 32 consecutive sequence numbers. A mark is the first four bytes of an
/// event id.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Marks {
    /// The mark of the event that consumed each sequence number, up to the last used number. An unused number
    /// has mark 0.
    pub users: List<u32, USERS_MAX>,
    /// The marks of later, conflicting events, in arrival order.
    pub others: List<u32, OTHERS_MAX>,
}

/// The replay window of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Stream {
    /// The start of the window, initially 1. All lower sequence numbers are used or closed.
    pub low: u64,
    /// The highest used sequence number.
    pub top: u64,
    /// The time of the first event beyond the window since `low` last changed.
    pub beyond_since_ms: Option<u64>,
    /// The first chunk that may still have unreported holes.
    pub unreported: u64,
    /// The count of used sequence numbers above `low`.
    pub above: u64,
    /// The oldest group whose marks have not been pruned.
    pub marked_from: u64,
    /// The marks of the group that contains `top`. Storing these marks inline saves a row write for each
    /// event.
    pub newest: Marks,
}

impl Default for Stream {
    fn default() -> Self {
        Self {
            low: 1,
            top: 0,
            beyond_since_ms: None,
            unreported: 0,
            above: 0,
            marked_from: 0,
            newest: Marks::default(),
        }
    }
}

/// The bitmap of one chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Chunk {
    /// Bit i of byte j in chunk c represents sequence number `1024 c + 8 j + i + 1`.
    pub bits: Fixed<128>,
    /// The creation time of the bitmap in ms, which determines the age of its holes.
    pub created_ms: u64,
}

impl Chunk {
    /// Creates a bitmap with the first `used` offsets set.
    #[must_use]
    pub fn new(now_ms: u64, used: u64) -> Self {
        let mut chunk = Self { bits: Fixed([0; 128]), created_ms: now_ms };
        chunk.fill(used);
        chunk
    }

    /// Sets the first `used` offsets.
    pub fn fill(&mut self, used: u64) {
        let used = used.min(CHUNK_SEQS);
        let whole_bytes = usize::try_from(used / 8).unwrap_or_default();
        self.bits.0.iter_mut().take(whole_bytes).for_each(|byte| *byte = u8::MAX);
        (used & !7..used).for_each(|offset| self.set(offset));
    }

    /// Returns whether an offset (0–1,023) is set.
    #[must_use]
    pub fn contains(&self, offset: u64) -> bool {
        self.byte(offset).is_some_and(|byte| byte & bit(offset) != 0)
    }

    /// Sets one offset.
    pub fn set(&mut self, offset: u64) {
        let Some(byte) = usize::try_from(offset >> 3).ok().and_then(|at| self.bits.0.get_mut(at)) else {
            return;
        };
        *byte |= bit(offset);
    }

    /// Returns the number of set offsets.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.bits.0.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }

    /// Returns whether all offsets are set.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.used() >= CHUNK_SEQS
    }

    /// Returns the first unset offset at or above `from`.
    #[must_use]
    pub fn first_hole(&self, from: u64) -> Option<u64> {
        let full_bytes = self.bits.0.iter().take_while(|byte| **byte == u8::MAX).count() as u64;
        (from.max(full_bytes.saturating_mul(8))..CHUNK_SEQS).find(|offset| !self.contains(*offset))
    }

    fn byte(&self, offset: u64) -> Option<u8> {
        self.bits.0.get(usize::try_from(offset >> 3).ok()?).copied()
    }
}

const fn bit(offset: u64) -> u8 {
    1 << (offset & 7)
}

impl Marks {
    /// Splits a sequence number into its group and its offset in the group.
    #[must_use]
    pub fn place(seq: u64) -> (u64, usize) {
        let offset = seq.saturating_sub(1);
        (offset / GROUP_SEQS, usize::try_from(offset % GROUP_SEQS).unwrap_or_default())
    }

    /// Returns the first four bytes of an event id.
    #[must_use]
    pub fn of(event: ItemId) -> u32 {
        event.0.as_bytes().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }
}

row!(Stream, Streams, "stream row");
row!(Marks, Marks, "marks row");
row!(Chunk, Chunks, "chunk row");
