//! A mapped event on its way to a sequence number.

use std::sync::Arc;

use cybermesh_kafka::source::Record;
use cybermesh_proto::Refusal;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::geo::{is_geo_label, remove_geo_labels};
use crate::jails::untrusted_jail;
use crate::mapping::{Mapped, Mapping, invalid};
use crate::near_miss;
use crate::rules::Field;

/// An event without its number. Only [`BatchKeys::number`](crate::BatchKeys::number) makes an event
/// of it.
#[derive(Clone, Debug)]
pub struct Fields {
    pub(crate) event: Event,
    /// Whether the payload must be encrypted.
    pub(crate) is_secret: bool,
    pub(crate) read_at_ms: u64,
    keeps_geo: bool,
    /// The record of a person, and the index of this event.
    person: Option<(Arc<PersonalRecord>, usize)>,
}

/// A record that is mapped again once its person's pseudonym is known. One call to the store then
/// serves a whole batch.
#[derive(Debug)]
struct PersonalRecord {
    name: String,
    record: Record,
    mapping: Mapping,
}

impl Mapping {
    /// Maps a record of the running source: counts it, and warns if its time is implausible. A
    /// filtered record gives no event.
    pub fn events(&self, record: &Record) -> Result<Vec<Fields>, Refusal> {
        let (events, name) = match self.map(record, None) {
            Ok(Mapped::Events(events, name)) => (events, name),
            Ok(Mapped::Filtered(reason)) => {
                if reason == near_miss::TAIL_MATCHES {
                    self.tally()
                        .note_finding(Some(near_miss::of_tail(&self.rules)));
                }
                (Vec::new(), None)
            }
            Ok(Mapped::Unrecognized(reason)) => {
                self.tally().count_unrecognized(record, reason);
                return Ok(Vec::new());
            }
            Err(refusal) => {
                self.tally().count_refused(record, &refusal);
                return Err(refusal);
            }
        };
        self.tally().count(events.len());
        if let Some(first) = events.first() {
            self.tally()
                .note_finding(near_miss::of_event(&self.rules, first));
            let arrived_at_ms = if self.rules.is_topic {
                self.tally().arrival_in_topic_ms(record.time_ms)
            } else {
                record.time_ms
            };
            self.tally().check_clock(first.created_at_ms, arrived_at_ms);
            if let Some(jail) = untrusted_jail(first) {
                self.tally().name_untrusted(jail);
            }
        }

        Ok(Fields::of_record(self, record, events, name))
    }
}

impl Fields {
    /// Wraps the events of one record. `name` is the record's person.
    fn of_record(
        mapping: &Mapping,
        record: &Record,
        events: Vec<Event>,
        name: Option<String>,
    ) -> Vec<Self> {
        let personal = name.map(|name| {
            Arc::new(PersonalRecord {
                name,
                record: record.clone(),
                mapping: mapping.clone(),
            })
        });
        let is_secret = mapping.reader().is_some();
        let fields = events.into_iter().enumerate().map(|(index, event)| {
            let person = personal.clone().map(|personal| (personal, index));
            Self {
                event,
                is_secret,
                read_at_ms: record.time_ms,
                keeps_geo: true,
                person,
            }
        });
        fields.collect()
    }

    /// Returns the canonical name of the event's person.
    pub(crate) fn name(&self) -> Option<&str> {
        self.person
            .as_ref()
            .map(|(personal, _)| personal.name.as_str())
    }

    /// Returns the fields without their geo labels, or `None` if they have none.
    pub(crate) fn without_geo(&self) -> Option<Self> {
        // A pseudonym has another length than the example, so a label may fit only then.
        let may_have_labels = match &self.person {
            Some((personal, _)) => personal.mapping.has_geo(),
            None => self.event.labels.iter().any(is_geo_label),
        };
        may_have_labels.then(|| Self {
            keeps_geo: false,
            ..self.clone()
        })
    }

    pub(crate) fn into_event(self, pseudonym: Option<&str>) -> Result<Event, Refusal> {
        let event = match self.person {
            None => Some(self.event),
            Some((personal, index)) => match personal.mapping.map(&personal.record, pseudonym)? {
                Mapped::Events(events, _) => events.into_iter().nth(index),
                Mapped::Filtered(_) | Mapped::Unrecognized(_) => None,
            },
        };
        let mut event = event.ok_or_else(|| {
            invalid(
                Field::EntityValue,
                "depends on the letters of the pseudonym",
            )
        })?;
        if !self.keeps_geo {
            remove_geo_labels(&mut event);
        }
        Ok(event)
    }
}
