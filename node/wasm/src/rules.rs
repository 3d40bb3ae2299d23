//! Verifies lists of rules, and finds the rule that wins.

use cybermesh_executor::rows::{Origin, RuleAction, RuleRow, Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::Refusal;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::control::v1::PolicyRule;
use cybermesh_proto::state_proof::StateProof;
use cybermesh_verify::replies::{MatchingRules, check_rows};
use serde_json::Value;

use crate::follower::{Follower, decode_row};
use crate::object::object;
use crate::request::Fields;
use crate::views;

/// Verifies one page of all rules. The request's `from` and `height` are absent for the first page.
pub(crate) fn page(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let reply = request.get("reply");
    let decision = follower.decision(reply.get("proof"), request.number("height").unwrap_or_default())?;
    let (first, below) = keys::below(Space::Rules, None);
    let range = (first.max(request.bytes("from")?), below);
    let rules = decode(&check_rows(&proofs(reply)?, &reply.bytes("next")?, &range, &decision)?)?;
    let next =
        reply.optional_text("next").map(|from| object!({ "from": from, "height": decision.height.get() }));
    Ok(views::proven(
        &decision,
        object!({ "rules": rules.iter().map(view).collect::<Value>(), "next": next }),
    ))
}

/// Verifies all pages of the rules that match a subject at a height.
pub(crate) fn matching(
    follower: &mut Follower,
    request: Fields<'_>,
    subject: &Subject,
    height: u64,
) -> Result<Vec<RuleRow>, Refusal> {
    let mut rules = MatchingRules::new(keys::matching_rules(subject));
    for reply in request.list("rules") {
        let decision = follower.decision(reply.get("proof"), height)?;
        rules.add(&proofs(reply)?, &reply.bytes("next")?, &decision)?;
    }
    decode(&rules.into_rules())
}

fn proofs(reply: Fields<'_>) -> Result<Vec<Vec<u8>>, Refusal> {
    reply.list("rules").map(|rule| rule.bytes("proof")).collect()
}

fn decode(rows: &[StateProof]) -> Result<Vec<RuleRow>, Refusal> {
    rows.iter().filter_map(|row| decode_row(row).transpose()).collect()
}

/// Returns the rule that wins for `tenant`. Without a tenant, the function returns the rule that wins for all
/// tenants or else the strongest rule, and also the rules that override it for one tenant.
pub(crate) fn effective<'a>(
    rules: &'a [RuleRow],
    tenant: Option<&str>,
    now_ms: u64,
) -> (Option<&'a RuleRow>, Vec<&'a RuleRow>) {
    let rank = |rule: &&RuleRow| (rule.priority, rule.action.precedence(), rule.expires_ms);
    // The executor removes a limited number of expired rules in each block.
    let active = || rules.iter().filter(move |rule| rule.expires_ms > now_ms);
    let winner = |tenant: &str| {
        active().filter(|rule| [ALL_TENANTS, tenant].contains(&rule.scope.as_str())).max_by_key(rank)
    };
    if let Some(tenant) = tenant.filter(|tenant| *tenant != ALL_TENANTS) {
        return (winner(tenant), Vec::new());
    }
    let Some(general) = winner(ALL_TENANTS).or_else(|| active().max_by_key(rank)) else {
        return (None, Vec::new());
    };
    let overrides =
        |rule: &&RuleRow| rule.action != general.action && winner(rule.scope.as_str()) == Some(rule);
    (Some(general), active().filter(overrides).collect())
}

pub(crate) fn view(rule: &RuleRow) -> Value {
    object!({
        "kind": rule.subject.kind.as_str(),
        "value": rule.subject.value.as_str(),
        "action": rule.action.name(),
        "scope": rule.scope.as_str(),
        "priority": rule.priority,
        "made_at_ms": rule.made_ms,
        "expires_at_ms": rule.expires_ms,
        "reason": String::from_utf8_lossy(rule.reason.as_slice()),
        "rests_on": rule.rests_on.iter().map(ToString::to_string).collect::<Value>(),
        "automatic": rule.origin == Origin::Automatic,
        "by": rule.by.map(|kid| kid.to_string()),
        "by_name": Value::Null,
    })
}

/// Renders the content of a record on `control.policy.v1`.
pub(crate) fn record_view(rule: PolicyRule) -> Value {
    let subject = rule.subject.unwrap_or_default();
    let action = u8::try_from(rule.action).ok().and_then(|action| RuleAction::try_from(action).ok());
    object!({
        "kind": subject.kind,
        "value": subject.value,
        "action": action.map(RuleAction::name),
        "scope": rule.scope,
        "priority": rule.priority,
        "made_at_ms": rule.made_at_ms,
        "expires_at_ms": rule.expires_at_ms,
        "reason": rule.reason,
        "rests_on": rule.rests_on.iter().map(|id| views::hex(id)).collect::<Value>(),
        "automatic": rule.automatic,
        "lifted": rule.lifted,
        "by": Value::Null,
        "by_name": Value::Null,
    })
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::wire::{Blob, List, Text};

    use super::*;

    fn rule(action: RuleAction, scope: &str, priority: u16, expires_ms: u64) -> RuleRow {
        RuleRow {
            subject: Subject::parse("user", "eve").unwrap(),
            origin: Origin::Requested,
            action,
            scope: Text::new(scope).unwrap(),
            priority,
            made_ms: 0,
            expires_ms,
            reason: Blob::new(Vec::new()).unwrap(),
            rests_on: List::default(),
            by: None,
        }
    }

    #[test]
    fn priority_wins_then_deny_and_a_tenant_can_override() {
        let rules = [
            rule(RuleAction::Deny, "*", 100, 20),
            rule(RuleAction::Allow, "*", 100, 30),
            rule(RuleAction::Allow, "acme", 101, 20),
            rule(RuleAction::Allow, "globex", 99, 20),
            rule(RuleAction::Allow, "*", 999, 10),
        ];
        assert_eq!(effective(&rules, None, 10), (Some(&rules[0]), vec![&rules[2]]));
        assert_eq!(effective(&rules, Some("acme"), 10).0, Some(&rules[2]));
        assert_eq!(effective(&rules, Some("globex"), 10).0, Some(&rules[0]));
        assert_eq!(effective(&rules[2..4], Some("initech"), 10).0, None);
        assert_eq!(effective(&rules[2..4], None, 10).0, Some(&rules[2]));
    }
}
