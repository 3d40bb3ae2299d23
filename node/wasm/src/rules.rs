//! Verifies lists of rules, and finds the rule that wins.

use std::collections::BTreeSet;

use cybermesh_executor::rows::{Origin, RuleAction, RuleRow, Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::ranked;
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

/// The winners among the rules that match a subject.
#[derive(Default, PartialEq, Debug)]
pub(crate) struct Winners<'a> {
    /// The winner for the requested tenant. Without a tenant, the winner for all tenants, or else the strongest rule.
    pub(crate) effective: Option<&'a RuleRow>,
    /// The tenants' own winners with another action. The list is empty if a tenant was requested.
    pub(crate) exceptions: Vec<&'a RuleRow>,
    /// The tenants whose own winner has the action of `effective`, sorted. The list is empty if a tenant was requested.
    pub(crate) agreeing: Vec<&'a str>,
}

/// Finds the winner for `tenant`, or the winners for all tenants.
pub(crate) fn winners<'a>(rules: &'a [RuleRow], tenant: Option<&str>, now_ms: u64) -> Winners<'a> {
    let winner = |tenant: Option<&str>| ranked(rules, tenant, now_ms).first().copied();
    if tenant.is_some_and(|tenant| tenant != ALL_TENANTS) {
        return Winners { effective: winner(tenant), ..Winners::default() };
    }
    let Some(general) = winner(Some(ALL_TENANTS)).or_else(|| winner(None)) else {
        return Winners::default();
    };
    let mut winners = Winners { effective: Some(general), ..Winners::default() };
    let scopes: BTreeSet<_> = rules.iter().map(|rule| rule.scope.as_str()).collect();
    for scope in scopes.into_iter().filter(|scope| *scope != ALL_TENANTS) {
        match winner(Some(scope)) {
            Some(own) if own.action != general.action => winners.exceptions.push(own),
            Some(own) if own.scope.as_str() == scope => winners.agreeing.push(scope),
            _ => {}
        }
    }
    winners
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
        "rests_on": rule.rests_on.iter().map(hex::encode).collect::<Value>(),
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
        let all = Winners { effective: Some(&rules[0]), exceptions: vec![&rules[2]], agreeing: Vec::new() };
        assert_eq!(winners(&rules, None, 10), all);
        assert_eq!(winners(&rules, Some("acme"), 10).effective, Some(&rules[2]));
        assert_eq!(winners(&rules, Some("globex"), 10).effective, Some(&rules[0]));
        assert_eq!(winners(&rules[2..4], Some("initech"), 10).effective, None);
        let own =
            Winners { effective: Some(&rules[2]), exceptions: Vec::new(), agreeing: vec!["acme", "globex"] };
        assert_eq!(winners(&rules[2..4], None, 10), own);
    }
}
