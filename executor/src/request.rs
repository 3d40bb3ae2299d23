//! Applies operators' requests to make, approve and lift rules. See `docs/reference/effects.md`, section 7.

use std::sync::Arc;

use cybermesh_model::history::{self, ChangeKind, Person};
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{Conduct, Held, Origin, Proposal, RuleAction, RuleRow, keys};
use cybermesh_model::score::ScoreRow;
use cybermesh_model::subject::{Kind, Subject};
use cybermesh_model::view::ViewError;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::message::{RULE_REQUEST_TYPE, rule_request};
use cybermesh_proto::scope::{Scope, tenant_of};
use cybermesh_proto::wire::{Blob, List};

use crate::context::{BlockContext, EventContext, ItemResult, Producer};
use crate::{proposal, registry, rule};

/// What an event `Rule.*` asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Make(RuleAction),
    Approve,
    Lift,
}

/// Applies a request.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    kind: Request,
) -> ItemResult {
    let is_quarantined = ctx.state.get_or_default::<Conduct>(&keys::conduct(operator.id()))?.quarantined != 0;
    // Automatic rules cause the quarantine, so they must not disable the means against them.
    if is_quarantined && !matches!(kind, Request::Make(RuleAction::Suspend) | Request::Lift) {
        return Ok(Code::ProducerQuarantined);
    }
    let (request, scope, action) = match validate(ctx, input, operator, kind)? {
        Ok(valid) => valid,
        Err(code) => return Ok(code),
    };
    let subject = input.subject;
    let reason = Blob::new(request.reason.clone().into_bytes()).ok_or(ViewError::Bound("a rule's reason"))?;
    match kind {
        Request::Make(_) if action.blocks() && ctx.chain.protected.covers(subject) => Ok(Code::RuleProtected),
        Request::Make(_) => {
            let row = RuleRow {
                subject: subject.clone(),
                origin: Origin::Requested,
                action,
                scope,
                priority: u16::try_from(request.priority).unwrap_or(u16::MAX),
                made_ms: ctx.now_ms,
                expires_ms: ctx.now_ms.saturating_add(request.ttl_ms),
                reason,
                rests_on: List::from([input.id]),
                by: Some(operator.kid),
                height: ctx.height,
                cause: None,
            };
            make(ctx, row, false)
        }
        Request::Approve => approve(ctx, input, operator, &scope, action, &request),
        // Stolen keys must not free each other.
        Request::Lift if is_quarantined && (subject.producer().is_some() || !action.blocks()) => {
            Ok(Code::ProducerQuarantined)
        }
        Request::Lift => {
            let key = keys::requested_rule(subject, scope.as_str(), action.into());
            // The end of an `allow` activates every block beneath it.
            if action == RuleAction::Allow
                && let Some(allow) = ctx.state.get::<RuleRow>(&key)?.cloned()
                && needs_approval(ctx, &allow)
            {
                return propose(ctx, RuleRow { reason, by: Some(operator.kid), ..allow }, Held::Lift);
            }
            lift(ctx, subject, &scope, action, &request.reason, is_quarantined)
        }
    }
}

fn needs_approval(ctx: &BlockContext<'_>, row: &RuleRow) -> bool {
    let is_far_reaching = row.scope.as_str() == ALL_TENANTS || is_wider(&row.subject, 16, 48);
    ctx.parameters.approvals > 1 && is_far_reaching && row.action != RuleAction::Suspend
}

fn propose(ctx: &mut BlockContext<'_>, row: RuleRow, held: Held) -> ItemResult {
    Ok(if proposal::put(ctx, row, held)? { Code::EventApplied } else { Code::RuleFull })
}

/// Stores an operator's rule, or proposes it if it needs an approval that it lacks.
fn make(ctx: &mut BlockContext<'_>, row: RuleRow, is_approved: bool) -> ItemResult {
    if needs_approval(ctx, &row) && !is_approved {
        return propose(ctx, row, Held::Approval);
    }
    if rule::is_full(ctx, &row, is_approved)? {
        return Ok(Code::RuleFull);
    }
    rule::put(ctx, row)?;
    Ok(Code::EventApplied)
}

/// Approves the proposal that the request names.
fn approve(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    scope: &Scope,
    action: RuleAction,
    request: &RuleRequest,
) -> ItemResult {
    let proposals = proposal::all(ctx, input.subject, scope.as_str(), action.into())?;
    // A block ends a limited number of proposals, so the state can contain one whose day is over.
    let id = request.proposal.as_slice();
    let named =
        proposals.into_iter().find(|found| found.id().as_bytes() == id && found.expires_ms > ctx.now_ms);
    let Some(found) = named else { return Ok(Code::RuleProposalUnknown) };
    let mut proposer = None;
    if let Some(kid) = found.rule.by {
        match registry::live(ctx, &kid)? {
            None => return Ok(Code::RuleProposalUnknown),
            Some(key) if key.subject == operator.owner => return Ok(Code::RuleOwnProposal),
            Some(key) => proposer = Some(Person { owner: key.subject.clone(), event: input.id }),
        }
    }
    let approval = ctx.changed_rules.len();
    history::note_proposal(&mut ctx.changed_rules, ChangeKind::Approved, &found, Some(&request.reason));
    let code = carry_out(ctx, input, operator, &found)?;
    if code != Code::EventApplied {
        ctx.changed_rules.truncate(approval);
    } else if let Some(proposer) = proposer {
        history::attribute(&mut ctx.changed_rules, approval.saturating_add(1), &proposer, None);
    }
    Ok(code)
}

