//! Protobuf messages other than events: outbound records, governance transactions, redrives, rule
//! requests and the messages of agents.

mod agent;
mod governance;
mod record;
mod redrive;
mod rule;

pub use agent::{
    AGENT_EVENT_BYTES_MAX, AGENT_KIND, AGENT_PAYLOAD_TYPE, ATTRIBUTES_MAX, AgentEvent, Attributes,
    DETAIL_BYTES_MAX, Enforcement, EnforcementFailure, Enrolment, FAILURES_MAX, REASON_BYTES_MAX,
    TICKET_AGENTS_MAX, agent_event, agent_login, login_signing_bytes, source_event, source_report,
};
pub use governance::{Administrators, SignedGovernance};
pub use record::{
    check_in_outbox, check_record, leaf_from_bytes, outbox_leaf_hash, record_from_bytes,
};
pub use redrive::{SignedRedrive, redrive_signing_bytes};
pub use rule::{PRIORITY_MAX, RULE_REQUEST_TYPE, rule_request};

pub use crate::protobuf::{check_by_keys, pb, signature_list, text_is_clean};
