//! Says whether a subject is blocked, and why.

use std::collections::BTreeMap;

use cybermesh_model::rows::{PendingRule, RuleAction, RuleRow, Space};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::{matches, ranked};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::{binds, prefixes, tenant_of};

use crate::page::Page;
use crate::rules::{Switches, copy_titles, meets};
use crate::score::Scored;
use crate::state::whole;
use crate::{Error, Question, State, parse_scope, parse_subject, pb, plural, texts};

/// An answer has at most 1,000 other rules, which take about 2 MiB at worst.
const RULES_MAX: usize = 1000;
/// The fields that the node takes from events. The state does not prove them.
const UNPROVEN_FIELDS: [&str; 4] = [
    "rule.title",
    "rule.target",
    "pending_rules.rule.title",
    "pending_rules.rule.target",
];

impl Question for pb::GetSubjectRequest {
    fn answer(&self, state: &mut State<'_>) -> Result<pb::Subject, Error> {
        let subject = parse_subject(&self.subject, &self.kind)?;
        let scope = parse_scope(&self.tenant)?;
        let tenants = state.tenants(Space::Rules, scope)?;
        let scopes = state.rule_scopes(&tenants, scope)?;
        let mut matching = state.matching(&scopes, &subject)?;
        let (host_rules, further_hosts) = state.host_rules(scope, &subject)?;
        matching.extend(host_rules);
        let scores = state.scores(&tenants, &subject)?;

        let rules: Vec<&RuleRow> = matching.iter().collect();
        // "Anywhere" leaves the host rules out, or one host could make a script block for all.
        let mut deciding = rules.clone();
        deciding.retain(|rule| scope.is_some() || !rule.is_host_rule());
        let is_blocked = winners(&deciding, scope, state.now_ms).block(scope);
        let winners = winners(&rules, scope, state.now_ms);
        let blocking_hosts = winners.blocking_hosts(&matching);
        let mut answer = pb::Subject {
            blocked: Some(is_blocked),
            kind: subject.kind.to_string(),
            value: subject.value.to_string(),
            exceptions: winners.exceptions.into_iter().map(scope_result).collect(),
            agreeing: texts(&winners.agreeing),
            pending_rules: pending_rules(state, &tenants, scope, &subject)?,
            ..Default::default()
        };

        if let Some(blocking) = blocking_hosts {
            let mut all = 0;
            for tenant in &tenants {
                all += state.rule_counts(tenant)?.hosts;
            }
            // The rules of a removed host stay until they expire.
            let blocking = blocking + further_hosts;
            answer.hosts = Some(pb::HostCount {
                blocking,
                all: all.max(blocking),
            });
        }

        // The ranking gets no kill switches, so that the answer also lists the suspended rules.
        let mut switches = Switches::among(&matching, state.now_ms);
        let without_switches = matching
            .iter()
            .filter(|rule| rule.action != RuleAction::Suspend);
        for rule in ranked(without_switches, None, state.now_ms) {
            switches.count(rule);
            if Some(rule) == winners.effective {
                answer.rule = Some(switches.rule(state, rule)?);
            } else if answer.other_rules.len() < RULES_MAX {
                answer.other_rules.push(switches.rule(state, rule)?);
            }
        }
        answer.kill_switches = switches.list(state)?;

        for scored in &scores {
            // Only the first score, which is the highest, gets a curve.
            let with_curve = self.curve && answer.scores.is_empty();
            answer.scores.push(scored.describe(state, with_curve)?);
        }

        answer.summary = format!(
            "{} {} {}",
            answer.kind,
            answer.value,
            effect(&answer, scope)
        );
        answer.why = match &answer.rule {
            Some(rule) => rule.reason.clone(),
            None => why_no_rule(state, &answer, &subject, scope, scores.first())?,
        };
        answer.as_of = state.as_of(&UNPROVEN_FIELDS);

        // The node chooses the tenants if the request names none, so the sentence says what it
        // leaves open.
        let omits_tenants = answer
            .as_of
            .as_ref()
            .is_some_and(|as_of| !as_of.all_tenants);
        if scope.is_none() && !answer.blocked() && omits_tenants {
            answer.summary += &format!(" (the answer covers only {})", tenants.join(", "));
        }
        Ok(answer)
    }

