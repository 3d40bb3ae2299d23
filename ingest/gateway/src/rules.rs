//! The rules of a mapping as a file states them, and the built-in presets.

use std::collections::BTreeMap;
use std::fmt;

use cybermesh_mapping::{Expression, Template};
use cybermesh_proto::Refusal;
use cybermesh_proto::event::is_label_name;
use cybermesh_proto::limits::LABELS_MAX;
use cybermesh_service::process::host_name;
use cybermesh_service::toml_error;
use serde::{Deserialize, Serialize};

use crate::bad_setting;
use crate::geo::GEO_LABELS;
use crate::jails::trust_template;
use crate::person::PersonSetting;

/// The built-in mapping for one detector.
#[derive(Clone, Copy, Debug)]
pub struct Preset {
    /// The value of `preset` in a source.
    pub name: &'static str,
    /// The `number` of the source that the preset's option makes. Streams derive from it, so it
    /// must never change.
    pub number: u32,
    text: &'static str,
}

/// All presets.
pub const PRESETS: [Preset; 9] = [
    Preset {
        name: "suricata",
        number: 101,
        text: include_str!("../presets/suricata.toml"),
    },
    Preset {
        name: "zeek",
        number: 102,
        text: include_str!("../presets/zeek.toml"),
    },
    Preset {
        name: "wazuh",
        number: 103,
        text: include_str!("../presets/wazuh.toml"),
    },
    Preset {
        name: "falco",
        number: 104,
        text: include_str!("../presets/falco.toml"),
    },
    Preset {
        name: "sshd",
        number: 105,
        text: include_str!("../presets/sshd.toml"),
    },
    Preset {
        name: "fail2ban",
        number: 106,
        text: include_str!("../presets/fail2ban.toml"),
    },
    Preset {
        name: "crowdsec",
        number: 107,
        text: include_str!("../presets/crowdsec.toml"),
    },
    Preset {
        name: "ocsf",
        number: 108,
        text: include_str!("../presets/ocsf.toml"),
    },
    Preset {
        name: "cloudevents",
        number: 109,
        text: include_str!("../presets/cloudevents.toml"),
    },
];

impl Preset {
    pub(crate) fn named(name: &str) -> Result<Self, Refusal> {
        let unknown = || {
            let names = PRESETS.map(|preset| preset.name).join(", ");
            bad_setting(format!(
                "no preset has the name {name}; choose one of {names}"
            ))
        };
        PRESETS
            .into_iter()
            .find(|preset| preset.name == name)
            .ok_or_else(unknown)
    }

    pub(crate) fn rules(self) -> Result<MappingRules, Refusal> {
        let mut rules: MappingRules = toml::from_str(self.text).map_err(|error| {
            bad_setting(format!(
                "the preset {}, {}",
                self.name,
                toml_error(self.text, &error)
            ))
        })?;
        let prefix = rules.prefix.clone().unwrap_or_default();
        for pattern in rules.patterns.iter_mut().flatten().chain(&mut rules.logins) {
            pattern.insert_str(0, &prefix);
        }
        Ok(rules)
    }

    /// Returns whether a built-in policy and a group of keys have the preset's name. The others are
    /// generic formats.
    pub(crate) fn has_policy(name: &str) -> bool {
        !["ocsf", "cloudevents"].contains(&name)
    }
}

/// An event field that a template can set. event.proto documents the fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Field {
    Type,
    SchemaVersion,
    EntityKind,
    EntityValue,
    SeverityId,
    ConfidenceBp,
    CreatedAt,
    Resource,
    DeviceId,
    CorrelationId,
    Traceparent,
    Tlp,
    Layer,
    Clearance,
    Title,
}

impl fmt::Display for Field {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// The form of records that need no mapping.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    /// The JSON form of an event.
    Event,
}

/// The fields that need a template, because they give an event its subject and its weight.
const REQUIRED: [Field; 5] = [
    Field::Type,
    Field::EntityKind,
    Field::EntityValue,
    Field::SeverityId,
    Field::ConfidenceBp,
];

