//! The progress of a source that can read its records again, and the plan for its next batch.
//!
//! Redis entries can be deleted and log files removed, so a record's position does not determine its sequence numbers.
//! The gateway therefore stores a batch's numbers in the [`Cursor`] before it signs an event. A record that is read
//! again gets a reserved number only if it gives the same event. No other record ever gets that number.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cybermesh_client::submitter::{Fate, Submitter};
use cybermesh_client::{UnsignedEvent, unused_seq};
use cybermesh_proto::{ItemId, Refusal};
use cybermesh_service::Failure;

use super::{Checkpoint, DirectSource, Origin};
use crate::encryption::{BatchKeys, Encryptor, names};
use crate::mapping::Fields;

/// A batch has at most 512 events, whose bundles are in flight together. An abandoned batch then leaves at most half a
/// chunk of the stream's window unused, so the window still advances at once (docs/reference/effects.md, §3).
pub(crate) const PLAN_EVENTS_MAX: usize = 512;

/// The place of a record in its source: the ID of a Redis entry, or the number of a file and the offset after a line.
/// The default, `0-0`, precedes all records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Position(pub(crate) u64, pub(crate) u64);

impl Position {
    /// Parses a position such as `1790000000000-3`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('-')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.0, self.1)
    }
}

/// A record's position and the result of its mapping. A filtered record has no events.
pub(crate) type MappedRecord = (Position, Result<Vec<Fields>, Refusal>);

/// Returns the first records whose events fit into one batch.
pub(crate) fn first_batch(records: impl Iterator<Item = MappedRecord>) -> Vec<MappedRecord> {
    let mut count = 0_usize;
    let fitting = records.take_while(|(_, events)| {
        count = count.saturating_add(events.as_ref().map_or(0, Vec::len));
        count <= PLAN_EVENTS_MAX
    });
    fitting.collect()
}

/// A record's position, and the index of one of its events.
type Slot = (Position, usize);

/// The sequence number of an event that may have been sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Reservation {
    seq: u64,
    /// The first 16 bytes of the event's ID.
    event: u128,
}

fn id_prefix(id: ItemId) -> u128 {
    id.0.as_bytes().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes))
}

/// A source's progress. Its text is `POSITION CHECKPOINT`, and a line `POSITION INDEX SEQ EVENT` for each reserved number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cursor {
    /// The last record that is finished: its events are final, or it is filtered or a dead letter.
    pub(crate) after: Position,
    /// The key, the mapping, and the lowest sequence number that was never reserved.
    pub(crate) checkpoint: Checkpoint,
    reserved: BTreeMap<Slot, Reservation>,
}

/// The events and dead letters of consecutive records.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The cursor to store before any event is signed.
    pub(crate) before: Cursor,
    pub(crate) events: Vec<UnsignedEvent>,
    /// The slot of each event.
    slots: Vec<Slot>,
    /// The result, if all events become final.
    outcome: Outcome,
}

/// The result of a batch.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The cursor to store with the dead letters.
    pub(crate) cursor: Cursor,
    /// The number of finished records, counted from the start of the batch.
    pub(crate) finished: usize,
    /// The first refusal of each record that has one. The record's other events are unaffected.
    pub(crate) dead_letters: BTreeMap<Position, Refusal>,
}

impl Cursor {
    /// Creates the cursor of a source without a stored one. [`Self::plan`] skips the numbers that the chain has seen.
    pub(crate) const fn new(after: Position, origin: Origin) -> Self {
        Self { after, checkpoint: Checkpoint { origin, next_seq: 1 }, reserved: BTreeMap::new() }
    }