/// Carries out an approved lift, or turns an approved proposal into an operator's rule, whose lifetime begins now.
fn carry_out(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    found: &Proposal,
) -> ItemResult {
    if found.held == Held::Lift {
        let why = String::from_utf8_lossy(found.rule.reason.as_slice());
        return lift(ctx, input.subject, &found.rule.scope, found.rule.action, &why, false);
    }
    let proposer = found.rule.by;
    let lifetime_ms = found.rule.expires_ms.saturating_sub(found.rule.made_ms);
    let row = RuleRow {
        origin: Origin::Requested,
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(lifetime_ms.min(ctx.parameters.requested_ttl_max_ms)),
        rests_on: List::truncated([input.id].into_iter().chain(found.rule.rests_on.iter().copied())),
        by: proposer.or(Some(operator.kid)),
        height: ctx.height,
        ..found.rule.clone()
    };
    let code = make(ctx, row, proposer.is_some())?;
    if code == Code::EventApplied {
        proposal::end(ctx, found)?;
    }
    Ok(code)
}

/// Lifts the rules and proposals of every origin. A quarantined operator lifts only the automatic ones.
fn lift(
    ctx: &mut BlockContext<'_>,
    subject: &Subject,
    scope: &Scope,
    action: RuleAction,
    why: &str,
    is_quarantined: bool,
) -> ItemResult {
    let scope = scope.as_str();
    let may_lift =
        |row: &RuleRow| row.action == action && !(is_quarantined && row.origin == Origin::Requested);
    let mut lifted = Vec::new();
    for origin in Origin::ALL {
        let key = keys::rule(subject, scope, origin, action.into());
        if let Some(row) = ctx.state.get::<RuleRow>(&key)?.filter(|row| may_lift(row)).cloned() {
            rule::lift(ctx, &row, why)?;
            lifted.push(origin);
        }
    }
    for found in proposal::all(ctx, subject, scope, action.into())? {
        if may_lift(&found.rule) {
            // A proposed lift has reached its goal.
            if found.held != Held::Lift {
                history::note_proposal(&mut ctx.changed_rules, ChangeKind::Withdrawn, &found, Some(why));
            }
            proposal::end(ctx, &found)?;
            lifted.push(found.rule.origin);
        }
    }
    if lifted.is_empty() {
        return Ok(if is_quarantined { Code::ProducerQuarantined } else { Code::RuleUnknown });
    }
    if action.blocks() && scope == tenant_of(scope) {
        if scope != ALL_TENANTS {
            forget(ctx, scope, scope, subject)?;
        }
        if ctx.parameters.shared_findings == 1 || scope == ALL_TENANTS && lifted.contains(&Origin::Score) {
            forget(ctx, ALL_TENANTS, scope, subject)?;
        }
    }
    Ok(Code::EventApplied)
}

/// Makes a subject's row in `scope` forget the events of `tenant`. The tenant's own row then ignores earlier events.
fn forget(ctx: &mut BlockContext<'_>, scope: &str, tenant: &str, subject: &Subject) -> Result<(), ViewError> {
    let place = ctx.state.place::<ScoreRow>(&keys::score(scope, subject))?;
    let mut row = ctx.state.subjects.take(place).unwrap_or_default();
    row.forget(tenant, ctx.now_ms);
    // One tenant's lift must not silence the other tenants in the joint score.
    if scope == tenant {
        (row.counts_from_ms, row.residue, row.counters) = (ctx.now_ms, 0, Arc::default());
    }
    ctx.state.subjects.touch(place, row);
    Ok(())
}

/// Checks a request. Returns it with the scope and the action of its rule.
fn validate(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    operator: &Producer,
    kind: Request,
) -> Result<Result<(RuleRequest, Scope, RuleAction), Code>, ViewError> {
    let event = input.signed.event();
    let is_plain = event.content_type == RULE_REQUEST_TYPE && event.encryption.is_none();
    let request = match rule_request(&event.payload, !matches!(kind, Request::Make(_))) {
        Ok(request) if is_plain && request.proposal.is_empty() != (kind == Request::Approve) => request,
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
    if tenant != operator.tenant.as_str() && !operator.reach.all_tenants {
        return Ok(Err(Code::RuleScope));
    }
    if !registry::has_tenant(&mut ctx.state, tenant)? {
        return Ok(Err(Code::RuleTenant));
    }
    let fits = match (action, input.subject.kind()) {
        (RuleAction::Suspend, _) => *input.subject == Subject::automatic_rules(),
        // Only a score quarantines a key.
        (RuleAction::Quarantine, Kind::Producer) => kind == Request::Lift,
        (_, subject) => subject.takes_rules(),
    };
    Ok(if fits { Ok((request, scope, action)) } else { Err(Code::RuleSubject) })
}
