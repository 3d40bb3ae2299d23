//! Verifies that lists of rules are complete, and finds the rule that wins.

use std::collections::BinaryHeap;

use cybermesh_executor::rows::{Origin, RuleAction, RuleRow, ScopeRow, Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::{matches, ranked};
use cybermesh_proto::Refusal;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::PolicyRule;
use cybermesh_proto::scope::binds;
use serde_json::Value;

use crate::follower::Follower;
use crate::object::object;
use crate::request::Fields;
use crate::subtree::{self, Extent};
use crate::views;

/// A list shows the newest 1,000 rules, because a browser cannot lay out the 200,000 that a tenant may have.
const SHOWN_MAX: usize = 1000;
/// A page describes 16 kill switches and counts the others, because each description passes over all rules.
const SWITCHES_MAX: usize = 16;

/// All rules of `*`, and of some tenants with their paths, at one height.
pub(crate) struct CompleteRules {
    pub(crate) decision: Decision,
    /// The rules of one scope are neighbours, and follow those of the wider scopes.
    pub(crate) rules: Vec<RuleRow>,
    pub(crate) extent: Extent,
}

impl CompleteRules {
    /// Verifies `lists`, which has the pages of the `tenants`, in `scopes` those of each tenant's paths, and in `rules`
    /// those of each scope. The rules of `*` and of the `required` tenant must be there, and a tenant's rules count
    /// only with those of all its paths.
    pub(crate) fn verify(
        follower: &mut Follower,
        lists: Fields<'_>,
        required: Option<&str>,
        height: u64,
    ) -> Result<Self, Refusal> {
        let (decision, extent) = Extent::verify(follower, lists, "rules", required, height)?;
        let rules_of =
            |scope: &str| subtree::rows(lists.get("rules").get(scope), Space::Rules, scope, &decision);
        let mut rules = rules_of(ALL_TENANTS)?;
        for tenant in &extent.tenants {
            rules.extend(rules_of(tenant)?);
            let pages = lists.get("scopes").get(tenant);
            for path in subtree::rows::<ScopeRow>(pages, Space::Scopes, tenant, &decision)? {
                rules.extend(rules_of(path.scope.as_str())?);
            }
        }
        Ok(Self { decision, rules, extent })
    }

    /// Returns the rules that match a subject, with the kill switches.
    pub(crate) fn matching(&self, subject: &Subject) -> Vec<&RuleRow> {
        self.rules.iter().filter(|rule| matches(rule, subject)).collect()
    }
}

/// Returns the number of rules, the newest rules, and the kill switches.
pub(crate) fn list(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let complete = CompleteRules::verify(follower, request.get("lists"), None, 0)?;
    let now_ms = views::time_ms(&complete.decision);
    let rules: Vec<_> = complete.rules.iter().collect();
    let standing = standing_switches(&rules, now_ms);
    // A heap needs much less code than a sort.
    let mut newest: BinaryHeap<_> = rules.iter().map(|rule| rule.made_ms).zip(0..).collect();
    let shown = std::iter::from_fn(|| rules.get::<usize>(newest.pop()?.1)).take(SHOWN_MAX);
    let value = object!({
        "count": rules.len(),
        "rules": shown.map(|rule| view_under(rule, &standing, now_ms)).collect::<Value>(),
        "switches": switches(&rules, now_ms),
        "extent": complete.extent.view(),
    });
    Ok(views::proven(&complete.decision, value))
}

/// Renders the rules that match `subject`, without the kill switches.
pub(crate) fn most_specific_first(rules: &[&RuleRow], subject: &Subject, now_ms: u64) -> Value {
    let standing = standing_switches(rules, now_ms);
    let mut views = Vec::new();
    for covering in keys::covering(subject) {
        for rule in rules.iter().filter(|rule| rule.subject == covering && rule.action != RuleAction::Suspend)
        {
            views.push(view_under(rule, &standing, now_ms));
        }
    }
    views.into()
}

fn standing_switches<'a>(rules: &[&'a RuleRow], now_ms: u64) -> Vec<&'a RuleRow> {
    rules
        .iter()
        .copied()
        .filter(|rule| rule.action == RuleAction::Suspend && rule.expires_ms > now_ms)
        .collect()
}

fn winner<'a>(rules: &[&'a RuleRow], path: Option<&str>, now_ms: u64) -> Option<&'a RuleRow> {
    ranked(rules.iter().copied(), path, now_ms).first().copied()
}

/// Returns the scope whose agents ignore `rule` because of `switch`.
fn suspended_scope<'a>(rule: &'a RuleRow, switch: &'a RuleRow, now_ms: u64) -> Option<&'a str> {
    let (own, other) = (rule.scope.as_str(), switch.scope.as_str());
    let scope = if binds(other, own) { own } else { other };
    let counts = |rules: &[&RuleRow]| winner(rules, Some(scope), now_ms).is_some();
    (counts(&[rule]) && !counts(&[rule, switch])).then_some(scope)
}

/// Renders the standing kill switches among `rules`, each with the number of `rules` that it suspends.
pub(crate) fn switches(rules: &[&RuleRow], now_ms: u64) -> Value {
    let standing = standing_switches(rules, now_ms);
    let shown = standing.iter().take(SWITCHES_MAX).map(|switch| {
        let suspended = rules.iter().filter(|rule| suspended_scope(rule, switch, now_ms).is_some());
        object!({ "rule": view(switch), "suspends": suspended.count() })
    });
    object!({ "count": standing.len(), "first": shown.collect::<Value>() })
}

