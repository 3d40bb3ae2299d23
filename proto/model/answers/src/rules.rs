//! Rules, kill switches and pending rules, and their lists.

use std::collections::BTreeMap;

use cybermesh_model::history::ChangedRule;
use cybermesh_model::rows::{
    BlockingHosts, Held, Origin, PendingRule, RuleAction, RuleCounts, RuleRow, ScopeRow, Space,
    keys,
};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::{matches, ranked};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::control::v1::RuleCause;
use cybermesh_proto::scope::binds;

use crate::page::{Page, sort_descending};
use crate::state::whole;
use crate::{
    Error, Question, State, argument, at, ms, page_size, parse_scope, parse_subject, pb, texts,
};

/// An answer describes 16 kill switches, because each description passes over all rules.
const SWITCHES_MAX: usize = 16;
/// An answer sums up 100 lists, which fill two screens.
const LISTS_MAX: usize = 100;

fn reason(row: &RuleRow) -> String {
    let words = String::from_utf8_lossy(row.reason.as_slice());
    match (&row.cause, &row.list) {
        (_, Some(list)) if words.is_empty() => format!("list {list}"),
        (_, Some(list)) => format!("list {list}: {words}"),
        (Some(cause), _) if words.is_empty() => RuleCause::from(cause).describe(),
        _ => words.into_owned(),
    }
}

impl From<&RuleRow> for pb::Rule {
    fn from(row: &RuleRow) -> Self {
        Self {
            kind: row.subject.kind.to_string(),
            value: row.subject.value.to_string(),
            action: u8::from(row.action).into(),
            scope: row.scope.to_string(),
            priority: row.priority.into(),
            origin: u8::from(row.origin).into(),
            reason: reason(row),
            made_at: at(row.made_ms),
            expires_at: at(row.expires_ms),
            rests_on: texts(&row.rests_on),
            cause: row
                .cause
                .as_ref()
                .map(|cause| RuleCause::from(cause).into()),
            by: row.by.map(|kid| kid.to_string()),
            list: row.list.as_ref().map(ToString::to_string),
            ..Self::default()
        }
    }
}

impl pb::Rule {
    /// Only an automatic rule has a title, so a node cannot present an operator's rule as the
    /// answer to an attack.
    pub(crate) fn take_attack(&mut self, claimed: &Self) {
        if self.cause.is_some() {
            self.title.clone_from(&claimed.title);
            self.target.clone_from(&claimed.target);
        }
    }

    /// Names the attack behind the rule and its target, if the answer has them. The target may
    /// have made the connection, so the words imply no direction.
    #[must_use]
    pub fn attack(&self) -> Option<String> {
        let title = self.title.as_ref()?;
        Some(
            self.target
                .as_ref()
                .map_or_else(|| title.clone(), |target| format!("{title} on {target}")),
        )
    }
}

impl From<RuleCause> for pb::RuleCause {
    fn from(
        RuleCause {
            policy,
            revision,
            clause,
            count,
            offence,
            keys,
            partners,
            ..
        }: RuleCause,
    ) -> Self {
        let keys = keys.iter().map(hex::encode).collect();
        Self {
            policy,
            revision,
            clause,
            count,
            offence,
            keys,
            partners,
        }
    }
}

impl pb::RuleChange {
    /// Describes a change in the block of this height and time.
    #[must_use]
    pub fn new(
        height: u64,
        time_ms: u64,
        ChangedRule {
            kind,
            rule,
            held,
            by,
        }: &ChangedRule,
    ) -> Self {
        Self {
            height,
            time: at(time_ms),
            change: u8::from(*kind).into(),
            rule: Some(rule.into()),
            held: held.map(|held| held.name().into()),
            by: by.as_ref().map(|person| person.owner.to_string()),
            event: by.as_ref().map(|person| person.event.to_string()),
        }
    }
}

