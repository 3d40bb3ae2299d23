//! Reads the `tests` of a policy file, and runs each in the executor, on an empty state with the default policy.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_executor::chain::Chain;
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::policy::{Action, DAY_MS, Policy};
use cybermesh_executor::replay::Replay;
use cybermesh_executor::rows::{KeyRow, Mode, Policies, RuleAction, Terms};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::genesis::{Reach, Role};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::{Encryption, Event, Label, Tlp};
use cybermesh_proto::message::signature_list;
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Code, Digest, Height, Kid};
use prost::Message as _;

use crate::file::{name, time};
use crate::yaml::{FileError, Result, Yaml};

/// The tests of a file send at most 100,000 events, which takes seconds.
pub(crate) const EVENTS_MAX: u64 = 100_000;
/// The time of a test's first event: 1 January 2026.
const START_MS: u64 = 1_767_225_600_000;
const KID: Kid = Kid(Digest::ZERO);
/// The outcomes. A test has the first one that any of its events causes.
const OUTCOMES: [&str; 7] = ["deny", "quarantine", "block", "propose", "ignore", "count", "nothing"];

/// One entry of `tests`.
#[derive(Clone, Debug)]
pub(crate) struct Trial {
    name: String,
    pub(crate) repeat: u64,
    every_ms: u64,
    event: Event,
    key: KeyRow,
    expected: &'static str,
    /// The position of the event, for errors while the test runs.
    place: FileError,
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

impl std::fmt::Display for TestResult {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: expected {}, got {}", self.name, self.expected, self.got)
    }
}

