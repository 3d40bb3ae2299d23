//! Reads the `tests` of a policy file, and runs each in the executor, on an empty state with the
//! default policy.

use std::fmt::Display;

use cybermesh_model::chain::Chain;
use cybermesh_model::policy::{Action, DAY_MS, Policy};
use cybermesh_model::rows::KeyRow;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::{Encryption, Event, Label, Tlp};
use cybermesh_proto::reader::{ENCAPSULATION_BYTES, SCHEME};
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Code, Digest, Kid};

use crate::file::{name, time};
use crate::rehearsal::{BLOCK_ON_HOST, Rehearsal, blank_signed, producer_key};
use crate::yaml::{FileError, Result, Yaml};

/// The tests of a file send at most 100,000 events, which takes seconds.
pub(crate) const EVENTS_MAX: u64 = 100_000;
/// The time of a test's first event: 1 January 2026.
const START_MS: u64 = 1_767_225_600_000;
/// The outcomes. A test has the first one that any of its events causes.
const OUTCOMES: [&str; 8] = [
    "reject",
    "quarantine",
    "block",
    BLOCK_ON_HOST,
    "propose",
    "ignore",
    "count",
    "nothing",
];
/// The values of an event's `tlp`, by their names in a file.
const MARKINGS: [(&str, Tlp); 5] = [
    ("clear", Tlp::Clear),
    ("green", Tlp::Green),
    ("amber", Tlp::Amber),
    ("amber_strict", Tlp::AmberStrict),
    ("red", Tlp::Red),
];
/// The standing of a test's keys, unless the test sets one: 100 %.
const FULL_STANDING_BP: u16 = 10_000;

/// One entry of `tests`.
#[derive(Clone, Debug)]
pub(crate) struct TestCase {
    name: String,
    pub(crate) repeat: u64,
    every_ms: u64,
    event: Event,
    keys: Vec<KeyRow>,
    expected: &'static str,
    /// The position of the event, for errors while the test runs.
    position: FileError,
}

/// The result of one entry of `tests`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TestResult {
    /// The test's name, or else its events.
    pub name: String,
    /// The outcome that the file expects.
    pub expected: &'static str,
    /// The outcome in the executor.
    pub got: &'static str,
}

impl TestResult {
    /// Returns whether the outcome is the expected one.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.expected == self.got
    }
}

impl Display for TestResult {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "{}: expected {}, got {}",
            self.name, self.expected, self.got
        )
    }
}

impl TestCase {
    pub(crate) fn read(yaml: &Yaml<'_>, policy: &Policy) -> Result<Self> {
        yaml.allow("name repeat every event producer hosts groups standing expect")?;
        let fields = yaml.required("event")?;

        // No event has the tenant `*`, so the tests of such a policy use the tenant `test`.
        let is_global = policy.id.tenant.as_str() == ALL_TENANTS;
        let default_tenant = if is_global {
            Text::of_bytes(b"test")
        } else {
            policy.id.tenant.clone()
        };
        let tenant = fields.optional("tenant", name)?.unwrap_or(default_tenant);
        let event = event(fields, tenant.as_str())?;

        let repeat = yaml.number_or("repeat", 1)?;
        let every_ms = yaml.optional("every", time)?.unwrap_or(0);
        if repeat == 0 || every_ms > 30 * DAY_MS {
            return Err(yaml.error("`repeat` is at least 1, and `every` is at most 30d"));
        }

        let keys = keys(yaml, &tenant)?;
        let default_name = format!("{repeat} × {} about {}", event.r#type, event.entity_value);
        let name = yaml
            .text_or("name", &default_name)?
            .replace(char::is_control, " ");
        let expected = outcome(yaml.required("expect")?)?;
        let test_case = Self {
            name,
            repeat,
            every_ms,
            event,
            keys,
            expected,
            position: fields.error(""),
        };

        // Encoding the first event finds an invalid field now, and not only when the test runs.
        blank_signed(test_case.numbered(1), Kid(Digest::ZERO), 1)
            .map_err(|error| test_case.failure(error))?;
        Ok(test_case)
    }

    pub(crate) fn run(&self, policy: &Policy) -> Result<TestResult> {
        let seen = self.outcomes(policy)?;
        let got = OUTCOMES.into_iter().find(|outcome| seen.contains(outcome));
        Ok(TestResult {
            name: self.name.clone(),
            expected: self.expected,
            got: got.unwrap_or("nothing"),
        })
    }

    fn failure(&self, error: impl Display) -> FileError {
        let message = format!("the test cannot run: {error}; see docs/reference/policies.md");
        FileError {
            message,
            ..self.position
        }
    }

    /// Returns the event with this number, from 1. The number replaces `$n` in the labels and in
    /// the subject.
    fn numbered(&self, seq: u64) -> Event {
        let mut event = Event {
            created_at_ms: START_MS + (seq - 1) * self.every_ms,
            ..self.event.clone()
        };
        let number = seq.to_string();
        for label in &mut event.labels {
            label.value = label.value.replace("$n", &number);
        }
        event.entity_value = event.entity_value.replace("$n", &number);
        event
    }

    /// Runs the test's events, and returns all outcomes that they cause.
    fn outcomes(&self, policy: &Policy) -> Result<Vec<&'static str>> {
        let chain = Chain::without_genesis();
        let policies = vec![Policy::defaults(), policy.clone()];
        let mut rehearsal = Rehearsal::new(&chain, policies, self.keys.clone())
            .map_err(|error| self.failure(error))?;

        let mut seen = Vec::new();
        for seq in 1..=self.repeat {
            match rehearsal
                .event(self.numbered(seq))
                .map_err(|error| self.failure(error))?
            {
                Code::EventApplied => {}
                Code::PolicyDenied => seen.push(Action::Reject.name()),
                code => {
                    return Err(self.failure(format!("the executor rejects its event as `{code}`")));
                }
            }
        }

        // A clause with a trigger has an outcome only if it has fired, and then it has a ruling.
        seen.extend(rehearsal.rulings.keys().map(|(action, _)| *action));

        // For any other clause, a match is enough.
        let activity = rehearsal
            .replay
            .activity(&self.event.tenant, &policy.id)
            .map_err(|error| self.failure(error))?;
        for (clause, matches) in policy.clauses.iter().zip(activity.matches) {
            if matches > 0 && clause.trigger.is_none() {
                seen.push(clause.action.name());
            }
        }
        Ok(seen)
    }
}

