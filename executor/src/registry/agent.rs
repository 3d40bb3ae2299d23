//! Issues and withdraws tickets, enrols and removes agents, and applies their acknowledgements and
//! the reports of sources.
//!
//! A refused event changes nothing and has no record. Admission therefore runs the same check,
//! [`refusal`], and keeps such events out of blocks. See `docs/spec/effects.md`, section "Agents".

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    Acknowledgement, AgentRow, Funnel, HOST_SOURCES_MAX, Key, KeyRow, PeerRow, SOURCES_MAX,
    STEPS_MAX, SourceCount, SourceProblem, SourceRow, Space, TicketRow, Watch, keys,
};
use cybermesh_model::view::{Result, View, ViewError};
use cybermesh_proto::audit::Reachability;
use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::event_type::{AGENT_ENFORCED, AGENT_ENROL, RULE_LIFT, SOURCE_REPORT};
use cybermesh_proto::genesis::{Reach, RegisteredKey, Role};
use cybermesh_proto::keys::{Algorithm, KeyList, SignatureCheck};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::message::{
    AGENT_EVENT_BYTES_MAX, AgentEvent, Enforcement, Enrolment, source_report,
};
use cybermesh_proto::scope::{Scope, binds, prefixes, source_path, tenant_of};
use cybermesh_proto::wire::{Fixed, List, Text, decode_canonical};
use cybermesh_proto::{ChainId, Code, Digest, Height, Kid};

use super::{host, reachability};
use crate::context::state::State;
use crate::context::{BlockContext, Checked, Stop, ensure};
use crate::registry;

/// A report has at most 1,400 bytes, because no quota limits it. The longest names, device, numbers
/// and detail need about 1,200.
const REPORT_BYTES_MAX: usize = 1400;

/// The block in which an event would be executed.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The chain.
    pub chain: ChainId,
    /// The height of the block.
    pub height: Height,
    /// The time of the block, in ms.
    pub now_ms: u64,
}

/// An event that may be applied, with the row that it changes.
enum Accepted {
    Enrol(Box<TicketRow>, Scope, Enrolment),
    Acknowledge(Box<AgentRow>, Enforcement),
    Report {
        key: Key,
        count_key: Key,
        source: Box<SourceRow>,
        is_retired: bool,
    },
}

/// The times of the last applied acknowledgement or report.
#[derive(Clone, Copy)]
struct LastHeard {
    /// The time that the event has signed.
    signed_ms: u64,
    /// The time of the block that applied it.
    at_ms: u64,
}

/// Returns the code with which a block on `view` would refuse an unnumbered event. The caller has
/// verified the event's signatures against the registry.
pub fn refusal(
    view: &dyn View,
    signatures: &dyn SignatureCheck,
    moment: Moment,
    signed: &SignedEvent,
) -> Result<Option<Code>> {
    match check(&mut State::new(view), signatures, moment, signed) {
        Ok(_) => Ok(None),
        Err(Stop::Refused(code)) => Ok(Some(code)),
        Err(Stop::Failed(error)) => Err(error),
    }
}

/// Applies the event of an authorized key.
pub(crate) fn apply(ctx: &mut BlockContext<'_>, signed: &SignedEvent) -> Checked<Code> {
    let moment = Moment {
        chain: ctx.chain.id,
        height: ctx.height,
        now_ms: ctx.now_ms,
    };
    match check(&mut ctx.state, ctx.signatures, moment, signed)? {
        Accepted::Enrol(ticket, path, enrolment) => enrol(ctx, *ticket, path, enrolment)?,
        Accepted::Acknowledge(agent, enforcement) => acknowledge(ctx, *agent, signed, enforcement)?,
        Accepted::Report {
            key,
            count_key,
            mut source,
            is_retired,
        } => {
            if ctx.state.get::<SourceRow>(&key)?.is_none() {
                ctx.state.update(&count_key, |count: &mut SourceCount| {
                    count.rows = count.rows.saturating_add(1);
                })?;
            }
            if is_retired {
                reachability::retire(ctx, &mut source.watch)?;
            } else {
                reachability::revive(ctx, &mut source.watch, None)?;
            }
            ctx.state.put(key, *source)?;
        }
    }
    Ok(Code::AgentApplied)
}

