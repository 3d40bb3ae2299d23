//! Creates and lifts rules.
//!
//! Every change updates the rule's row and expiry, and produces an outbound record and an audit entry. See
//! `docs/reference/effects.md`, section 7.

use std::collections::BTreeSet;

use cybermesh_model::history::{self, ChangeKind};
use cybermesh_model::rows::{
    Conduct, Due, Key, KeyRow, Origin, ProducerId, RuleAction, RuleCounts, RuleRow, SCOPES_MAX, ScopeRow,
    Space, keys,
};
use cybermesh_model::score::ScoreRow;
use cybermesh_model::view::ViewError;
use cybermesh_proto::Count;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::audit::{AuditEntry, RuleChange, RulesLeftOut};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::{Blob, List, Text};

use crate::context::BlockContext;
use crate::{agent, outbound};

/// The reason for lifting the rule of a score that a policy has turned off.
pub(crate) const SCORE_IS_OFF: &str = "a policy turned the score off";

/// The kind of an audited change.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    Made = 1,
    Lifted = 2,
    Proposed = 3,
    ProposalEnded = 4,
}

/// Returns whether a rule is new, and its tenant has reached the limit for rules of its origin or for paths. A kill
/// switch that binds an agent is never refused, and the number of agents bounds such switches. An approved
/// rule takes the room of its proposal.
pub(crate) fn is_full(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
    is_approved: bool,
) -> Result<bool, ViewError> {
    let scope = row.scope.as_str();
    let counts: RuleCounts = ctx.state.get_or_default(&counts_key(row))?;
    let has_no_room = counts.scopes >= SCOPES_MAX
        && scope != tenant_of(scope)
        && ctx.state.get::<ScopeRow>(&keys::scope(scope))?.is_none();
    if row.action == RuleAction::Suspend {
        return Ok(has_no_room && !agent::any_within(&mut ctx.state, scope)?);
    }
    let needs_room = !is_approved && ctx.state.get::<RuleRow>(&row.key())?.is_none();
    Ok(has_no_room || needs_room && count_of(ctx, row)? >= ctx.parameters.rules_max)
}

/// Returns the number of the tenant's rules and proposals that share a limit with this rule.
pub(crate) fn count_of(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<u64, ViewError> {
    let mut counts: RuleCounts = ctx.state.get_or_default(&counts_key(row))?;
    Ok(*counts.of(row.origin))
}

/// Makes a block look at a rule or proposal at this time.
pub(crate) fn put_due(ctx: &mut BlockContext<'_>, at_ms: u64, key: &[u8]) -> Result<(), ViewError> {
    let rule = Blob::new(key.to_vec()).ok_or(ViewError::Bound("a rule's key"))?;
    ctx.state.put(keys::due(at_ms, key), Due { at_ms, rule })
}

/// Stores a rule, replacing any rule under the same key.
pub(crate) fn put(ctx: &mut BlockContext<'_>, row: RuleRow) -> Result<(), ViewError> {
    let key = row.key();
    let kind = if let Some(due_ms) = ctx.state.get::<RuleRow>(&key)?.map(RuleRow::due_ms) {
        ctx.state.delete::<Due>(keys::due(due_ms, &key))?;
        ChangeKind::Renewed
    } else {
        count(ctx, &row, 1)?;
        ChangeKind::Made
    };
    history::note_rule(&mut ctx.changed_rules, kind, &row, None);
    put_due(ctx, row.due_ms(), &key)?;
    ctx.state.put(key, row.clone())?;
    record_change(ctx, &row, None);
    update_quarantine(ctx, &row)
}

/// Ends a rule before its time.
pub(crate) fn lift(ctx: &mut BlockContext<'_>, row: &RuleRow, why: &str) -> Result<(), ViewError> {
    history::note_rule(&mut ctx.changed_rules, ChangeKind::Lifted, row, Some(why));
    end(ctx, row, why)
}

/// Ends a rule whose time is over.
pub(crate) fn expire(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<(), ViewError> {
    history::note_rule(&mut ctx.changed_rules, ChangeKind::Expired, row, None);
    end(ctx, row, "its time is over")
}

/// Deletes a rule, and releases the score that holds it.
fn end(ctx: &mut BlockContext<'_>, row: &RuleRow, why: &str) -> Result<(), ViewError> {
    let key = row.key();
    ctx.state.delete::<Due>(keys::due(row.due_ms(), &key))?;
    ctx.state.delete::<RuleRow>(key)?;
    count(ctx, row, -1)?;
    record_change(ctx, row, Some(why));
    if let Some((scope, score)) = holder(ctx, row)? {
        ctx.state.put(keys::score(scope.as_str(), &row.subject), ScoreRow { rule: None, ..score })?;
    }
    update_quarantine(ctx, row)
}

/// Returns the score that holds a rule, with its scope.
pub(crate) fn holder(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
) -> Result<Option<(Text<64>, ScoreRow)>, ViewError> {
    if row.origin != Origin::Score {
        return Ok(None);
    }
    for scope in [row.scope.as_str(), ALL_TENANTS] {
        if let Some(score) = ctx.state.get::<ScoreRow>(&keys::score(scope, &row.subject))?
            && score.rule.as_ref().map(Text::as_str) == Some(row.scope.as_str())
        {
            return Ok(Text::new(scope).zip(Some(score.clone())));
        }
    }
    Ok(None)
}

fn counts_key(row: &RuleRow) -> Key {
    keys::subtree(Space::RuleCounts, tenant_of(row.scope.as_str()))
}

fn add(count: u64, change: i64) -> Result<u64, ViewError> {
    count.checked_add_signed(change).ok_or(ViewError::Bound("a count of rules"))
}

/// Counts a new or ended rule or proposal in its tenant.
pub(crate) fn count_in_tenant(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
    change: i64,
) -> Result<(), ViewError> {
    let mut counts: RuleCounts = *ctx.state.get_required(&counts_key(row))?;
    let count = counts.of(row.origin);
    *count = add(*count, change)?;
    ctx.state.put(counts_key(row), counts)
}

/// Counts a new or lifted rule in its tenant, and in the list of the tenant's paths.
fn count(ctx: &mut BlockContext<'_>, row: &RuleRow, change: i64) -> Result<(), ViewError> {
    if row.action != RuleAction::Suspend {
        count_in_tenant(ctx, row, change)?;
    }
    let scope = row.scope.as_str();
    let mut counts: RuleCounts = *ctx.state.get_required(&counts_key(row))?;
    if scope != tenant_of(scope) {
        let key = keys::scope(scope);
        let before = ctx.state.get::<ScopeRow>(&key)?.map_or(0, |listed| listed.rules);
        let rules = add(before, change)?;
        if before == 0 || rules == 0 {
            counts.scopes = add(counts.scopes, change)?;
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

/// Updates a producer's quarantine flag after an automatic rule about it has begun or ended. Only the rules that bind
/// the producer's own tenant count.
fn update_quarantine(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<(), ViewError> {
    let (Some(kid), Origin::Score) = (row.subject.producer(), row.origin) else {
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
    audit(ctx, row, if lifted.is_some() { Change::Lifted } else { Change::Made });
    outbound::emit_rule(ctx, row, lifted);
}

/// Writes the audit entry for a change of a rule or proposal.
pub(crate) fn audit(ctx: &mut BlockContext<'_>, row: &RuleRow, change: Change) {
    ctx.audit.push(AuditEntry::Rule(RuleChange {
        kind: row.subject.kind.clone(),
        value: row.subject.value.clone(),
        action: row.action.into(),
        scope: row.scope.clone(),
        origin: row.origin.into(),
        change: change as u8,
    }));
}
