//! Applies operators' requests to make, approve and lift rules. See `docs/reference/effects.md`, section 7.

use cybermesh_model::history::{self, ChangeKind, ChangedRule, Person};
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{Held, Origin, PendingRule, RuleAction, RuleRow};
use cybermesh_model::subject::{Kind, Subject};
use cybermesh_model::view::ViewError;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::control::v1::RuleEnding;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_proto::scope::{Scope, is_tenant, tenant_of};
use cybermesh_proto::wire::{Blob, List};

use crate::context::{BlockContext, EventContext, ItemResult};
use crate::{command, pending, policy_change, registry, room, rule, subject};

/// What an event `Rule.*` asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Make(RuleAction),
    Approve,
    Lift,
}

/// A request whose form is valid.
struct Valid {
    payload: RuleRequest,
    /// The rule to make. For a lift or an approval, only its subject, scope, action, reason and operator count.
    row: RuleRow,
}

/// Applies a request.
pub(crate) fn apply(ctx: &mut BlockContext<'_>, input: &EventContext<'_>, kind: Request) -> ItemResult {
    let is_quarantined = ctx.conduct(input.producer)?.quarantined;
    // Automatic rules cause the quarantine, so they must not disable the means against them.
    if is_quarantined && !matches!(kind, Request::Make(RuleAction::Suspend) | Request::Lift) {
        return Ok(Code::ProducerQuarantined);
    }
    let Valid { payload, row } = match validate(ctx, input, kind)? {
        Ok(valid) => valid,
        Err(code) => return Ok(code),
    };

    command::in_order(ctx, input, &sha256(&[&row.key()]), |ctx| match kind {
        Request::Make(_) if row.action.blocks() && ctx.in_force(ALL_TENANTS)?.protects(&row.subject) => {
            Ok(Code::RuleProtected)
        }
        Request::Make(_) => make(ctx, row, false),
        Request::Approve => approve(ctx, input, &row, &payload),
        // Stolen keys must not free each other.
        Request::Lift if is_quarantined && (row.subject.producer().is_some() || !row.action.blocks()) => {
            Ok(Code::ProducerQuarantined)
        }
        Request::Lift => match ctx.state.get::<RuleRow>(&row.key())?.cloned() {
            // The end of an `allow` activates every block beneath it.
            Some(allow) if row.action == RuleAction::Allow && needs_approval(ctx, &allow) => {
                propose(ctx, RuleRow { reason: row.reason, by: row.by, ..allow }, Held::Lift)
            }
            _ => lift(ctx, &row, is_quarantined),
        },
    })
}

fn needs_approval(ctx: &BlockContext<'_>, row: &RuleRow) -> bool {
    let is_far_reaching = row.scope.as_str() == ALL_TENANTS || is_wider(&row.subject, 16, 48);
    ctx.parameters.approvals > 1 && is_far_reaching && row.action != RuleAction::Suspend
}

fn propose(ctx: &mut BlockContext<'_>, row: RuleRow, held: Held) -> ItemResult {
    Ok(if pending::put(ctx, row, held)? { Code::EventApplied } else { Code::RuleFull })
}

