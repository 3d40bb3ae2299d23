//! The rows that track the used sequence numbers of a producer's streams.

use cybermesh_proto::ItemId;
use cybermesh_proto::wire::{Fixed, List};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;

/// The sequence numbers in one chunk. A chunk's bitmap takes 128 bytes in one row.
pub const CHUNK_SEQS: u64 = 1024;

/// The maximum number of streams of a producer, which uses one stream for each partition that it
/// writes to.
pub const STREAMS_MAX: u16 = 64;

/// Operators' commands and benchmarks use the last two streams. Their gaps are no lost findings, so
/// they raise no alert.
pub const FIRST_RESERVED_STREAM: u32 = u32::MAX - 1;

/// The sequence numbers in one group. The marks of a group share a row of about 170 bytes.
pub const GROUP_SEQS: u64 = USERS_MAX as u64;
/// The number of groups whose marks are stored. These groups reach back 65,536 sequence numbers at
/// least.
pub const GROUPS_KEPT: u64 = 2048;
/// The number of events that consume the sequence numbers of a group.
pub const USERS_MAX: usize = 32;

/// The maximum number of conflicting events recorded in a group: two for each sequence number.
pub const OTHERS_MAX: usize = 64;

/// The limits of one key's streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamLimits {
    /// The number of streams.
    pub streams: u16,
    /// The groups whose marks each stream stores.
    pub groups: u64,
    /// The bitmaps of each stream.
    pub chunks: u64,
}

impl StreamLimits {
    /// The limits of a host key, whose streams then take some 80 KB.
    pub const HOST: Self = Self {
        streams: super::HOST_SOURCES_MAX,
        groups: 32,
        chunks: 16,
    };
}

/// The marks of the events seen for 32 consecutive sequence numbers. A mark is the first four bytes
/// of an event id.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Marks {
    /// The mark of the event that consumed each sequence number, up to the last used number. An
    /// unused number has mark 0.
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
    /// The number of stored bitmaps. If there are any, the chunk of `low` has one.
    pub chunks: u64,
    /// The number of stored bitmaps in which all bits are set.
    pub full: u64,
    /// The time in ms at which `top` passed the chunk of `low`. It has a meaning only with several
    /// bitmaps.
    pub passed_ms: u64,
    /// The first chunk that may still have unreported holes.
    pub unreported: u64,
    /// The number of groups with marks, including the inline one.
    pub groups: u64,
    /// The groups below this one have no marks, and get none.
    pub marked_from: u64,
    /// The marks of the group that contains `top`. Storing these marks inline saves a row write for
    /// each event.
    pub newest: Marks,
}

impl Default for Stream {
    fn default() -> Self {
        Self {
            low: 1,
            top: 0,
            chunks: 0,
            full: 0,
            passed_ms: 0,
            unreported: 0,
            groups: 0,
            marked_from: 0,
            newest: Marks::default(),
        }
    }
}

impl Stream {
    /// Returns whether a sequence number is used or closed, given the bitmap of its chunk.
    #[must_use]
    pub fn is_used(&self, seq: u64, chunk: Option<&Chunk>) -> bool {
        seq < self.low || chunk.is_some_and(|chunk| chunk.contains(Chunk::place(seq).1))
    }
}

/// The bitmap of one chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Chunk {
    /// Bit i of byte j in chunk c represents sequence number `1024 c + 8 j + i + 1`.
    pub bits: Fixed<128>,
    /// The time in ms at which `top` reached the chunk, or the stream's first hole opened if that
    /// was later.
    pub since_ms: u64,
}

impl Chunk {
    /// Creates a bitmap with the first `used` offsets set.
    #[must_use]
    pub fn new(since_ms: u64, used: u64) -> Self {
        let mut chunk = Self {
            bits: Fixed([0; 128]),
            since_ms,
        };
        for offset in 0..used {
            chunk.set(offset);
        }
        chunk
    }

    /// Splits a sequence number into its chunk and its offset in the chunk.
    #[must_use]
    pub const fn place(seq: u64) -> (u64, u64) {
        let offset = seq.saturating_sub(1);
        (offset / CHUNK_SEQS, offset % CHUNK_SEQS)
    }

    /// Returns whether an offset (0–1,023) is set.
    #[must_use]
    pub fn contains(&self, offset: u64) -> bool {
        self.byte(offset)
            .is_some_and(|byte| byte & bit(offset) != 0)
    }

    /// Sets one offset.
    pub fn set(&mut self, offset: u64) {
        let Some(byte) = usize::try_from(offset >> 3)
            .ok()
            .and_then(|at| self.bits.0.get_mut(at))
        else {
            return;
        };
        *byte |= bit(offset);
    }

    /// Returns the first unset offset, or [`CHUNK_SEQS`] if all are set.
    #[must_use]
    pub fn first_hole(&self) -> u64 {
        let full_bytes = self
            .bits
            .0
            .iter()
            .take_while(|byte| **byte == u8::MAX)
            .count() as u64;
        (full_bytes.saturating_mul(8)..CHUNK_SEQS)
            .find(|offset| !self.contains(*offset))
            .unwrap_or(CHUNK_SEQS)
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
        (
            offset / GROUP_SEQS,
            usize::try_from(offset % GROUP_SEQS).unwrap_or_default(),
        )
    }

    /// Returns the first four bytes of an event id.
    #[must_use]
    pub fn of(event: ItemId) -> u32 {
        event
            .0
            .as_bytes()
            .first_chunk()
            .map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }
}

row!(Stream, Streams, "stream row");
row!(Marks, Marks, "marks row");
row!(Chunk, Chunks, "chunk row");