/// The keys of a source, or of a preset, that say how a record becomes events.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MappingRules {
    /// The patterns of the allowed types, if each record is an event in its JSON form.
    #[serde(skip_deserializing)]
    pub(crate) event_types: Option<Vec<String>>,
    /// The highest clearance of such an event, instead of 0.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(crate) clearance_max: Option<u32>,
    /// Whether the records come from Kafka, whose tools put envelopes around them.
    #[serde(skip_deserializing)]
    pub(crate) is_topic: bool,
    /// The name of the preset from which the rules derive.
    #[serde(skip)]
    pub(crate) preset: Option<&'static str>,
    /// The member of a shipper's JSON that holds the record.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(crate) unwrap: Option<String>,
    pub(crate) patterns: Option<Vec<String>>,
    /// The start that a preset's patterns share.
    #[serde(skip_serializing)]
    pub(crate) prefix: Option<String>,
    /// The jails that get the label `trusted`.
    #[serde(skip)]
    pub(crate) trusted_jails: Vec<String>,
    /// The pattern of a successful login, which only `gateway check` reads.
    #[serde(skip_serializing)]
    pub(crate) logins: Option<String>,
    /// The pattern that every line of the detector's log matches, also one that is no finding.
    #[serde(skip_serializing)]
    pub(crate) line_form: Option<String>,
    /// The member that each of the detector's JSON records has.
    #[serde(skip_serializing)]
    pub(crate) json_member: Option<String>,
    /// The advice for records that lack that form or that member.
    #[serde(skip_serializing)]
    pub(crate) form_hint: Option<String>,
    /// The setting that makes the detector write JSON, for the refusal of a record that is none.
    #[serde(skip_serializing)]
    pub(crate) json_hint: Option<String>,
    /// Whether headers may carry the attributes of a CloudEvent.
    pub(crate) cloudevents: Option<bool>,
    pub(crate) when: Option<Expression>,
    pub(crate) require: Option<Expression>,
    pub(crate) each: Option<Expression>,
    /// The schema version to which the transforms bring each payload.
    pub(crate) schema: Option<u32>,
    /// Whether the record becomes the event's payload.
    pub(crate) payload: Option<bool>,
    /// Whether the /64 of an IPv6 address becomes the subject.
    pub(crate) widen_ipv6: Option<bool>,
    /// The reader for which each payload is encrypted.
    pub(crate) encrypt_for: Option<String>,
    pub(crate) person: Option<PersonSetting>,
    /// The paths among those of `person` that the preset has supplied.
    #[serde(skip_deserializing)]
    pub(crate) preset_paths: Vec<String>,
    pub(crate) event: BTreeMap<Field, Template>,
    pub(crate) labels: BTreeMap<String, Template>,
}

impl MappingRules {
    /// Takes each key that these rules lack from a preset.
    pub(crate) fn over(self, preset: Preset) -> Result<Self, Refusal> {
        let base = preset.rules()?;

        // The source's templates replace those of the preset one by one, and the others stay.
        let mut event = base.event;
        event.extend(self.event);
        let mut labels = base.labels;
        labels.extend(self.labels);

        // The paths of a preset apply only to a source with `person`.
        let preset_paths = base
            .person
            .as_ref()
            .map(PersonSetting::paths)
            .unwrap_or_default()
            .to_vec();
        let person = self.person.map(|setting| setting.with_preset(base.person));

        // A preset widens IPv6 addresses, unless it or the source says otherwise.
        let widen_ipv6 = self.widen_ipv6.or(base.widen_ipv6).unwrap_or(true);

        // A source that selects records in its own way may read another format.
        let keeps_form = self.patterns.is_none() && self.when.is_none();

        Ok(Self {
            unwrap: self.unwrap,
            prefix: base.prefix,
            trusted_jails: self.trusted_jails,
            logins: base.logins.filter(|_| keeps_form),
            line_form: base.line_form.filter(|_| keeps_form),
            json_member: base.json_member.filter(|_| keeps_form),
            form_hint: base.form_hint.filter(|_| keeps_form),
            event_types: self.event_types,
            clearance_max: self.clearance_max,
            is_topic: self.is_topic,
            preset: Some(preset.name),
            patterns: self.patterns.or(base.patterns),
            json_hint: base.json_hint,
            cloudevents: self.cloudevents.or(base.cloudevents),
            when: self.when.or(base.when),
            require: self.require.or(base.require),
            each: self.each.or(base.each),
            schema: self.schema.or(base.schema),
            payload: self.payload.or(base.payload),
            widen_ipv6: Some(widen_ipv6),
            encrypt_for: self.encrypt_for,
            preset_paths,
            person,
            event,
            labels,
        })
    }