/// Returns whether two scopes share an agent's path.
pub(crate) fn meets(scope: Option<&str>, other: &str) -> bool {
    scope.is_none_or(|scope| binds(scope, other) || binds(other, scope))
}

/// A scope that may have rules. Only a path has a row with their number.
pub(crate) struct RuleScope {
    pub(crate) name: String,
    /// The number leaves out the host rules.
    rules: Option<u64>,
}

impl State<'_> {
    /// Returns `*`, the tenants, and those of their paths that lie above, at or below `scope`.
    pub(crate) fn rule_scopes(
        &mut self,
        tenants: &[String],
        scope: Option<&str>,
    ) -> Result<Vec<RuleScope>, Error> {
        let mut scopes = vec![RuleScope {
            name: ALL_TENANTS.into(),
            rules: None,
        }];
        for tenant in tenants {
            scopes.push(RuleScope {
                name: tenant.clone(),
                rules: None,
            });
            let paths = self.find(whole(Space::Scopes, tenant), &|path: &ScopeRow| {
                meets(scope, path.scope.as_str())
            })?;
            scopes.extend(paths.iter().map(|path| RuleScope {
                name: path.scope.to_string(),
                rules: Some(path.rules),
            }));
        }
        Ok(scopes)
    }

    /// Returns the wanted rules among those that bind `scope` or a path below it, or among all that
    /// the client may read. The result lacks the [host rules](Self::host_rules).
    pub fn rules(
        &mut self,
        scope: Option<&str>,
        is_wanted: &dyn Fn(&RuleRow) -> bool,
    ) -> Result<Vec<RuleRow>, Error> {
        let tenants = self.tenants(Space::Rules, scope)?;
        let mut rules = Vec::new();
        for scope in self.rule_scopes(&tenants, scope)? {
            if scope.rules != Some(0) {
                rules.extend(self.find(whole(Space::Rules, &scope.name), is_wanted)?);
            }
        }
        rules.retain(|rule| !rule.is_host_rule());
        Ok(rules)
    }

    /// Returns the host rules that match a subject, on the hosts at or below `scope`.
    ///
    /// For a whole tenant, the function reads only the hosts that the subject's row names, so its
    /// cost does not grow with the fleet. It also returns the number of further hosts.
    pub fn host_rules(
        &mut self,
        scope: Option<&str>,
        subject: &Subject,
    ) -> Result<(Vec<RuleRow>, u64), Error> {
        let mut rules = Vec::new();
        let mut further = 0;
        for tenant in self.tenants(Space::Rules, scope)? {
            if self.rule_counts(&tenant)?.host_rules == 0 {
                continue;
            }
            for covering in keys::covering(subject) {
                let BlockingHosts { hosts, first } = self
                    .row(&keys::blocking_hosts(&tenant, &covering))?
                    .unwrap_or_default();
                let unnamed = hosts.saturating_sub(first.len() as u64);
                let mut paths = texts(&first);
                if unnamed > 0 && scope.is_some_and(|scope| scope != tenant) {
                    let within = self.rule_scopes(std::slice::from_ref(&tenant), scope)?;
                    paths = within
                        .into_iter()
                        .filter(|path| path.rules.is_some())
                        .map(|path| path.name)
                        .collect();
                } else {
                    further += unnamed;
                }

                for path in paths.iter().filter(|path| meets(scope, path)) {
                    for action in [RuleAction::Deny, RuleAction::Quarantine] {
                        rules.extend(self.row(&keys::rule(
                            &covering,
                            path,
                            Origin::Policy,
                            action.into(),
                        ))?);
                    }
                }
            }
        }
        Ok((rules, further))
    }

    pub(crate) fn rule_counts(&mut self, tenant: &str) -> Result<RuleCounts, Error> {
        Ok(self
            .row(&keys::subtree(Space::RuleCounts, tenant))?
            .unwrap_or_default())
    }

    /// Returns the rules that match a subject, with the kill switches and without the host rules. A
    /// small scope is read whole, which takes fewer reads.
    pub(crate) fn matching(
        &mut self,
        scopes: &[RuleScope],
        subject: &Subject,
    ) -> Result<Vec<RuleRow>, Error> {
        let prefixes = keys::covering(subject).len() as u64;
        let mut rules = Vec::new();
        for RuleScope { name, rules: count } in scopes {
            let mut ranges = match count {
                Some(0) => continue,
                Some(count) if *count < prefixes => vec![whole(Space::Rules, name)],
                _ => keys::matching_rules(name, subject),
            };
            ranges.dedup();
            for range in ranges {
                rules.extend(self.find(range, &|rule: &RuleRow| {
                    matches(rule, subject) && !rule.is_host_rule()
                })?);
            }
        }
        Ok(rules)
    }

    /// Describes a rule, with the name of its operator.
    fn named(&mut self, row: &RuleRow) -> Result<pb::Rule, Error> {
        Ok(pb::Rule {
            by_name: row.by.map_or(Ok(None), |kid| self.owner(kid))?,
            ..row.into()
        })
    }

    pub(crate) fn pending(&mut self, row: &PendingRule) -> Result<pb::PendingRule, Error> {
        Ok(pb::PendingRule {
            id: row.id().to_string(),
            rule: Some(self.named(&row.rule)?),
            held: row.held.name().into(),
            lifts: row.held == Held::Lift,
            expires_at: at(row.expires_ms),
        })
    }
}

