//! The progress of a Redis source, and the plan for its next batch.
//!
//! Clients can delete any entry of a Redis stream, so an entry's position does not determine its sequence number.
//! The gateway therefore stores a batch's numbers in the [`Cursor`] before it signs an event. An entry that is read
//! again gets its reserved number only if it gives the same event. No other entry ever gets that number.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cybermesh_client::{UnsignedEvent, unused_seq};
use cybermesh_ingest::source::Record;
use cybermesh_proto::{Code, ItemId, Refusal};

use super::{Checkpoint, DirectSource, Origin};

/// The field that contains an entry's record.
const RECORD_FIELD: &[u8] = b"json";

/// The ID of an entry. The default, `0-0`, precedes all entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EntryId {
    /// The time at which Redis added the entry, unless the writer chose the ID.
    pub time_ms: u64,
    /// The number among the entries of that millisecond.
    pub number: u64,
}

impl EntryId {
    /// Parses an ID such as `1790000000000-3`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (time_ms, number) = text.split_once('-')?;
        Some(Self { time_ms: time_ms.parse().ok()?, number: number.parse().ok()? })
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.time_ms, self.number)
    }
}

/// An entry of a Redis stream.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The entry's ID.
    pub id: EntryId,
    /// The names and values of the fields.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Entry {
    /// Returns the field `json`, or else the object of all fields, with the time of the ID.
    fn record(&self) -> Result<Record, Refusal> {
        let value = match self.fields.iter().find(|(name, _)| name == RECORD_FIELD) {
            Some((_, json)) => json.clone(),
            None => self.object().ok_or_else(|| {
                Refusal::new(Code::EventMalformed, "a field of the entry is not valid UTF-8")
            })?,
        };
        Ok(Record { value: Some(value), time_ms: self.id.time_ms, ..Record::default() })
    }

    fn object(&self) -> Option<Vec<u8>> {
        let mut object = BTreeMap::new();
        for (name, value) in &self.fields {
            object.insert(std::str::from_utf8(name).ok()?, std::str::from_utf8(value).ok()?);
        }
        serde_json::to_vec(&object).ok()
    }
}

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

/// The value of a source's key: `ENTRY CHECKPOINT`, and a line `ENTRY SEQ EVENT` for each reserved number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cursor {
    /// The last entry that has a final event or a dead letter.
    pub after: EntryId,
    /// The key, the mapping, and the lowest sequence number that was never reserved.
    pub checkpoint: Checkpoint,
    reserved: BTreeMap<EntryId, Reservation>,
}

/// The events and dead letters of consecutive entries.
#[derive(Debug)]
pub struct Plan {
    /// The cursor to store before any event is signed.
    pub before: Cursor,
    /// The cursor to store with the dead letters, once all events are final.
    pub after: Cursor,
    /// The entries that give an event.
    pub events: Vec<(Entry, UnsignedEvent)>,
    /// The entries that give no event. These entries use no new sequence number.
    pub dead_letters: Vec<(Entry, Refusal)>,
}

impl Cursor {
    /// Creates the cursor of a source without a key. [`Self::plan`] skips the numbers that the chain has seen.
    #[must_use]
    pub const fn new(after: EntryId, origin: Origin) -> Self {
        Self { after, checkpoint: Checkpoint { origin, next_seq: 1 }, reserved: BTreeMap::new() }
    }

