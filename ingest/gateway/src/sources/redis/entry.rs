//! The entries of a Redis stream: their records and their sizes.

use std::collections::BTreeMap;

use cybermesh_kafka::source::Record;
use cybermesh_producer::WINDOW_EVENTS_MIN;
use redis::{ParsingError, Value};

use crate::cursor::Location;
use crate::window::WindowItem;

/// The field that contains an entry's record.
const RECORD_FIELD: &[u8] = b"json";
/// A read aims at 16 MiB at most, the size of a full batch of the largest events.
const READ_BYTES: usize = 16 * 1024 * 1024;
/// Each field counts 16 bytes beyond its name and value, so that empty fields are bounded too.
const FIELD_OVERHEAD: usize = 16;

/// An entry of a Redis stream.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The ID, whose first part is the time at which Redis added the entry, unless the writer chose
    /// it.
    pub(super) id: Location,
    /// The names and values of the fields. Only a deleted entry that is pending in a consumer group
    /// has none.
    pub(super) fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Entry {
    /// Returns the field `json`, or else the object of all fields, with the time of the ID.
    pub(super) fn item(&self) -> WindowItem {
        let record = Record {
            value: Some(self.record()),
            time_ms: self.id.0,
            ..Record::default()
        };
        let mut item = WindowItem::new(self.id, record);
        if self.fields.is_empty() {
            item.mapped = Some(Ok(Vec::new()));
        }
        item
    }

    /// Replaces invalid UTF-8 in the fields, so that an attacker's text cannot get the entry
    /// refused.
    fn record(&self) -> Vec<u8> {
        if let Some((_, json)) = self.fields.iter().find(|(name, _)| name == RECORD_FIELD) {
            return json.clone();
        }
        let text = String::from_utf8_lossy;
        let object: BTreeMap<_, _> = self
            .fields
            .iter()
            .map(|(name, value)| (text(name), text(value)))
            .collect();
        serde_json::to_vec(&object).unwrap_or_default()
    }
}

fn entry_bytes(entry: &Entry) -> usize {
    let sizes = entry
        .fields
        .iter()
        .flat_map(|(name, value)| [FIELD_OVERHEAD, name.len(), value.len()]);
    sizes.fold(0, usize::saturating_add)
}

/// Returns the size of the read that follows these entries. Redis cannot limit the bytes of a
/// reply.
pub(super) fn next_count(count: usize, entries: &[Entry]) -> usize {
    let largest = entries.iter().map(entry_bytes).max().unwrap_or_default();
    let fitting = READ_BYTES.checked_div(largest).unwrap_or(usize::MAX);
    count
        .saturating_mul(4)
        .min(fitting)
        .clamp(1, WINDOW_EVENTS_MIN)
}

pub(super) fn parse_id(text: &str) -> Result<Location, ParsingError> {
    Location::parse(text).ok_or_else(|| "invalid ID".into())
}

/// Parses the reply of `XRANGE`. The library's own type fails on a field name that is not UTF-8.
pub(super) fn parse_entries(reply: Vec<Value>) -> Result<Vec<Entry>, ParsingError> {
    let mut entries = Vec::new();
    for entry in reply {
        let (id, words): (String, Vec<Vec<u8>>) = redis::from_redis_value(entry)?;
        let id = parse_id(&id)?;
        let mut words = words.into_iter();
        entries.push(Entry {
            id,
            fields: std::iter::from_fn(|| words.next().zip(words.next())).collect(),
        });
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_with_binary_fields_is_read() {
        let text = |bytes: &[u8]| Value::BulkString(bytes.to_vec());
        let fields = Value::Array(vec![text(b"\xff"), text(b""), text(b"json"), text(b"{}")]);
        let entries = parse_entries(vec![Value::Array(vec![text(b"17-2"), fields])])
            .ok()
            .unwrap();
        let entry = entries.first().unwrap();
        assert_eq!(entry.id, Location(17, 2));
        assert_eq!(
            entry.fields,
            [(vec![0xff], Vec::new()), (b"json".to_vec(), b"{}".to_vec())]
        );
    }

    #[test]
    fn entry_without_the_field_json_is_the_object_of_its_fields() {
        let text = "network = 'n'\ntenant = 't'\nredis = 'redis://bus'\n[[source]]\nredis = 'in'\nnumber = 1
            [source.event]\ntype = 'A.B.v1'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = 1
            entity_value = '${record.host}'";
        let mapping = crate::Settings::parse(text)
            .unwrap()
            .direct
            .remove(0)
            .mapping;
        let map = |host: &[u8]| {
            let fields = vec![
                (b"port".to_vec(), b"22".to_vec()),
                (b"host".to_vec(), host.to_vec()),
            ];
            mapping.events(
                &Entry {
                    id: Location(5, 0),
                    fields,
                }
                .item()
                .record,
            )
        };
        let event = map(b"b").unwrap().remove(0).event;
        assert_eq!(
            (&event.payload[..], event.created_at_ms),
            (&br#"{"host":"b","port":"22"}"#[..], 5)
        );
        assert_eq!(map(b"\xff").unwrap()[0].event.entity_value, r"\u{fffd}");
    }

    fn entry_of(fields: usize, value_bytes: usize) -> Entry {
        Entry {
            id: Location::default(),
            fields: vec![(b"json".to_vec(), vec![0; value_bytes]); fields],
        }
    }

    #[test]
    fn reads_grow_only_while_entries_are_small() {
        let after = |count, bytes| next_count(count, &[entry_of(1, 1), entry_of(1, bytes)]);
        assert_eq!([after(1, 100), after(256, 100)], [4, 512]);
        assert_eq!([after(256, 2_000_000), after(256, READ_BYTES)], [8, 1]);
    }
}
