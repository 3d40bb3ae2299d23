//! Reads the rules, pending rules and offers of a session's scope, before and after a command.

use cybermesh_answers::json::names::ruleaction;
use cybermesh_answers::{ms, pb};
use cybermesh_client::{Client, ProvenItem};
use cybermesh_model::policy::DAY_MS;
use cybermesh_model::protected::site_of;
use cybermesh_model::rows::{Held, Offer, Origin, RuleAction, RuleRow, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::winner::{matches, ranked};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::{binds, is_tenant};
use cybermesh_proto::{Digest, ItemId};
use cybermesh_service::{Exit, Failure};

use super::session::{Session, hint};

/// A rule, a pending rule or an offer that a lift can end.
pub(super) struct Liftable {
    /// The word for it in a message.
    noun: &'static str,
    pub(super) rule: pb::Rule,
    /// The finding behind a pending rule.
    proposal: Option<ItemId>,
}

impl Liftable {
    /// Describes the rule. The text names no time, so a renewal doesn't change it.
    fn describe(&self) -> String {
        let Self { noun, rule, .. } = self;
        format!("{noun} of {}: {}", creator(rule), summary(rule))
    }
}

/// What a lift is about.
pub struct LiftTarget {
    /// The subject of the rules.
    pub subject: Subject,
    /// Their action.
    pub action: RuleAction,
    /// The finding behind a pending rule among them. That of a host counts only for its own scope.
    pub proposal: Option<ItemId>,
}

/// Returns the event behind a policy's rule. An operator's rule has none.
pub fn finding_behind(rule: &pb::Rule) -> Option<ItemId> {
    rule.cause.as_ref()?;
    Digest::from_hex(rule.rests_on.first()?).map(ItemId)
}

/// Returns the event behind a pending rule that waits for an operator, which a shadow's doesn't.
pub fn proposal_behind(pending: &pb::PendingRule) -> Option<ItemId> {
    if pending.held == Held::Shadow.name() {
        return None;
    }
    finding_behind(pending.rule.as_ref()?)
}

/// Returns the question about a subject in a scope.
pub fn about(Subject { kind, value }: &Subject, scope: Option<&str>) -> pb::GetSubjectRequest {
    let tenant = scope.unwrap_or_default().into();
    pb::GetSubjectRequest {
        tenant,
        subject: value.to_string(),
        kind: kind.to_string(),
        ..Default::default()
    }
}

/// Returns the number of addresses of an address or a prefix, in decimal digits.
pub fn address_count(subject: &Subject) -> Option<String> {
    let host_bits = 128 - i32::from(subject.net()?.length);
    // A float holds each power of two exactly, also 2^128.
    Some(format!("{:.0}", 2_f64.powi(host_bits)))
}

/// Names a scope in a sentence.
pub fn scope_label(scope: &str) -> String {
    match scope {
        ALL_TENANTS => "all tenants".into(),
        path if path.contains('/') => format!("scope {path}"),
        tenant => format!("tenant {tenant}"),
    }
}

/// Describes a rule with its scope.
pub fn summary(rule: &pb::Rule) -> String {
    format!(
        "{} {}, for {}",
        ruleaction::of(rule.action),
        subject_label(rule),
        scope_label(&rule.scope)
    )
}

/// Names the subject of a rule with its kind.
pub fn subject_label(rule: &pb::Rule) -> String {
    if rule.action() == pb::RuleAction::Suspend {
        return "automatic rules".into();
    }
    format!("{} {}", rule.kind, rule.value)
}

/// Names the policy, the list, the partners or the operator behind a rule.
pub fn creator(rule: &pb::Rule) -> String {
    match (rule.origin(), &rule.cause, &rule.by) {
        (pb::RuleOrigin::Policy, Some(cause), _) => format!("policy {}", cause.policy),
        (pb::RuleOrigin::Policy, None, _) => "a policy".into(),
        (pb::RuleOrigin::List, ..) => format!("list {}", rule.list()),
        (pb::RuleOrigin::Shared, Some(cause), _) => {
            format!("partners {}", cause.partners.join(", "))
        }
        (.., Some(kid)) => rule
            .by_name
            .clone()
            .unwrap_or_else(|| format!("key {kid:.16}")),
        (.., None) => "an operator".into(),
    }
}

/// Returns whether a rule stays active after a lift.
pub fn survives_lift(rule: &RuleRow, action: RuleAction, subject: &Subject, scope: &str) -> bool {
    rule.subject != *subject
        || !is_reached(scope, &rule.into())
        || rule.action != action
        || rule.list.is_some()
}

/// Returns whether a lift for `scope` reaches a rule. It also ends the host rules below the scope.
fn is_reached(scope: &str, rule: &pb::Rule) -> bool {
    let is_below = scope != ALL_TENANTS && binds(scope, &rule.scope);
    rule.scope == scope || (is_below && rule.origin() == pb::RuleOrigin::Policy)
}

/// Says how to undo a rule, if it is the entry of a list.
pub fn list_advice(rule: &RuleRow) -> Option<String> {
    let list = rule.list.as_ref()?;
    let opposite = if rule.action.blocks() {
        "allow"
    } else {
        "deny"
    };
    Some(format!(
        "list {list} has {}, and a lift changes no list; use `cybermesh rule {opposite}` with a long --ttl, or sync a file without that entry",
        rule.subject.value
    ))
}

impl Session {
    /// Returns the pending rules of exactly this scope, for one subject or for all.
    pub async fn pending_rules(
        &self,
        subject: Option<&Subject>,
    ) -> Result<pb::PendingRuleList, Failure> {
        let is_exact = |scope: &str, rule: &pb::Rule| rule.scope == scope;
        self.read(async |mut client| {
            pending_rules(&mut client, &self.scope, subject, is_exact).await
        })
        .await
    }

    /// Returns the pending rule that an applied request has made, if any.
    pub async fn proposed_by(
        &mut self,
        request: &ProvenItem,
        subject: &Subject,
    ) -> Result<Option<pb::PendingRule>, Failure> {
        let found = self.pending_rules(Some(subject)).await?;

        // A pending rule expires a day after its request. The key and that time identify it.
        let expires_ms = request.verified.time_us.ms().saturating_add(DAY_MS);
        let kid = self.kid.to_string();
        Ok(found.pending_rules.into_iter().find(|pending| {
            let is_by_this_key = pending
                .rule
                .as_ref()
                .is_some_and(|rule| rule.by.as_ref() == Some(&kid));
            is_by_this_key && ms(pending.expires_at) == expires_ms
        }))
    }

    /// Returns the offer of a subject to the partners of the tenant, if the client may read it.
    pub async fn offer(&mut self, subject: &Subject) -> Result<Option<Offer>, Failure> {
        let query =
            async |mut client: Client| visible(offer(&mut client, &self.scope, subject).await);
        let offer = self.cluster.read(query).await?;
        self.was_denied |= offer.is_none();
        Ok(offer.flatten())
    }

    /// Says whether a subject is blocked after a command, and why. The text is only a [`hint`].
    pub async fn summary_after(&self, subject: &Subject) -> Option<String> {
        let answer = hint(self.cluster.ask(about(subject, Some(&self.scope)))).await?;
        Some(if answer.blocked() {
            format!("{}: {}", answer.summary, answer.why)
        } else {
            answer.summary
        })
    }

    /// Returns the strongest of the `wanted` rules that cover a subject. The function reads all
    /// rules, so callers treat it as a [`hint`].
    pub async fn strongest(
        &mut self,
        subject: &Subject,
        wanted: impl Fn(&RuleRow) -> bool,
    ) -> Result<Option<RuleRow>, Failure> {
        // The scope `*` meets the rules of every tenant.
        let path = if self.scope == ALL_TENANTS {
            None
        } else {
            Some(self.scope.as_str())
        };
        let found = self.cluster.state(|state| {
            // The ranking needs the kill switches too, because they keep other rules out.
            let mut rules = state.rules(path, &|rule| matches(rule, subject))?;
            rules.extend(state.host_rules(path, subject)?.0);
            rules.retain(|rule| rule.action == RuleAction::Suspend || wanted(rule));
            Ok(ranked(&rules, path, state.now_ms).first().copied().cloned())
        });
        found.await
    }

    /// Returns a kill switch of a wider scope that also binds the session's. The result is only a
    /// [`hint`].
    pub async fn wider_switch(&mut self) -> Option<(pb::Rule, Option<pb::AsOf>)> {
        // The answer lists the kill switches beside its page of rules, so the smallest page will
        // do.
        let question = pb::ListRulesRequest {
            tenant: self.scope.clone(),
            page_size: 1,
            ..Default::default()
        };
        let list = hint(self.read(async |mut client| client.ask(question.clone()).await)).await?;

        let mut switches = list.kill_switches.into_iter();
        let wider =
            switches.find(|rule| rule.scope != self.scope && binds(&rule.scope, &self.scope))?;
        Some((wider, list.as_of))
    }

    /// Describes all that the lifts of these actions end.
    pub async fn ended_by_lift(
        &mut self,
        subject: &Subject,
        lifted: &[RuleAction],
    ) -> Result<Vec<String>, Failure> {
        let mut texts = Vec::new();
        for found in self.rules_of(subject).await? {
            if lifted
                .iter()
                .any(|action| found.rule.action == *action as i32)
            {
                texts.push(found.describe());
            }
        }
        Ok(texts)
    }

    /// Describes all that ends if a finding is refuted: the rules of the tenant and of its hosts
    /// that cite it, for the subject and for its /48.
    pub async fn ended_by_verdict(
        &mut self,
        subject: &Subject,
        finding: ItemId,
    ) -> Result<Vec<String>, Failure> {
        let mut found = self.rules_of(subject).await?;
        if let Some(site) = site_of(subject).filter(|site| site != subject) {
            found.extend(self.rules_of(&site).await?);
        }
        let id = finding.to_string();
        found.retain(|Liftable { rule, .. }| rule.cause.is_some() && rule.rests_on.contains(&id));
        Ok(found.iter().map(Liftable::describe).collect())
    }

    /// Returns what a lift of exactly this subject can end: the offer, rules and pending rules.
    pub(super) async fn rules_of(&mut self, subject: &Subject) -> Result<Vec<Liftable>, Failure> {
        let query = async |mut client: Client| liftables(&mut client, &self.scope, subject).await;
        let (found, was_denied) = self.read(query).await?;
        self.was_denied |= was_denied;
        Ok(found)
    }

    /// Returns the subject and the action to lift. An IPv6 address without such a rule stands for
    /// its /64.
    pub async fn find_target(
        &mut self,
        named: &Subject,
        chosen: Option<&str>,
    ) -> Result<LiftTarget, Failure> {
        let mut subjects = vec![named.clone(), named.of_attacker()];
        subjects.dedup();
        for subject in subjects {
            let rules = self.rules_of(&subject).await?;
            let mut found = actions(&rules);
            found.retain(|action| chosen.is_none_or(|chosen| chosen == action.name()));
            match found.as_slice() {
                [] => {}
                &[action] => {
                    let proposal = rules
                        .iter()
                        .filter(|found| {
                            found.rule.action == action as i32 && found.rule.scope == self.scope
                        })
                        .find_map(|found| found.proposal);
                    return Ok(LiftTarget {
                        subject,
                        action,
                        proposal,
                    });
                }
                several => {
                    let actions: Vec<_> = several.iter().map(|action| action.name()).collect();
                    let what = format!(
                        "{} has several rules: {}",
                        subject.value,
                        actions.join(", ")
                    );
                    return Err(Failure::usage(what, "choose one with --action"));
                }
            }
        }

        // The client may lack the right to read a pending rule or an offer, so an action that the
        // operator has chosen is lifted even though no rule was found.
        let chosen = RuleAction::ALL
            .into_iter()
            .find(|known| chosen == Some(known.name()));
        let Some(action) = chosen else {
            return Err(self.no_rule(named).await);
        };
        Ok(LiftTarget {
            subject: named.clone(),
            action,
            proposal: None,
        })
    }

    /// Returns the error for a subject that has no rule to lift.
    pub async fn no_rule(&mut self, subject: &Subject) -> Failure {
        // If the entry of a list covers the subject, the remedy says how to undo that entry.
        let strongest = hint(self.strongest(subject, |_| true)).await.flatten();
        let advice = strongest.as_ref().and_then(list_advice);
        let explain = "`cybermesh rule explain` shows the rules that cover it; name a rule's prefix instead, or its scope with --scope";
        let what = format!(
            "{} has no rule for {} that a lift ends",
            subject.value,
            scope_label(&self.scope)
        );
        Failure::not_found(what).with_remedy(advice.as_deref().unwrap_or(explain))
    }
}

/// Turns a denial into `None`, because an operator may lack the right to read pending rules and
/// offers.
fn visible<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(failure) if failure.exit == Exit::Access => Ok(None),
        result => result.map(Some),
    }
}

