//! Creates, lifts and expires rules, and applies operators' rule requests.
//!
//! Every change updates the rule's row and expiry, and produces an outbound record and an audit entry. See
//! `docs/reference/effects.md`, section 7.

use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::audit::{AuditEntry, RuleChange};
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_proto::wire::{Blob, List, Text};
use cybermesh_proto::{Code, Height};

use crate::context::{BlockContext, EventContext, ItemResult, Producer};
use crate::outbound;
use crate::rows::{Conduct, Due, Key, KeyRow, Origin, RecentRoots, RuleAction, RuleRow, Space, keys};
use crate::view::ViewError;

/// The maximum number of rules that expire in one block, so that a mass expiry cannot delay the block.
const EXPIRIES_MAX: usize = 4096;

/// Stores a rule, replacing any rule under the same key.
pub(crate) fn put(ctx: &mut BlockContext<'_>, key: Key, row: RuleRow) -> Result<(), ViewError> {
    if let Some(before) = ctx.state.get::<RuleRow>(&key)?.cloned() {
        ctx.state.delete::<Due>(keys::due(before.expires_ms, &key))?;
        // The record key includes the scope. Without a lift record, consumers would keep the rule of the old
        // scope forever.
        if before.scope != row.scope {
            record_change(ctx, &before, Some("its scope changed"));
        }
    }
    let due =
        Due { at_ms: row.expires_ms, rule: Blob::new(key.clone()).ok_or(ViewError::Bound("a rule's key"))? };
    ctx.state.put(keys::due(row.expires_ms, &key), due)?;
    update_quarantine(ctx, &key, &row, true)?;
    record_change(ctx, &row, None);
    ctx.state.put(key, row)
}

/// Lifts a rule.
pub(crate) fn lift(ctx: &mut BlockContext<'_>, key: &Key, row: &RuleRow, why: &str) -> Result<(), ViewError> {
    ctx.state.delete::<Due>(keys::due(row.expires_ms, key))?;
    update_quarantine(ctx, key, row, false)?;
    record_change(ctx, row, Some(why));
    ctx.state.delete::<RuleRow>(key.clone())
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
        lift(ctx, &about, &row, "its time is over")?;
    }
    Ok(())
}

/// The earliest moment at which a rule ends, in ms.
pub(crate) fn next_due(ctx: &mut BlockContext<'_>) -> Result<Option<u64>, ViewError> {
    let (from, below) = (keys::due_from(ctx.settled_ms.saturating_add(1)), keys::below(Space::Due, None).1);
    let Some(key) = ctx.state.first::<Due>((&from, &below))? else { return Ok(None) };
    Ok(Some(ctx.state.get_required::<Due>(&key)?.at_ms))
}

/// Updates a producer's quarantine flag when an automatic rule about it begins or ends. Only the rules of the joint
/// score and of the producer's own tenant count. After a switch of `shared_findings`, both may exist.
fn update_quarantine(
    ctx: &mut BlockContext<'_>,
    key: &Key,
    row: &RuleRow,
    is_active: bool,
) -> Result<(), ViewError> {
    let (Some(kid), Origin::Automatic) = (row.subject.producer(), row.origin) else {
        return Ok(());
    };
    let mut counting = vec![keys::automatic_rule(&row.subject, ALL_TENANTS)];
    if let Some(registered) = ctx.state.get::<KeyRow>(&keys::by_kid(Space::Keys, &kid))? {
        counting.push(keys::automatic_rule(&row.subject, registered.tenant.as_str()));
    }
    if !counting.contains(key) {
        return Ok(());
    }
    let mut quarantined = is_active;
    for other in counting.iter().filter(|other| *other != key) {
        quarantined |= ctx.state.get::<RuleRow>(other)?.is_some();
    }
    let key = keys::by_kid(Space::Conduct, &kid);
    let conduct: Conduct = ctx.state.get_or_default(&key)?;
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
    let (request, scope) = match validate_request(ctx, input, operator, false)? {
        Ok(valid) => valid,
        Err(code) => return Ok(code),
    };
    if action != RuleAction::Allow && ctx.chain.protected.covers(input.subject) {
        return Ok(Code::RuleProtected);
    }
    let row = RuleRow {
        subject: input.subject.clone(),
        origin: Origin::Requested,
        action,
        scope: scope.clone(),
        priority: u16::try_from(request.priority).unwrap_or(u16::MAX),
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(request.ttl_ms),
        reason: Blob::new(request.reason.into_bytes()).ok_or(ViewError::Bound("a rule's reason"))?,
        rests_on: List::from([input.id]),
        by: Some(operator.kid),
    };
    put(ctx, keys::requested_rule(input.subject, scope.as_str(), action.into()), row)?;
    Ok(Code::EventApplied)
}

/// Lifts a requested rule at an operator's request.
pub(crate) fn apply_lift(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
) -> ItemResult {
    let (request, scope) = match validate_request(ctx, input, operator, true)? {
        Ok(valid) => valid,
        Err(code) => return Ok(code),
    };
    let action = u8::try_from(request.action).unwrap_or_default();
    let key = keys::requested_rule(input.subject, scope.as_str(), action);
    let Some(row) = ctx.state.get::<RuleRow>(&key)?.cloned() else { return Ok(Code::RuleUnknown) };
    lift(ctx, &key, &row, &request.reason)?;
    Ok(Code::EventApplied)
}

type ValidatedRequest = Result<Result<(RuleRequest, Text<64>), Code>, ViewError>;

fn validate_request(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    lift: bool,
) -> ValidatedRequest {
    let conduct: Conduct = ctx.state.get_or_default(&keys::by_kid(Space::Conduct, &operator.kid))?;
    if conduct.quarantined != 0 {
        return Ok(Err(Code::ProducerQuarantined));
    }
    let event = input.signed.event();
    let plain = event.content_type == RULE_REQUEST_TYPE && event.encryption.is_none();
    let request = if plain { rule_request(&event.payload, lift).ok() } else { None };
    let Some(request) = request.filter(|one| one.ttl_ms <= ctx.parameters.requested_ttl_max_ms) else {
        return Ok(Err(Code::RuleRequest));
    };
    let scope = if request.scope.is_empty() { operator.tenant.as_str() } else { request.scope.as_str() };
    let Some(scope) = Text::<64>::new(scope) else { return Ok(Err(Code::RuleRequest)) };
    if scope != operator.tenant && !operator.reach.all_tenants {
        return Ok(Err(Code::RuleScope));
    }
    if !input.subject.kind().takes_rules() {
        return Ok(Err(Code::RuleSubject));
    }
    Ok(Ok((request, scope)))
}
