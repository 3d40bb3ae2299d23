//! Maps whole logs without sending anything, counts what becomes of their records, and orders the events by time.
//!
//! A log has one record on each line, or is one JSON value of up to 16 MiB, whose elements are the records if it is an
//! array. Memory does not grow with a log's length.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Cursor, Read};
use std::path::PathBuf;

use cybermesh_client::UnsignedEvent;
use cybermesh_kafka::source::Record;
use cybermesh_model::subject::Subject;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, Digest, Kid, Refusal};
use cybermesh_service::Failure;
use serde_json::Value;

use crate::cursor::Location;
use crate::document::RECORD_BYTES_MAX;
use crate::mapping::{Mapped, Mapping};
use crate::sources::log::Line;
use crate::texts::cleaned;

/// A log that is one JSON value has at most 16 MiB, because its parsed form is about ten times larger.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
/// At most 100,000 events wait to be sorted, which take about 150 MB.
const WINDOW_MAX: usize = 100_000;

type Records = Box<dyn Iterator<Item = io::Result<Vec<u8>>>>;

struct Log<'a> {
    path: PathBuf,
    mapping: &'a Mapping,
    records: Records,
    /// The number of the last read record, from 1.
    number: u64,
    /// The time of the last event.
    time_ms: u64,
}

/// The records that give no event for one reason.
#[derive(Clone, Debug)]
pub struct Skipped {
    /// Their number.
    pub records: u64,
    /// The reason for the first one, which names the field of a refusal.
    pub reason: String,
    /// The log and the number of the first one.
    pub place: String,
    /// The start of the first one, without invisible characters.
    pub sample: String,
}

/// The counts over several logs.
#[derive(Default)]
pub struct Survey<'a> {
    /// The number of records that have been read.
    pub records: u64,
    /// The number of their events.
    pub events: u64,
    /// The filtered records, by reason.
    pub filtered: BTreeMap<String, Skipped>,
    /// The refused records, by reason.
    pub refused: BTreeMap<String, Skipped>,
    /// The first event, with its payload. The events of [`Self::step`] have none.
    pub first: Option<Event>,
    /// The number of events that still show their person's name, by field.
    pub named: BTreeMap<String, u64>,
    /// The warnings about paths of `person` that no record of a finished log has had.
    pub unseen: Vec<String>,
    /// The logs with unread records.
    logs: Vec<Log<'a>>,
    window: BTreeMap<(u64, u64), Event>,
}

impl<'a> Survey<'a> {
    /// Adds a log.
    pub fn add(&mut self, path: PathBuf, mapping: &'a Mapping, input: Box<dyn Read>) -> Result<(), Failure> {
        let records = records(input).map_err(|error| Failure::file(&path, &error))?;
        self.logs.push(Log { path, mapping, records, number: 0, time_ms: 0 });
        Ok(())
    }

