//! Envelopes: JSON templates that give a record the format that the receiving programs read.
//!
//! In a template, an object with the key `at` is a [`Rule`], and every other value is copied. A rule's value keeps its
//! JSON type. A missing value leaves out its key or its array element.
//!
//! ```
//! use cybermesh_forward::envelope::Envelope;
//! use serde_json::json;
//!
//! let envelope = Envelope::parse(r#"{"v": 1, "h": {"at": "/height"}, "type": {"at": "/event/type"}}"#)?;
//! assert_eq!(envelope.render(&json!({ "height": 7 })), json!({ "v": 1, "h": 7 }));
//! # Ok::<(), String>(())
//! ```

use cybermesh_service::mapping::Rule;
use serde::Deserialize as _;
use serde_json::Value;

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Envelope(Part);

#[derive(Clone, Debug)]
enum Part {
    /// The whole record.
    Record,
    Constant(Value),
    Rule(Rule),
    Array(Vec<Part>),
    Object(Vec<(String, Part)>),
}

impl Envelope {
    /// Returns a built-in envelope: `plain`, `cloudevents`, `ocsf` or `dsmil`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let template = match name {
            "plain" => return Some(Self(Part::Record)),
            "cloudevents" => include_str!("envelopes/cloudevents.json"),
            "ocsf" => include_str!("envelopes/ocsf.json"),
            "dsmil" => include_str!("envelopes/dsmil.json"),
            _ => return None,
        };
        Self::parse(template).ok()
    }

    /// Parses a template. The outermost value must be an object that is not a rule, so that every record becomes an
    /// object.
    pub fn parse(template: &str) -> Result<Self, String> {
        // serde_json limits nesting to 128 levels, which bounds the recursion in this module.
        let template: Value = serde_json::from_str(template)
            .map_err(|error| format!("the template is invalid JSON: {error}"))?;
        if !template.is_object() || template.get("at").is_some() {
            return Err("the template must be a JSON object without the key `at`".to_owned());
        }
        Part::parse(&template, "").map(Self)
    }

    /// Fills the template with the values of a record's JSON.
    #[must_use]
    pub fn render(&self, record: &Value) -> Value {
        self.0.render(record).unwrap_or_default()
    }
}

impl Part {
    /// Parses the value at `path`. The path serves only the error message.
    fn parse(value: &Value, path: &str) -> Result<Self, String> {
        Ok(match value {
            Value::Object(members) if members.contains_key("at") => {
                let rule = Rule::deserialize(value)
                    .map_err(|error| format!("the rule at {path} is invalid: {error}"))?;
                if let Some(fault) = rule.validation_error() {
                    return Err(format!("the rule at {path} {fault}"));
                }
                Self::Rule(rule)
            }
            Value::Object(members) => {
                let mut parts = Vec::new();
                for (key, member) in members {
                    parts.push((key.clone(), Self::parse(member, &format!("{path}/{key}"))?));
                }
                Self::Object(parts)
            }
            Value::Array(elements) => {
                let mut parts = Vec::new();
                for (index, element) in elements.iter().enumerate() {
                    parts.push(Self::parse(element, &format!("{path}/{index}"))?);
                }
                Self::Array(parts)
            }
            constant => Self::Constant(constant.clone()),
        })
    }

