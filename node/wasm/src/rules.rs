//! Verifies that lists of rules are complete, and finds the rule that wins.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cybermesh_executor::rows::{Origin, RuleAction, RuleRow, Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::ranked;
use cybermesh_proto::Refusal;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::PolicyRule;
use serde_json::Value;

use crate::follower::Follower;
use crate::object::object;
use crate::request::Fields;
use crate::{subtree, views};

/// A list shows the newest 1,000 rules, because a browser cannot lay out the 200,000 that a tenant may have.
const SHOWN_MAX: usize = 1000;

/// All rules of `*` and of some tenants, at one height.
pub(crate) struct CompleteRules {
    decision: Decision,
    rules: Vec<RuleRow>,
    /// The tenants whose rules are included, ascending.
    covered: Vec<String>,
    /// Whether the chain has no other tenant.
    covers_all: bool,
}

impl CompleteRules {
    /// Verifies `lists`, which has the pages of the `tenants`, and in `scopes` the pages of rules by their scope. The
    /// rules of `*` and of the `required` tenant must be there.
    pub(crate) fn verify(
        follower: &mut Follower,
        lists: Fields<'_>,
        required: Option<&str>,
        height: u64,
    ) -> Result<Self, Refusal> {
        let (decision, mut covered) = subtree::tenants(follower, lists, height)?;
        let scopes = lists.get("scopes");
        let tenants = covered.len();
        covered.retain(|tenant| required == Some(tenant.as_str()) || !scopes.get(tenant).0.is_null());
        let mut rules = Vec::new();
        for scope in covered.iter().map(String::as_str).chain([ALL_TENANTS]) {
            rules.extend(subtree::rows::<RuleRow>(scopes.get(scope), Space::Rules, scope, &decision)?);
        }
        Ok(Self { decision, rules, covers_all: covered.len() == tenants, covered })
    }

    /// Returns the rules that match a subject, most specific subject first.
    pub(crate) fn matching(&self, subject: &Subject) -> Vec<RuleRow> {
        let mut matching = Vec::new();
        for covering in keys::covering(subject) {
            matching.extend(self.rules.iter().filter(|rule| rule.subject == covering).cloned());
        }
        matching
    }

    /// Renders the tenants for which the rules are complete.
    pub(crate) fn extent(&self) -> Value {
        object!({ "tenants": self.covered.clone(), "all": self.covers_all })
    }
}

/// Returns the number of rules, and the newest rules.
pub(crate) fn list(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let mut complete = CompleteRules::verify(follower, request.get("rules"), None, 0)?;
    complete.rules.sort_by_key(|rule| Reverse(rule.made_ms));
    let value = object!({
        "count": complete.rules.len(),
        "rules": complete.rules.iter().take(SHOWN_MAX).map(view).collect::<Value>(),
        "extent": complete.extent(),
    });
    Ok(views::proven(&complete.decision, value))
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