    fn add_unverified(answer: &mut pb::Subject, reported: pb::Subject) {
        copy_titles(&mut answer.pending_rules, &reported.pending_rules);
        if let Some((rule, claimed)) = answer.rule.as_mut().zip(reported.rule) {
            rule.take_attack(&claimed);
        }
    }
}

fn scope_result((scope, action): (&str, Option<RuleAction>)) -> pb::ScopeResult {
    pb::ScopeResult {
        scope: scope.into(),
        action: action.map_or(0, u8::from).into(),
    }
}

fn pending_rules(
    state: &mut State<'_>,
    tenants: &[String],
    scope: Option<&str>,
    subject: &Subject,
) -> Result<Vec<pb::PendingRule>, Error> {
    let readable = tenants
        .iter()
        .map(String::as_str)
        .chain([ALL_TENANTS])
        .filter(|tenant| state.may_read(Space::Pending, tenant));
    let ranges = readable
        .map(|tenant| whole(Space::Pending, tenant))
        .collect();
    let mut page = Page::new(state, Space::Pending, 0, "")?;
    page.fill(state, ranges, |state, _, row: PendingRule| {
        let is_open = row.expires_ms > state.now_ms && meets(scope, row.rule.scope.as_str());
        if is_open && matches(&row.rule, subject) {
            state.pending(&row).map(Some)
        } else {
            Ok(None)
        }
    })?;
    Ok(page.entries)
}

/// Describes the effect of the winning rule, and its scope unless the effect is the same
/// everywhere.
fn effect(answer: &pb::Subject, scope: Option<&str>) -> String {
    let Some(rule) = &answer.rule else {
        return "is not blocked".into();
    };
    let effect = match rule.action() {
        pb::RuleAction::Deny => "is blocked",
        pb::RuleAction::Quarantine => "is in quarantine",
        _ => "is allowed",
    };
    let is_partial = scope.map_or(rule.scope.contains('/'), |scope| !binds(&rule.scope, scope));
    let place = match (answer.hosts, answer.agreeing.len()) {
        (Some(hosts), _) => format!(" on {} of {}", hosts.blocking, plural(hosts.all, "host")),
        (_, 2..) if is_partial => format!(" only for {} scopes", answer.agreeing.len()),
        _ if is_partial => format!(" only for scope {}", rule.scope),
        _ => String::new(),
    };
    match answer.exceptions.as_slice() {
        [] => format!("{effect}{place}"),
        [only] => format!("{effect}{place}, but not for {}", only.scope),
        several => format!("{effect}{place}, but not for {} scopes", several.len()),
    }
}

/// Explains why no rule wins.
fn why_no_rule(
    state: &mut State<'_>,
    answer: &pb::Subject,
    subject: &Subject,
    scope: Option<&str>,
    highest_score: Option<&Scored>,
) -> Result<String, Error> {
    // The subject has rules and yet none wins, so a kill switch must suspend them.
    if !answer.other_rules.is_empty() {
        return Ok("a kill switch suspends its automatic rule".into());
    }
    for pending in &answer.pending_rules {
        if pending
            .rule
            .as_ref()
            .is_some_and(|rule| names_subject(rule, subject))
        {
            return Ok(format!(
                "its rule is pending ({}); see `cybermesh rule approve`",
                pending.held
            ));
        }
    }

    // The other reasons depend on the policies of one tenant, which the request need not name.
    let requested_tenant = scope.map(tenant_of);
    let only_tenant = state.only_tenant();
    let tenant = match (requested_tenant, highest_score) {
        (Some(tenant), _) => tenant,
        (None, Some(scored)) => scored.tenant.as_str(),
        (None, None) => &only_tenant,
    };
    let active = state.active_policies(tenant)?;
    if active.protects(subject) {
        return Ok("the subject is protected".into());
    }

    let mut makes_rules = false;
    for running in active
        .policies
        .iter()
        .filter(|running| running.is_enabled())
    {
        if running.spares(subject) {
            return Ok(format!(
                "policy {} revision {} has the subject in never_block",
                running.policy().id,
                running.revision.number
            ));
        }
        makes_rules |= running
            .policy()
            .clauses
            .iter()
            .any(|clause| clause.action.has_trigger());
    }

    if requested_tenant == Some(ALL_TENANTS) {
        return Ok("only an operator makes a rule for all tenants".into());
    }
    if !makes_rules {
        return Ok(
            "no operator blocks the subject, and no enabled policy makes rules; see `cybermesh policy add`"
                .into(),
        );
    }
    Ok(format!(
        "no operator and no policy blocks the subject now{}",
        progress(&answer.scores)
    ))
}