    fn render(&self, record: &Value) -> Option<Value> {
        match self {
            Self::Record => Some(record.clone()),
            Self::Constant(value) => Some(value.clone()),
            Self::Rule(rule) => rule.json(record),
            Self::Array(parts) => {
                Some(Value::Array(parts.iter().filter_map(|part| part.render(record)).collect()))
            }
            Self::Object(parts) => {
                let members =
                    parts.iter().filter_map(|(key, part)| Some((key.clone(), part.render(record)?)));
                Some(Value::Object(members.collect()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    use serde_json::json;

    use super::*;

    /// Returns the JSON of a record of `topic`, with the fields in `more`.
    fn record(topic: &str, mut more: Value) -> Value {
        more["topic"] = topic.into();
        more["record_id"] = "7-0".into();
        more["time_ms"] = 1_795_262_062_629_u64.into();
        more["time"] = "2026-11-21T11:54:22.629Z".into();
        more["to"] = "L3_IN".into();
        more
    }

    fn event() -> Value {
        let event = json!({
            "type": "Anomaly.Detect.v1", "tenant": "acme", "entity_kind": "ip", "entity_value": "10.0.0.5",
            "severity_id": 4, "created_at_ms": 5, "layer": 3, "device_id": "d1", "clearance": 2,
            "payload": "eyJhIjoxfQ==", "data": { "a": 1 }, "trace": { "correlation_id": "c", "traceparent": null },
        });
        record("control.events.v1", json!({ "id": "ab", "event": event }))
    }

    fn render(name: &str, record: &Value) -> Value {
        Envelope::named(name).unwrap().render(record)
    }

    #[test]
    fn envelopes_carry_the_record_of_an_agent() {
        let agent = json!({ "path": "acme/edge/fra", "from": "healthy", "to": "stale" });
        let record = record("control.agents.v1", json!({ "agent": agent }));
        assert_eq!(render("cloudevents", &record)["subject"], "acme/edge/fra");
        assert_eq!(render("ocsf", &record)["observables"][0]["value"], "acme/edge/fra");
        assert_eq!(render("dsmil", &record)["payload"], agent);
    }

    #[test]
    fn envelopes_carry_title_and_labels() {
        let mut record = event();
        let labels = json!({ "service": "ssh" });
        record["event"]["title"] = "Failed login".into();
        record["event"]["labels"] = labels.clone();
        let ocsf = render("ocsf", &record);
        assert_eq!(ocsf["finding_info"]["title"], "Failed login");
        assert_eq!(ocsf["unmapped"]["cybermesh"]["event"]["labels"], labels);
        assert_eq!(render("cloudevents", &record)["data"]["event"]["labels"], labels);
    }

    #[test]
    fn values_keep_their_type_and_missing_values_are_left_out() {
        let template = json!({
            "constants": [true, null, -1.5, "text"],
            "whole": { "at": ["/null", "/object"] },
            "list": [{ "at": "/absent" }, { "at": "/number" }, { "at": "/null" }],
            "table": { "at": "/number", "table": { "3": 30 } },
            "unlisted": { "at": "/number", "table": { "4": 40 }, "otherwise": "7" },
            "times": { "at": "/fraction", "times": 100 },
            "not_a_number": { "at": "/text", "times": 100 },
            "absent": { "at": "/absent" },
        });
        let record =
            json!({ "null": null, "object": { "at": "/text" }, "number": 3, "fraction": 0.25, "text": "a" });
        let expected = json!({
            "constants": [true, null, -1.5, "text"], "whole": { "at": "/text" }, "list": [3], "table": 30,
            "unlisted": "7", "times": 25,
        });
        assert_eq!(Envelope::parse(&template.to_string()).unwrap().render(&record), expected);
    }

    #[test]
    fn invalid_template_is_refused_with_the_path_of_the_rule() {
        for (template, message) in [
            ("{", "invalid JSON"),
            ("[]", "must be a JSON object"),
            (r#"{"at": "/event"}"#, "must be a JSON object"),
            (r#"{"a": [{"at": "event"}]}"#, "the rule at /a/0 has event"),
            (r#"{"a": {"at": "/event", "tabel": {}}}"#, "the rule at /a is invalid"),
        ] {
            let error = Envelope::parse(template).unwrap_err();
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn dsmil_payload_is_the_json_data_or_else_base64() {
        let mut record = event();
        let expected = json!({
            "id": "7-0", "stream": "L3_IN", "device_id": "d1", "layer": 3, "payload": { "a": 1 }, "clearance": 2,
        });
        assert_eq!(render("dsmil", &record), expected);
        record["event"]["data"] = Value::Null;
        assert_eq!(render("dsmil", &record)["payload"], "eyJhIjoxfQ==");
    }

    #[test]
    fn cloudevent_has_the_required_attributes_also_without_an_event() {
        let audit = record("control.audit.v1", json!({ "audit": {} }));
        for (record, kind) in [(event(), "Anomaly.Detect.v1"), (audit, "control.audit.v1")] {
            let cloudevent = render("cloudevents", &record);
            let required =
                ["specversion", "id", "source", "type"].map(|name| cloudevent[name].as_str().unwrap());
            assert_eq!(required, ["1.0", "7-0", "/cybermesh", kind]);
            assert_eq!(cloudevent["data"], render("plain", &record));
            assert!(cloudevent.as_object().unwrap().values().all(|value| !value.is_null()));
        }
    }

    #[test]
    fn ocsf_finding_passes_the_schema_also_without_an_event() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/check-ocsf.sh");
        let mut child = Command::new("sh").arg(script).stdin(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        let rule = record("control.policy.v1", json!({ "rule": { "kind": "host", "value": "a.example" } }));
        for record in [event(), rule, record("control.audit.v1", json!({}))] {
            writeln!(input, "{}", render("ocsf", &record)).unwrap();
        }
        drop(input);
        assert!(child.wait().unwrap().success());
    }
}
