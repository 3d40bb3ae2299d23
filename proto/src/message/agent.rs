//! The events and the login of agents, and the reports of sources. `cybermesh/event/v1/agent.proto`
//! describes the fields.

use prost::Message as _;
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::domain::Domain;
use crate::event_type::{AGENT_ENROL, SOURCE_REPORT};
use crate::hash::sha256;
use crate::keys::{KeyList, SignatureCheck};
use crate::limits::VALUE_BYTES_MAX;
use crate::pae::pae;
use crate::protobuf::pb::event::v1 as pb;
use crate::protobuf::{
    StrictCodes, check_by_keys, decode_strict, kind_is_valid, name_is_valid, number_is_valid,
    value_is_valid,
};
use crate::refusal::ensure;
use crate::scope::{Scope, is_agent_path, is_short_name, is_source_name, tenant_of};
use crate::wire::{List, Text, decode_canonical};
use crate::{ChainId, Code, Digest, Height, Kid, Refusal};

/// The media type of all three payloads.
pub const AGENT_PAYLOAD_TYPE: &str = "application/vnd.cybermesh.agent.v1+protobuf";
/// The kind of the subject of an agent's events.
pub const AGENT_KIND: &str = "agent";
/// The kind of the subject of a report.
const SOURCE_KIND: &str = "source";
/// An event or a login has at most 16 KiB. That fits all attributes beside an ML-DSA-87 key and its
/// signature, or beside those of an ML-DSA-65 key and an ML-DSA-44 host key.
pub const AGENT_EVENT_BYTES_MAX: usize = 16 * 1024;
/// One ticket enrols at most 4,096 agents, because one transaction can remove all of them.
pub const TICKET_AGENTS_MAX: u32 = 4096;
/// An agent has at most 16 attributes.
pub const ATTRIBUTES_MAX: usize = 16;
/// An acknowledgement names at most 16 failures, and counts the others.
pub const FAILURES_MAX: usize = 16;
/// The cause of a failure has at most 128 bytes.
pub const REASON_BYTES_MAX: usize = 128;
/// A source describes its problem in at most 240 bytes.
pub const DETAIL_BYTES_MAX: usize = 240;

const CODES: StrictCodes = StrictCodes {
    name: "an agent's message",
    too_large: Code::AgentRequest,
    malformed: Code::AgentRequest,
};

/// The names and values of an agent's attributes, ascending by name.
pub type Attributes = List<(Text<32>, Text<VALUE_BYTES_MAX>), ATTRIBUTES_MAX>;

/// The checked content of an agent's event. The signatures of the event are not part of the check.
#[derive(Clone, PartialEq, Debug)]
pub enum AgentEvent {
    /// The content of `Agent.Enrol.v1`.
    Enrol(Enrolment),
    /// The content of `Agent.Enforced.v1`, with the chain that it names.
    Enforced(ChainId, Enforcement),
}

/// A request to enrol an agent.
#[derive(Clone, PartialEq, Debug)]
pub struct Enrolment {
    /// The agent's public keys.
    pub key_list: KeyList,
    /// The agent's attributes.
    pub attributes: Attributes,
    /// The public keys with which the agent's host signs findings, if it does.
    pub host_key_list: Option<KeyList>,
    signatures: Vec<pb::Signature>,
    host_signatures: Vec<pb::Signature>,
}

/// What an agent says that it enforces.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Enforcement {
    /// The height whose rules the agent enforces.
    pub height: Height,
    /// The first height at which the agent had exactly these rules.
    pub changed_height: Height,
    /// The outputs that have these rules.
    pub outputs: List<Text<32>, 8>,
    /// The kinds of subjects that these outputs enforce.
    pub kinds: List<Text<32>, 16>,
    /// The number of failures.
    pub failed: u32,
    /// The first failures.
    pub failures: List<EnforcementFailure, FAILURES_MAX>,
    /// The time in ms until which the host has paused all blocks, or 0.
    pub paused_until_ms: u64,
    /// The number of `allow` rules and kill switches among the rules.
    pub exceptions: u32,
    /// The packets that the kernel has dropped. No rule of the chain reads the number.
    pub dropped_packets: u64,
}

/// A subject that an output does not block in full, or an output that failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct EnforcementFailure {
    /// The name of the output.
    pub output: Text<32>,
    /// The kind of the subject, or empty if the whole output failed.
    pub kind: Text<32>,
    /// The subject, or empty if the whole output failed.
    pub value: Text<VALUE_BYTES_MAX>,
    /// The cause.
    pub reason: Text<REASON_BYTES_MAX>,
}

fn field(valid: bool, name: &'static str) -> Result<(), Refusal> {
    ensure(valid, Code::AgentRequest, name)
}

fn required<T>(value: Option<T>, name: &'static str) -> Result<T, Refusal> {
    value.ok_or_else(|| Refusal::new(Code::AgentRequest, name))
}

