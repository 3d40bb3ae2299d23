//! Places of a producer's streams.

use cybermesh_proto::wire::{Fixed, List};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;

/// 1,024 places in one bitmap: 128 bytes, one row.
pub const CHUNK_SEQS: u64 = 1024;

/// 64 streams of one producer: one for each partition it writes to.
pub const STREAMS_MAX: u16 = 64;

/// 32 places have the marks of their events together: a row of some 170 bytes.
pub const GROUP_SEQS: u64 = USERS_MAX as u64;
/// 32 events use the places of a group.
const USERS_MAX: usize = 32;

/// 64 further events that came with a number of one group are told apart: two for each place.
pub const OTHERS_MAX: usize = 64;

/// Which events came with the numbers of 32 neighbouring places. A mark is the first four bytes of an event's identity.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Marks {
    /// The event that used each place, up to the last one used; 0 for none.
    pub users: List<u32, USERS_MAX>,
    /// Other events that came with one of these numbers later, in their order.
    pub others: List<u32, OTHERS_MAX>,
}

/// A stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Stream {
    /// Everything below is used or closed; from 1.
    pub low: u64,
    /// The highest place used.
    pub top: u64,
    /// When the first copy beyond the span came, since `low` last changed.
    pub beyond_since_ms: Option<u64>,
    /// Chunks below this one are reported, or have nothing to report.
    pub unreported: u64,
    /// How many places above `low` are used.
    pub above: u64,
    /// Groups below this one have no marks any more.
    pub marked_from: u64,
    /// The marks of the group that holds `top`: written with this row, they cost no row of their own.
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
    /// Bit i of byte j is place `1024 c + 8 j + i + 1`.
    pub bits: Fixed<128>,
    /// Since when there is this bitmap, in ms: that is how old its holes are.
    pub created_ms: u64,
}

impl Chunk {
    /// A bitmap that begins now, with the first places used.
    #[must_use]
    pub fn new(now_ms: u64, used: u64) -> Self {
        let mut chunk = Self { bits: Fixed([0; 128]), created_ms: now_ms };
        chunk.fill(used);
        chunk
    }

    /// Uses the first places.
    pub fn fill(&mut self, used: u64) {
        (0..used.min(CHUNK_SEQS)).for_each(|offset| self.set(offset));
    }

    /// Whether a place of this chunk (0–1,023) is used.
    #[must_use]
    pub fn contains(&self, offset: u64) -> bool {
        self.byte(offset).is_some_and(|byte| byte & bit(offset) != 0)
    }

    /// Uses a place.
    pub fn set(&mut self, offset: u64) {
        let Some(byte) = usize::try_from(offset >> 3).ok().and_then(|at| self.bits.0.get_mut(at)) else {
            return;
        };
        *byte |= bit(offset);
    }

    /// How many places are used.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.bits.0.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }

    /// Whether every place is used.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.used() >= CHUNK_SEQS
    }

    /// The first unused place at or above one, if any.
    #[must_use]
    pub fn first_hole(&self, from: u64) -> Option<u64> {
        (from..CHUNK_SEQS).find(|offset| !self.contains(*offset))
    }

    fn byte(&self, offset: u64) -> Option<u8> {
        self.bits.0.get(usize::try_from(offset >> 3).ok()?).copied()
    }
}

const fn bit(offset: u64) -> u8 {
    1 << (offset & 7)
}

row!(Stream, Streams, "stream row", 640);
row!(Marks, Marks, "marks row", 512);
row!(Chunk, Chunks, "chunk row", 160);