    /// Returns `None` if the text is not a cursor.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let (after, checkpoint) = lines.next()?.split_once(' ')?;
        let mut reserved = BTreeMap::new();
        for line in lines {
            let words: Vec<_> = line.split(' ').collect();
            let [position, index, seq, event] = *words.as_slice() else { return None };
            let reservation =
                Reservation { seq: seq.parse().ok()?, event: u128::from_str_radix(event, 16).ok()? };
            reserved.insert((Position::parse(position)?, index.parse().ok()?), reservation);
        }
        Some(Self { after: Position::parse(after)?, checkpoint: Checkpoint::parse(checkpoint)?, reserved })
    }

    /// Continues at the same record with another mapping or key. Another key has streams of its own.
    pub(crate) fn with_origin(mut self, origin: Origin) -> Self {
        if origin.producer != self.checkpoint.origin.producer {
            return Self::new(self.after, origin);
        }
        self.checkpoint.origin = origin;
        self
    }

    /// Returns the last record with a reserved number, or `None` if no batch is open.
    pub(crate) fn open_until(&self) -> Option<Position> {
        self.reserved.keys().next_back().map(|(position, _)| *position)
    }

    /// Gives up the open batch, whose records cannot be read again. Its numbers stay used.
    pub(crate) fn abandon(&mut self) {
        self.reserved.clear();
    }

    /// Plans a batch with the proven state of the stream and with its keys. Records without events wait for neither.
    pub(crate) async fn plan_with(
        &self,
        submitter: &mut Submitter,
        encryptor: &Encryptor,
        (source, stream): (&DirectSource, u32),
        records: Vec<MappedRecord>,
    ) -> Plan {
        if !records.iter().any(|(_, events)| events.as_ref().is_ok_and(|events| !events.is_empty())) {
            return self.plan(records, (stream, &BatchKeys::default()), 0, |_| Ok(()));
        }
        let mut state = submitter.state().await;
        let names = names(records.iter().flat_map(|(_, events)| events.iter().flatten()));
        let keys = encryptor.wait(&mut state, names, async || submitter.state().await).await;
        let highest_seq = state.stream.top;
        if highest_seq >= self.checkpoint.next_seq {
            tracing::warn!(event = "gateway_numbers_skipped", source = source.name.as_str(), highest_seq);
        }
        self.plan(records, (stream, &keys), highest_seq, |event| {
            state.check(event).inspect_err(|_| source.mapping.tally().refuse_event())
        })
    }

    /// Plans the batch for the records that follow the cursor. `highest_seq` is the highest number that the chain
    /// has seen in the stream, and `check` refuses the events that the nodes would refuse.
    pub(crate) fn plan(
        &self,
        mut records: Vec<MappedRecord>,
        (stream, keys): (u32, &BatchKeys),
        highest_seq: u64,
        check: impl Fn(&UnsignedEvent) -> Result<(), Refusal>,
    ) -> Plan {
        // An open batch does not grow, or two processes would replace each other's reservations instead of finishing.
        if let Some(last) = self.open_until()
            && records.first().is_some_and(|(first, _)| *first <= last)
        {
            records.retain(|(position, _)| *position <= last);
        }
        let last = records.last().map_or(self.after, |(position, _)| *position);
        let mut before = self.clone();
        before.checkpoint.next_seq = unused_seq(before.checkpoint.next_seq, highest_seq);
        // The records may be only the start of an open batch, whose other records keep their numbers.
        before.reserved.retain(|(position, _), _| *position > last);
        let unread = before.reserved.clone();
        let finished = records.len();
        let mut events = Vec::new();
        let mut slots = Vec::new();
        let mut dead_letters = BTreeMap::new();
        for (position, mapped) in records {
            let mut refusal = mapped.as_ref().err().cloned();
            for (index, fields) in mapped.into_iter().flatten().enumerate() {
                let slot = (position, index);
                match self.event(slot, fields, (stream, before.checkpoint.next_seq), keys, &check) {
                    Ok(event) => {
                        before.checkpoint.next_seq =
                            before.checkpoint.next_seq.max(event.seq.saturating_add(1));
                        before
                            .reserved
                            .insert(slot, Reservation { seq: event.seq, event: id_prefix(event.id) });
                        events.push(event);
                        slots.push(slot);
                    }
                    Err(refused) => refusal = refusal.or(Some(refused)),
                }
            }
            dead_letters.extend(refusal.map(|refusal| (position, refusal)));
        }
        let cursor = Self { after: last, checkpoint: before.checkpoint.clone(), reserved: unread };
        Plan { before, events, slots, outcome: Outcome { cursor, finished, dead_letters } }
    }

    /// Returns the slot's reserved event if the mapping reproduces it, or else a new event with `next_seq`.
    fn event(
        &self,
        slot: Slot,
        fields: Fields,
        (stream, next_seq): (u32, u64),
        keys: &BatchKeys,
        check: &impl Fn(&UnsignedEvent) -> Result<(), Refusal>,
    ) -> Result<UnsignedEvent, Refusal> {
        let producer = self.checkpoint.origin.producer;
        if let Some(reservation) = self.reserved.get(&slot) {
            let event = keys.number(fields.clone(), (producer, stream, reservation.seq), |_| Ok(()))?;
            if id_prefix(event.id) == reservation.event {
                return Ok(event);
            }
        }
        keys.number(fields, (producer, stream, next_seq), check)
    }
}

