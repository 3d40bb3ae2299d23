//! Decides whether a sink receives a record, at which destination and in which envelope. Only the
//! store of persons causes I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_mapping::{EvalScope, Expression, MappingError, Template, Transforms, Versioned};
use cybermesh_proto::event_type::is_covered;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_service::Failure;
use cybermesh_stores::persons::Names;
use serde_json::{Value, json};

use crate::decrypt::Decryptor;
use crate::envelope::{Envelope, RECORD};
use crate::qsl::Qsl;
use crate::sink::SinkError;

/// The records that a sink receives, and their destinations.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The topics, or `None` for all.
    pub topics: Option<Vec<String>>,
    /// The patterns of event types, or `None` for all records.
    pub types: Option<Vec<String>>,
    /// The schema version that the sink reads, and the transforms that lead there. `when` and `to`
    /// see their result.
    pub schema: Option<(u32, Transforms)>,
    /// The condition for a record.
    pub when: Option<Expression>,
    /// The destination. Without a template the destination is empty.
    pub to: Option<Template>,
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
    /// The sink's access to payloads and names.
    pub decryptor: Decryptor,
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
    Skip(SkipReason),
    /// The record is meant for the sink, but does not fit the envelope, a transform or an
    /// expression.
    DeadLetter {
        /// The destination.
        to: String,
        /// The reason.
        reason: String,
    },
}

/// The reason why a record is not meant for a sink.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SkipReason {
    /// The setting `topics` excludes the record.
    #[error("the record's topic is not in `topics`")]
    Topic,
    /// The setting `types` admits only events.
    #[error("the record has no event, which `types` requires")]
    NoEventForTypes,
    /// The setting `types` excludes the event.
    #[error("the event's type matches no pattern of `types`")]
    Type,
    /// The envelope `qsl` admits only events.
    #[error("the record has no event, which the envelope qsl requires")]
    NoEventForQsl,
    /// The setting `when` excludes the record.
    #[error("`when` is false for the record")]
    When,
    /// The template `to` has no value, or an empty one that the system does not accept.
    #[error("`to` gives no destination for the record")]
    NoDestination,
}

impl Route {
    /// Returns whether records of a topic can pass, so that a caller need not build the JSON of the
    /// others.
    #[must_use]
    pub fn has_topic(&self, topic: &str) -> bool {
        self.selection
            .topics
            .as_ref()
            .is_none_or(|topics| topics.iter().any(|listed| listed == topic))
    }

    /// Returns whether the settings name a destination. Any other destination is a value from a
    /// record.
    pub(crate) fn lists(&self, to: &str) -> bool {
        to.is_empty()
            || self
                .selection
                .to
                .as_ref()
                .is_none_or(|template| template.lists(to))
    }

    /// Decrypts a verified record, and routes it. The function fails only if the store of persons
    /// does not answer.
    pub(crate) fn open_and_apply(
        &self,
        mut record: Value,
        encrypted: Option<Event>,
        names: &mut Names<'_>,
        now_ms: u64,
    ) -> Result<Routed, Failure> {
        if self.decryptor.is_active()
            && self.select(&record).is_ok()
            && let Some(refusal) = self.decryptor.open(&mut record, encrypted, names)?
        {
            return Ok(Routed::DeadLetter {
                to: String::new(),
                reason: refusal.to_string(),
            });
        }
        Ok(self.apply(record, now_ms))
    }

    /// Returns a destination as a dead letter may keep it. An unlisted one may come from a name or
    /// a decrypted payload.
    pub(crate) fn public_destination(&self, to: String) -> String {
        if self.decryptor.is_active() && !self.lists(&to) {
            String::new()
        } else {
            to
        }
    }

    /// Cuts each refusal by the system after its status, if the rest may quote a name or a
    /// decrypted payload.
    pub(crate) fn public_error(&self, mut error: SinkError) -> SinkError {
        let cut = |reason: &mut String| reason.truncate(reason.find(": ").unwrap_or(reason.len()));
        match &mut error {
            _ if !self.decryptor.is_active() => {}
            SinkError::Refused(list) => {
                for (_, reason) in list {
                    cut(reason);
                }
            }
            SinkError::Rejected(list) => {
                for rejection in list {
                    cut(&mut rejection.reason);
                }
            }
            _ => {}
        }
        error
    }

    /// Routes the JSON of a record. `now_ms` is the time of sending.
    #[must_use]
    pub fn apply(&self, record: Value, now_ms: u64) -> Routed {
        let unfit = |error: MappingError| Routed::DeadLetter {
            to: String::new(),
            reason: error.to_string(),
        };
        self.evaluate(record, now_ms).unwrap_or_else(unfit)
    }

