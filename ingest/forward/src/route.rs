//! Decides whether a sink receives a record, at which destination and in which envelope. The module does no I/O.

use cybermesh_proto::event_type::is_covered;
use cybermesh_service::mapping::Rule;
use serde_json::Value;

use crate::envelope::Envelope;
use crate::qsl::Qsl;

/// The records that a sink receives, and their destinations.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The topics, or `None` for all.
    pub topics: Option<Vec<String>>,
    /// The patterns of event types, or `None` for all records.
    pub types: Option<Vec<String>>,
    /// The rule for the destination. Without a rule the destination is empty.
    pub to: Option<Rule>,
    /// The system accepts an empty destination.
    pub has_default_destination: bool,
}

/// The form in which a sink receives its records.
pub enum Format {
    /// A JSON template.
    Template(Envelope),
    /// The signed envelope `qsl`.
    Qsl(Qsl),
}

/// The path of records to one sink.
pub struct Route {
    /// The records and their destinations.
    pub selection: Selection,
    /// The envelope.
    pub format: Format,
    /// The JSON of a record gets the field `record`, with the proof.
    pub proof: bool,
}

/// The result of routing one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Routed {
    /// The sink receives the record.
    Deliver {
        /// The destination.
        to: String,
        /// The envelope.
        body: Value,
    },
    /// The record is not meant for the sink, for this reason.
    Skip(&'static str),
    /// The record is meant for the sink, but does not fit the envelope.
    DeadLetter {
        /// The destination.
        to: String,
        /// The reason.
        reason: String,
    },
}

impl Route {
    /// Returns whether records of a topic can pass, so that a caller need not build the JSON of the others.
    #[must_use]
    pub fn has_topic(&self, topic: &str) -> bool {
        self.selection.topics.as_ref().is_none_or(|topics| topics.iter().any(|one| one == topic))
    }

    /// Returns whether the settings name a destination. Any other destination is a value from a record.
    pub(crate) fn lists(&self, to: &str) -> bool {
        to.is_empty() || self.selection.to.as_ref().is_none_or(|rule| rule.lists(to))
    }

    /// Routes the JSON of a record. `now_ms` is the time of sending.
    #[must_use]
    pub fn apply(&self, mut record: Value, now_ms: u64) -> Routed {
        let to = match self.destination(&record) {
            Ok(to) => to,
            Err(reason) => return Routed::Skip(reason),
        };
        if let Value::Object(fields) = &mut record {
            fields.insert("to".to_owned(), to.as_str().into());
        }
        match &self.format {
            Format::Template(envelope) => Routed::Deliver { to, body: envelope.render(&record) },
            Format::Qsl(qsl) => match qsl.render(&record, now_ms) {
                Ok(body) => Routed::Deliver { to, body },
                Err(reason) => Routed::DeadLetter { to, reason },
            },
        }
    }

    fn destination(&self, record: &Value) -> Result<String, &'static str> {
        if !self.has_topic(record.get("topic").and_then(Value::as_str).unwrap_or_default()) {
            return Err("the record's topic is not in `topics`");
        }
        let event_type = record.pointer("/event/type").and_then(Value::as_str);
        if let Some(patterns) = &self.selection.types {
            let event_type = event_type.ok_or("the record has no event, which `types` requires")?;
            if !is_covered(patterns.iter().map(String::as_str), event_type) {
                return Err("the event's type matches no pattern of `types`");
            }
        }
        if event_type.is_none() && matches!(self.format, Format::Qsl(_)) {
            return Err("the record has no event, which the envelope qsl requires");
        }
        let to = match &self.selection.to {
            Some(rule) => rule.value(record),
            None => Some(String::new()),
        };
        match to {
            Some(to) if !to.is_empty() || self.selection.has_default_destination => Ok(to),
            _ => Err("`to` gives no destination for the record"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn route(types: &[&str]) -> Route {
        let to = json!({"at": "/event/layer", "table": {"3": "L3_IN", "5": ""}});
        let selection = Selection {
            topics: Some(vec!["control.events.v1".to_owned()]),
            types: Some(types.iter().map(|pattern| (*pattern).to_owned()).collect()),
            to: Some(serde_json::from_value(to).unwrap()),
            has_default_destination: false,
        };
        Route {
            selection,
            proof: false,
            format: Format::Template(Envelope::parse(r#"{"s": {"at": "/to"}}"#).unwrap()),
        }
    }

    fn event(event_type: &str, layer: u8) -> Value {
        json!({"topic": "control.events.v1", "event": {"type": event_type, "layer": layer}})
    }

    #[test]
    fn envelope_of_a_selected_record_can_read_the_destination() {
        let expected = Routed::Deliver { to: "L3_IN".to_owned(), body: json!({"s": "L3_IN"}) };
        assert_eq!(route(&["Anomaly.*"]).apply(event("Anomaly.Seen.v1", 3), 0), expected);
    }

    #[test]
    fn record_outside_the_selection_is_skipped_with_the_reason() {
        for (pattern, record, why) in [
            ("*", json!({"topic": "control.audit.v1"}), "`topics`"),
            ("*", json!({"topic": "control.events.v1"}), "no event"),
            ("Anomaly.*", event("Payment.Failed.v1", 3), "no pattern"),
            ("*", event("Rule.Requested.v1", 3), "no pattern"),
            ("*", event("Anomaly.Seen.v1", 4), "no destination"),
            ("*", event("Anomaly.Seen.v1", 5), "no destination"),
        ] {
            let routed = route(&[pattern]).apply(record, 0);
            assert!(matches!(routed, Routed::Skip(reason) if reason.contains(why)), "{why}: {routed:?}");
        }
    }
}
