//! Maps whole logs without sending anything, counts what becomes of their records, and merges the
//! events by time.
//!
//! Memory does not grow with a log's length. A log that breaks off is named, and the other logs go
//! on.

mod diagnosis;
mod hosts;
mod input;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cybermesh_kafka::source::Record;
use cybermesh_model::subject::Subject;
use cybermesh_producer::UnsignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, Digest, Kid, Refusal};

use self::diagnosis::Sample;
pub(crate) use self::diagnosis::format_cause;
use self::hosts::{Hosts, without_rotation};
pub use self::input::read_journal;
use self::input::{Records, records};
use crate::geo::GEO_LABELS;
use crate::jails::{JAILS_MAX, untrusted_jail, watches_sshd};
use crate::mapping::{Mapped, Mapping};
use crate::texts::{cleaned, label};

/// At most 100,000 events wait to be sorted, which take about 150 MB.
const WINDOW_MAX: usize = 100_000;
/// The survey counts the logins of a million addresses, which take about 100 MB.
const LOGINS_MAX: usize = 1_000_000;

struct Log<'a> {
    path: PathBuf,
    mapping: &'a Mapping,
    /// The mapping for successful logins.
    logins: Option<Arc<Mapping>>,
    records: Records,
    /// The host of the records that name none.
    host: Arc<str>,
    reads_device: bool,
    /// The number of the last read record, from 1.
    number: u64,
    /// The time of the last event, or `None` before the first one.
    time_ms: Option<u64>,
    sample: Sample,
    /// The reason why the first record gave no event.
    first_reason: String,
}

/// An event, and the host that has seen it.
#[derive(Clone, Debug)]
pub struct Sighting {
    /// The event, without its payload.
    pub event: Event,
    /// The name of the host, or else the path of its log without the suffixes of a rotation.
    pub host: Arc<str>,
    /// Whether another log has the same attempt. The jail `sshd` finds its failures in sshd's own
    /// log.
    pub is_echo: bool,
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

/// A log that gave no event, or that broke off.
#[derive(Clone, Debug)]
pub struct Unmatched {
    /// The path of the log.
    pub path: PathBuf,
    /// The likely cause.
    pub cause: String,
    /// Whether a part of the log could not be read.
    pub is_damaged: bool,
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
    /// The finished logs that need a look.
    pub unmatched: Vec<Unmatched>,
    /// The number of bans that block nothing, for each jail of fail2ban that has a record.
    pub untrusted_bans: BTreeMap<String, u64>,
    /// The number of successful logins, by address.
    pub logins: BTreeMap<Subject, u64>,
    /// The first event, with its payload.
    pub first: Option<Event>,
    /// The number of events that still show their person's name, by field.
    pub named: BTreeMap<String, u64>,
    /// The number of events with a country.
    pub with_country: u64,
    /// The number of events with a network.
    pub with_network: u64,
    /// The number of Suricata's alerts that neither prove nor refute their handshake.
    unconfirmed: u64,
    hosts: Hosts,
    /// The logs with unread records. The log that lags most is the last.
    logs: Vec<Log<'a>>,
    /// The mapping of each log.
    mappings: Vec<&'a Mapping>,
    window: BTreeMap<(u64, u64), Sighting>,
}

impl<'a> Survey<'a> {
    /// Adds a log, which may be compressed.
    pub fn add(&mut self, path: PathBuf, mapping: &'a Mapping, input: Box<dyn Read + Send>) {
        self.mappings.push(mapping);
        let records = match records(&path, input) {
            Ok(records) => records,
            Err(error) => {
                let cause = format!("it cannot be read: {error}");
                return self.unmatched.push(Unmatched {
                    path,
                    cause,
                    is_damaged: true,
                });
            }
        };
        if !mapping.reads_device() {
            self.hosts.note_unnamed(&path);
        }
        // Thousands of logs can share a mapping, whose patterns are slow to compile.
        let same = self
            .logs
            .iter()
            .find(|log| std::ptr::eq(log.mapping, mapping));
        let logins = same.map_or_else(
            || mapping.of_logins().map(Arc::new),
            |log| log.logins.clone(),
        );
        self.logs.push(Log {
            host: without_rotation(&path).into(),
            reads_device: mapping.reads_device(),
            path,
            mapping,
            logins,
            records,
            number: 0,
            time_ms: None,
            sample: Sample::default(),
            first_reason: String::new(),
        });
    }

    /// Returns the number of all logs.
    #[must_use]
    pub fn log_count(&self) -> usize {
        self.mappings.len()
    }