    /// Makes this machine the default of `device_id` and of the label `target`, for a log that does
    /// not name its host.
    pub(crate) fn name_this_host(&mut self) -> Result<(), Refusal> {
        let name = host_name().map_err(|error| bad_setting(format!("{error}; mount /proc")))?;
        let host = Template::parse(&name).map_err(bad_setting)?;
        self.event
            .entry(Field::DeviceId)
            .or_insert_with(|| host.clone());
        self.labels.entry("target".into()).or_insert(host);
        Ok(())
    }

    /// Gives the events of these jails the label `trusted`.
    pub(crate) fn trust(&mut self, jails: &[String]) -> Result<(), Refusal> {
        jails.clone_into(&mut self.trusted_jails);
        if !jails.is_empty()
            && self
                .labels
                .insert("trusted".into(), trust_template(jails)?)
                .is_some()
        {
            return Err(bad_setting(
                "`trust_jails` sets the label `trusted`; remove one of the two",
            ));
        }
        Ok(())
    }

    pub(crate) fn person_paths(&self) -> &[String] {
        self.person
            .as_ref()
            .map(PersonSetting::paths)
            .unwrap_or_default()
    }

    /// Returns the texts of all expressions and templates.
    pub(crate) fn texts(&self) -> Vec<String> {
        let templates = self
            .event
            .values()
            .chain(self.labels.values())
            .map(Template::to_string);
        let expressions = self
            .when
            .iter()
            .chain(&self.require)
            .chain(&self.each)
            .map(Expression::to_string);
        expressions
            .chain(templates)
            .chain(self.person_paths().iter().cloned())
            .collect()
    }

    /// Refuses rules that could map no record.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        if self.event_types.is_some() {
            return Ok(());
        }
        if let Some(missing) = REQUIRED
            .iter()
            .find(|field| !self.event.contains_key(field))
        {
            return Err(bad_setting(format!(
                "{missing} has no value; set it in [source.event], name a `preset`, or set `format`"
            )));
        }
        if self.person.is_some() && (self.encrypt_for.is_none() || self.person_paths().is_empty()) {
            return Err(bad_setting(
                "`person` needs `encrypt_for`, and a path unless its preset has one",
            ));
        }

        if self.labels.len() > LABELS_MAX {
            return Err(bad_setting(format!(
                "an event has at most {LABELS_MAX} labels"
            )));
        }
        if let Some(name) = self.labels.keys().find(|name| !is_label_name(name)) {
            return Err(bad_setting(format!(
                "the label {name} needs a name of a-z, 0-9 and _ that begins with a letter"
            )));
        }
        if let Some(name) = GEO_LABELS
            .iter()
            .find(|name| self.labels.contains_key(**name))
        {
            return Err(bad_setting(format!(
                "only the files of `geo` set the label {name}; give yours another name"
            )));
        }

        for expression in self.when.iter().chain(&self.require).chain(&self.each) {
            expression.check(&["record"]).map_err(bad_setting)?;
        }
        let variables: &[&str] = if self.each.is_some() {
            &["record", "item"]
        } else {
            &["record"]
        };
        for template in self.event.values().chain(self.labels.values()) {
            template.check(variables).map_err(bad_setting)?;
        }
        Ok(())
    }
}