/// The standing kill switches, each with the number of counted rules that it suspends.
pub(crate) struct Switches {
    standing: Vec<(RuleRow, u32)>,
    now_ms: u64,
}

impl Switches {
    pub(crate) fn among(rules: &[RuleRow], now_ms: u64) -> Self {
        let standing = rules
            .iter()
            .filter(|rule| rule.action == RuleAction::Suspend && rule.expires_ms > now_ms);
        Self {
            standing: standing.map(|switch| (switch.clone(), 0)).collect(),
            now_ms,
        }
    }

    pub(crate) fn count(&mut self, rule: &RuleRow) {
        for (switch, count) in self.standing.iter_mut().take(SWITCHES_MAX) {
            *count += u32::from(suspended_scope(rule, switch, self.now_ms).is_some());
        }
    }

    /// Describes a rule, with the first scopes in which it is suspended.
    pub(crate) fn rule(&self, state: &mut State<'_>, rule: &RuleRow) -> Result<pb::Rule, Error> {
        let scopes = self
            .standing
            .iter()
            .filter_map(|(switch, _)| suspended_scope(rule, switch, self.now_ms));
        Ok(pb::Rule {
            suspended_for: scopes.take(SWITCHES_MAX).map(str::to_owned).collect(),
            ..state.named(rule)?
        })
    }

    pub(crate) fn list(&self, state: &mut State<'_>) -> Result<Vec<pb::Rule>, Error> {
        let first = self.standing.iter().take(SWITCHES_MAX);
        first
            .map(|(switch, count)| {
                Ok(pb::Rule {
                    suspends: *count,
                    ..state.named(switch)?
                })
            })
            .collect()
    }
}

/// Returns the scope whose agents ignore `rule` because of `switch`.
pub(crate) fn suspended_scope<'a>(
    rule: &'a RuleRow,
    switch: &'a RuleRow,
    now_ms: u64,
) -> Option<&'a str> {
    let scope = if binds(switch.scope.as_str(), rule.scope.as_str()) {
        &rule.scope
    } else {
        &switch.scope
    };
    let path = Some(scope.as_str());
    if ranked([rule], path, now_ms).is_empty() || !ranked([rule, switch], path, now_ms).is_empty() {
        return None;
    }
    path
}