/// Renders a rule with the first scopes in which a kill switch suspends it.
fn view_under(rule: &RuleRow, switches: &[&RuleRow], now_ms: u64) -> Value {
    let scopes = switches.iter().filter_map(|switch| suspended_scope(rule, switch, now_ms));
    let mut view = view(rule);
    view["suspended_for"] = scopes.take(SWITCHES_MAX).collect();
    view
}

/// The winners among the rules that match a subject, in one scope and below it.
#[derive(Default, PartialEq, Debug)]
pub(crate) struct Winners<'a> {
    /// The winner for the whole scope, or else the strongest winner for a part of it.
    pub(crate) effective: Option<&'a RuleRow>,
    /// The parts with another result than the scope around them. Without an action, a kill switch leaves no rule.
    pub(crate) exceptions: Vec<(&'a str, Option<RuleAction>)>,
    /// The parts whose own winner has the action of `effective`, if no rule wins for the whole scope.
    pub(crate) agreeing: Vec<&'a str>,
}

/// Finds the winners for `tenant` and its paths, or for all tenants. The rules of one scope must be neighbours.
pub(crate) fn winners<'a>(rules: &[&'a RuleRow], tenant: Option<&str>, now_ms: u64) -> Winners<'a> {
    let whole = tenant.unwrap_or(ALL_TENANTS);
    let action = |rule: Option<&RuleRow>| rule.map(|rule| rule.action);
    let general = winner(rules, Some(whole), now_ms);
    let mut scopes: Vec<_> = rules.iter().map(|rule| rule.scope.as_str()).collect();
    scopes.dedup();
    let (mut parts, mut candidates) = (Vec::new(), Vec::new());
    for scope in scopes.into_iter().filter(|scope| *scope != whole && binds(whole, scope)) {
        let parent = scope.rsplit_once('/').map_or(ALL_TENANTS, |(parent, _)| parent);
        let [own, around] = [scope, parent].map(|path| winner(rules, Some(path), now_ms));
        if action(own) != action(around) {
            let stands_alone = general.or(around).is_none();
            parts.push((scope, action(own), stands_alone));
            if stands_alone {
                candidates.extend(own);
            }
        }
    }
    let effective = general.or_else(|| winner(&candidates, None, now_ms));
    let mut winners = Winners { effective, ..Winners::default() };
    for (scope, own, stands_alone) in parts {
        if stands_alone && own == action(effective) {
            winners.agreeing.push(scope);
        } else {
            winners.exceptions.push((scope, own));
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
        "origin": rule.origin.name(),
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
        "origin": u8::try_from(rule.origin).ok().and_then(|origin| Origin::try_from(origin).ok()).map(Origin::name),
        "lifted": rule.lifted,
        "by": Value::Null,
        "by_name": Value::Null,
    })
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Height;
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
            height: Height::ZERO,
            cause: None,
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
        let rules = rules.each_ref();
        let exceptions = vec![("acme", Some(RuleAction::Allow))];
        assert_eq!(
            winners(&rules, None, 10),
            Winners { effective: Some(rules[0]), exceptions, agreeing: Vec::new() }
        );
        assert_eq!(winners(&rules, Some("acme"), 10).effective, Some(rules[2]));
        assert_eq!(winners(&rules, Some("globex"), 10).effective, Some(rules[0]));
        assert_eq!(winners(&rules[2..4], Some("initech"), 10).effective, None);
        let own =
            Winners { effective: Some(rules[2]), exceptions: Vec::new(), agreeing: vec!["acme", "globex"] };
        assert_eq!(winners(&rules[2..4], None, 10), own);
    }

    #[test]
    fn path_is_an_exception_if_it_differs_from_the_scope_around_it() {
        let rules = [
            rule(RuleAction::Deny, "acme", 100, 20),
            rule(RuleAction::Deny, "acme/core", 900, 20),
            rule(RuleAction::Allow, "acme/edge", 101, 20),
            rule(RuleAction::Deny, "acme/edge/fra-7", 102, 20),
        ];
        let rules = rules.each_ref();
        let exceptions =
            [("acme/edge", Some(RuleAction::Allow)), ("acme/edge/fra-7", Some(RuleAction::Deny))];
        for tenant in [None, Some("acme")] {
            let found = winners(&rules, tenant, 10);
            assert_eq!(
                (found.effective, found.exceptions.as_slice()),
                (Some(rules[0]), exceptions.as_slice())
            );
        }
    }

    #[test]
    fn kill_switch_suspends_only_the_automatic_rules_that_share_agents_with_it() {
        let automatic = |scope| RuleRow { origin: Origin::Score, ..rule(RuleAction::Deny, scope, 100, 20) };
        let (own, foreign) = (automatic("acme"), automatic("globex"));
        let requested = rule(RuleAction::Deny, "acme", 100, 20);
        let [edge, everywhere] = ["acme/edge", "*"].map(|scope| rule(RuleAction::Suspend, scope, 0, 15));
        let scopes =
            |switch, now_ms| [&own, &foreign, &requested].map(|rule| suspended_scope(rule, switch, now_ms));
        assert_eq!(scopes(&edge, 10), [Some("acme/edge"), None, None]);
        assert_eq!(scopes(&everywhere, 10), [Some("acme"), Some("globex"), None]);
        assert_eq!(scopes(&everywhere, 15), [None; 3]);
        assert_eq!(winners(&[&own, &edge], None, 10).exceptions, [("acme/edge", None)]);
        assert_eq!(winners(&[&everywhere, &own], None, 10), Winners::default());
    }
}