/// Returns whether a rule is about the subject itself or its /64, and not about a wider range.
fn names_subject(rule: &pb::Rule, subject: &Subject) -> bool {
    Subject::parse(&rule.kind, &rule.value).is_some_and(|named| subject.finds(&named))
}

/// Names the clause that is closest to a rule, or else the last lift.
fn progress(scores: &[pb::Score]) -> String {
    let counts = scores
        .iter()
        .flat_map(|score| &score.counts)
        .filter(|count| count.counted > 0);
    let closest = counts.min_by_key(|count| count.needed.saturating_sub(count.counted));
    if let Some(pb::ClauseCount {
        policy,
        clause,
        counted,
        needed,
        ..
    }) = closest
    {
        return format!("; clause {clause} of policy {policy} has counted {counted} of {needed}");
    }
    let lifted = scores.iter().find_map(|score| score.counts_from);
    lifted
        .map(|time| format!("; a rule or pending rule was lifted at {time}"))
        .unwrap_or_default()
}

/// The winners among the rules that match a subject, in one scope and below it.
#[derive(Default, PartialEq, Debug)]
struct Winners<'a> {
    /// The winner for the whole scope, or else the strongest winner for a part of it.
    effective: Option<&'a RuleRow>,
    /// The parts with another result than the scope around them. Without an action, a kill switch
    /// leaves no rule.
    exceptions: Vec<(&'a str, Option<RuleAction>)>,
    /// The parts whose own winner has the action of `effective`, if no rule wins for the whole
    /// scope.
    agreeing: Vec<&'a str>,
}

impl Winners<'_> {
    /// Returns the number of hosts that block the subject, if only their own rules do.
    fn blocking_hosts(&self, rules: &[RuleRow]) -> Option<u64> {
        let has_host_rule = |path: &&str| {
            rules
                .iter()
                .any(|rule| rule.is_host_rule() && rule.scope.as_str() == *path)
        };
        let is_on_hosts = !self.agreeing.is_empty() && self.agreeing.iter().all(has_host_rule);
        (is_on_hosts && self.effective?.is_host_rule()).then_some(self.agreeing.len() as u64)
    }

    /// Returns whether the subject is blocked in all of `scope`, or anywhere if there is no scope.
    fn block(&self, scope: Option<&str>) -> bool {
        let blocking_rule = self.effective.filter(|rule| rule.action.blocks());
        let mut exceptions = self
            .exceptions
            .iter()
            .map(|(_, action)| action.is_some_and(RuleAction::blocks));
        match scope {
            Some(scope) => {
                let covers_scope =
                    blocking_rule.is_some_and(|rule| binds(rule.scope.as_str(), scope));
                covers_scope && exceptions.all(|blocks| blocks)
            }
            None => blocking_rule.is_some() || exceptions.any(|blocks| blocks),
        }
    }
}

/// A narrower scope in which another action wins than in the scope around it.
struct Part<'a> {
    scope: &'a str,
    action: Option<RuleAction>,
    /// Whether no rule wins around the part, neither in its parent nor in the whole scope.
    stands_alone: bool,
}

/// Finds the winners for `tenant` and its paths, or for all tenants.
fn winners<'a>(rules: &[&'a RuleRow], tenant: Option<&str>, now_ms: u64) -> Winners<'a> {
    let whole = tenant.unwrap_or(ALL_TENANTS);
    let whole_winner = winner(rules, Some(whole), now_ms);

    let mut by_scope = BTreeMap::<_, Vec<_>>::new();
    for rule in rules {
        by_scope.entry(rule.scope.as_str()).or_default().push(*rule);
    }

    // The result can change only at a scope that has a rule or a kill switch of its own.
    let mut parts = Vec::new();
    let mut lone_winners = Vec::new();
    for scope in by_scope
        .keys()
        .copied()
        .filter(|scope| *scope != whole && binds(whole, scope))
    {
        let parent = scope
            .rsplit_once('/')
            .map_or(ALL_TENANTS, |(parent, _)| parent);
        let inside = winner_at(&by_scope, scope, now_ms);
        let around = winner_at(&by_scope, parent, now_ms);
        if action_of(inside) == action_of(around) {
            continue;
        }

        let stands_alone = whole_winner.is_none() && around.is_none();
        parts.push(Part {
            scope,
            action: action_of(inside),
            stands_alone,
        });
        if stands_alone && let Some(rule) = inside {
            lone_winners.push(rule);
        }
    }

    // If no rule wins for the whole scope, the answer shows the strongest winner of a part. The
    // parts that agree with that winner are then no exceptions.
    let effective = whole_winner.or_else(|| winner(&lone_winners, None, now_ms));
    let mut winners = Winners {
        effective,
        ..Winners::default()
    };
    for part in parts {
        if part.stands_alone && part.action == action_of(effective) {
            winners.agreeing.push(part.scope);
        } else {
            winners.exceptions.push((part.scope, part.action));
        }
    }
    winners
}

