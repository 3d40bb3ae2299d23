//! The payload of an event that asks for a rule.

use super::pb::event::v1::{RuleAction, RuleRequest};
use super::{StrictCodes, decode_strict, number_is_valid, text_is_clean};
use crate::limits::{RULE_REQUEST_BYTES_MAX, VALUE_BYTES_MAX};
use crate::refusal::ensure;
use crate::scope::is_scope;
use crate::{Code, Refusal};

/// Media type of the payload.
pub const RULE_REQUEST_TYPE: &str = "application/vnd.cybermesh.rule.v1+protobuf";

/// The highest priority of a rule.
pub const PRIORITY_MAX: u32 = 1000;

const CODES: StrictCodes =
    StrictCodes { name: "a rule request", too_large: Code::RuleRequest, malformed: Code::RuleRequest };

/// Decodes a request and checks its fields. `lift` is true for a request to lift or approve a rule.
pub fn rule_request(bytes: &[u8], lift: bool) -> Result<RuleRequest, Refusal> {
    let request: RuleRequest = decode_strict(bytes, RULE_REQUEST_BYTES_MAX, &CODES)?;
    let field = |valid: bool, name: &'static str| ensure(valid, Code::RuleRequest, || name.into());
    field(request.scope.is_empty() || is_scope(&request.scope), "scope")?;
    field(request.priority <= PRIORITY_MAX, "priority")?;
    field((request.ttl_ms == 0) == lift && number_is_valid(request.ttl_ms), "ttl_ms")?;
    field(text_is_clean(&request.reason, 1, VALUE_BYTES_MAX), "reason")?;
    let action = RuleAction::try_from(request.action);
    field(action.is_ok_and(|action| (action == RuleAction::Unspecified) != lift), "action")?;
    field(matches!(request.proposal.len(), 0 | 32), "proposal")?;
    Ok(request)
}