/// Returns the test of whether a request selects a rule.
fn selector(request: &pb::ListRulesRequest) -> impl Fn(&RuleRow) -> bool {
    let text = request.search.trim().to_ascii_lowercase();
    let subject = parse_subject(&text, "").ok();
    let is_found = move |rule: &RuleRow| {
        let has_text = |field: &str| field.to_ascii_lowercase().contains(text.as_str());
        subject.iter().any(|subject| rule.subject.encloses(subject))
            || [
                rule.subject.value.as_str(),
                rule.scope.as_str(),
                reason(rule).as_str(),
            ]
            .into_iter()
            .any(has_text)
    };

    let pb::ListRulesRequest {
        action,
        origin,
        policy,
        list,
        search,
        ..
    } = request;
    move |rule: &RuleRow| {
        [0, i32::from(u8::from(rule.action))].contains(action)
            && [0, i32::from(u8::from(rule.origin))].contains(origin)
            && (policy.is_empty()
                || rule
                    .cause
                    .iter()
                    .any(|cause| cause.policy.to_string() == *policy))
            && (list.is_empty() || rule.list.iter().any(|name| name.as_str() == list))
            && (search.is_empty() || is_found(rule))
    }
}

/// The summaries of lists, sorted by name, scope and action.
#[derive(Default)]
struct Lists(Vec<pb::ListSummary>);

impl Lists {
    /// Counts an entry. A list that falls beyond the limit never returns, so the result does not
    /// depend on the order.
    fn add(&mut self, name: &str, entry: &RuleRow) {
        let scope = entry.scope.to_string();
        let action = u8::from(entry.action).into();
        let key = (name, scope.as_str(), action);
        let index = match self
            .0
            .binary_search_by(|list| (&*list.name, &*list.scope, list.action).cmp(&key))
        {
            Ok(index) => index,
            Err(index) => {
                let expires_at = at(entry.expires_ms);
                let list = pb::ListSummary {
                    name: name.to_owned(),
                    scope,
                    action,
                    expires_at,
                    ..Default::default()
                };
                self.0.insert(index, list);
                index
            }
        };

        let list = &mut self.0[index];
        list.entries += 1;
        list.changed_at = list.changed_at.max(at(entry.made_ms));
        list.expires_at = list.expires_at.min(at(entry.expires_ms));
        self.0.truncate(LISTS_MAX);
    }
}

impl Question for pb::ListRulesRequest {
    fn answer(&self, state: &mut State<'_>) -> Result<pb::RuleList, Error> {
        if !self.title.is_empty() {
            return Err(
                argument("title: a search by title needs `newest`, and has no proof").into(),
            );
        }
        let scope = parse_scope(&self.tenant)?;
        let mut page = Page::new(state, Space::Rules, self.page_size, &self.page_token)?;
        let is_selected = selector(self);

        let tenants = state.tenants(Space::Rules, scope)?;
        let scopes = state.rule_scopes(&tenants, scope)?;
        let mut switches = Switches::among(
            &state.matching(&scopes, &Subject::automatic_rules())?,
            state.now_ms,
        );

        let mut total = 0;
        let mut lists = Lists::default();
        if self.newest {
            // The place of a rule begins like a key, so that it can be a token.
            let start = keys::subtree(Space::Rules, ALL_TENANTS);
            let mut newest = BTreeMap::new();
            for scope in &scopes {
                state.scan(&scope.name, &mut |key, rule: RuleRow| {
                    switches.count(&rule);
                    if !is_selected(&rule) {
                        return;
                    }
                    total += 1;
                    if let (Some(name), true) = (&rule.list, self.fold_lists) {
                        lists.add(name.as_str(), &rule);
                    } else {
                        let age = (u64::MAX - rule.made_ms).to_be_bytes();
                        page.keep(
                            &mut newest,
                            [start.as_slice(), age.as_slice(), key].concat(),
                            rule,
                        );
                    }
                })?;
            }
            for (place, rule) in &newest {
                page.offer(place, switches.rule(state, rule)?);
            }
        } else {
            let ranges = scopes
                .iter()
                .map(|scope| whole(Space::Rules, &scope.name))
                .collect();
            page.fill(state, ranges, |state, _, rule: RuleRow| {
                switches.count(&rule);
                if is_selected(&rule) {
                    switches.rule(state, &rule).map(Some)
                } else {
                    Ok(None)
                }
            })?;
        }

        Ok(pb::RuleList {
            rules: page.entries,
            lists: lists.0,
            total: self.newest.then_some(total),
            kill_switches: switches.list(state)?,
            next_page_token: page.next,
            as_of: state.as_of(if self.newest {
                &["rules.title", "rules.target"]
            } else {
                &[]
            }),
            proof: None,
        })
    }