/// Checks an enrolment, an acknowledgement or a report, and changes no row.
fn check(
    state: &mut State<'_>,
    signatures: &dyn SignatureCheck,
    moment: Moment,
    signed: &SignedEvent,
) -> Checked<Accepted> {
    let is_report = signed.event().r#type == SOURCE_REPORT;
    let bytes_max = if is_report {
        REPORT_BYTES_MAX
    } else {
        AGENT_EVENT_BYTES_MAX
    };
    ensure(signed.event_bytes().len() <= bytes_max, Code::AgentRequest)?;
    if is_report {
        return check_report(state, moment, signed);
    }

    match AgentEvent::read(signed.event()) {
        Ok((path, AgentEvent::Enrol(enrolment))) => check_enrolment(
            state,
            signatures,
            moment,
            signed.producer(),
            path,
            enrolment,
        ),
        Ok((path, AgentEvent::Enforced(chain, enforcement))) => {
            // An agent can only have enforced an earlier height of this chain.
            ensure(
                chain == moment.chain && enforcement.height < moment.height,
                Code::AgentRequest,
            )?;
            check_acknowledgement(state, moment, signed, &path, enforcement)
        }
        Err(_) => Err(Code::AgentRequest.into()),
    }
}

/// Checks an enrolment that the key `ticket` has signed.
fn check_enrolment(
    state: &mut State<'_>,
    signatures: &dyn SignatureCheck,
    moment: Moment,
    ticket: Kid,
    path: Scope,
    enrolment: Enrolment,
) -> Checked<Accepted> {
    let key = keys::ticket(tenant_of(path.as_str()), &ticket);
    let ticket = state
        .get::<TicketRow>(&key)?
        .cloned()
        .ok_or(Code::TicketUnknown)?;
    // The scope is checked before the name, so a ticket learns nothing about agents outside it.
    let is_below_scope = path != ticket.scope && binds(ticket.scope.as_str(), path.as_str());
    ensure(is_below_scope, Code::TicketScope)?;

    let enrolled_kid = state
        .get::<AgentRow>(&keys::agent(path.as_str()))?
        .map(|agent| agent.peer.kid);
    let candidate = candidate(&path, "agent", AGENT_ENFORCED, enrolment.key_list.clone())?;
    ensure(
        enrolled_kid != Some(enrolment.key_list.kid()),
        Code::AgentRepeated,
    )?;
    ensure(!ticket.withdrawn, Code::TicketWithdrawn)?;
    ensure(ticket.expires_ms > moment.now_ms, Code::TicketExpired)?;
    ensure(ticket.used < ticket.count, Code::TicketUsedUp)?;
    ensure(!is_taken(state, path.as_str())?, Code::AgentNameTaken)?;

    ensure(
        !registry::any_in_use(state, &registry::parts_of(&enrolment.key_list))?,
        Code::AgentKey,
    )?;
    ensure(registry::is_valid(&candidate, signatures), Code::AgentKey)?;
    if let Some(key_list) = &enrolment.host_key_list {
        let parts = registry::parts_of(key_list);
        let of_agent = registry::parts_of(&enrolment.key_list);
        let is_used = registry::any_in_use(state, &parts)?
            || parts.iter().any(|part| of_agent.contains(part));
        let candidate = host::candidate(&ticket, &enrolment.key_list.kid(), key_list.clone())?;
        ensure(!ticket.groups.is_empty() && !is_used, Code::AgentKey)?;
        ensure(registry::is_valid(&candidate, signatures), Code::AgentKey)?;
    }
    // The agent signs too, so that the holder of a ticket cannot reserve a key that is not its own.
    ensure(
        enrolment
            .verify(moment.chain, ticket.kid, path.as_str(), signatures)
            .is_ok(),
        Code::AgentKey,
    )?;
    Ok(Accepted::Enrol(Box::new(ticket), path, enrolment))
}

/// Returns whether an agent has this path, or one above or below it. An agent reads the rules of
/// every prefix of its path, so the path of one agent must not be a prefix of another.
fn is_taken(state: &mut State<'_>, path: &str) -> Result<bool> {
    for prefix in prefixes(path) {
        if state.has::<AgentRow>(&keys::agent(prefix))? {
            return Ok(true);
        }
    }
    any_within(state, path)
}

/// Returns whether a scope other than `*` binds any agent.
pub(crate) fn any_within(state: &mut State<'_>, scope: &str) -> Result<bool> {
    let (from, below) = keys::agents_below(scope);
    Ok(state.has::<AgentRow>(&keys::agent(scope))?
        || state.first::<AgentRow>(&from, &below)?.is_some())
}