    /// Returns whether all logs have ended, and no event waits.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.logs.is_empty() && self.window.is_empty()
    }

    /// Returns whether a source has an MMDB file.
    #[must_use]
    pub fn has_geo(&self) -> bool {
        self.mappings.iter().any(|mapping| mapping.has_geo())
    }

    /// Returns the warnings about paths of `person` that no record has had, about the names of
    /// hosts, and about a Suricata without the rule file.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self
            .mappings
            .iter()
            .filter_map(|mapping| mapping.person_warning())
            .collect();
        warnings.dedup();
        warnings.extend(self.hosts.warning());
        if self.unconfirmed > 0 {
            warnings.push(format!(
                "Suricata has not confirmed the TCP handshake in {} of its alerts, which therefore block \
                 nothing; add deploy/suricata/cybermesh.rules to its `rule-files`",
                self.unconfirmed
            ));
        }
        warnings
    }

    /// Says what the mappings have assumed about incomplete times. `zone` describes the zone of the
    /// settings.
    #[must_use]
    pub fn assumptions(&self, zone: &str) -> Vec<String> {
        let guesses = || self.mappings.iter().map(|mapping| &mapping.guesses);
        let mut assumptions = Vec::new();
        if guesses().any(|guess| guess.zone.load(Ordering::Relaxed)) {
            assumptions.push(format!("times without an offset are in {zone}"));
        }
        if guesses().any(|guess| guess.year.load(Ordering::Relaxed)) {
            assumptions.push("dates without a year lie in the last twelve months".into());
        }
        if guesses().any(|guess| guess.time.load(Ordering::Relaxed)) {
            assumptions.push("records without a time all happened just now".into());
        }
        assumptions
    }

    /// Reads one record, or returns the oldest waiting event once the window is full or all logs
    /// have ended.
    pub fn step(&mut self, now_ms: u64) -> Option<Sighting> {
        if self.logs.is_empty() || self.window.len() >= WINDOW_MAX {
            let (_, sighting) = self.window.pop_first()?;
            return Some(Sighting {
                host: self.hosts.resolve(sighting.host),
                ..sighting
            });
        }

        let mut log = self.logs.pop()?;
        match log.records.next() {
            Some(Ok(line)) => {
                self.read(&mut log, line, now_ms);
                // The log that lags most comes next, so that the window covers the same times of
                // all logs.
                let position = self
                    .logs
                    .partition_point(|other| other.time_ms >= log.time_ms);
                self.logs.insert(position, log);
            }
            Some(Err(error)) => {
                let cause = format!("it breaks off after record {}: {error}", log.number);
                self.unmatched.push(Unmatched {
                    path: log.path,
                    cause,
                    is_damaged: true,
                });
            }
            None if log.time_ms.is_none() => {
                let cause = log.sample.likely_cause(log.mapping, &log.first_reason);
                self.unmatched.push(Unmatched {
                    path: log.path,
                    cause,
                    is_damaged: false,
                });
            }
            None => {}
        }
        None
    }

    fn read(&mut self, log: &mut Log<'_>, line: Vec<u8>, now_ms: u64) {
        log.number = log.number.saturating_add(1);
        if line.is_empty() {
            return;
        }
        self.records = self.records.saturating_add(1);

        let record = Record {
            value: Some(line),
            time_ms: now_ms,
            ..Record::default()
        };
        let (reasons, reason) = match log.mapping.map(&record, None).and_then(checked) {
            Err(refusal) => (&mut self.refused, refusal.note.into_owned()),
            Ok(Mapped::Filtered(reason) | Mapped::Unrecognized(reason)) => {
                self.count_login(log, &record);
                (&mut self.filtered, reason.to_owned())
            }
            Ok(Mapped::Events(events, name)) => {
                log.sample = Sample::default();
                for event in events {
                    self.add_event(log, event, name.as_deref());
                }
                return;
            }
        };

        // Numbers and details differ between records, and would make the reasons unbounded.
        let general = reason
            .chars()
            .take_while(|next| *next != ':')
            .filter(|next| !next.is_ascii_digit());
        let skipped = reasons.entry(general.collect()).or_insert_with(|| Skipped {
            records: 0,
            reason: reason.replace(char::is_control, " "),
            place: format!("{}:{}", log.path.display(), log.number),
            sample: cleaned(
                String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into_owned(),
            ),
        });
        skipped.records = skipped.records.saturating_add(1);

        if log.time_ms.is_none() {
            log.sample.add(record);
            if log.first_reason.is_empty() {
                log.first_reason = reason;
            }
        }
    }

    fn add_event(&mut self, log: &mut Log<'_>, mut event: Event, person: Option<&str>) {
        for field in person.iter().flat_map(|name| fields_with(name, &event)) {
            let count = self.named.entry(field).or_default();
            *count = count.saturating_add(1);
        }
        self.count_jail(&event);
        self.count_geo(&event);
        if log.mapping.preset() == Some("suricata") && label(&event, "handshake") == "unconfirmed" {
            self.unconfirmed = self.unconfirmed.saturating_add(1);
        }
        self.first.get_or_insert_with(|| event.clone());

        // No policy reads the payload.
        event.payload = Vec::new().into();
        event.content_sha256 = sha256(&[]).as_bytes().to_vec();
        let names_host = log.reads_device && !event.device_id.is_empty();
        let host = if names_host {
            self.hosts.note_device(&log.path, &event.device_id)
        } else {
            Arc::clone(&log.host)
        };
        let is_echo = watches_sshd(label(&event, "jail"))
            && self
                .mappings
                .iter()
                .any(|mapping| mapping.preset() == Some("sshd"));

        log.time_ms = Some(event.created_at_ms);
        self.events = self.events.saturating_add(1);
        self.window.insert(
            (event.created_at_ms, self.events),
            Sighting {
                event,
                host,
                is_echo,
            },
        );
    }

    fn count_login(&mut self, log: &Log<'_>, record: &Record) {
        // The search spares nearly all lines a second mapping.
        let line = record.value.as_deref().unwrap_or_default();
        if let Some(logins) = &log.logins
            && String::from_utf8_lossy(line).contains("Accepted ")
            && let Ok(Mapped::Events(events, _)) = logins.map(record, None)
            && let Some(event) = events.first()
            && let Some(subject) = Subject::parse(&event.entity_kind, &event.entity_value)
            && (self.logins.len() < LOGINS_MAX || self.logins.contains_key(&subject))
        {
            let count = self.logins.entry(subject).or_default();
            *count = count.saturating_add(1);
        }
    }

    fn count_geo(&mut self, event: &Event) {
        let [country, network, _] = GEO_LABELS;
        for (name, count) in [
            (country, &mut self.with_country),
            (network, &mut self.with_network),
        ] {
            if !label(event, name).is_empty() {
                *count = count.saturating_add(1);
            }
        }
    }

    fn count_jail(&mut self, event: &Event) {
        let jail = label(event, "jail");
        let has_room =
            self.untrusted_bans.len() < JAILS_MAX || self.untrusted_bans.contains_key(jail);
        if !jail.is_empty() && has_room {
            let bans = self.untrusted_bans.entry(jail.to_owned()).or_default();
            *bans = bans.saturating_add(untrusted_jail(event).is_some().into());
        }
    }
}