/// Stores an operator's rule, or proposes it if it needs an approval that it lacks.
fn make(ctx: &mut BlockContext<'_>, row: RuleRow, is_approved: bool) -> ItemResult {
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

/// Approves the pending rule that the request names.
fn approve(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    target: &RuleRow,
    request: &RuleRequest,
) -> ItemResult {
    let all = pending::all(ctx, input.subject, target.scope.as_str(), target.action)?;
    // A block ends a limited number of pending rules, so the state can contain one whose day is over.
    let id = request.pending.as_slice();
    let named = all.into_iter().find(|found| found.id().as_bytes() == id && found.expires_ms > ctx.now_ms);
    let Some(found) = named else { return Ok(Code::RulePendingUnknown) };
    // The review may not have reached the rule yet.
    if policy_change::obsolete(ctx, &found.clone().into())?.is_some() {
        return Ok(Code::RulePendingUnknown);
    }
    let mut proposer = None;
    if let Some(kid) = found.rule.by {
        match registry::live(ctx, &kid)? {
            None => return Ok(Code::RulePendingUnknown),
            Some(key) if key.subject == input.producer.owner => return Ok(Code::RuleOwnRequest),
            Some(key) => proposer = Some(Person { owner: key.subject.clone(), event: input.id }),
        }
    }
    let approval = ctx.changed_rules.len();
    let change = ChangedRule::new(ChangeKind::Approved, &found.rule, Some(found.held));
    ctx.changed_rules.push(change.because(Some(&request.reason)));
    let code = carry_out(ctx, input, &found)?;
    if code != Code::EventApplied {
        ctx.changed_rules.truncate(approval);
    } else if let Some(proposer) = proposer {
        history::attribute(&mut ctx.changed_rules, approval.saturating_add(1), &proposer);
    }
    Ok(code)
}

/// Carries out an approved lift, or turns an approved pending rule into an operator's rule, whose lifetime begins now.
fn carry_out(ctx: &mut BlockContext<'_>, input: &EventContext<'_>, found: &PendingRule) -> ItemResult {
    if found.held == Held::Lift {
        return lift(ctx, &found.rule, false);
    }
    let proposer = found.rule.by;
    let lifetime_ms = found.rule.expires_ms.saturating_sub(found.rule.made_ms);
    let row = RuleRow {
        origin: Origin::Requested,
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(lifetime_ms.min(ctx.parameters.requested_ttl_max_ms)),
        rests_on: List::truncated(found.rule.rests_on.iter().copied().chain([input.id])),
        by: proposer.or(Some(input.producer.kid)),
        height: ctx.height,
        ..found.rule.clone()
    };
    let code = make(ctx, row, proposer.is_some())?;
    if code == Code::EventApplied {
        pending::delete(ctx, &found.rule)?;
    }
    Ok(code)
}

/// Lifts the rules and pending rules of every origin. A quarantined operator lifts only the automatic ones.
fn lift(ctx: &mut BlockContext<'_>, target: &RuleRow, is_quarantined: bool) -> ItemResult {
    let scope = target.scope.as_str();
    let mut all = pending::with_rules(ctx, &target.subject, scope, target.action)?;
    all.retain(|found| !is_quarantined || found.rule.origin == Origin::Policy);
    if all.is_empty() {
        return Ok(if is_quarantined { Code::ProducerQuarantined } else { Code::RuleUnknown });
    }
    for mut found in all {
        found.rule.reason = target.reason.clone();
        found.end(ctx, RuleEnding::Lifted)?;
    }

    if target.action.blocks() && is_tenant(scope) {
        let place = subject::place(ctx, scope, &target.subject)?;
        let now_ms = ctx.now_ms;
        subject::change(ctx, place, |row| {
            row.entries.clear();
            row.counters.clear();
            row.counts_from_ms = now_ms;
        });
    }
    Ok(Code::EventApplied)
}

/// Checks the form of a request.
fn validate(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    kind: Request,
) -> Result<Result<Valid, Code>, ViewError> {
    let operator = input.producer;
    let event = input.signed.event();
    let is_plain = event.content_type == RULE_REQUEST_TYPE && event.encryption.is_none();
    let request = match rule_request(&event.payload, !matches!(kind, Request::Make(_))) {
        Ok(request) if is_plain && request.pending.is_empty() != (kind == Request::Approve) => request,
        _ => return Ok(Err(Code::RuleRequest)),
    };
    let action = match kind {
        Request::Make(action) => Some(action),
        _ => u8::try_from(request.action).ok().and_then(|action| RuleAction::try_from(action).ok()),
    };
    let scope = Scope::new(if request.scope.is_empty() { operator.tenant.as_str() } else { &request.scope });
    let (Some(action), Some(scope), true) =
        (action, scope, request.ttl_ms <= ctx.parameters.requested_ttl_max_ms)
    else {
        return Ok(Err(Code::RuleRequest));
    };
    let tenant = tenant_of(scope.as_str());
    if tenant != operator.tenant.as_str() && operator.reach != Reach::AllTenants {
        return Ok(Err(Code::RuleScope));
    }
    if !registry::has_tenant(&mut ctx.state, tenant)? {
        return Ok(Err(Code::RuleTenant));
    }
    let fits = match (action, input.subject.kind()) {
        (RuleAction::Suspend, _) => *input.subject == Subject::automatic_rules(),
        // Only a policy quarantines a key.
        (RuleAction::Quarantine, Kind::Producer) => !matches!(kind, Request::Make(_)),
        (_, subject) => subject.takes_rules(),
    };
    let row = RuleRow {
        subject: input.subject.clone(),
        origin: Origin::Requested,
        action,
        scope,
        priority: u16::try_from(request.priority).unwrap_or(u16::MAX),
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(request.ttl_ms),
        reason: Blob::new(request.reason.clone().into_bytes()).ok_or(ViewError::Bound("a rule's reason"))?,
        rests_on: List::from([input.id]),
        by: Some(operator.kid),
        height: ctx.height,
        cause: None,
    };
    Ok(if fits { Ok(Valid { payload: request, row }) } else { Err(Code::RuleSubject) })
}