fn check_acknowledgement(
    state: &mut State<'_>,
    Moment { now_ms, .. }: Moment,
    signed: &SignedEvent,
    path: &Scope,
    enforcement: Enforcement,
) -> Checked<Accepted> {
    let parameters = state.parameters()?;
    let agent = state
        .get::<AgentRow>(&keys::agent(path.as_str()))?
        .ok_or(Code::AgentUnknown)?;
    ensure(agent.peer.kid == signed.producer(), Code::AgentUnknown)?;

    let last = agent.last.as_ref().map(|last| LastHeard {
        signed_ms: last.signed_ms,
        at_ms: last.at_ms,
    });
    check_time(&parameters, now_ms, signed.event().created_at_ms, last)?;
    Ok(Accepted::Acknowledge(Box::new(agent.clone()), enforcement))
}

/// Checks that an acknowledgement or a report is new, recent, and not too soon after the last one.
fn check_time(
    parameters: &Parameters,
    now_ms: u64,
    signed_ms: u64,
    last: Option<LastHeard>,
) -> Result<(), Code> {
    // These events have no sequence number, so only their time protects against a replay.
    if last.is_some_and(|last| signed_ms <= last.signed_ms) {
        return Err(Code::AgentRepeated);
    }

    // A validator that held back an acknowledgement could otherwise revive a dead agent.
    let in_time =
        now_ms.saturating_sub(parameters.max_age_ms)..=now_ms.saturating_add(parameters.ahead_ms);
    if !in_time.contains(&signed_ms) {
        return Err(Code::AgentClock);
    }

    if last.is_some_and(|last| now_ms < last.at_ms.saturating_add(parameters.agent_ack_min_ms)) {
        return Err(Code::AgentTooOften);
    }
    Ok(())
}

/// Checks the report of a source. The row belongs to the key's owner, so a renewed key continues
/// it.
fn check_report(state: &mut State<'_>, moment: Moment, signed: &SignedEvent) -> Checked<Accepted> {
    let event = signed.event();
    let kid = signed.producer();
    let signer = state.get_required::<KeyRow>(&keys::by_kid(Space::Keys, &kid))?;
    let report = source_report(event, moment.chain).map_err(|_| Code::AgentRequest)?;
    let sources_max = match signer.role {
        Role::Host => HOST_SOURCES_MAX.into(),
        _ => SOURCES_MAX,
    };

    // The key of a dead source is often gone with its host, so operators can retire any source.
    let owner = if report.owner.is_empty() {
        signer.subject.to_string()
    } else {
        let terms = signer.at(moment.height);
        let may_lift = terms.is_some_and(|terms| terms.allows(RULE_LIFT));
        ensure(may_lift && signer.role != Role::Host, Code::AgentRequest)?;
        report.owner.clone()
    };
    let path = source_path(&event.tenant, &owner, &event.entity_value).ok_or(Code::AgentRequest)?;

    let parameters = state.parameters()?;
    let key = keys::source(&event.tenant, &owner, &event.entity_value);
    let before = state.get::<SourceRow>(&key)?.cloned();
    let last = before.as_ref().map(|source| LastHeard {
        signed_ms: source.signed_ms,
        at_ms: source.at_ms,
    });
    let is_new_source = before.is_none();
    let watch = match &before {
        Some(source) => source.watch.clone(),
        None => Watch {
            path,
            reachability: Reachability::Absent,
            deadline_ms: 0,
            queued_ms: None,
        },
    };

    match check_time(&parameters, moment.now_ms, event.created_at_ms, last) {
        Ok(()) => {}
        // A source may retire at any time after its last report.
        Err(Code::AgentTooOften) if report.retired => {}
        Err(code) => return Err(code.into()),
    }
    if report.retired {
        ensure(
            watch.reachability != Reachability::Absent,
            Code::SourceUnknown,
        )?;
    }

    let count_key = keys::source_count(&event.tenant, &owner);
    if is_new_source {
        let count: SourceCount = state.get_or_default(&count_key)?;
        ensure(usize::from(count.rows) < sources_max, Code::SourceTooMany)?;
    }

    // A restart must not take away the proof that these settings work.
    let last_event_ms = match before {
        Some(before) if report.last_event_ms == 0 && report.settings == before.settings => {
            before.funnel.last_event_ms
        }
        _ => report.last_event_ms,
    };
    let problem = u8::try_from(report.problem).ok();
    let source = Box::new(SourceRow {
        watch,
        kid,
        signed_ms: event.created_at_ms,
        at_ms: moment.now_ms,
        funnel: Funnel {
            read: report.read,
            filtered: report.filtered,
            refused: report.refused,
            dropped: report.dropped,
            events: report.events,
            last_read_ms: report.last_read_ms,
            last_event_ms,
            last_refused_ms: report.last_refused_ms,
        },
        unread_age_ms: report.unread_age_ms,
        is_behind: report.unread_age_ms > parameters.max_age_ms,
        settings: report.settings,
        problem: problem.and_then(|number| SourceProblem::try_from(number).ok()),
        detail: Text::new(&report.detail).ok_or(Code::AgentRequest)?,
        is_passive: report.passive,
    });
    Ok(Accepted::Report {
        key,
        count_key,
        source,
        is_retired: report.retired,
    })
}