impl Plan {
    /// Signs and sends the events. The caller has stored [`Self::before`].
    pub(crate) async fn settle(self, submitter: &mut Submitter, source: &str) -> Result<Outcome, Failure> {
        let fates = submitter.settle(&self.events).await?;
        if fates.contains(&Fate::NumberTaken) {
            let error = "other events have used the sequence numbers; no other program may use this key";
            tracing::warn!(event = "gateway_retry", source, error);
        }
        Ok(self.outcome(fates))
    }

    /// Combines the plan with the fate of each event. If other events have taken numbers, the batch stays open, and
    /// the next plan replaces those numbers.
    pub(crate) fn outcome(self, fates: Vec<Fate>) -> Outcome {
        let Self { mut before, slots, mut outcome, .. } = self;
        let mut taken = BTreeSet::new();
        for (slot, fate) in slots.into_iter().zip(fates) {
            match fate {
                Fate::Decided { .. } => {}
                Fate::Refused(refusal) => {
                    outcome.dead_letters.entry(slot.0).or_insert(refusal);
                }
                Fate::NumberTaken => {
                    taken.insert(slot);
                }
            }
        }
        if taken.is_empty() {
            return outcome;
        }
        before.reserved.retain(|slot, _| !taken.contains(slot));
        Outcome { cursor: before, finished: 0, dead_letters: BTreeMap::new() }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.after, self.checkpoint)?;
        for ((position, index), Reservation { seq, event }) in &self.reserved {
            write!(formatter, "\n{position} {index} {seq} {event:032x}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::hash::sha256;
    use cybermesh_proto::message::pb::event::v1::Event;
    use cybermesh_proto::{Code, Digest, Kid};

    use super::*;

    const DECIDED: Fate = Fate::Decided { outcome: Code::EventApplied, height: 1 };

    fn event(event_type: &str, severity_id: u32) -> Fields {
        let event = Event {
            r#type: event_type.into(),
            schema_version: 1,
            network: "n".into(),
            tenant: "t".into(),
            created_at_ms: 1,
            entity_kind: "host".into(),
            entity_value: "a".into(),
            severity_id,
            confidence_bp: 1,
            content_sha256: sha256(&[]).as_bytes().to_vec(),
            ..Event::default()
        };
        Fields::new(event, false, 0)
    }

    fn record(number: u64, types: &[&str]) -> MappedRecord {
        (Position(number, 0), Ok(types.iter().map(|event_type| event(event_type, 1)).collect()))
    }

    fn records(numbers: &[u64]) -> Vec<MappedRecord> {
        numbers.iter().map(|number| record(*number, &["A.B.v1"])).collect()
    }

    fn start() -> Cursor {
        Cursor::new(Position::default(), Origin { producer: Kid(Digest::ZERO), mapping: "m".into() })
    }

    #[test]
    fn backlog_fills_a_batch_with_several_bundles() {
        let backlog = records(&Vec::from_iter(1..=600));
        let events = plan(&start(), first_batch(backlog.into_iter()), 0).events;
        let first = cybermesh_client::BundleSize::MAX.first_bundle(&events);
        assert_eq!((first, events.len()), (256, 512));
    }

    /// Plans a batch as a process that has just read the stored cursor.
    fn plan(cursor: &Cursor, records: Vec<MappedRecord>, highest_seq: u64) -> Plan {
        let cursor = Cursor::parse(&cursor.to_string()).unwrap();
        cursor.plan(records, (64, &BatchKeys::default()), highest_seq, |event| {
            if event.event_type == "A.B.v1" { Ok(()) } else { deny(event) }
        })
    }

    fn deny(_: &UnsignedEvent) -> Result<(), Refusal> {
        Err(Refusal::new(Code::AuthzDenyType, "the key may not sign this type"))
    }

    fn numbers(plan: &Plan) -> Vec<u64> {
        plan.events.iter().map(|event| event.seq).collect()
    }

    #[test]
    fn filtered_and_refused_records_use_no_number() {
        let malformed = (Position(2, 0), Err(Refusal::new(Code::EventMalformed, "invalid JSON")));
        let batch = vec![record(1, &["A.B.v1"]), malformed, record(3, &["C.D.v1", "A.B.v1"]), record(4, &[])];
        let plan = plan(&start(), batch, 0);
        assert_eq!((numbers(&plan), plan.before.after), (vec![1, 2], Position::default()));
        let Outcome { cursor, finished, dead_letters } = plan.outcome(vec![DECIDED; 2]);
        let codes: Vec<_> =
            dead_letters.iter().map(|(position, refusal)| (position.0, refusal.code)).collect();
        assert_eq!(codes, [(2, Code::EventMalformed), (3, Code::AuthzDenyType)]);
        assert_eq!((cursor.after.0, cursor.checkpoint.next_seq, finished), (4, 3, 4));
    }

    #[test]
    fn equal_events_of_one_record_keep_their_own_numbers() {
        let batch = || vec![record(1, &["A.B.v1"; 3])];
        let first = plan(&start(), batch(), 0);
        assert_eq!(numbers(&plan(&first.before, batch(), 3)), [1, 2, 3]);
    }

    #[test]
    fn batch_ends_before_the_record_whose_events_do_not_fit() {
        assert_eq!(first_batch((0..100).map(|number| record(number, &["A.B.v1"; 10]))).len(), 51);
        assert_eq!(first_batch((0..1000).map(|number| record(number, &[]))).len(), 1000);
    }

    #[test]
    fn restart_repeats_the_open_batch_and_then_continues_without_a_gap() {
        let first = plan(&start(), records(&[1, 2]), 0);
        let again = plan(&first.before, records(&[1, 2, 3]), 2);
        assert_eq!((&again.before, &again.outcome.cursor), (&first.before, &first.outcome.cursor));
        assert_eq!(numbers(&plan(&again.outcome.cursor, records(&[3]), 2)), [3]);
    }

    #[test]
    fn open_batch_keeps_its_numbers_when_it_is_read_in_parts() {
        let first = plan(&start(), records(&[1, 2, 3]), 0);
        let part = plan(&first.before, records(&[1]), 3);
        assert_eq!((numbers(&part), &part.before), (vec![1], &first.before));
        let rest = plan(&part.outcome.cursor, records(&[2, 3, 4]), 3);
        assert_eq!((numbers(&rest), &rest.outcome.cursor), (vec![2, 3], &first.outcome.cursor));
    }

    #[test]
    fn deleted_records_do_not_pass_their_numbers_on() {
        let first = plan(&start(), records(&[1, 2, 3, 4]), 0);
        assert_eq!(numbers(&plan(&first.before, records(&[2, 4]), 0)), [2, 4]);
        assert_eq!(numbers(&plan(&first.before, records(&[5]), 0)), [5]);
    }

    #[test]
    fn changed_event_gets_a_new_number() {
        let first = plan(&start(), records(&[1]), 0);
        let changed = vec![(Position(1, 0), Ok(vec![event("A.B.v1", 2)]))];
        assert_eq!(numbers(&plan(&first.before, changed, 0)), [2]);
    }

    #[test]
    fn reserved_event_stays_in_the_plan_after_its_type_is_withdrawn() {
        let first = plan(&start(), records(&[1]), 0);
        assert_eq!(numbers(&first.before.plan(records(&[1]), (64, &BatchKeys::default()), 1, deny)), [1]);
    }

    #[test]
    fn record_whose_number_was_taken_gets_a_new_one() {
        let outcome = plan(&start(), records(&[1, 2]), 0).outcome(vec![Fate::NumberTaken, DECIDED]);
        assert_eq!((outcome.finished, numbers(&plan(&outcome.cursor, records(&[1, 2]), 2))), (0, vec![3, 2]));
    }

    #[test]
    fn lost_cursor_continues_beyond_all_events_in_flight() {
        assert_eq!(numbers(&plan(&start(), records(&[1]), 1000)), [1257]);
    }

    #[test]
    fn only_another_signing_key_restarts_the_numbers() {
        let cursor = plan(&start(), records(&[1, 2]), 0).outcome.cursor;
        let with = |byte| {
            let origin = Origin { producer: Kid(Digest::new([byte; 32])), mapping: "other".into() };
            let cursor = cursor.clone().with_origin(origin);
            (cursor.after.0, cursor.checkpoint.next_seq)
        };
        assert_eq!([with(0), with(1)], [(2, 3), (2, 1)]);
    }
}