fn action_of(rule: Option<&RuleRow>) -> Option<RuleAction> {
    rule.map(|rule| rule.action)
}

/// Returns the winner at `path`, and ranks only the rules of the scopes that bind the path.
fn winner_at<'a>(
    by_scope: &BTreeMap<&str, Vec<&'a RuleRow>>,
    path: &str,
    now_ms: u64,
) -> Option<&'a RuleRow> {
    let mut binding = Vec::new();
    for scope in prefixes(path) {
        if let Some(rules) = by_scope.get(scope) {
            binding.extend_from_slice(rules);
        }
    }
    winner(&binding, Some(path), now_ms)
}

fn winner<'a>(rules: &[&'a RuleRow], path: Option<&str>, now_ms: u64) -> Option<&'a RuleRow> {
    ranked(rules.iter().copied(), path, now_ms).first().copied()
}

#[cfg(test)]
mod tests {
    use cybermesh_model::rows::Origin;
    use cybermesh_proto::Height;
    use cybermesh_proto::wire::{Blob, List, Text};

    use super::*;
    use crate::rules::suspended_scope;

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
            list: None,
            is_shareable: false,
        }
    }

    #[test]
    fn reason_names_the_clause_that_lacks_the_fewest_events() {
        let counts = [(0, 1), (5, 9), (2, 4)].map(|(counted, needed)| pb::ClauseCount {
            counted,
            needed,
            ..Default::default()
        });
        let score = pb::Score {
            counts: counts.into(),
            ..Default::default()
        };
        assert!(progress(&[score]).ends_with("has counted 2 of 4"));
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
            Winners {
                effective: Some(rules[0]),
                exceptions,
                agreeing: Vec::new()
            }
        );
        assert_eq!(winners(&rules, Some("acme"), 10).effective, Some(rules[2]));
        assert_eq!(
            winners(&rules, Some("globex"), 10).effective,
            Some(rules[0])
        );
        assert_eq!(winners(&rules[2..4], Some("initech"), 10).effective, None);
        let own = Winners {
            effective: Some(rules[2]),
            exceptions: Vec::new(),
            agreeing: vec!["acme", "globex"],
        };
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
        let exceptions = [
            ("acme/edge", Some(RuleAction::Allow)),
            ("acme/edge/fra-7", Some(RuleAction::Deny)),
        ];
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
        let automatic = |scope| RuleRow {
            origin: Origin::Policy,
            ..rule(RuleAction::Deny, scope, 100, 20)
        };
        let (own, foreign) = (automatic("acme"), automatic("globex"));
        let requested = rule(RuleAction::Deny, "acme", 100, 20);
        let [edge, everywhere] =
            ["acme/edge", "*"].map(|scope| rule(RuleAction::Suspend, scope, 0, 15));
        let scopes = |switch, now_ms| {
            [&own, &foreign, &requested].map(|rule| suspended_scope(rule, switch, now_ms))
        };
        assert_eq!(scopes(&edge, 10), [Some("acme/edge"), None, None]);
        assert_eq!(
            scopes(&everywhere, 10),
            [Some("acme"), Some("globex"), None]
        );
        assert_eq!(scopes(&everywhere, 15), [None; 3]);
        assert_eq!(
            winners(&[&own, &edge], None, 10).exceptions,
            [("acme/edge", None)]
        );
        assert_eq!(winners(&[&everywhere, &own], None, 10), Winners::default());
    }
}
