//! The records that a source has read and not finished. The module does no I/O.
//!
//! Batches get their numbers in order, get their results in any order, and finish in order. At most
//! [`Conditions::window_events`] events have a number and are not finished.

use std::collections::{BTreeSet, VecDeque};

use cybermesh_kafka::source::Record;
use cybermesh_producer::submitter::SubmitResult;
use cybermesh_producer::{BundlePosition, Held, UnsignedEvent, WINDOW_EVENTS_MIN};
use cybermesh_proto::Refusal;

use crate::chain::Conditions;
use crate::cursor::{Cursor, Location, Slot};
use crate::fields::Fields;
use crate::mapping::Mapping;
use crate::memory::STREAM_BYTES_MAX;
use crate::repeats::Repeats;

/// Repeats in flight may take a tenth of a quota. Behind a whole one, the next attacker would wait
/// for its whole period.
const REPEATS_SHARE: u64 = 10;

/// A record on its way through the window.
#[derive(Default)]
pub(crate) struct WindowItem {
    pub(crate) position: Location,
    pub(crate) record: Record,
    /// The time since which the record may have waited in its source.
    pub(crate) arrived_ms: u64,
    /// The result of the mapping, once it is known. A filtered record has no events.
    pub(crate) mapped: Option<Result<Vec<Fields>, Refusal>>,
    /// The reason for the dead letter, which is the first refusal. The record's other events are
    /// unaffected.
    pub(crate) refusal: Option<Refusal>,
    /// The indices of the events that are in a block.
    pub(crate) decided: Vec<usize>,
    /// Whether the record is forged or only a part of a line, which no retry may map.
    pub(crate) is_partial: bool,
}

impl WindowItem {
    pub(crate) fn new(position: Location, record: Record) -> Self {
        Self {
            position,
            arrived_ms: record.time_ms,
            record,
            ..Self::default()
        }
    }

    fn bytes(&self) -> usize {
        self.record.memory_size().saturating_add(size_of::<Self>())
    }

    pub(crate) fn events(&self) -> &[Fields] {
        match &self.mapped {
            Some(Ok(events)) => events,
            _ => &[],
        }
    }
}

/// Consecutive records whose events have numbers.
struct WindowBatch {
    items: Vec<WindowItem>,
    /// The size of these records.
    bytes: usize,
    /// The slot of each event.
    slots: Vec<Slot>,
    /// The slots whose events a former process may have sent with other geo labels.
    relabelled: BTreeSet<Slot>,
    /// The number that follows the batch.
    next_seq: u64,
    is_final: bool,
}

/// The records that the cursor has just passed.
pub(crate) struct Finished {
    pub(crate) items: Vec<WindowItem>,
    /// The number that follows their events.
    pub(crate) next_seq: u64,
}

/// The cursor of one stream, and the records beyond it.
pub(crate) struct Window {
    pub(crate) cursor: Cursor,
    /// Whether other events have used reserved numbers, so that the next batches replace these.
    pub(crate) has_lost_numbers: bool,
    /// The lowest number that no former process can have used for a record beyond the cursor.
    pub(crate) untouched_seq: u64,
    /// Whether the source drops ignored and repeated findings while it is behind or over its quota.
    pub(crate) may_drop: bool,
    pub(crate) is_behind: bool,
    /// Whether the waiting records are all mapped, and wait only for further records to share their
    /// bundle.
    pub(crate) is_lingering: bool,
    /// The present time, in ms.
    pub(crate) now_ms: u64,
    /// The size of records from which the source neither reads nor numbers further ones.
    pub(crate) bytes_max: usize,
    /// The limit of the key, once a batch has shown it.
    events_max: usize,
    repeats: Repeats,
    stream: u32,
    batches: VecDeque<WindowBatch>,
    /// The records that follow the batches.
    waiting: VecDeque<WindowItem>,
    /// The last record that another process has left open. No later record gets a number before
    /// that one is finished, or two processes would replace each other's cursors instead of
    /// finishing.
    inherited: Option<Location>,
    bytes: usize,
}