    fn add_unverified(answer: &mut pb::RuleList, reported: pb::RuleList) {
        // Only the list of the newest rules has a total, and titles.
        if answer.total.is_some() {
            for (rule, claimed) in answer.rules.iter_mut().zip(&reported.rules) {
                rule.take_attack(claimed);
            }
        }
    }
}

impl Question for pb::ListPendingRulesRequest {
    fn answer(&self, state: &mut State<'_>) -> Result<pb::PendingRuleList, Error> {
        let scope = parse_scope(&self.tenant)?;
        let mut page = Page::new(state, Space::Pending, self.page_size, &self.page_token)?;
        let mut tenants = state.tenants(Space::Pending, scope)?;
        if tenants.is_empty() || state.may_read(Space::Pending, ALL_TENANTS) {
            tenants.push(ALL_TENANTS.into());
        }

        let ranges = tenants
            .iter()
            .map(|tenant| whole(Space::Pending, tenant))
            .collect();
        page.fill(state, ranges, |state, _, row: PendingRule| {
            let is_open = row.expires_ms > state.now_ms && meets(scope, row.rule.scope.as_str());
            if is_open {
                state.pending(&row).map(Some)
            } else {
                Ok(None)
            }
        })?;

        sort_descending(&mut page.entries, |pending| ms(pending.expires_at));
        Ok(pb::PendingRuleList {
            pending_rules: page.entries,
            next_page_token: page.next,
            as_of: state.as_of(&["pending_rules.rule.title", "pending_rules.rule.target"]),
            proof: None,
        })
    }

    fn add_unverified(answer: &mut pb::PendingRuleList, reported: pb::PendingRuleList) {
        copy_titles(&mut answer.pending_rules, &reported.pending_rules);
    }
}

/// Copies the node's titles by id, because a whole list has another order than its first page.
pub(crate) fn copy_titles(proven: &mut [pb::PendingRule], reported: &[pb::PendingRule]) {
    for pending in proven {
        let claimed = reported
            .iter()
            .take(page_size(u32::MAX))
            .find(|claimed| claimed.id == pending.id);
        if let Some((rule, claimed)) = pending
            .rule
            .as_mut()
            .zip(claimed.and_then(|claimed| claimed.rule.as_ref()))
        {
            rule.take_attack(claimed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(id: &str, is_automatic: bool, title: Option<&str>) -> pb::PendingRule {
        let cause = is_automatic.then(pb::RuleCause::default);
        let rule = pb::Rule {
            cause,
            title: title.map(Into::into),
            ..Default::default()
        };
        pb::PendingRule {
            id: id.into(),
            rule: Some(rule),
            ..Default::default()
        }
    }

    #[test]
    fn only_the_automatic_rule_with_the_same_id_takes_a_title() {
        let mut proven = [pending("a", true, None), pending("b", false, None)];
        copy_titles(
            &mut proven,
            &[
                pending("b", true, Some("forged")),
                pending("a", true, Some("scan")),
            ],
        );
        assert_eq!(
            proven,
            [pending("a", true, Some("scan")), pending("b", false, None)]
        );
    }
}
