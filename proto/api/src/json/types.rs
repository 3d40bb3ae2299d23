//! The types of the JSON that nodes and the forwarder share. Their comments become the descriptions of the OpenAPI
//! document, so a field whose name says everything has none.
#![allow(missing_docs)]

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

/// An outbound record in its readable form. The topic decides which of the optional members the record has.
#[derive(Default, Serialize, ToSchema)]
pub struct Record {
    pub topic: String,
    pub partition: u32,
    /// The number of the record in its partition.
    pub seq: u64,
    pub height: u64,
    /// The position in the outbox of the height.
    pub index: u32,
    /// `<height>-<index>`, which is the same on all nodes.
    pub record_id: String,
    pub time_ms: u64,
    /// The time of the block, as RFC 3339.
    pub time: String,
    /// The ID of an event or a dead letter, with its outcome.
    #[serde(flatten)]
    pub decided: Option<Decided>,
    /// The event, if it was applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event: Option<Event>,
    /// The canonical subject of an applied event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// The event of a dead letter, or null if its bytes are no event.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Event>)]
    pub rejected_event: Option<Option<Event>>,
    /// For a dead letter with `policy.denied`: the policy, its revision, the policy rule and its message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<RuleChange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub score: Option<ScoreChange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Evidence>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentChange>,
}

/// An item with its outcome.
#[derive(Serialize, ToSchema)]
pub struct Decided {
    pub id: Option<String>,
    pub outcome: Outcome,
}

/// What the chain did with an item. `code` and `meaning` are null if this version does not know the number.
#[derive(Serialize, ToSchema)]
pub struct Outcome {
    /// The stable code, such as `event.applied`.
    pub code: Option<&'static str>,
    pub number: u16,
    pub meaning: Option<&'static str>,
}

/// A signed event. An empty optional text is null.
#[derive(Serialize, ToSchema)]
pub struct Event {
    pub id: String,
    pub r#type: String,
    pub schema_version: u32,
    pub network: String,
    pub tenant: String,
    /// The ID of the key that signed the event.
    pub producer: String,
    /// Only a migrated event has this member. An operator then signed `schema_version`, `labels` and the payload, and the
    /// producer did not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    pub stream: u32,
    pub seq: u64,
    pub created_at_ms: u64,
    pub entity_kind: String,
    pub entity_value: String,
    /// One line for people.
    pub title: Option<String>,
    /// The attributes that policies can read, by name.
    pub labels: BTreeMap<String, String>,
    pub resource: Option<String>,
    /// The severity, as OCSF numbers it.
    pub severity_id: u32,
    /// The confidence, on a scale of 10,000.
    pub confidence_bp: u32,
    pub correlation_id: Option<String>,
    pub layer: u32,
    pub device_id: Option<String>,
    pub clearance: u32,
    /// The marking of the Traffic Light Protocol, such as `AMBER+STRICT`.
    pub tlp: Option<&'static str>,
    pub encrypted: bool,
    /// Only an event with an encrypted payload has this member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    pub content_type: Option<String>,
    /// The payload in base64.
    pub payload: String,
    pub trace: Trace,
    /// The parsed payload. Only records have it, and only for unencrypted JSON of a bounded size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Value>,
}

/// The parameters with which a reader decrypts a payload.
#[derive(Serialize, ToSchema)]
pub struct Encryption {
    pub scheme: u32,
    /// The name of the reader.
    pub reader: String,
    /// The SHA-256 of the reader's public key.
    pub recipient: String,
    /// HPKE's encapsulation in base64.
    pub encapsulation: String,
    /// The pseudonym of the person whose secret also encrypts the payload.
    pub person: Option<String>,
}

/// The origin of the content with which a redrive migrated an event.
#[derive(Serialize, ToSchema)]
pub struct Migration {
    /// The ID of the service key that signed the new content.
    pub operator: String,
    /// The schema version that the producer signed.
    pub from_version: u32,
}

/// The identifiers that connect an event with a case, a person and a trace.
#[derive(Serialize, ToSchema)]
pub struct Trace {
    pub correlation_id: Option<String>,
    pub user: Option<String>,
    pub tenant_user: Option<String>,
    pub device: Option<String>,
    pub traceparent: Option<String>,
}

/// The thing that a finding, a score or a rule is about, such as `ip` and `10.0.0.5`.
#[derive(Serialize, ToSchema)]
pub struct Subject {
    pub kind: String,
    pub value: String,
}

/// A rule for a subject.
#[derive(Serialize, ToSchema)]
pub struct Rule {
    pub kind: String,
    pub value: String,
    /// `deny`, `allow`, `quarantine`, or `suspend` for the kill switch.
    pub action: Option<&'static str>,
    /// The tenant or the path that the rule binds, or `*` for all.
    pub scope: String,
    pub priority: u32,
    pub made_at_ms: u64,
    pub expires_at_ms: u64,
    pub reason: String,
    /// The IDs of the events that caused the rule.
    pub rests_on: Vec<String>,
    /// `score`, `policy`, or `requested` if an operator made or approved the rule.
    pub origin: Option<&'static str>,
}

/// A rule that was set or lifted.
#[derive(Serialize, ToSchema)]
pub struct RuleChange {
    #[serde(flatten)]
    pub rule: Rule,
    pub lifted: bool,
}

/// An agent that enrolled, changed its reachability or was removed.
#[derive(Serialize, ToSchema)]
pub struct AgentChange {
    pub path: String,
    /// `agent.enrolled`, `agent.removed` or `node_reachability.transition`.
    pub action: &'static str,
    /// The reachability before the change: `absent`, `healthy`, `stale` or `unreachable`.
    pub from: &'static str,
    /// The reachability after the change.
    pub to: &'static str,
    pub at_ms: u64,
}

/// The new score of a subject.
#[derive(Serialize, ToSchema)]
pub struct ScoreChange {
    pub kind: String,
    pub value: String,
    pub scope: String,
    /// The score, on a scale of 10,000.
    pub score_bp: u32,
    pub at_ms: u64,
    pub corroboration: u32,
    pub contributions: u32,
    pub half_life_ms: u64,
    pub fading_bp: Vec<u32>,
}

/// An `Evidence.*` event, or the proof of a validator's offense.
#[derive(Serialize, ToSchema)]
pub struct Evidence {
    #[serde(flatten)]
    pub decided: Decided,
    /// The name of the offender.
    pub validator: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event: Option<Event>,
    /// The proof of the offense in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
}

/// A leaf of the chain's audit log.
#[derive(Serialize, ToSchema)]
pub struct AuditEntry {
    pub index: u64,
    pub hash: String,
    pub previous: String,
    pub kind: String,
    pub method: String,
    pub object: String,
    pub reason: String,
    pub principal: Option<String>,
    pub tenant: Option<String>,
}

/// A refusal with its stable code and a remedy (RFC 9457).
#[derive(Serialize, ToSchema)]
pub struct ProblemDocument {
    pub r#type: String,
    /// The meaning of the code.
    pub title: &'static str,
    pub status: u16,
    /// The details for people. Programs read `code`.
    pub detail: String,
    pub code: &'static str,
    pub number: u16,
    pub remedy: &'static str,
    /// The position in a refused bundle of the event at fault, from 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event: Option<u8>,
}