    fn evaluate(&self, mut record: Value, now_ms: u64) -> Result<Routed, MappingError> {
        if let Err(reason) = self.select(&record) {
            return Ok(Routed::Skip(reason));
        }
        self.migrate(&mut record)?;

        let scope = EvalScope {
            variables: &[(RECORD, &record)],
            home_networks: &[],
        };
        if let Some(when) = &self.selection.when
            && !when.holds(&scope)?
        {
            return Ok(Routed::Skip(SkipReason::When));
        }

        let to = match &self.selection.to {
            Some(template) => template.text(&scope)?,
            None => Some(String::new()),
        };
        let Some(to) = to.filter(|to| !to.is_empty() || self.selection.has_default_destination)
        else {
            return Ok(Routed::Skip(SkipReason::NoDestination));
        };

        if let Value::Object(fields) = &mut record {
            fields.insert("to".to_owned(), to.as_str().into());
        }
        let body = match &self.format {
            Format::Template(envelope) => {
                envelope.render(&record).map_err(|error| error.to_string())
            }
            Format::Qsl(qsl) => qsl
                .render(&record, now_ms)
                .map_err(|error| error.to_string()),
        };
        Ok(match body {
            Ok(body) => Routed::Deliver { to, body },
            Err(reason) => Routed::DeadLetter { to, reason },
        })
    }

    fn select(&self, record: &Value) -> Result<(), SkipReason> {
        if !self.has_topic(
            record
                .get("topic")
                .and_then(Value::as_str)
                .unwrap_or_default(),
        ) {
            return Err(SkipReason::Topic);
        }

        let event_type = record.pointer("/event/type").and_then(Value::as_str);
        if let Some(patterns) = &self.selection.types {
            let event_type = event_type.ok_or(SkipReason::NoEventForTypes)?;
            if !is_covered(patterns.iter().map(String::as_str), event_type) {
                return Err(SkipReason::Type);
            }
        }
        if event_type.is_none() && matches!(self.format, Format::Qsl(_)) {
            return Err(SkipReason::NoEventForQsl);
        }
        Ok(())
    }

