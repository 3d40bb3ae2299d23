//! Applies the policies of a tenant to one event. See `docs/reference/effects.md`, section "Policies".

use cybermesh_model::condition::Facts;
use cybermesh_model::counter::{Counter, MEMORY_MS, Offence};
use cybermesh_model::in_force::{InForce, Running};
use cybermesh_model::policy::{Action, PolicyRule, Trigger};
use cybermesh_model::rows::{Cause, Held, Meter, Origin, RuleAction, RuleRow, Usage, keys};
use cybermesh_model::score::{HALVINGS_MAX, ScoreRow};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::ViewError;
use cybermesh_proto::Kid;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::wire::{Blob, List};

use crate::context::{BlockContext, EventContext, Producer};
use crate::{proposal, rule};

/// What the policies make of an event.
pub(crate) enum Judgement {
    /// The event takes effect.
    Passed,
    /// The finding takes effect, but adds nothing to a score.
    Ignored,
    /// The event is rejected with this message.
    Denied(String),
}

/// A policy rule that matches the event.
#[derive(Clone, Copy)]
struct Match<'p> {
    running: &'p Running,
    rule: &'p PolicyRule,
    position: u8,
}

/// Charges an event that has used its sequence number to its quotas.
pub(crate) fn charge(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    facts: &Facts<'_>,
    kid: Kid,
    bytes: impl Fn() -> u64,
) -> Result<(), ViewError> {
    let now_ms = ctx.now_ms;
    for (account, quota) in ctx.in_force(tenant)?.quotas(facts, kid) {
        if quota.events.is_none() && quota.bytes.is_none() {
            continue;
        }
        let key = keys::usage(tenant, &account);
        let stored = ctx.state.get::<Usage>(&key)?.map_or((None, None), |usage| (usage.events, usage.bytes));
        let events = quota.events.map(|rate| Meter::of(rate, stored.0).charged(1, now_ms));
        let bytes = quota.bytes.map(|rate| Meter::of(rate, stored.1).charged(bytes(), now_ms));
        ctx.state.put(key, Usage { account, events, bytes })?;
    }
    Ok(())
}

/// Applies the policy rules. `is_counted` says whether the event may cause a rule.
pub(crate) fn judge(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    producer: &Producer,
    is_counted: bool,
) -> Result<Judgement, ViewError> {
    let tenant = producer.tenant.as_str();
    let in_force = ctx.in_force(tenant)?;
    let facts = producer.facts(input.signed, Some(input.subject));
    let mut matches = Vec::new();
    for running in &in_force.policies {
        let rules = running.policy().rules.iter().zip(0..).filter(|(rule, _)| rule.matches(&facts));
        matches.extend(rules.map(|(rule, position)| Match { running, rule, position }));
    }
    let acting =
        |action| matches.iter().find(|found| found.rule.action == action && found.running.is_enabled());
    if let Some(denial) = acting(Action::Deny) {
        count_matches(ctx, tenant, &[*denial])?;
        return Ok(Judgement::Denied(denial.running.denial(denial.rule)));
    }
    count_matches(ctx, tenant, &matches)?;
    let judgement = if acting(Action::Ignore).is_some() { Judgement::Ignored } else { Judgement::Passed };
    matches.retain(|found| found.rule.trigger.is_some());
    if is_counted && !matches.is_empty() && !proposal::is_spared(ctx, tenant, input.subject)? {
        // The list of an enabled policy has been searched already.
        matches.retain(|found| found.running.is_enabled() || !found.running.spares(input.subject));
        count_event(ctx, input, producer, &in_force, &facts, &matches)?;
    }
    Ok(judgement)
}

impl Match<'_> {
    fn action(&self) -> RuleAction {
        if self.rule.action == Action::Quarantine { RuleAction::Quarantine } else { RuleAction::Deny }
    }

    /// Returns the reason why the policy rule never makes more than proposals.
    fn held(&self) -> Option<Held> {
        match self.rule.action {
            _ if !self.running.is_enabled() => Some(Held::Shadow),
            Action::Propose => Some(Held::Policy),
            _ => None,
        }
    }

    fn name(&self) -> String {
        self.running.name_of(self.rule)
    }
}

fn count_matches(ctx: &mut BlockContext<'_>, tenant: &str, matches: &[Match<'_>]) -> Result<(), ViewError> {
    for of_policy in matches.chunk_by(|a, b| core::ptr::eq(a.running, b.running)) {
        let Some(Match { running, .. }) = of_policy.first() else { continue };
        proposal::record(ctx, tenant, &running.policy().id, |activity| {
            if activity.revision != running.revision.number {
                activity.revision = running.revision.number;
                activity.matches = vec![0; running.policy().rules.len()];
            }
            for found in of_policy {
                if let Some(count) = activity.matches.get_mut(usize::from(found.position)) {
                    *count = count.saturating_add(1);
                }
            }
        })?;
    }
    Ok(())
}