/// Reads the outcome that a test expects. The word `deny` could mean two of them, as in a clause.
fn outcome(word: &Yaml<'_>) -> Result<&'static str> {
    if word.text()? == "deny" {
        return Err(word.error(
            "`deny` is ambiguous; write `block` for a blocked subject, or `reject` for a rejected event",
        ));
    }
    word.choice("outcome", &OUTCOMES, |outcome| outcome)
}

/// Reads the keys of a test: one for each `producer` or for each of the `hosts`, all with the same groups and standing.
fn keys(test: &Yaml<'_>, tenant: &Text<64>) -> Result<Vec<KeyRow>> {
    // Conditions need the groups of a key in ascending order.
    let mut groups = test.each("groups", name)?;
    groups.sort();
    let groups = List::new(groups).ok_or_else(|| test.error("a key has at most 8 groups"))?;
    let standing_bp = test.number_or("standing", FULL_STANDING_BP)?;

    let mut owners = test.one_or_each("producer", name)?;
    let hosts = test.one_or_each("hosts", name)?;
    let role = match (owners.is_empty(), hosts.is_empty()) {
        (_, true) => Role::Producer,
        (true, false) => Role::Host,
        (false, false) => {
            return Err(test.error(
                "a test has either `producer` or `hosts`, because their counts never add up",
            ));
        }
    };
    owners.extend(hosts);
    if owners.is_empty() {
        owners.push(Text::of_bytes(b"test"));
    }
    Ok(owners
        .into_iter()
        .map(|owner| KeyRow {
            role,
            ..producer_key(tenant.clone(), owner, groups.clone(), standing_bp)
        })
        .collect())
}

/// Reads the fields of an event that a condition can see.
fn event(yaml: &Yaml<'_>, tenant: &str) -> Result<Event> {
    yaml.allow(
        "type tenant entity_kind entity_value title labels severity_id confidence_bp schema_version resource layer \
        device_id clearance tlp content_type encrypted",
    )?;

    let labels = labels(yaml)?;
    let tlp = yaml.optional("tlp", |tlp| {
        tlp.choice("marking", &MARKINGS, |(name, _)| name)
    })?;
    let encrypted = yaml.optional("encrypted", |flag| {
        flag.choice("value", &["true", "false"], |word| word)
    })?;

    Ok(Event {
        r#type: yaml.required("type")?.text()?.into(),
        schema_version: yaml.number_or("schema_version", 1)?,
        network: "test".into(),
        tenant: tenant.into(),
        entity_kind: yaml.required("entity_kind")?.text()?.into(),
        entity_value: yaml.required("entity_value")?.text()?.into(),
        resource: yaml.text_or("resource", "")?,
        severity_id: yaml.number_or("severity_id", 0)?,
        confidence_bp: yaml.number_or("confidence_bp", 0)?,
        layer: yaml.number_or("layer", 0)?,
        device_id: yaml.text_or("device_id", "")?,
        clearance: yaml.number_or("clearance", 0)?,
        tlp: tlp.map_or(0, |(_, tlp)| tlp.into()),
        content_type: yaml.text_or("content_type", "")?,
        content_sha256: sha256(&[]).as_bytes().to_vec(),
        encryption: if encrypted == Some("true") {
            Some(blank_encryption())
        } else {
            None
        },
        title: yaml.text_or("title", "")?,
        labels,
        ..Event::default()
    })
}

/// Reads the labels of an event, and sorts them by name, as its decoder demands.
fn labels(event: &Yaml<'_>) -> Result<Vec<Label>> {
    let mut labels = Vec::new();
    if let Some(fields) = event.get("labels") {
        for (name, value) in fields.map()? {
            labels.push(Label {
                name: name.text()?.into(),
                value: value.text()?.into(),
            });
        }
    }
    labels.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(labels)
}

/// Returns an encryption header of a valid form. A condition sees only whether an event has one.
fn blank_encryption() -> Encryption {
    Encryption {
        scheme: SCHEME,
        recipient: vec![0; 32],
        encapsulation: vec![0; ENCAPSULATION_BYTES],
        reader: "reader".into(),
        person: String::new(),
    }
}