    /// Brings an event whose type has a transform to the sink's schema. `transformed_from` keeps
    /// what was decided.
    fn migrate(&self, record: &mut Value) -> Result<(), MappingError> {
        let (Some((schema, transforms)), Some(event @ Value::Object(_))) =
            (&self.selection.schema, record.get_mut("event"))
        else {
            return Ok(());
        };

        let event_type = event["type"].as_str().unwrap_or_default();
        let version = event["schema_version"]
            .as_u64()
            .and_then(|version| u32::try_from(version).ok());
        // A gateway whose store of persons is full encrypts an empty payload.
        let is_emptied =
            event["erased"] == true || (event["decrypted"] == true && event["payload"] == "");
        let needs_none = version == Some(*schema) || is_emptied;
        if needs_none || transforms.targets().all(|(known, _)| known != event_type) {
            return Ok(());
        }

        let labels = event["labels"].as_object().into_iter().flatten();
        let labels =
            labels.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        let old = Versioned {
            version: version.unwrap_or(0),
            data: event["data"].clone(),
            labels: labels.collect(),
        };
        let Versioned {
            version: new_version,
            data,
            labels,
        } = transforms.migrate(event_type, old, *schema)?;

        event["transformed_from"] = json!({ "schema_version": version, "labels": event["labels"], "payload": event["payload"] });
        event["schema_version"] = new_version.into();
        event["labels"] = Value::from_iter(labels);
        if data != event["data"] {
            event["payload"] = STANDARD.encode(data.to_string()).into();
            event["data"] = data;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(types: &[&str]) -> Route {
        let to = "${{3: 'L3_IN', 5: '', 6: 'L6_IN'}[?record.event.layer]}";
        let selection = Selection {
            topics: Some(vec!["control.events.v1".to_owned()]),
            types: Some(types.iter().map(|pattern| (*pattern).to_owned()).collect()),
            when: Some(
                Expression::parse("record.event.layer != 6 && 12 / record.event.layer > 0")
                    .unwrap(),
            ),
            to: Some(Template::parse(to).unwrap()),
            ..Selection::default()
        };
        Route {
            selection,
            proof: false,
            decryptor: Decryptor::default(),
            format: Format::Template(Envelope::parse(r#"{"s": "${record.to}"}"#).unwrap()),
        }
    }

    fn event(event_type: &str, layer: u8) -> Value {
        json!({"topic": "control.events.v1", "event": {"type": event_type, "layer": layer}})
    }

    #[test]
    fn envelope_of_a_selected_record_can_read_the_destination() {
        let expected = Routed::Deliver {
            to: "L3_IN".to_owned(),
            body: json!({"s": "L3_IN"}),
        };
        assert_eq!(
            route(&["Anomaly.*"]).apply(event("Anomaly.Seen.v1", 3), 0),
            expected
        );
    }

    #[test]
    fn failing_expression_makes_a_dead_letter_that_names_it() {
        let routed = route(&["*"]).apply(event("Anomaly.Seen.v1", 0), 0);
        assert!(
            matches!(&routed, Routed::DeadLetter { reason, .. } if reason.contains("12 / record")),
            "{routed:?}"
        );
    }

    /// Routes an event to a sink with `schema = 3`, whose `when` reads the new payload.
    fn migrated(envelope: &str, event: &Value) -> Routed {
        let transforms = json!([
            { "type": "Login.Fail.v1", "from": 1, "to": 2, "payload": "{'user': data.name}" },
            { "type": "Login.Fail.v1", "from": 2, "to": 3, "labels": { "user": "${data.user}" } },
        ]);
        let selection = Selection {
            schema: Some((3, serde_json::from_value(transforms).unwrap())),
            when: Some(Expression::parse("has(record.event.data.user)").unwrap()),
            has_default_destination: true,
            ..Selection::default()
        };
        let format = Format::Template(Envelope::named(envelope).unwrap());
        Route {
            selection,
            format,
            proof: false,
            decryptor: Decryptor::default(),
        }
        .apply(json!({ "event": event }), 0)
    }

    fn login(event_type: &str, version: u32, data: &Value, labels: &Value) -> Value {
        let payload = STANDARD.encode(data.to_string());
        json!({ "type": event_type, "schema_version": version, "data": data, "payload": payload, "labels": labels })
    }

    #[test]
    fn transformed_event_says_so_and_keeps_the_decided_fields() {
        let old = login(
            "Login.Fail.v1",
            1,
            &json!({ "name": "eve" }),
            &json!({ "a": "b" }),
        );
        let mut new = login(
            "Login.Fail.v1",
            3,
            &json!({ "user": "eve" }),
            &json!({ "a": "b", "user": "eve" }),
        );
        let mark =
            json!({ "schema_version": 1, "labels": { "a": "b" }, "payload": old["payload"] });
        new["transformed_from"] = mark.clone();
        let body = json!({ "event": new, "to": "" });
        assert_eq!(
            migrated("plain", &old),
            Routed::Deliver {
                to: String::new(),
                body
            }
        );
        let body = json!({ "stream": "", "payload": { "user": "eve" }, "transformed_from": mark });
        assert_eq!(
            migrated("dsmil", &old),
            Routed::Deliver {
                to: String::new(),
                body
            }
        );
    }

    #[test]
    fn event_of_the_schema_or_of_another_type_stays_as_it_is() {
        for (event_type, version) in [("Login.Fail.v1", 3), ("Anomaly.Seen.v1", 1)] {
            let event = login(event_type, version, &json!({ "user": "eve" }), &json!({}));
            let body = json!({ "event": event, "to": "" });
            assert_eq!(
                migrated("plain", &event),
                Routed::Deliver {
                    to: String::new(),
                    body
                }
            );
        }
    }

    #[test]
    fn decrypted_event_without_payload_is_not_transformed() {
        // `data` is there only for the `when` of this route.
        let event = json!({
            "type": "Login.Fail.v1", "schema_version": 1, "decrypted": true, "payload": "", "data": { "user": "" },
        });
        let body = json!({ "event": event, "to": "" });
        assert_eq!(
            migrated("plain", &event),
            Routed::Deliver {
                to: String::new(),
                body
            }
        );
    }

    #[test]
    fn event_that_cannot_reach_the_schema_is_a_dead_letter() {
        for (version, why) in [(1, "lacks a value"), (4, "no [[transform]]")] {
            let routed = migrated(
                "plain",
                &login("Login.Fail.v1", version, &json!({}), &json!({})),
            );
            assert!(
                matches!(&routed, Routed::DeadLetter { reason, .. } if reason.contains(why)),
                "{routed:?}"
            );
        }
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
            ("*", event("Anomaly.Seen.v1", 6), "`when`"),
        ] {
            let routed = route(&[pattern]).apply(record, 0);
            let is_skipped =
                matches!(routed, Routed::Skip(reason) if reason.to_string().contains(why));
            assert!(is_skipped, "{why}: {routed:?}");
        }
    }
}
