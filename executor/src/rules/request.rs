//! Applies operators' requests to make, approve and lift rules, and to change lists. See
//! `docs/spec/effects.md`, section 7.

use std::collections::BTreeSet;

use cybermesh_model::history::{self, ChangeAuthor, ChangeKind, ChangedRule};
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{Held, ListName, Origin, PendingRule, RuleAction, RuleRow, keys};
use cybermesh_model::subject::{Kind, Subject};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::control::v1::RuleEnding;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_proto::scope::{Scope, is_tenant, tenant_of};
use cybermesh_proto::wire::{Blob, List};

use super::pending::Standing;
use super::{command, hosts, offer, pending, policy_change, room, rule, subject};
use crate::context::{BlockContext, Checked, EventContext, ItemResult, ensure};
use crate::registry;

/// What an event `Rule.*` asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Make(RuleAction),
    /// Sets or removes an entry of a list.
    List(RuleAction),
    Approve,
    Lift,
}

/// A rule for a prefix shorter than /16, or /48 in IPv6, is far-reaching.
const IPV4_LENGTH_MIN: u8 = 16;
const IPV6_LENGTH_MIN: u8 = 48;

/// Whether a second operator has approved a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SecondOperator {
    Approved,
    Missing,
}

/// The rules that a lift may end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Liftable {
    All,
    /// An operator whose key is in quarantine lifts only automatic rules.
    AutomaticOnly,
}

/// Applies a request.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    kind: Request,
) -> Checked<Code> {
    // A key in quarantine may still lift rules and set the kill switch. Automatic rules cause the
    // quarantine, so they must not disable the means against them.
    let is_quarantined = ctx.conduct(input.producer)?.quarantined;
    let is_remedy = matches!(kind, Request::Make(RuleAction::Suspend) | Request::Lift);
    ensure(!is_quarantined || is_remedy, Code::ProducerQuarantined)?;

    let payload = read(input, kind).ok_or(Code::RuleRequest)?;
    let row = validate(ctx, input, kind, &payload)?;

    // All requests about one subject, scope, action and list have one target, and keep their order.
    let target = sha256(&[&row.key()]);
    let code = command::in_order(ctx, input, &target, |ctx| match kind {
        // A lifetime of 0 asks to remove the entry.
        Request::List(_) if payload.ttl_ms == 0 => remove_entry(ctx, &row, SecondOperator::Missing),
        Request::Make(_) | Request::List(_) if is_forbidden(ctx, &row)? => Ok(Code::RuleProtected),
        Request::Make(_) => make(ctx, row, SecondOperator::Missing),
        Request::List(_) => set_entry(ctx, row),
        Request::Approve => approve(ctx, input, &row, &payload),
        Request::Lift => {
            let liftable = if is_quarantined {
                Liftable::AutomaticOnly
            } else {
                Liftable::All
            };
            request_lift(ctx, row, liftable)
        }
    })?;
    Ok(code)
}