/// Describes the key of a ticket or an agent. The registry is public, so the entry names only the
/// tenant.
fn candidate(
    scope: &Scope,
    subject: &str,
    event_type: &str,
    key_list: KeyList,
) -> Result<RegisteredKey> {
    Ok(RegisteredKey {
        role: Role::Agent,
        tenant: registry_name(tenant_of(scope.as_str()))?,
        subject: registry_name(subject)?,
        key_list,
        types: List::from([registry_name(event_type)?]),
        demand: Demand::AllKeys,
        standing_bp: 0,
        reach: Reach::OwnTenant,
        groups: List::default(),
    })
}

fn registry_name<const BYTES: usize>(name: &str) -> Result<Text<BYTES>> {
    Text::new(name).ok_or(ViewError::Bound("a name in the registry"))
}

/// Registers an agent's key, adds the agent to the peers of its ticket, and makes it healthy.
fn enrol(
    ctx: &mut BlockContext<'_>,
    ticket: TicketRow,
    path: Scope,
    enrolment: Enrolment,
) -> Result<()> {
    let Enrolment {
        key_list,
        attributes,
        host_key_list,
        ..
    } = enrolment;
    let public_key = key_list
        .key(Algorithm::Ed25519)
        .and_then(|key| key.try_into().ok());
    let public_key = Fixed(public_key.ok_or(ViewError::Bound("an Ed25519 key"))?);
    let peer = PeerRow {
        path,
        kid: key_list.kid(),
        public_key,
        attributes,
    };
    registry::put(
        &mut ctx.state,
        ctx.height,
        candidate(&peer.path, "agent", AGENT_ENFORCED, key_list)?,
    )?;
    if let Some(key_list) = host_key_list {
        let key = host::candidate(&ticket, &peer.kid, key_list)?;
        host::register(ctx, peer.path.clone(), key)?;
    }
    ctx.state
        .put(keys::peer(&ticket.kid, peer.path.as_str()), peer.clone())?;

    // The agent begins as absent, so that `heard` records its change to healthy.
    let agent = AgentRow {
        peer,
        ticket: ticket.kid,
        enrolled_ms: ctx.now_ms,
        reachability: Reachability::Absent,
        deadline_ms: 0,
        queued_ms: None,
        last: None,
        steps: List::default(),
    };
    ctx.state.put(
        ticket.key(),
        TicketRow {
            used: ticket.used.saturating_add(1),
            ..ticket
        },
    )?;
    reachability::heard(ctx, agent)
}

/// Stores an agent's acknowledgement, and makes the agent healthy.
fn acknowledge(
    ctx: &mut BlockContext<'_>,
    mut agent: AgentRow,
    signed: &SignedEvent,
    enforcement: Enforcement,
) -> Result<()> {
    // The steps say since when the agent has enforced each height. They start afresh if it may have
    // left rules out until now: after a failure, a pause, the end of an exception or a change of
    // kinds.
    let is_unbroken = agent.last.is_some_and(
        |Acknowledgement {
             enforcement: before,
             ..
         }| {
            before.failed == 0
                && before.paused_until_ms == 0
                && before.exceptions <= enforcement.exceptions
                && before.kinds == enforcement.kinds
        },
    );

    let mut steps = if is_unbroken {
        agent.steps.into_vec()
    } else {
        Vec::new()
    };
    if steps
        .last()
        .is_none_or(|(height, _)| *height < enforcement.changed_height)
    {
        steps.push((enforcement.changed_height, ctx.now_ms));
    }
    let excess = steps.len().saturating_sub(STEPS_MAX);
    agent.steps = List::truncated(steps.into_iter().skip(excess));

    let signed_ms = signed.event().created_at_ms;
    agent.last = Some(Acknowledgement {
        id: signed.id(),
        signed_ms,
        at_ms: ctx.now_ms,
        enforcement,
    });
    reachability::heard(ctx, agent)
}

