//! Creates, lifts and expires rules, and applies operators' rule requests.
//!
//! Every change updates the rule's row and expiry, and produces an outbound record and an audit entry. See
//! `docs/reference/effects.md`, section 7.

use std::collections::BTreeSet;

use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::audit::{AuditEntry, RuleChange, RulesLeftOut};
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_proto::scope::{Scope, tenant_of};
use cybermesh_proto::wire::{Blob, List, Text};
use cybermesh_proto::{Code, Count, Height};

use crate::context::{BlockContext, EventContext, ItemResult, Producer};
use crate::rows::{
    Conduct, Due, Key, KeyRow, Origin, ProducerId, RecentRoots, RuleAction, RuleCounts, RuleRow, SCOPES_MAX,
    ScopeRow, Space, keys,
};
use crate::score::ScoreRow;
use crate::subject::Subject;
use crate::view::ViewError;
use crate::{agent, outbound, registry};

/// The maximum number of rules that expire in one block, so that a mass expiry cannot delay the block.
const EXPIRIES_MAX: usize = 4096;

/// Returns whether a rule is new, and its tenant has reached the limit for rules of its origin or for paths. A kill
/// switch that binds an agent is never refused, and the number of agents bounds such switches.
pub(crate) fn is_full(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<bool, ViewError> {
    let scope = row.scope.as_str();
    let mut counts: RuleCounts = ctx.state.get_or_default(&counts_key(row))?;
    let has_no_room = counts.scopes >= SCOPES_MAX
        && scope != tenant_of(scope)
        && ctx.state.get::<ScopeRow>(&keys::scope(scope))?.is_none();
    if row.action == RuleAction::Suspend {
        return Ok(has_no_room && !agent::any_within(&mut ctx.state, scope)?);
    }
    let has_too_many = *counts.of(row.origin) >= ctx.parameters.rules_max;
    Ok(has_no_room || has_too_many && ctx.state.get::<RuleRow>(&row.key())?.is_none())
}

/// Stores a rule, replacing any rule under the same key.
pub(crate) fn put(ctx: &mut BlockContext<'_>, row: RuleRow) -> Result<(), ViewError> {
    let key = row.key();
    match ctx.state.get::<RuleRow>(&key)?.map(|before| before.expires_ms) {
        Some(expires_ms) => ctx.state.delete::<Due>(keys::due(expires_ms, &key))?,
        None => count(ctx, &row, 1)?,
    }
    let due =
        Due { at_ms: row.expires_ms, rule: Blob::new(key.clone()).ok_or(ViewError::Bound("a rule's key"))? };
    ctx.state.put(keys::due(row.expires_ms, &key), due)?;
    ctx.state.put(key, row.clone())?;
    record_change(ctx, &row, None);
    update_quarantine(ctx, &row)
}

/// Lifts a rule, and releases the score that holds it.
pub(crate) fn lift(ctx: &mut BlockContext<'_>, row: &RuleRow, why: &str) -> Result<(), ViewError> {
    let key = row.key();
    ctx.state.delete::<Due>(keys::due(row.expires_ms, &key))?;
    ctx.state.delete::<RuleRow>(key)?;
    count(ctx, row, -1)?;
    record_change(ctx, row, Some(why));
    if row.origin == Origin::Automatic {
        for key in [row.scope.as_str(), ALL_TENANTS].map(|scope| keys::score(scope, &row.subject)) {
            if let Some(score) = ctx.state.get::<ScoreRow>(&key)?
                && score.rule.as_ref().map(Text::as_str) == Some(row.scope.as_str())
            {
                let released = ScoreRow { rule: None, ..score.clone() };
                ctx.state.put(key, released)?;
            }
        }
    }
    update_quarantine(ctx, row)
}

fn counts_key(row: &RuleRow) -> Key {
    keys::subtree(Space::RuleCounts, tenant_of(row.scope.as_str()))
}

/// Counts a new or lifted rule in its tenant, and in the list of the tenant's paths.
fn count(ctx: &mut BlockContext<'_>, row: &RuleRow, change: i64) -> Result<(), ViewError> {
    let add = |count: u64| count.checked_add_signed(change).ok_or(ViewError::Bound("a count of rules"));
    let scope = row.scope.as_str();
    let mut counts: RuleCounts = *ctx.state.get_required(&counts_key(row))?;
    if row.action != RuleAction::Suspend {
        let count = counts.of(row.origin);
        *count = add(*count)?;
    }
    if scope != tenant_of(scope) {
        let key = keys::scope(scope);
        let before = ctx.state.get::<ScopeRow>(&key)?.map_or(0, |listed| listed.rules);
        let rules = add(before)?;
        if before == 0 || rules == 0 {
            counts.scopes = add(counts.scopes)?;
        }
        if rules == 0 {
            ctx.state.delete::<ScopeRow>(key)?;
        } else {
            ctx.state.put(key, ScopeRow { scope: row.scope.clone(), rules })?;
        }
    }
    ctx.state.put(counts_key(row), counts)
}

/// Writes one audit entry for all automatic rules that this block left out.
pub(crate) fn report_left_out(ctx: &mut BlockContext<'_>) {
    if ctx.left_out.is_empty() {
        return;
    }
    let scopes: BTreeSet<_> = ctx.left_out.iter().map(|(scope, _)| scope.clone()).collect();
    let rules = Count::new(ctx.left_out.len() as u64);
    ctx.audit.push(AuditEntry::RulesLeftOut(RulesLeftOut { rules, scopes: List::truncated(scopes) }));
}

/// Lifts the expired rules, oldest first.
pub(crate) fn expire(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let parent = Height::new(ctx.height.get().saturating_sub(1));
    let settled = ctx.state.get::<RecentRoots>(&keys::recent(parent))?.map_or(0, |row| row.settled_ms);
    let mut from = keys::due_from(settled.saturating_add(1));
    let below = keys::due_from(ctx.now_ms.saturating_add(1));
    ctx.settled_ms = settled;
    for _ in 0..EXPIRIES_MAX {
        let Some(key) = ctx.state.first::<Due>((&from, &below))? else {
            ctx.settled_ms = settled.max(ctx.now_ms);
            return Ok(());
        };
        from = keys::successor(&key);
        let due = ctx.state.get_required::<Due>(&key)?.clone();
        // More rules may expire in the same millisecond.
        ctx.settled_ms = due.at_ms.saturating_sub(1);
        let about = due.rule.as_slice().to_vec();
        let row = ctx.state.get_required::<RuleRow>(&about)?.clone();
        lift(ctx, &row, "its time is over")?;
    }
    Ok(())
}

/// The earliest moment at which a rule ends, in ms.
pub(crate) fn next_due(ctx: &mut BlockContext<'_>) -> Result<Option<u64>, ViewError> {
    let (from, below) = (keys::due_from(ctx.settled_ms.saturating_add(1)), keys::below(Space::Due, None).1);
    let Some(key) = ctx.state.first::<Due>((&from, &below))? else { return Ok(None) };
    Ok(Some(ctx.state.get_required::<Due>(&key)?.at_ms))
}

/// Updates a producer's quarantine flag after an automatic rule about it has begun or ended. Only the rules that bind
/// the producer's own tenant count.
fn update_quarantine(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<(), ViewError> {
    let (Some(kid), Origin::Automatic) = (row.subject.producer(), row.origin) else {
        return Ok(());
    };
    let Some(registered) = ctx.state.get::<KeyRow>(&keys::by_kid(Space::Keys, &kid))? else { return Ok(()) };
    let tenant = registered.tenant.clone();
    let mut quarantined = false;
    for scope in [tenant.as_str(), ALL_TENANTS] {
        quarantined |= ctx.state.get::<RuleRow>(&keys::automatic_rule(&row.subject, scope))?.is_some();
    }
    let key = keys::conduct(ProducerId { tenant: tenant.as_str(), kid });
    let conduct: Conduct = ctx.state.get_or_default(&key)?;
    if (conduct.quarantined != 0) == quarantined {
        return Ok(());
    }
    ctx.state.put(key, Conduct { quarantined: quarantined.into(), ..conduct })
}

fn record_change(ctx: &mut BlockContext<'_>, row: &RuleRow, lifted: Option<&str>) {
    ctx.audit.push(AuditEntry::Rule(RuleChange {
        kind: row.subject.kind.clone(),
        value: row.subject.value.clone(),
        action: row.action.into(),
        scope: row.scope.clone(),
        origin: row.origin.into(),
        change: if lifted.is_some() { 2 } else { 1 },
    }));
    outbound::emit_rule(ctx, row, lifted);
}

/// Creates or replaces a rule at an operator's request.
pub(crate) fn apply_request(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    action: RuleAction,
) -> ItemResult {
    let (request, scope) = match validate_request(ctx, input, operator, Some(action))? {
        Ok(valid) => valid,
        Err(code) => return Ok(code),
    };
    if action.blocks() && ctx.chain.protected.covers(input.subject) {
        return Ok(Code::RuleProtected);
    }
    let row = RuleRow {
        subject: input.subject.clone(),
        origin: Origin::Requested,
        action,
        scope,
        priority: u16::try_from(request.priority).unwrap_or(u16::MAX),
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(request.ttl_ms),
        reason: Blob::new(request.reason.into_bytes()).ok_or(ViewError::Bound("a rule's reason"))?,
        rests_on: List::from([input.id]),
        by: Some(operator.kid),
        height: ctx.height,
    };
    if is_full(ctx, &row)? {
        return Ok(Code::RuleFull);
    }
    put(ctx, row)?;
    Ok(Code::EventApplied)
}

/// Lifts a requested rule at an operator's request.
pub(crate) fn apply_lift(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
) -> ItemResult {
    let (request, scope) = match validate_request(ctx, input, operator, None)? {
        Ok(valid) => valid,
        Err(code) => return Ok(code),
    };
    let action = u8::try_from(request.action).unwrap_or_default();
    let key = keys::requested_rule(input.subject, scope.as_str(), action);
    let Some(row) = ctx.state.get::<RuleRow>(&key)?.cloned() else { return Ok(Code::RuleUnknown) };
    lift(ctx, &row, &request.reason)?;
    Ok(Code::EventApplied)
}

type ValidatedRequest = Result<Result<(RuleRequest, Scope), Code>, ViewError>;

/// Checks a request for a rule with this action, or with `None` a request to lift a rule.
fn validate_request(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    action: Option<RuleAction>,
) -> ValidatedRequest {
    let conduct: Conduct = ctx.state.get_or_default(&keys::conduct(operator.id()))?;
    // Automatic rules cause the quarantine, so they must not disable the switch that suspends them.
    if conduct.quarantined != 0 && action != Some(RuleAction::Suspend) {
        return Ok(Err(Code::ProducerQuarantined));
    }
    let event = input.signed.event();
    let plain = event.content_type == RULE_REQUEST_TYPE && event.encryption.is_none();
    let request = if plain { rule_request(&event.payload, action.is_none()).ok() } else { None };
    let Some(request) = request.filter(|one| one.ttl_ms <= ctx.parameters.requested_ttl_max_ms) else {
        return Ok(Err(Code::RuleRequest));
    };
    let scope = if request.scope.is_empty() { operator.tenant.as_str() } else { request.scope.as_str() };
    let Some(scope) = Scope::new(scope) else { return Ok(Err(Code::RuleRequest)) };
    let tenant = tenant_of(scope.as_str());
    if tenant != operator.tenant.as_str() && !operator.reach.all_tenants {
        return Ok(Err(Code::RuleScope));
    }
    if !registry::has_tenant(&mut ctx.state, tenant)? {
        return Ok(Err(Code::RuleTenant));
    }
    let is_switch =
        action.map_or(request.action, |action| u8::from(action).into()) == RuleAction::Suspend as i32;
    let fits = if is_switch {
        *input.subject == Subject::automatic_rules()
    } else {
        input.subject.kind().takes_rules()
    };
    if !fits {
        return Ok(Err(Code::RuleSubject));
    }
    Ok(Ok((request, scope)))
}