/// Returns whether the rule blocks a subject that the policies of its tenant protect from it.
fn is_forbidden(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<bool> {
    Ok(ctx
        .active_policies(tenant_of(row.scope.as_str()))?
        .forbids(row))
}

/// Returns whether a rule needs a second operator ("four eyes"). A kill switch never does.
fn needs_approval(ctx: &BlockContext<'_>, row: &RuleRow) -> bool {
    let is_far_reaching = row.scope.as_str() == ALL_TENANTS
        || is_wider(&row.subject, IPV4_LENGTH_MIN, IPV6_LENGTH_MIN);
    ctx.parameters.approvals > 1 && is_far_reaching && row.action != RuleAction::Suspend
}

fn propose(ctx: &mut BlockContext<'_>, row: RuleRow, held: Held) -> ItemResult {
    Ok(if pending::put(ctx, row, held)? {
        Code::EventApplied
    } else {
        Code::RuleFull
    })
}

/// Stores an operator's rule, or proposes it if it needs an approval that it lacks.
fn make(ctx: &mut BlockContext<'_>, row: RuleRow, second: SecondOperator) -> ItemResult {
    let is_approved = second == SecondOperator::Approved;
    if needs_approval(ctx, &row) && !is_approved {
        return propose(ctx, row, Held::Approval);
    }

    // An approved rule takes the room that it had while it was pending.
    let before = ctx.state.get::<RuleRow>(&row.key())?.cloned();
    let has_room = is_approved || room::fits(ctx, &row, before.as_ref(), None)?;
    if !has_room || !room::path_fits(ctx, &row)? {
        return Ok(Code::RuleFull);
    }
    rule::put(ctx, &row)?;
    Ok(Code::EventApplied)
}

/// Adds an entry to its list, or renews it.
fn set_entry(ctx: &mut BlockContext<'_>, row: RuleRow) -> ItemResult {
    let Some(before) = ctx.state.get::<RuleRow>(&row.key())? else {
        return make(ctx, row, SecondOperator::Missing);
    };

    let renewed = RuleRow {
        // A renewal needs no approval, so it must not end an `allow` early.
        expires_ms: before.expires_ms.max(row.expires_ms),
        height: before.height,
        // The entry keeps its key. Otherwise a thief could renew the entries of others, and they
        // would all end when the stolen key is revoked.
        by: before.by,
        ..row
    };
    rule::put(ctx, &renewed)?;
    Ok(Code::EventApplied)
}

/// Removes an entry from its list, whether it is active or pending.
fn remove_entry(
    ctx: &mut BlockContext<'_>,
    target: &RuleRow,
    second: SecondOperator,
) -> ItemResult {
    let mut entries = Vec::new();
    if let Some(rule) = ctx.state.get::<RuleRow>(&target.key())?.cloned() {
        // The end of an `allow` activates every block beneath it, so it can need an approval too.
        if rule.action == RuleAction::Allow
            && needs_approval(ctx, &rule)
            && second == SecondOperator::Missing
        {
            return propose(
                ctx,
                RuleRow {
                    by: target.by,
                    ..rule
                },
                Held::Lift,
            );
        }
        entries.push(Standing { rule, held: None });
    }
    if let Some(pending) = ctx.state.get::<PendingRule>(&keys::pending(target))? {
        entries.push(Standing::from(pending.clone()));
    }
    if entries.is_empty() {
        return Ok(Code::RuleUnknown);
    }

    for entry in &entries {
        entry.end(ctx, RuleEnding::Unlisted)?;
    }
    Ok(Code::EventApplied)
}

/// Approves the pending rule that the request names.
fn approve(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    target: &RuleRow,
    request: &RuleRequest,
) -> ItemResult {
    // A block ends a limited number of pending rules, so the state can contain one whose day is
    // over.
    let candidates = pending::all(ctx, input.subject, target.scope.as_str(), target.action)?;
    let id = request.pending.as_slice();
    let named = candidates
        .into_iter()
        .find(|pending| pending.id().as_bytes() == id && pending.expires_ms > ctx.now_ms);
    let Some(pending) = named else {
        return Ok(Code::RulePendingUnknown);
    };

    // An obsolete rule cannot be approved, even if the review has not reached it yet.
    if policy_change::obsolete(ctx, &Standing::from(pending.clone()))?.is_some() {
        return Ok(Code::RulePendingUnknown);
    }

    // An operator's proposal counts only while its key is valid, and only another owner may
    // approve.
    let mut proposer = None;
    if let Some(kid) = pending.rule.by {
        let Some(key) = registry::live(ctx, &kid)? else {
            return Ok(Code::RulePendingUnknown);
        };
        if key.subject == input.producer.owner {
            return Ok(Code::RuleOwnRequest);
        }
        proposer = Some(ChangeAuthor {
            owner: key.subject,
            event: input.id,
        });
    }

    // A detector must not approve a rule that its own events have caused.
    if let Some(cause) = &pending.rule.cause {
        for kid in cause.keys.iter() {
            if registry::row(ctx, kid)?.subject == input.producer.owner {
                return Ok(Code::RuleOwnRequest);
            }
        }
    }

    // In the history of rules, the approval precedes its result. It is removed again if that fails.
    let approval_index = ctx.changed_rules.len();
    let approval = ChangedRule::new(ChangeKind::Approved, &pending.rule, Some(pending.held));
    ctx.changed_rules
        .push(approval.because(Some(&request.reason)));

    let code = carry_out(ctx, input, &pending)?;
    if code != Code::EventApplied {
        ctx.changed_rules.truncate(approval_index);
    } else if let Some(proposer) = proposer {
        // The approval is the approver's change, but its result is the proposer's.
        history::attribute(
            &mut ctx.changed_rules,
            approval_index.saturating_add(1),
            &proposer,
        );
    }
    Ok(code)
}

/// Carries out an approved lift, or turns an approved pending rule into an operator's rule, whose
/// lifetime begins now. An entry stays in its list.
fn carry_out(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    approved: &PendingRule,
) -> ItemResult {
    let is_entry = approved.rule.origin == Origin::List;
    if approved.held == Held::Lift {
        return if is_entry {
            remove_entry(ctx, &approved.rule, SecondOperator::Approved)
        } else {
            lift(ctx, &approved.rule, Liftable::All)
        };
    }

    let proposer = approved.rule.by;
    let lifetime_ms = approved
        .rule
        .expires_ms
        .saturating_sub(approved.rule.made_ms);
    let row = RuleRow {
        origin: if is_entry {
            Origin::List
        } else {
            Origin::Requested
        },
        is_shareable: approved.rule.is_shareable && !input.is_restricted(),
        made_ms: ctx.now_ms,
        expires_ms: ctx
            .now_ms
            .saturating_add(lifetime_ms.min(ctx.parameters.requested_ttl_max_ms)),
        rests_on: List::truncated(approved.rule.rests_on.iter().copied().chain([input.id])),
        by: proposer.or(Some(input.producer.kid)),
        height: ctx.height,
        ..approved.rule.clone()
    };

    // The approver of an automatic rule is only its first operator, so it may need a second one.
    let second = if proposer.is_some() {
        SecondOperator::Approved
    } else {
        SecondOperator::Missing
    };
    let code = make(ctx, row, second)?;
    if code == Code::EventApplied {
        pending::delete(ctx, &approved.rule)?;
    }
    Ok(code)
}

/// Lifts the rules of a target, or proposes the lift if it needs an approval.
fn request_lift(ctx: &mut BlockContext<'_>, target: RuleRow, liftable: Liftable) -> ItemResult {
    // A key in quarantine may lift only a block. It may not lift the quarantine of a key, because
    // stolen keys must not free each other.
    let is_about_key = target.subject.producer().is_some();
    if liftable == Liftable::AutomaticOnly && (is_about_key || !target.action.blocks()) {
        return Ok(Code::ProducerQuarantined);
    }

    // The end of an `allow` activates every block beneath it, so it can need an approval too.
    if let Some(rule) = ctx.state.get::<RuleRow>(&target.key())?.cloned()
        && target.action == RuleAction::Allow
        && needs_approval(ctx, &rule)
    {
        return propose(
            ctx,
            RuleRow {
                reason: target.reason,
                by: target.by,
                ..rule
            },
            Held::Lift,
        );
    }
    lift(ctx, &target, liftable)
}

/// Lifts the rules and pending rules of every origin but lists, and withdraws the offer of a deny.
/// The host rules below the scope end too.
fn lift(ctx: &mut BlockContext<'_>, target: &RuleRow, liftable: Liftable) -> ItemResult {
    let scope = target.scope.as_str();
    let mut rules = pending::with_rules(ctx, &target.subject, scope, target.action)?;
    if target.action.blocks() {
        rules.extend(hosts::rules_below(
            ctx,
            scope,
            &target.subject,
            &[target.action],
        )?);
    }
    if liftable == Liftable::AutomaticOnly {
        rules.retain(|standing| standing.rule.origin.is_automatic());
    }

    // An offer outlasts its rule, so a lift succeeds even if only the offer is left.
    let mut was_offered = false;
    if target.action == RuleAction::Deny {
        was_offered = offer::withdraw(ctx, scope, &target.subject)?;
    }
    if rules.is_empty() && !was_offered {
        return Ok(match liftable {
            Liftable::All => Code::RuleUnknown,
            Liftable::AutomaticOnly => Code::ProducerQuarantined,
        });
    }

    let mut lifted = BTreeSet::new();
    for mut standing in rules {
        lifted.insert(standing.rule.scope.clone());
        // The record of a lifted rule gives the operator's reason for the lift.
        standing.rule.reason = target.reason.clone();
        standing.end(ctx, RuleEnding::Lifted)?;
    }

    if target.action.blocks() {
        if is_tenant(scope) {
            subject::reset(ctx, scope, &target.subject)?;
        }
        hosts::reset(ctx, scope, &lifted, &target.subject)?;
    }
    Ok(Code::EventApplied)
}

/// Returns the payload, if it has the fields of its kind of request.
fn read(input: &EventContext<'_>, kind: Request) -> Option<RuleRequest> {
    let event = input.signed.event();
    let names_existing_rule = matches!(kind, Request::Approve | Request::Lift);
    let request = rule_request(&event.payload, names_existing_rule).ok()?;

    let is_plain = event.content_type == RULE_REQUEST_TYPE && event.encryption.is_none();
    let has_valid_list = match kind {
        // An entry for all tenants would pass over the `never_block` of each.
        Request::List(_) => !request.list.is_empty() && request.scope != ALL_TENANTS,
        _ => request.list.is_empty(),
    };
    // An approval names a pending rule, and no other request does.
    let has_valid_pending = match kind {
        Request::Approve => !request.pending.is_empty(),
        _ => request.pending.is_empty(),
    };

    if is_plain && has_valid_list && has_valid_pending {
        Some(request)
    } else {
        None
    }
}

/// Checks the form of a request, and returns the rule to make. For a lift or an approval, only the
/// rule's subject, scope, action, reason and operator count.
fn validate(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    kind: Request,
    request: &RuleRequest,
) -> Checked<RuleRow> {
    let operator = input.producer;
    let action = match kind {
        Request::Make(action) | Request::List(action) => Some(action),
        Request::Approve | Request::Lift => u8::try_from(request.action)
            .ok()
            .and_then(|action| RuleAction::try_from(action).ok()),
    };
    let action = action.ok_or(Code::RuleRequest)?;
    ensure(
        request.ttl_ms <= ctx.parameters.requested_ttl_max_ms,
        Code::RuleRequest,
    )?;

    let scope = Scope::new(if request.scope.is_empty() {
        operator.tenant.as_str()
    } else {
        &request.scope
    });
    let scope = scope.ok_or(Code::RuleRequest)?;
    let tenant = tenant_of(scope.as_str());
    ensure(
        operator.reach.covers(operator.tenant.as_str(), tenant),
        Code::RuleScope,
    )?;

    let mut row = RuleRow {
        subject: input.subject.clone(),
        origin: Origin::Requested,
        action,
        scope,
        priority: u16::try_from(request.priority).unwrap_or(u16::MAX),
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(request.ttl_ms),
        reason: Blob::new(request.reason.clone().into_bytes())
            .ok_or(ViewError::Bound("a rule's reason"))?,
        rests_on: List::from([input.id]),
        by: Some(operator.kid),
        height: ctx.height,
        cause: None,
        list: None,
        is_shareable: false,
    };

    if matches!(kind, Request::List(_)) {
        row.origin = Origin::List;
        row.priority = ctx.automatic_priority()?;
        row.list = Some(ListName::new(&request.list).ok_or(ViewError::Bound("a list's name"))?);
    } else {
        // Detectors report an IPv6 attacker as its /64, so a restricted event may lie in that row.
        let tenant = tenant_of(row.scope.as_str());
        let subject_slot = subject::locate(ctx, tenant, input.subject)?;
        let attacker_slot = subject::locate(ctx, tenant, &input.subject.of_attacker())?;
        row.is_shareable = subject::is_shareable(ctx, subject_slot, input)
            && subject::is_shareable(ctx, attacker_slot, input);
    }

    ensure(
        takes_subject(kind, action, input.subject),
        Code::RuleSubject,
    )?;
    Ok(row)
}

/// Returns whether a request of this kind and action may name the subject.
fn takes_subject(kind: Request, action: RuleAction, subject: &Subject) -> bool {
    if matches!(kind, Request::List(_)) {
        return matches!(subject.kind(), Kind::Ip | Kind::Cidr | Kind::Host);
    }
    match (action, subject.kind()) {
        // The kill switch has a subject of its own.
        (RuleAction::Suspend, _) => *subject == Subject::automatic_rules(),
        // Only a policy quarantines a key, but an operator may approve or lift that quarantine.
        (RuleAction::Quarantine, Kind::Producer) => !matches!(kind, Request::Make(_)),
        (_, subject_kind) => subject_kind.takes_rules(),
    }
}