/// Registers the key of a new ticket. The tenant must exist, so that a misspelt scope enrols no
/// fleet.
pub(crate) fn issue_ticket(ctx: &mut BlockContext<'_>, ticket: &pb::IssueTicket) -> Checked {
    let scope = Scope::new(&ticket.scope).ok_or(Code::GovernanceKeyUnsound)?;
    let key_list =
        decode_canonical::<KeyList>(&ticket.key_list).map_err(|_| Code::GovernanceKeyUnsound)?;
    ensure(
        registry::has_tenant(&mut ctx.state, tenant_of(scope.as_str()))?,
        Code::RuleTenant,
    )?;

    let kid = key_list.kid();
    let groups = registry::texts(&ticket.groups).ok_or(Code::GovernanceKeyUnsound)?;
    registry::register(ctx, candidate(&scope, "ticket", AGENT_ENROL, key_list)?)?;
    let pb::IssueTicket {
        count,
        expires_at_ms: expires_ms,
        peers,
        ..
    } = *ticket;
    let row = TicketRow {
        kid,
        scope,
        count,
        used: 0,
        expires_ms,
        peers,
        withdrawn: false,
        groups,
    };
    ctx.state.put(row.key(), row)?;
    Ok(())
}

/// Withdraws a ticket. Its key stays in the registry, so that a host gets `ticket.withdrawn`.
/// Returns whether host keys now count as stolen.
pub(crate) fn withdraw_ticket(
    ctx: &mut BlockContext<'_>,
    request: &pb::WithdrawTicket,
) -> Checked<bool> {
    let kid = Kid(Digest::from_slice(&request.kid).unwrap_or(Digest::ZERO));
    let tenant = ctx
        .state
        .registered(&kid)?
        .ok_or(Code::GovernanceKeyUnknown)?
        .tenant
        .clone();
    let key = keys::ticket(tenant.as_str(), &kid);
    let ticket = ctx
        .state
        .get::<TicketRow>(&key)?
        .cloned()
        .ok_or(Code::GovernanceKeyUnknown)?;
    ctx.state.put(
        key,
        TicketRow {
            withdrawn: true,
            ..ticket
        },
    )?;

    let mut has_host_keys = false;
    if request.with_agents {
        // Whoever had the ticket may have had any of its host keys, so their rules must end.
        let peers = keys::whole(keys::peers(tenant.as_str(), &kid));
        for key in ctx.state.keys_in::<PeerRow>(peers, usize::MAX)? {
            let path = ctx.state.get_required::<PeerRow>(&key)?.path.clone();
            let agent = ctx
                .state
                .get_required::<AgentRow>(&keys::agent(path.as_str()))?
                .clone();
            has_host_keys |= host::end(ctx, &agent, true)?;
            remove(ctx, &agent)?;
        }
    }
    Ok(has_host_keys)
}

/// Removes an agent. The request names the key, so that a delayed transaction cannot remove a
/// successor.
pub(crate) fn remove_agent(ctx: &mut BlockContext<'_>, request: &pb::RemoveAgent) -> Checked {
    match ctx
        .state
        .get::<AgentRow>(&keys::agent(&request.path))?
        .cloned()
    {
        Some(agent) if agent.peer.kid.0.as_bytes() == request.kid.as_slice() => {
            host::end(ctx, &agent, false)?;
            remove(ctx, &agent)?
        }
        _ => return Err(Code::GovernanceKeyUnknown.into()),
    }
    Ok(())
}

/// Ends an agent's key and deletes its rows. The path becomes free, but the key stays reserved.
fn remove(ctx: &mut BlockContext<'_>, agent: &AgentRow) -> Result<()> {
    let PeerRow { path, kid, .. } = &agent.peer;
    if let Some(key) = registry::live(ctx, kid)? {
        ctx.state.put(
            keys::by_kid(Space::Keys, kid),
            KeyRow {
                end: Some(ctx.height),
                ..key
            },
        )?;
    }
    ctx.state
        .delete::<PeerRow>(keys::peer(&agent.ticket, path.as_str()))?;
    reachability::forget(ctx, agent)
}