/// Returns the readable fields in which a canonical name stands as a word.
fn fields_with(name: &str, event: &Event) -> Vec<String> {
    let mut texts = vec![
        ("entity_value", &event.entity_value),
        ("title", &event.title),
        ("resource", &event.resource),
        ("device_id", &event.device_id),
    ];
    if let Some(trace) = &event.trace {
        texts.push(("correlation_id", &trace.correlation_id));
    }
    for label in &event.labels {
        texts.push((label.name.as_str(), &label.value));
    }

    let name = spaced_words(name);
    let mut fields = Vec::new();
    for (field, text) in texts {
        if spaced_words(text).contains(&name) {
            fields.push(field.to_owned());
        }
    }
    fields
}

/// Lowercases a text and puts spaces around each word, so that a search finds only whole words:
/// ` ann ` is part of ` user ann `, but not of ` planning `.
fn spaced_words(text: &str) -> String {
    let words = text
        .to_lowercase()
        .replace(|next: char| !next.is_alphanumeric(), " ");
    format!(" {words} ")
}

/// Refuses the events that the gateway would not sign, or whose subject the chain would reject.
fn checked(mapped: Mapped) -> Result<Mapped, Refusal> {
    let Mapped::Events(events, _) = &mapped else {
        return Ok(mapped);
    };
    for event in events {
        UnsignedEvent::new(event.clone(), Kid(Digest::ZERO), 0, 1)?;
        let Event {
            entity_kind,
            entity_value,
            ..
        } = event;
        if Subject::parse(entity_kind, entity_value).is_none() {
            let note =
                format!("entity_value does not fit entity_kind: {entity_kind} {entity_value}");
            return Err(Refusal::new(Code::EventSubject, note));
        }
    }
    Ok(mapped)
}
