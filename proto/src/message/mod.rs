//! Protobuf messages other than events: outbound records, governance transactions, redrives, rule
//! requests and the messages of agents.

mod agent;
mod governance;
pub mod pb;
mod record;
mod redrive;
mod rule;
mod signatures;
mod strict;

pub use agent::{
    AGENT_EVENT_BYTES_MAX, AGENT_KIND, AGENT_PAYLOAD_TYPE, ATTRIBUTES_MAX, AgentEvent, Attributes,
    Enforcement, EnforcementFailure, Enrolment, FAILURES_MAX, REASON_BYTES_MAX, TICKET_AGENTS_MAX,
    agent_event, agent_login, login_signing_bytes, source_event, source_report,
};
pub use governance::{Administrators, SignedGovernance};
pub use record::{check_in_outbox, check_record, leaf_from_bytes, outbox_leaf_hash, record_from_bytes};
pub use redrive::{SignedRedrive, redrive_signing_bytes};
pub use rule::{PRIORITY_MAX, RULE_REQUEST_TYPE, rule_request};
pub use signatures::{check_by_keys, signature_list};
pub use strict::text_is_clean;

pub(crate) use signatures::{Half, check_all_keys, signature_halves};
pub(crate) use strict::{StrictCodes, decode_strict, name_is_valid, number_is_valid, value_is_valid};
