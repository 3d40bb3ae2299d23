//! The rule by which each owner of a Kafka partition gives a record the same number (ADR 0064). The
//! module does no I/O.
//!
//! The numbers follow from the committed offset and its checkpoint, and an owner uses at most one
//! window beyond them. An owner that cannot repeat this numbering first commits a checkpoint beyond
//! that window. The broker refuses the commit of a former owner, which therefore never renumbers.
//!
//! Skipped numbers show as a gap in the audit log. An owner that leaves with all its events finished
//! therefore commits that no later number is in use, and its successor skips none.

use std::ops::RangeInclusive;

use cybermesh_kafka::Committed;
use cybermesh_producer::{WINDOW_EVENTS_MAX, unused_seq};

use crate::StartAt;
use crate::chain::Conditions;
use crate::cursor::{Cursor, Location, StreamCheckpoint, StreamOrigin};
use crate::window::Window;

const WINDOW: u64 = WINDOW_EVENTS_MAX as u64;

/// The place of one owner in a partition. The owner commits each change before it sends another
/// event.
#[derive(Clone, Debug)]
pub(super) struct Numbering {
    /// The offset of the first unfinished record.
    pub(super) offset: u64,
    /// The origin is `MAPPING/CONDITIONS`, or only `MAPPING` while no owner has used a number from
    /// the checkpoint's on.
    pub(super) checkpoint: StreamCheckpoint,
    /// The fingerprint of the mapping.
    mapping: String,
    /// The lowest number that no former owner can have used.
    untouched_seq: u64,
}

impl Numbering {
    /// Continues at a commit. `log` has the valid offsets. Returns `None` if the commit has no
    /// checkpoint of this key.
    pub(super) fn resume(
        committed: &Committed,
        log: &RangeInclusive<u64>,
        origin: &StreamOrigin,
    ) -> Option<Self> {
        let checkpoint = StreamCheckpoint::parse(&committed.metadata)?;
        if checkpoint.origin.producer != origin.producer {
            return None;
        }

        let offset = within(log, committed.offset);
        if !checkpoint.origin.mapping.contains('/') {
            return Some(Self::unused(offset, origin, checkpoint.next_seq));
        }
        let skipped = Self::unused(offset, origin, checkpoint.next_seq.saturating_add(WINDOW));
        if offset == committed.offset && checkpoint.origin.mapping.starts_with(&origin.mapping) {
            return Some(Self {
                checkpoint,
                ..skipped
            });
        }
        Some(skipped)
    }

    /// Begins without a checkpoint, beyond the chain's highest number and the events that may still
    /// be in flight.
    pub(super) fn begin(
        committed: Option<&Committed>,
        log: &RangeInclusive<u64>,
        origin: &StreamOrigin,
        begin: StartAt,
        highest_seq: u64,
    ) -> Self {
        let offset = match committed {
            Some(committed) => within(log, committed.offset),
            // Kafka deletes a group's offsets with their topic, so only the chain can tell that a
            // source is new.
            None if highest_seq == 0 && begin == StartAt::Newest => *log.end(),
            None => *log.start(),
        };
        Self::unused(offset, origin, unused_seq(1, highest_seq))
    }

    fn unused(offset: u64, origin: &StreamOrigin, next_seq: u64) -> Self {
        let checkpoint = StreamCheckpoint {
            origin: origin.clone(),
            next_seq,
            had_geo: false,
        };
        Self {
            offset,
            checkpoint,
            mapping: origin.mapping.clone(),
            untouched_seq: next_seq,
        }
    }

    pub(super) fn committed(&self) -> Committed {
        Committed {
            offset: self.offset,
            metadata: self.checkpoint.to_string(),
        }
    }

    /// Returns the last commit of an owner that has no batch in flight and will send no other, unless
    /// later numbers may be in use.
    pub(super) fn parting(&self, has_lost_numbers: bool) -> Option<Committed> {
        if has_lost_numbers || self.checkpoint.next_seq < self.untouched_seq {
            return None;
        }
        let origin = StreamOrigin {
            producer: self.checkpoint.origin.producer,
            mapping: self.mapping.clone(),
        };
        Some(Self::unused(self.offset, &origin, self.checkpoint.next_seq).committed())
    }

    /// Returns the window in which the owner begins.
    pub(super) fn window(&self, stream: u32) -> Window {
        let mut cursor = Cursor::new(Location(0, self.offset), self.checkpoint.origin.clone());
        cursor.checkpoint = self.checkpoint.clone();
        let mut window = Window::new(cursor, stream);
        window.untouched_seq = self.untouched_seq;
        window
    }

    /// Returns a new checkpoint if the next batch cannot follow from the present one. The result
    /// holds only while no batch is in flight.
    pub(super) fn next_checkpoint(
        &self,
        conditions: &Conditions,
        has_lost_numbers: bool,
    ) -> Option<StreamCheckpoint> {
        let mapping = format!("{}/{}", self.mapping, conditions.fingerprint);
        let origin = StreamOrigin {
            producer: self.checkpoint.origin.producer,
            mapping,
        };
        let window_end = self.checkpoint.next_seq.saturating_add(WINDOW);

        let next_seq = if has_lost_numbers || conditions.highest_seq >= window_end {
            unused_seq(window_end, conditions.highest_seq)
        } else if origin != self.checkpoint.origin {
            self.checkpoint.next_seq.max(self.untouched_seq)
        } else {
            return None;
        };
        Some(StreamCheckpoint {
            origin,
            next_seq,
            had_geo: self.checkpoint.had_geo,
        })
    }
}

/// Returns the start of the log for an offset whose record has expired, or that belongs to a
/// replaced log.
fn within(log: &RangeInclusive<u64>, offset: u64) -> u64 {
    if log.contains(&offset) {
        offset
    } else {
        *log.start()
    }
}

#[cfg(test)]
mod tests;