fn short_name(text: &str) -> Option<Text<32>> {
    if is_short_name(text) {
        Text::new(text)
    } else {
        None
    }
}

fn list<M, T, const MAX: usize>(
    items: &[M],
    read: impl Fn(&M) -> Option<T>,
) -> Option<List<T, MAX>> {
    List::new(items.iter().map(read).collect::<Option<_>>()?)
}

fn check_envelope(event: &pb::Event) -> Result<(), Refusal> {
    field(
        event.content_type == AGENT_PAYLOAD_TYPE && event.encryption.is_none(),
        "content_type",
    )?;
    field(
        (event.stream, event.seq, event.severity_id) == (0, 1, 0),
        "stream, seq and severity_id",
    )?;
    field(event.custody.is_empty(), "custody")
}

impl AgentEvent {
    /// Checks an event of one of the two types, and returns the agent's path with the content.
    pub fn read(event: &pb::Event) -> Result<(Scope, Self), Refusal> {
        let path = event.entity_value.as_str();
        field(event.entity_kind == AGENT_KIND, "entity_kind")?;
        field(
            is_agent_path(path) && tenant_of(path) == event.tenant,
            "entity_value",
        )?;
        check_envelope(event)?;

        let payload = event.payload.clone();
        let content = if event.r#type == AGENT_ENROL {
            Self::Enrol(Enrolment::read(decode_strict(
                payload,
                AGENT_EVENT_BYTES_MAX,
                &CODES,
            )?)?)
        } else {
            let message: pb::Enforcement = decode_strict(payload, AGENT_EVENT_BYTES_MAX, &CODES)?;
            let chain = ChainId(required(Digest::from_slice(&message.chain), "chain")?);
            Self::Enforced(chain, Enforcement::read(&message)?)
        };
        Ok((required(Scope::new(path), "entity_value")?, content))
    }
}

/// Returns the unsigned event with which `signer` enrols or acknowledges. `payload` is the encoded
/// message.
#[must_use]
pub fn agent_event(
    event_type: &str,
    network: &str,
    signer: Kid,
    path: &str,
    now_ms: u64,
    payload: Vec<u8>,
) -> pb::Event {
    pb::Event {
        r#type: event_type.into(),
        schema_version: 1,
        network: network.into(),
        tenant: tenant_of(path).into(),
        producer: signer.0.as_bytes().to_vec(),
        seq: 1,
        created_at_ms: now_ms,
        entity_kind: AGENT_KIND.into(),
        entity_value: path.into(),
        content_type: AGENT_PAYLOAD_TYPE.into(),
        content_sha256: sha256(&[&payload]).as_bytes().to_vec(),
        payload: payload.into(),
        ..pb::Event::default()
    }
}

/// Returns the unsigned report of the source `name`, which is `HOST/SOURCE`.
#[must_use]
pub fn source_event(
    network: &str,
    tenant: &str,
    signer: Kid,
    name: &str,
    now_ms: u64,
    report: &pb::SourceReport,
) -> pb::Event {
    let event = agent_event(
        SOURCE_REPORT,
        network,
        signer,
        name,
        now_ms,
        report.encode_to_vec(),
    );
    pb::Event {
        tenant: tenant.into(),
        entity_kind: SOURCE_KIND.into(),
        ..event
    }
}

/// Checks an event of the type `Source.Report.v1` on `chain`, and returns its payload.
pub fn source_report(event: &pb::Event, chain: ChainId) -> Result<pb::SourceReport, Refusal> {
    field(event.entity_kind == SOURCE_KIND, "entity_kind")?;
    field(is_source_name(&event.entity_value), "entity_value")?;
    check_envelope(event)?;

    let report: pb::SourceReport =
        decode_strict(event.payload.clone(), AGENT_EVENT_BYTES_MAX, &CODES)?;
    field(Digest::from_slice(&report.chain) == Some(chain.0), "chain")?;
    let numbers = [
        report.read,
        report.filtered,
        report.refused,
        report.dropped,
        report.unread_age_ms,
        report.events,
        report.last_read_ms,
        report.last_event_ms,
        report.last_refused_ms,
        report.settings,
    ];
    field(
        numbers.into_iter().all(number_is_valid),
        "a count or a time",
    )?;
    field(
        pb::SourceProblem::try_from(report.problem).is_ok(),
        "problem",
    )?;
    field(
        Text::<DETAIL_BYTES_MAX>::new(&report.detail).is_some(),
        "detail",
    )?;
    field(
        report.owner.is_empty() || (report.retired && name_is_valid(&report.owner)),
        "owner",
    )?;
    Ok(report)
}

