//! Applies the policies of a tenant to one event. See `docs/spec/effects.md`, section 11.

use std::collections::BTreeSet;

use cybermesh_model::condition::Facts;
use cybermesh_model::in_force::InForce;
use cybermesh_model::policy::{Action, Clause};
use cybermesh_model::rows::{Conduct, Meter, ProducerId, Usage, keys};
use cybermesh_model::view::Result;
use cybermesh_proto::Kid;
use cybermesh_proto::event_type::{PERSON_ERASE, is_evidence};

use super::counting::{Counting, Match};
use crate::context::{BlockContext, EventContext};
use crate::rules::{budget, subject};

/// Charges an event that has used its sequence number to its quotas.
pub(crate) fn charge(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    facts: &Facts<'_>,
    kid: Kid,
    bytes: impl Fn() -> u64,
) -> Result<()> {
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

/// Applies the clauses to a finding or to evidence. Returns the message of a clause that denies the event.
pub(crate) fn judge(ctx: &mut BlockContext<'_>, input: &EventContext<'_>) -> Result<Option<String>> {
    let producer = input.producer;
    let tenant = producer.tenant.as_str();
    let in_force = ctx.in_force(tenant)?;
    let mut facts = producer.facts(input.signed, Some(input.subject));

    let filters = matching(&in_force, |clause| clause.action.is_filter() && clause.matches(&facts));
    if let Some(denial) = filters.iter().find(|found| found.does(Action::Deny)) {
        record_match(ctx, tenant, denial)?;
        return Ok(Some(denial.running.denial(denial.clause)));
    }

    let conduct = ctx.conduct(producer)?;
    let place = subject::place(ctx, tenant, input.subject)?;
    let own = subject::sift(ctx, place, producer.owner.as_str())?;
    let event_type = input.signed.event().r#type.as_str();
    let is_heard = input.subject.kind().has_score()
        && ctx.state.subjects.at(place).is_none_or(|row| input.at_ms >= row.counts_from_ms)
        && event_type != PERSON_ERASE
        && producer.standing_bp > 0
        && !conduct.quarantined
        && input.subject.producer() != Some(producer.kid);

    facts.conduct_bp = conduct.bp(ctx.now_ms);
    let is_ignored = filters.iter().any(|found| found.does(Action::Ignore));
    if is_heard && !is_ignored && !is_evidence(event_type) {
        subject::add(ctx, place, input, own.as_ref(), facts.conduct_bp);
    }
    if let Some(row) = ctx.state.subjects.at(place) {
        facts.score = row.score(ctx.now_ms, &ctx.parameters);
    }

    let mut others = matching(&in_force, |clause| !clause.action.is_filter() && clause.matches(&facts));
    filters.iter().chain(&others).try_for_each(|found| record_match(ctx, tenant, found))?;
    // An ignored event may be forged, and must not turn the findings of others into a rule.
    others.retain(|found| !(is_ignored && found.clause.reads_score()));
    if !is_heard || others.is_empty() || in_force.spares(input.subject) {
        return Ok(None);
    }

    let mut counting = Counting { input, facts: &facts, in_force: &in_force, place, cited: BTreeSet::new() };
    others.iter().try_for_each(|found| counting.count(ctx, found))?;
    for kid in counting.cited {
        let key = keys::conduct(ProducerId { tenant, kid });
        ctx.state.update(&key, |conduct: &mut Conduct| conduct.rules.add(ctx.now_ms, ctx.now_ms))?;
    }
    Ok(None)
}

fn matching(in_force: &InForce, matches: impl Fn(&Clause) -> bool) -> Vec<Match<'_>> {
    let mut found = Vec::new();
    for running in &in_force.policies {
        let clauses = running.policy().clauses.iter().zip(0..).filter(|(clause, _)| matches(clause));
        found.extend(clauses.map(|(clause, position)| Match { running, clause, position }));
    }
    found
}

fn record_match(ctx: &mut BlockContext<'_>, tenant: &str, found: &Match<'_>) -> Result<()> {
    let revision = &found.running.revision;
    budget::record(ctx, tenant, &revision.policy.id, |activity| {
        if activity.revision != revision.number {
            activity.revision = revision.number;
            activity.matches = vec![0; revision.policy.clauses.len()];
        }
        if let Some(count) = activity.matches.get_mut(usize::from(found.position)) {
            *count = count.saturating_add(1);
        }
    })
}