    /// Returns whether all logs have ended, and no event waits.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.logs.is_empty() && self.window.is_empty()
    }

    /// Reads one record, or returns the oldest waiting event once the window is full or all logs have ended.
    pub fn step(&mut self, now_ms: u64) -> Result<Option<Event>, Failure> {
        // The log that lags most comes next, so that the window covers the same times of all logs.
        self.logs.sort_by_key(|log| std::cmp::Reverse(log.time_ms));
        let Some(log) = self.logs.last_mut().filter(|_| self.window.len() < WINDOW_MAX) else {
            return Ok(self.window.pop_first().map(|(_, event)| event));
        };
        let Some(value) = log.records.next().transpose().map_err(|error| Failure::file(&log.path, &error))?
        else {
            self.unseen.extend(log.mapping.person_warning());
            self.logs.pop();
            return Ok(None);
        };

        log.number = log.number.saturating_add(1);
        if value.is_empty() {
            return Ok(None);
        }
        self.records = self.records.saturating_add(1);

        let record = Record { value: Some(value), time_ms: now_ms, ..Record::default() };
        let (reasons, reason) = match log.mapping.map(&record, None).and_then(checked) {
            Err(refusal) => (&mut self.refused, refusal.note.into_owned()),
            Ok(Mapped::Filtered(reason)) => (&mut self.filtered, reason.to_owned()),
            Ok(Mapped::Events(events, name)) => {
                for mut event in events {
                    for field in name.iter().flat_map(|name| fields_with(name, &event)) {
                        let count = self.named.entry(field).or_default();
                        *count = count.saturating_add(1);
                    }
                    self.first.get_or_insert_with(|| event.clone());
                    event.payload = Vec::new().into();
                    event.content_sha256 = sha256(&[]).as_bytes().to_vec();
                    log.time_ms = event.created_at_ms;
                    self.events = self.events.saturating_add(1);
                    self.window.insert((log.time_ms, self.events), event);
                }
                return Ok(None);
            }
        };

        // Numbers and details differ between records, and would make the reasons unbounded.
        let general = reason.chars().take_while(|next| *next != ':').filter(|next| !next.is_ascii_digit());
        let skipped = reasons.entry(general.collect()).or_insert_with(|| Skipped {
            records: 0,
            reason: reason.replace(char::is_control, " "),
            place: format!("{}:{}", log.path.display(), log.number),
            sample: cleaned(String::from_utf8_lossy(&record.value.unwrap_or_default()).into_owned()),
        });
        skipped.records = skipped.records.saturating_add(1);
        Ok(None)
    }
}

/// Returns the readable fields in which a canonical name stands as a word.
fn fields_with(name: &str, event: &Event) -> Vec<String> {
    let correlation_id = event.trace.as_ref().map(|trace| ("correlation_id", &trace.correlation_id));
    let fixed =
        [("entity_value", &event.entity_value), ("title", &event.title), ("resource", &event.resource)];
    let labels = event.labels.iter().map(|label| (label.name.as_str(), &label.value));
    let texts =
        fixed.into_iter().chain([("device_id", &event.device_id)]).chain(correlation_id).chain(labels);
    let words =
        |text: &str| format!(" {} ", text.to_lowercase().replace(|next: char| !next.is_alphanumeric(), " "));
    texts.filter(|(_, text)| words(text).contains(&words(name))).map(|(field, _)| field.to_owned()).collect()
}

/// Refuses the events that the gateway would not sign, or whose subject the chain would reject.
fn checked(mapped: Mapped) -> Result<Mapped, Refusal> {
    let Mapped::Events(events, _) = &mapped else { return Ok(mapped) };
    for event in events {
        UnsignedEvent::new(event.clone(), Kid(Digest::ZERO), 0, 1)?;
        let Event { entity_kind, entity_value, .. } = event;
        if Subject::parse(entity_kind, entity_value).is_none() {
            let note = format!("entity_value does not fit entity_kind: {entity_kind} {entity_value}");
            return Err(Refusal::new(Code::EventSubject, note));
        }
    }
    Ok(mapped)
}

fn records(mut input: Box<dyn Read>) -> io::Result<Records> {
    let mut head = Vec::new();
    input.by_ref().take(DOCUMENT_BYTES_MAX).read_to_end(&mut head)?;
    match serde_json::from_slice(&head) {
        Ok(Value::Array(items)) => {
            return Ok(Box::new(items.into_iter().map(|item| Ok(item.to_string().into()))));
        }
        Ok(_) => return Ok(Box::new(std::iter::once(Ok(head.trim_ascii().to_vec())))),
        Err(_) => {}
    }

    let mut input = BufReader::new(Cursor::new(head).chain(input).chain(&b"\n"[..]));
    // One byte beyond the limit makes the mapping refuse an overlong line.
    let mut line =
        move || Line::read(&mut input, Location(0, 0), (RECORD_BYTES_MAX as u64).saturating_add(1));
    Ok(Box::new(std::iter::from_fn(move || line().map(|line| line.map(|line| line.text)).transpose())))
}