    /// Parses the value of a key. Returns `None` if the text is not a cursor.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let (after, checkpoint) = lines.next()?.split_once(' ')?;
        let mut reserved = BTreeMap::new();
        for line in lines {
            let (entry, rest) = line.split_once(' ')?;
            let (seq, event) = rest.split_once(' ')?;
            let event = u128::from_str_radix(event, 16).ok()?;
            reserved.insert(EntryId::parse(entry)?, Reservation { seq: seq.parse().ok()?, event });
        }
        Some(Self { after: EntryId::parse(after)?, checkpoint: Checkpoint::parse(checkpoint)?, reserved })
    }

    /// Continues at the same entry with another mapping or key. Another key has streams of its own.
    #[must_use]
    pub fn with_origin(mut self, origin: Origin) -> Self {
        if origin.producer != self.checkpoint.origin.producer {
            return Self::new(self.after, origin);
        }
        self.checkpoint.origin = origin;
        self
    }

    /// Gives up the numbers of these entries, so that the next plan assigns new ones.
    #[must_use]
    pub fn without(mut self, entries: &BTreeSet<EntryId>) -> Self {
        self.reserved.retain(|entry, _| !entries.contains(entry));
        self
    }

    /// Plans the batch for the entries that follow the cursor. `highest_seq` is the highest number that the chain
    /// has seen in the stream, and `check` refuses the events that the nodes would refuse.
    #[must_use]
    pub fn plan(
        &self,
        mut entries: Vec<Entry>,
        source: &DirectSource,
        highest_seq: u64,
        check: impl Fn(&UnsignedEvent) -> Result<(), Refusal>,
    ) -> Plan {
        // An open batch does not grow, or two processes would replace each other's reservations instead of finishing.
        if let Some(last) = self.reserved.keys().next_back()
            && entries.first().is_some_and(|first| first.id <= *last)
        {
            entries.retain(|entry| entry.id <= *last);
        }
        let last = entries.last().map_or(self.after, |entry| entry.id);
        let mut checkpoint = self.checkpoint.clone();
        checkpoint.next_seq = unused_seq(checkpoint.next_seq, highest_seq);
        // The entries may be only the start of an open batch, whose other entries keep their numbers.
        let mut unread = self.reserved.clone();
        unread.retain(|entry, _| *entry > last);
        let mut reserved = unread.clone();
        let mut events = Vec::new();
        let mut dead_letters = Vec::new();
        for entry in entries {
            match self.event(&entry, source, checkpoint.next_seq, &check) {
                Ok(event) => {
                    checkpoint.next_seq = checkpoint.next_seq.max(event.seq.saturating_add(1));
                    reserved.insert(entry.id, Reservation { seq: event.seq, event: id_prefix(event.id) });
                    events.push((entry, event));
                }
                Err(refusal) => dead_letters.push((entry, refusal)),
            }
        }
        let before = Self { after: self.after, checkpoint: checkpoint.clone(), reserved };
        let after = Self { after: last, checkpoint, reserved: unread };
        Plan { before, after, events, dead_letters }
    }

    /// Returns the entry's reserved event if the mapping reproduces it, or else a new event with `next_seq`.
    fn event(
        &self,
        entry: &Entry,
        source: &DirectSource,
        next_seq: u64,
        check: &impl Fn(&UnsignedEvent) -> Result<(), Refusal>,
    ) -> Result<UnsignedEvent, Refusal> {
        let fields = source.mapping.event(&entry.record()?)?;
        let producer = self.checkpoint.origin.producer;
        if let Some(reservation) = self.reserved.get(&entry.id) {
            let event = UnsignedEvent::new(fields.clone(), producer, source.stream, reservation.seq)?;
            if id_prefix(event.id) == reservation.event {
                return Ok(event);
            }
        }
        let event = UnsignedEvent::new(fields, producer, source.stream, next_seq)?;
        check(&event).map(|()| event)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.after, self.checkpoint)?;
        for (entry, Reservation { seq, event }) in &self.reserved {
            write!(formatter, "\n{entry} {seq} {event:032x}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::event::SignedEvent;
    use cybermesh_proto::{Digest, Kid};

    use super::*;
    use crate::Settings;

    fn source(severity: u32) -> DirectSource {
        let text = format!(
            "network = 'n'\ntenant = 't'\nredis = 'redis://bus'\n[[source]]\nredis = 'in'\nnumber = 1\nformat = 'json'
            [source.event]\ntype = {{ at = '/type', otherwise = 'A.B.v1' }}\nentity_kind = 'host'\nconfidence_bp = 1
            severity_id = {severity}\nentity_value = {{ at = '/host' }}"
        );
        Settings::parse(&text).unwrap().direct.remove(0)
    }

    fn entry(time_ms: u64, fields: &[(&str, &[u8])]) -> Entry {
        let fields = fields.iter().map(|(name, value)| (name.as_bytes().to_vec(), value.to_vec()));
        Entry { id: EntryId { time_ms, number: 0 }, fields: fields.collect() }
    }

    fn entries(times: &[u64]) -> Vec<Entry> {
        times.iter().map(|time_ms| entry(*time_ms, &[("host", b"a")])).collect()
    }

    fn start() -> Cursor {
        Cursor::new(EntryId::default(), Origin { producer: Kid(Digest::ZERO), mapping: "m".into() })
    }

    /// Plans a batch as a process that has just read the cursor from Redis.
    fn plan(cursor: &Cursor, entries: Vec<Entry>, severity: u32, highest_seq: u64) -> Plan {
        let cursor = Cursor::parse(&cursor.to_string()).unwrap();
        cursor.plan(entries, &source(severity), highest_seq, |event| {
            if event.event_type == "A.B.v1" { Ok(()) } else { deny(event) }
        })
    }

    fn deny(_: &UnsignedEvent) -> Result<(), Refusal> {
        Err(Refusal::new(Code::AuthzDenyType, "the key may not sign this type"))
    }

    fn numbers(plan: &Plan) -> Vec<u64> {
        plan.events.iter().map(|(_, event)| event.seq).collect()
    }

    #[test]
    fn refused_entries_use_no_number() {
        let batch = vec![
            entry(1, &[("id", b"7"), ("json", br#"{"host":"a"}"#)]),
            entry(2, &[("json", b"{")]),
            entry(3, &[("host", b"\xff")]),
            entry(4, &[("host", b"a"), ("type", b"C.D.v1")]),
            entry(5, &[("port", b"22"), ("host", b"b")]),
        ];
        let plan = plan(&start(), batch, 1, 0);
        let codes: Vec<_> = plan.dead_letters.iter().map(|(_, refusal)| refusal.code).collect();
        assert_eq!(codes, [Code::EventMalformed, Code::EventMalformed, Code::AuthzDenyType]);
        assert_eq!(numbers(&plan), [1, 2]);
        let event = SignedEvent::decode_unsigned(&plan.events[1].1.bytes).unwrap();
        assert_eq!((event.stream, event.created_at_ms), (64, 5));
        assert_eq!(&event.payload[..], br#"{"host":"b","port":"22"}"#);
        assert_eq!(plan.before.after, EntryId::default());
        assert_eq!((plan.after.after.time_ms, plan.after.checkpoint.next_seq), (5, 3));
    }

    #[test]
    fn restart_repeats_the_open_batch_and_then_continues_without_a_gap() {
        let first = plan(&start(), entries(&[1, 2]), 1, 0);
        let again = plan(&first.before, entries(&[1, 2, 3]), 1, 2);
        assert_eq!((&again.before, &again.after), (&first.before, &first.after));
        assert_eq!(numbers(&plan(&again.after, entries(&[3]), 1, 2)), [3]);
    }

    #[test]
    fn open_batch_keeps_its_numbers_when_it_is_read_in_parts() {
        let first = plan(&start(), entries(&[1, 2, 3]), 1, 0);
        let part = plan(&first.before, entries(&[1]), 1, 3);
        assert_eq!((numbers(&part), &part.before), (vec![1], &first.before));
        let rest = plan(&part.after, entries(&[2, 3, 4]), 1, 3);
        assert_eq!((numbers(&rest), &rest.after), (vec![2, 3], &first.after));
    }

    #[test]
    fn deleted_entries_do_not_pass_their_numbers_on() {
        let first = plan(&start(), entries(&[1, 2, 3, 4]), 1, 0);
        assert_eq!(numbers(&plan(&first.before, entries(&[2, 4]), 1, 0)), [2, 4]);
        assert_eq!(numbers(&plan(&first.before, entries(&[5]), 1, 0)), [5]);
    }

    #[test]
    fn changed_event_gets_a_new_number() {
        let first = plan(&start(), entries(&[1, 2]), 1, 0);
        assert_eq!(numbers(&plan(&first.before, entries(&[1, 2]), 2, 0)), [3, 4]);
    }

    #[test]
    fn reserved_event_stays_in_the_plan_after_its_type_is_withdrawn() {
        let first = plan(&start(), entries(&[1]), 1, 0);
        assert_eq!(numbers(&first.before.plan(entries(&[1]), &source(1), 1, deny)), [1]);
    }

    #[test]
    fn entry_whose_number_was_taken_gets_a_new_one() {
        let first = plan(&start(), entries(&[1, 2]), 1, 0);
        let released = first.before.without(&BTreeSet::from([EntryId { time_ms: 1, number: 0 }]));
        assert_eq!(numbers(&plan(&released, entries(&[1, 2]), 1, 2)), [3, 2]);
    }

    #[test]
    fn lost_key_continues_beyond_all_events_in_flight() {
        assert_eq!(numbers(&plan(&start(), entries(&[1]), 1, 1000)), [1257]);
    }

    #[test]
    fn only_another_signing_key_restarts_the_numbers() {
        let cursor = plan(&start(), entries(&[1, 2]), 1, 0).after;
        let with = |byte| {
            let origin = Origin { producer: Kid(Digest::new([byte; 32])), mapping: "other".into() };
            let cursor = cursor.clone().with_origin(origin);
            (cursor.after.time_ms, cursor.checkpoint.next_seq)
        };
        assert_eq!([with(0), with(1)], [(2, 3), (2, 1)]);
    }
}