async fn offer(
    client: &mut Client,
    scope: &str,
    subject: &Subject,
) -> Result<Option<Offer>, Failure> {
    if !is_tenant(scope) {
        return Ok(None);
    }
    client.get(keys::offer(scope, subject)).await
}

async fn pending_rules(
    client: &mut Client,
    scope: &str,
    subject: Option<&Subject>,
    is_wanted: fn(&str, &pb::Rule) -> bool,
) -> Result<pb::PendingRuleList, Failure> {
    let question = pb::ListPendingRulesRequest {
        tenant: scope.into(),
        ..Default::default()
    };
    let mut found = client.ask_all(question).await?;
    found.pending_rules.retain(|pending| {
        let Some(rule) = &pending.rule else {
            return false;
        };
        is_wanted(scope, rule) && subject.is_none_or(|subject| is_about(rule, subject))
    });
    Ok(found)
}

/// Reads what a lift can end, and whether the node has denied a part of that.
async fn liftables(
    client: &mut Client,
    scope: &str,
    subject: &Subject,
) -> Result<(Vec<Liftable>, bool), Failure> {
    let mut found = Vec::new();
    let mut add = |noun, rule| {
        found.push(Liftable {
            noun,
            rule,
            proposal: None,
        })
    };

    let offer = visible(offer(client, scope, subject).await)?;
    if let Some(Some(offer)) = &offer {
        add("offer", pb::Rule::from(&offer.rule));
    }

    // Each possible rule is proven present or absent, so a node cannot leave one out.
    for action in [RuleAction::Deny, RuleAction::Allow, RuleAction::Quarantine] {
        for origin in [Origin::Requested, Origin::Policy, Origin::Shared] {
            let key = keys::rule(subject, scope, origin, action.into());
            if let Some(rule) = client.get::<RuleRow>(key).await? {
                add("rule", pb::Rule::from(&rule));
            }
        }
    }

    if scope != ALL_TENANTS {
        let (rules, _) = client
            .read(|state| state.host_rules(Some(scope), subject))
            .await?;
        for rule in rules {
            if rule.subject == *subject && rule.scope.as_str() != scope {
                add("rule", pb::Rule::from(&rule));
            }
        }
    }

    let pending = visible(pending_rules(client, scope, Some(subject), is_reached).await)?;
    let was_denied = offer.is_none() || pending.is_none();
    for pending in pending.unwrap_or_default().pending_rules {
        let proposal = proposal_behind(&pending);
        if let Some(rule) = pending.rule {
            found.push(Liftable {
                noun: "pending rule",
                rule,
                proposal,
            });
        }
    }

    // A lift changes no list.
    found.retain(|liftable| liftable.rule.list.is_none());
    Ok((found, was_denied))
}

/// Returns each action that occurs among the rules, once.
pub(super) fn actions(found: &[Liftable]) -> Vec<RuleAction> {
    let all = RuleAction::ALL.into_iter();
    all.filter(|action| {
        found
            .iter()
            .any(|liftable| liftable.rule.action == *action as i32)
    })
    .collect()
}

fn is_about(rule: &pb::Rule, subject: &Subject) -> bool {
    subject.kind.as_str() == rule.kind && subject.value.as_str() == rule.value
}