impl Enrolment {
    fn read(message: pb::Enrolment) -> Result<Self, Refusal> {
        let attribute = |pb::Attribute { name, value }: &pb::Attribute| {
            if value_is_valid(value) {
                short_name(name).zip(Text::new(value))
            } else {
                None
            }
        };
        field(
            message.attributes.is_sorted_by(|a, b| a.name < b.name),
            "attributes",
        )?;
        let host_key_list = if message.host_key_list.is_empty() {
            field(message.host_signatures.is_empty(), "host_signatures")?;
            None
        } else {
            let key_list = decode_canonical(&message.host_key_list).ok();
            Some(required(key_list, "host_key_list")?)
        };
        Ok(Self {
            host_key_list,
            host_signatures: message.host_signatures,
            key_list: required(decode_canonical(&message.key_list).ok(), "key_list")?,
            attributes: required(list(&message.attributes, attribute), "attributes")?,
            signatures: message.signatures,
        })
    }

    /// Returns the bytes by which an agent proves that it has its key.
    #[must_use]
    pub fn signing_bytes(chain: ChainId, ticket: Kid, path: &str) -> Vec<u8> {
        let body = [chain.0.as_bytes(), ticket.0.as_bytes(), path.as_bytes()].concat();
        pae(Domain::AGENT_ENROLMENT, &body)
    }

    /// Verifies that the owner of each key list has asked for this enrolment.
    pub fn verify(
        &self,
        chain: ChainId,
        ticket: Kid,
        path: &str,
        signatures: &dyn SignatureCheck,
    ) -> Result<(), Refusal> {
        let message = Self::signing_bytes(chain, ticket, path);
        if let Some(key_list) = &self.host_key_list {
            check_by_keys(key_list, self.host_signatures.clone(), &message, signatures)?;
        }
        check_by_keys(
            &self.key_list,
            self.signatures.clone(),
            &message,
            signatures,
        )
    }
}

impl Enforcement {
    fn read(message: &pb::Enforcement) -> Result<Self, Refusal> {
        field(
            number_is_valid(message.height) && message.changed_height <= message.height,
            "height",
        )?;
        field(number_is_valid(message.paused_until_ms), "paused_until_ms")?;
        field(number_is_valid(message.dropped_packets), "dropped_packets")?;
        field(
            message.failures.len() as u64 <= u64::from(message.failed),
            "failed",
        )?;
        Ok(Self {
            height: Height::new(message.height),
            changed_height: Height::new(message.changed_height),
            outputs: required(list(&message.outputs, |name| short_name(name)), "outputs")?,
            kinds: required(list(&message.kinds, |kind| short_name(kind)), "kinds")?,
            failed: message.failed,
            failures: required(
                list(&message.failures, EnforcementFailure::read),
                "failures",
            )?,
            paused_until_ms: message.paused_until_ms,
            exceptions: message.exceptions,
            dropped_packets: message.dropped_packets,
        })
    }

    /// Returns the payload of an acknowledgement on `chain`.
    #[must_use]
    pub fn to_message(&self, chain: ChainId) -> pb::Enforcement {
        let failure = |failure: &EnforcementFailure| pb::EnforcementFailure {
            output: failure.output.to_string(),
            kind: failure.kind.to_string(),
            value: failure.value.to_string(),
            reason: failure.reason.to_string(),
        };
        pb::Enforcement {
            chain: chain.0.as_bytes().to_vec(),
            height: self.height.get(),
            changed_height: self.changed_height.get(),
            outputs: self.outputs.iter().map(Text::to_string).collect(),
            kinds: self.kinds.iter().map(Text::to_string).collect(),
            failed: self.failed,
            failures: self.failures.iter().map(failure).collect(),
            paused_until_ms: self.paused_until_ms,
            exceptions: self.exceptions,
            dropped_packets: self.dropped_packets,
        }
    }
}

impl EnforcementFailure {
    fn read(
        pb::EnforcementFailure {
            output,
            kind,
            value,
            reason,
        }: &pb::EnforcementFailure,
    ) -> Option<Self> {
        let has_subject = kind_is_valid(kind) && value_is_valid(value);
        if reason.is_empty() || !(has_subject || kind.is_empty() && value.is_empty()) {
            return None;
        }
        Some(Self {
            output: short_name(output)?,
            kind: Text::new(kind)?,
            value: Text::new(value)?,
            reason: Text::new(reason)?,
        })
    }
}

/// Decodes a login and checks its fields. The caller checks node, time and signatures.
pub fn agent_login(bytes: &[u8]) -> Result<pb::AgentLogin, Refusal> {
    let login: pb::AgentLogin = decode_strict(bytes, AGENT_EVENT_BYTES_MAX, &CODES)?;
    field(is_agent_path(&login.path), "path")?;
    field(name_is_valid(&login.node), "node")?;
    Ok(login)
}

/// Returns the bytes that an agent signs to log in.
#[must_use]
pub fn login_signing_bytes(chain: ChainId, login: &pb::AgentLogin) -> Vec<u8> {
    let time = login.at_ms.to_be_bytes();
    let body = [
        chain.0.as_bytes().as_slice(),
        &time,
        login.node.as_bytes(),
        &[0],
        login.path.as_bytes(),
    ];
    pae(Domain::AGENT_LOGIN, &body.concat())
}