impl Window {
    pub(crate) fn new(cursor: Cursor, stream: u32) -> Self {
        Self {
            inherited: cursor.open_until(),
            untouched_seq: cursor.checkpoint.next_seq,
            cursor,
            has_lost_numbers: false,
            may_drop: false,
            is_behind: false,
            is_lingering: false,
            now_ms: 0,
            bytes_max: STREAM_BYTES_MAX,
            events_max: WINDOW_EVENTS_MIN,
            repeats: Repeats::default(),
            stream,
            batches: VecDeque::new(),
            waiting: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Returns the position of the newest record, or `None` if all records are finished.
    pub(crate) fn newest(&self) -> Option<Location> {
        let newest = self
            .waiting
            .back()
            .or_else(|| self.batches.back()?.items.last())?;
        Some(newest.position)
    }

    /// Returns the arrival of the first unfinished record.
    pub(crate) fn oldest_ms(&self) -> Option<u64> {
        Some(
            self.batches
                .iter()
                .flat_map(|batch| &batch.items)
                .chain(&self.waiting)
                .next()?
                .arrived_ms,
        )
    }

    /// Returns the size of the unfinished records.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    pub(crate) fn wants_records(&self) -> bool {
        (self.waiting.is_empty() || self.is_lingering) && self.bytes < self.bytes_max
    }

    /// Adds the records that follow [`Self::newest`].
    pub(crate) fn push(&mut self, items: Vec<WindowItem>) {
        self.bytes = self.bytes.saturating_add(bytes_of(&items));
        self.waiting.extend(items);
    }

    /// Maps the next records that have at most `room` events and fit into the window. Returns the
    /// number of these records.
    pub(crate) fn map_next(&mut self, mapping: &Mapping, room: usize) -> usize {
        let numbered = self.batches.iter().map(|batch| batch.slots.len()).sum();
        let mut room = room.min(self.events_max.saturating_sub(numbered));
        let mut bytes: usize = self.batches.iter().map(|batch| batch.bytes).sum();

        for (count, item) in self.waiting.iter_mut().enumerate() {
            if bytes >= self.bytes_max {
                return count;
            }
            bytes = bytes.saturating_add(item.bytes());
            if self.inherited.is_some_and(|last| item.position > last) {
                if count > 0 || !self.batches.is_empty() {
                    return count;
                }
                self.inherited = None;
            }
            item.mapped
                .get_or_insert_with(|| mapping.events(&item.record));
            let Some(left) = room.checked_sub(item.events().len()) else {
                return count;
            };
            room = left;
        }
        self.waiting.len()
    }

    /// Returns the events of the next `count` records, which are mapped.
    pub(crate) fn next_events(&self, count: usize) -> impl Iterator<Item = &Fields> {
        self.waiting.iter().take(count).flat_map(WindowItem::events)
    }

    /// Returns the events of the next `count` records, or `None` if no further record can join
    /// them.
    pub(crate) fn held(&self, count: usize) -> Option<Held> {
        if count < self.waiting.len() || self.bytes >= self.bytes_max {
            return None;
        }

        let mut held = Held::default();
        for Fields { event, .. } in self.next_events(count) {
            held.add(
                event.payload.len(),
                BundlePosition::is_critical(event.severity_id),
            );
        }
        Some(held)
    }

    /// Makes a batch of the next `count` records. Returns its first slot, which names the batch,
    /// and its events, if it has any.
    pub(crate) fn number(
        &mut self,
        count: usize,
        mapping: &Mapping,
        conditions: &Conditions,
    ) -> Option<(Slot, Vec<UnsignedEvent>)> {
        // An inherited finding without a number was dropped by the previous process.
        let is_pressed = self.is_behind || conditions.is_over_quota || self.inherited.is_some();
        let Self {
            may_drop,
            now_ms,
            repeats,
            ..
        } = self;
        let mut drops = |event: &UnsignedEvent, in_flight: u64| {
            let Some(finding) = may_drop.then(|| (conditions.finding)(event)).flatten() else {
                return false;
            };
            // A numbered event must be sent, so a burst counts as over its quota before the nodes
            // refuse it.
            if finding.is_ignored {
                return is_pressed || in_flight >= finding.quota;
            }

            let Some(likeness) = finding.likeness else {
                return false;
            };
            let is_pressed = is_pressed || in_flight >= finding.quota / REPEATS_SHARE;
            if repeats.is_repeat(likeness, *now_ms) && is_pressed {
                return true;
            }
            let is_shed =
                finding.is_of_host && conditions.is_over_quota && repeats.is_newcomer(likeness);
            repeats.note_sent(likeness, *now_ms);
            is_shed
        };

        self.cursor.checkpoint.had_geo |= mapping.has_geo();
        let mut items: Vec<_> = self.waiting.drain(..count).collect();
        let mut events = Vec::new();
        let mut slots = Vec::new();
        let mut relabelled = BTreeSet::new();
        for item in &mut items {
            let mut refusal = item
                .mapped
                .as_ref()
                .and_then(|mapped| mapped.as_ref().err())
                .cloned();
            for (index, fields) in item.events().iter().enumerate() {
                match self.cursor.number(
                    (item.position, index),
                    fields,
                    self.stream,
                    conditions,
                    &mut drops,
                ) {
                    Ok(None) => mapping.tally().drop_event(),
                    Ok(Some(event)) => {
                        if self.cursor.checkpoint.had_geo && event.seq < self.untouched_seq {
                            relabelled.insert((item.position, index));
                        }
                        events.push(event);
                        slots.push((item.position, index));
                    }
                    Err(refused) => {
                        mapping.tally().refuse_event(&refused);
                        refusal.get_or_insert(refused);
                    }
                }
            }
            item.refusal = refusal;
            item.decided.clear();
        }

        let first = slots.first().copied();
        // A batch without events has no proven conditions.
        if first.is_some() {
            self.events_max = conditions.window_events;
        }
        let next_seq = self.cursor.checkpoint.next_seq;
        self.batches.push_back(WindowBatch {
            bytes: bytes_of(&items),
            items,
            slots,
            relabelled,
            next_seq,
            is_final: events.is_empty(),
        });
        Some((first?, events))
    }

    /// Notes the results of a batch. Returns `false` if other events have used some numbers. All
    /// records then wait for new batches, in which the other events keep their numbers, and the
    /// caller must drop the batches in flight.
    pub(crate) fn on_results(&mut self, first: Slot, results: Vec<SubmitResult>) -> bool {
        let Some(batch) = self
            .batches
            .iter_mut()
            .find(|batch| batch.slots.first() == Some(&first))
        else {
            return true;
        };

        batch.is_final = true;
        for (slot, result) in batch.slots.iter().zip(results) {
            let index = batch.items.partition_point(|item| item.position < slot.0);
            let Some(item) = batch.items.get_mut(index) else {
                continue;
            };
            match result {
                SubmitResult::Decided { .. } => item.decided.push(slot.1),
                // The same record has taken the number under an older MMDB file. A new number would
                // count it twice.
                SubmitResult::NumberTaken if batch.relabelled.contains(slot) => {
                    // Another process with this key would look the same, and its operator needs to
                    // find the record.
                    tracing::warn!(
                        event = "gateway_sent_before",
                        stream = self.stream,
                        position = slot.0.to_string(),
                        note = "the record's number is used, most likely by the same record under another MMDB file, \
                                so it is not sent again; check that no other process signs with this key"
                    );
                    item.decided.push(slot.1);
                }
                SubmitResult::NumberTaken => {
                    self.cursor.release(*slot);
                    batch.is_final = false;
                }
                SubmitResult::Refused(refusal) => {
                    item.refusal.get_or_insert(refusal);
                }
            }
        }
        if batch.is_final {
            return true;
        }

        let later = std::mem::take(&mut self.waiting);
        self.waiting = self
            .batches
            .drain(..)
            .flat_map(|batch| batch.items)
            .chain(later)
            .collect();
        self.has_lost_numbers = true;
        false
    }

    /// Moves the cursor over the unbroken run of final batches.
    pub(crate) fn take_finished(&mut self) -> Option<Finished> {
        let count = self
            .batches
            .iter()
            .take_while(|batch| batch.is_final)
            .count();
        let next_seq = self.batches.get(count.checked_sub(1)?)?.next_seq;
        let items: Vec<_> = self
            .batches
            .drain(..count)
            .flat_map(|batch| batch.items)
            .collect();

        self.cursor.advance(items.last()?.position);
        self.bytes = self.bytes.saturating_sub(bytes_of(&items));
        Some(Finished { items, next_seq })
    }
}

fn bytes_of(items: &[WindowItem]) -> usize {
    items.iter().map(WindowItem::bytes).sum()
}

#[cfg(test)]
pub(crate) mod tests;