impl Trial {
    pub(crate) fn read(yaml: &Yaml<'_>, policy: &Policy) -> Result<Self> {
        yaml.allow("name repeat every event producer groups standing expect")?;
        let fields = yaml.required("event")?;
        let is_global = policy.id.tenant.as_str() == ALL_TENANTS;
        let own = if is_global { Text::of_bytes(b"test") } else { policy.id.tenant.clone() };
        let tenant = fields.optional("tenant", name)?.unwrap_or(own);
        let event = event(fields, tenant.as_str())?;
        let repeat = yaml.optional("repeat", Yaml::number)?.unwrap_or(1);
        let every_ms = yaml.optional("every", time)?.unwrap_or(0);
        if repeat == 0 || every_ms > 30 * DAY_MS {
            return Err(yaml.error("`repeat` is at least 1, and `every` is at most 30d"));
        }
        let groups = List::new(yaml.each("groups", name)?);
        let terms = Terms {
            from: Height::ZERO,
            types: List::default(),
            demand: Demand::Ed25519,
            standing_bp: yaml.optional("standing", Yaml::number)?.unwrap_or(10_000),
            reach: Reach::default(),
            groups: groups.ok_or_else(|| yaml.error("a key has at most 8 groups"))?,
        };
        let subject = yaml.optional("producer", name)?.unwrap_or_else(|| Text::of_bytes(b"test"));
        let key = KeyRow { role: Role::Producer, tenant, subject, terms: List::from([terms]), end: None };
        let name =
            yaml.text_or("name", &format!("{repeat} × {} about {}", event.r#type, event.entity_value))?;
        let expected = yaml.required("expect")?.choice("outcome", &OUTCOMES, |outcome| outcome)?;
        let name = name.replace(char::is_control, " ");
        let trial = Self { name, repeat, every_ms, event, key, expected, place: fields.error("") };
        trial.signed(1).map_err(|error| trial.failure(&*error))?;
        Ok(trial)
    }

    pub(crate) fn run(&self, policy: &Policy) -> Result<TestResult> {
        let seen = self.outcomes(policy).map_err(|error| self.failure(&*error))?;
        let got = OUTCOMES.into_iter().find(|outcome| seen.iter().any(|action| action.name() == *outcome));
        Ok(TestResult { name: self.name.clone(), expected: self.expected, got: got.unwrap_or("nothing") })
    }

    fn failure(&self, error: &dyn std::error::Error) -> FileError {
        let message = format!("the test cannot run: {error}; see docs/reference/event-files.md");
        FileError { message, ..self.place }
    }

    /// Returns the event with this number. A replay checks no signature, so the event has a blank one.
    fn signed(&self, seq: u64) -> Fallible<SignedEvent> {
        let mut event =
            Event { seq, created_at_ms: START_MS + (seq - 1) * self.every_ms, ..self.event.clone() };
        for text in event.labels.iter_mut().map(|label| &mut label.value).chain([&mut event.entity_value]) {
            *text = text.replace("$n", &seq.to_string());
        }
        let signatures = signature_list(KID, vec![(Algorithm::Ed25519, vec![0; 64])]);
        Ok(SignedEvent::decode(&SignedEvent::assemble(event.encode_to_vec(), signatures))?)
    }

    fn outcomes(&self, policy: &Policy) -> Fallible<Vec<Action>> {
        let mut policies = BTreeMap::<_, Policies>::new();
        for policy in [Policy::defaults(), policy.clone()] {
            let row = policies.entry(policy.id.tenant.clone()).or_default();
            *row = row.with(row.next(policy, Mode::Enabled))?;
        }
        let (chain, keys) = (Chain::without_genesis(), [(KID, self.key.clone())]);
        let mut replay = Replay::new(&chain, &cybermesh_keys::Fast, Parameters::default(), keys, policies)?;
        let mut seen = Vec::new();
        for seq in 1..=self.repeat {
            let signed = self.signed(seq)?;
            replay.advance(Height::new(seq), signed.event().created_at_ms)?;
            match replay.event(Arc::new(signed))?.0 {
                Code::EventApplied => {}
                Code::PolicyDenied => seen.push(Action::Deny),
                code => return Err(format!("the executor rejects its event as `{code}`").into()),
            }
            for entry in replay.take_changes().audit {
                // The audit log numbers a new rule 1, and a proposal 3.
                seen.extend(match entry {
                    AuditEntry::Rule(rule) if rule.change == 3 => Some(Action::Propose),
                    AuditEntry::Rule(rule) if rule.change == 1 => {
                        Some(if rule.action == u8::from(RuleAction::Deny) {
                            Action::Block
                        } else {
                            Action::Quarantine
                        })
                    }
                    _ => None,
                });
            }
        }
        let matches = replay.activity(&self.event.tenant, &policy.id)?.matches;
        let matched =
            policy.rules.iter().zip(matches).filter(|(rule, count)| *count > 0 && rule.trigger.is_none());
        seen.extend(matched.map(|(rule, _)| rule.action));
        Ok(seen)
    }
}

type Fallible<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Reads the fields of an event file that a condition can see.
fn event(yaml: &Yaml<'_>, tenant: &str) -> Result<Event> {
    yaml.allow(
        "type tenant entity_kind entity_value title labels severity_id confidence_bp schema_version resource layer \
        device_id clearance tlp content_type encrypted",
    )?;
    let number = |field, default| yaml.optional(field, Yaml::number).map(|value| value.unwrap_or(default));
    let mut labels = Vec::new();
    for (name, value) in yaml.get("labels").map_or(Ok(&[][..]), Yaml::map)? {
        labels.push(Label { name: name.text()?.into(), value: value.text()?.into() });
    }
    labels.sort_by(|a, b| a.name.cmp(&b.name));
    let markings = [
        ("clear", Tlp::Clear),
        ("green", Tlp::Green),
        ("amber", Tlp::Amber),
        ("amber_strict", Tlp::AmberStrict),
        ("red", Tlp::Red),
    ];
    let tlp = yaml.get("tlp").map(|tlp| tlp.choice("marking", &markings, |(name, _)| name)).transpose()?;
    let encrypted =
        yaml.optional("encrypted", |flag| flag.choice("value", &["true", "false"], |word| word))?;
    let encryption =
        Encryption { scheme: 1, recipient: vec![0; 32], wrapped_key: vec![0], nonce: vec![0; 12] };
    Ok(Event {
        r#type: yaml.required("type")?.text()?.into(),
        schema_version: number("schema_version", 1)?,
        network: "test".into(),
        tenant: tenant.into(),
        producer: KID.0.as_bytes().to_vec(),
        entity_kind: yaml.required("entity_kind")?.text()?.into(),
        entity_value: yaml.required("entity_value")?.text()?.into(),
        resource: yaml.text_or("resource", "")?,
        severity_id: number("severity_id", 0)?,
        confidence_bp: number("confidence_bp", 0)?,
        layer: number("layer", 0)?,
        device_id: yaml.text_or("device_id", "")?,
        clearance: number("clearance", 0)?,
        tlp: tlp.map_or(0, |(_, tlp)| tlp.into()),
        content_type: yaml.text_or("content_type", "")?,
        content_sha256: sha256(&[]).as_bytes().to_vec(),
        encryption: (encrypted == Some("true")).then_some(encryption),
        title: yaml.text_or("title", "")?,
        labels,
        ..Event::default()
    })
}