/// Adds the event to the counters in its subject's row, and acts for those that fire.
fn count_event(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    producer: &Producer,
    in_force: &InForce,
    facts: &Facts<'_>,
    matches: &[Match<'_>],
) -> Result<(), ViewError> {
    let place = ctx.state.place::<ScoreRow>(&keys::inline_score(producer.tenant.as_str(), input.subject))?;
    let at_ms = input.signed.event().created_at_ms.min(ctx.now_ms);
    if matches.is_empty() || ctx.state.subjects.at(place).is_some_and(|row| at_ms < row.counts_from_ms) {
        return Ok(());
    }
    let mut row = ctx.state.subjects.take(place).unwrap_or_default();
    let is_current = |counter: &&Counter| {
        in_force.policies.iter().any(|running| running.counter_id(counter.id.rule) == counter.id)
    };
    let mut counters = Vec::with_capacity(row.counters.len().max(matches.len()));
    counters.extend(row.counters.iter().filter(is_current).map(Counter::with_room));
    // Policy rules often count the same string, which is then hashed once.
    let mut hashed = ("", None);
    let mut offences = Vec::new();
    for found in matches {
        let Some(trigger) = &found.rule.trigger else { continue };
        let value = match trigger.distinct.as_ref().map(|operand| facts.text(operand)) {
            Some("") => continue,
            Some(text) if text == hashed.0 => hashed.1,
            Some(text) => {
                hashed = (
                    text,
                    sha256(&[text.as_bytes()]).as_bytes().first_chunk().copied().map(u32::from_be_bytes),
                );
                hashed.1
            }
            None => None,
        };
        let id = found.running.counter_id(found.position);
        let position = counters.binary_search_by_key(&id, |counter| counter.id).unwrap_or_else(|position| {
            counters.insert(position, Counter::new(id));
            position
        });
        let Some(counter) = counters.get_mut(position) else { continue };
        if counter.until_ms > ctx.now_ms && !stands(ctx, producer.tenant.as_str(), input.subject, found)? {
            counter.reopen(at_ms);
        }
        let offence = counter.add(trigger, at_ms, value, ctx.now_ms);
        if offence.is_none() && counter.has_passed(trigger, at_ms) {
            count_late(ctx, producer, found)?;
        }
        offences.extend(offence.map(|offence| (found, trigger, offence)));
    }
    // The row must outlive its windows and its offences, however fast scores fade.
    let windows = matches.iter().filter_map(|found| found.rule.trigger.as_ref());
    let windows = windows.map(|trigger| ctx.now_ms.saturating_add(trigger.within_ms));
    let offended = counters.iter().filter(|counter| counter.offences > 0);
    let needed_ms =
        offended.map(|counter| counter.until_ms.saturating_add(MEMORY_MS)).chain(windows).fold(0, u64::max);
    let lifetime_ms = ctx.parameters.half_life_ms.saturating_mul(HALVINGS_MAX);
    row.keep_from(ctx.now_ms.max(needed_ms.saturating_sub(lifetime_ms)));
    ctx.state.subjects.touch(place, ScoreRow { counters: counters.into(), ..row });
    offences
        .into_iter()
        .try_for_each(|(found, trigger, offence)| act(ctx, input, producer, found, trigger, offence))
}

/// Returns whether the last offence still has its effect. A limit may have held the rule back, the end of another policy
/// may have lifted it, or its proposal may have ended. A shadow acts as if its rules stood.
fn stands(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    subject: &Subject,
    found: &Match<'_>,
) -> Result<bool, ViewError> {
    let action = found.action().into();
    let key = |origin| keys::rule(subject, tenant, origin, action);
    Ok(match found.held() {
        None => ctx.state.get::<RuleRow>(&key(Origin::Policy))?.is_some(),
        Some(Held::Policy) => {
            ctx.state.get::<RuleRow>(&key(Origin::Requested))?.is_some()
                || !proposal::all(ctx, subject, tenant, action)?.is_empty()
        }
        Some(_) => true,
    })
}

fn count_late(ctx: &mut BlockContext<'_>, producer: &Producer, found: &Match<'_>) -> Result<(), ViewError> {
    proposal::record(ctx, producer.tenant.as_str(), &found.running.policy().id, |activity| {
        activity.late = activity.late.saturating_add(1);
    })
}

/// Makes or proposes the rule for an offence.
fn act(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    producer: &Producer,
    found: &Match<'_>,
    trigger: &Trigger,
    offence: Offence,
) -> Result<(), ViewError> {
    let policy = found.running.policy();
    if offence.until_ms <= ctx.now_ms {
        return count_late(ctx, producer, found);
    }
    let counted = match (trigger.count, &trigger.distinct) {
        (1, _) => "1 event".into(),
        (count, None) => format!("{count} events in {} s", offence.span_ms.div_ceil(1000)),
        (count, Some(_)) => format!("{count} distinct values in {} s", offence.span_ms.div_ceil(1000)),
    };
    let migrated = if input.signed.migrated().is_some() { "after a migration, " } else { "" };
    let reason = format!("{migrated}{}: {counted}, offence {}", found.name(), offence.number);
    let mut row = RuleRow {
        subject: input.subject.clone(),
        origin: Origin::Policy,
        action: found.action(),
        scope: producer.tenant.clone().widen(),
        priority: u16::try_from(ctx.parameters.automatic_priority).unwrap_or(u16::MAX),
        made_ms: ctx.now_ms,
        expires_ms: offence.until_ms,
        // The text is ASCII, and only three names of the greatest length exceed the limit. `cause` has them whole.
        reason: Blob::truncated(reason.into_bytes()),
        rests_on: List::from([input.id]),
        by: None,
        height: ctx.height,
        cause: Some(Cause {
            policy: policy.id.clone(),
            revision: found.running.revision.number,
            rule: found.rule.name.clone(),
            count: trigger.count,
            offence: offence.number,
        }),
    };
    let held = found.held();
    if held.is_none()
        && let Some(standing) = ctx.state.get::<RuleRow>(&row.key())?
    {
        if standing.expires_ms >= row.expires_ms {
            return Ok(());
        }
        row.height = standing.height;
    }
    if proposal::admit(ctx, &row, policy.max_blocks, held)? { rule::put(ctx, row) } else { Ok(()) }
}
