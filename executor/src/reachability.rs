//! Moves silent agents from healthy to stale to unreachable, by a clock that stops with the chain.
//!
//! Each change of an agent's reachability has one audit entry and one record, in the same block. An acknowledgement
//! only moves the deadline in the agent's row. The entry in the queue follows when it comes up, so deleted entries lie
//! behind the clock, and no scan passes over them.

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{AgentClock, AgentDue, AgentRow, Space, keys};
use cybermesh_model::view::ViewError;
use cybermesh_proto::audit::{AgentChange, AuditEntry, Reachability};

use crate::context::BlockContext;
use crate::outbound;

/// An agent is stale after 2 quiet periods without an acknowledgement.
pub const STALE_PERIODS: u64 = 2;
/// An agent is unreachable after 6 quiet periods without an acknowledgement.
pub const UNREACHABLE_PERIODS: u64 = 6;
/// One block advances the clock by at most 30 s.
const TICK_MS_MAX: u64 = 30_000;

/// Returns the most time that one block adds to the clock. A standstill thus uses at most half of an agent's slack.
fn tick_max(parameters: &Parameters) -> u64 {
    TICK_MS_MAX.min(parameters.quiet_ms() / 2)
}

fn clock(ctx: &mut BlockContext<'_>) -> Result<AgentClock, ViewError> {
    ctx.state.get_or_default(&keys::single(Space::AgentClock))
}

/// Advances the clock. The call comes before the items of a block.
pub(crate) fn tick(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let before = clock(ctx)?;
    if before.next_ms.is_none() {
        return Ok(());
    }
    let passed = ctx.now_ms.saturating_sub(before.set_ms).min(tick_max(&ctx.parameters));
    let now = AgentClock { now_ms: before.now_ms.saturating_add(passed), set_ms: ctx.now_ms, ..before };
    ctx.state.put(keys::single(Space::AgentClock), now)
}

/// Handles the deadlines that have passed. The call comes after the items, so an acknowledgement in this block counts.
pub(crate) fn expire(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let AgentClock { now_ms, next_ms, .. } = clock(ctx)?;
    let Some(next_ms) = next_ms.filter(|next| *next <= now_ms) else { return Ok(()) };
    let mut from = keys::agent_due(next_ms, "");
    let below = keys::below(Space::AgentDue, None).1;
    let mut handled = 0..ctx.protocol.deadlines_max;
    let next_ms = loop {
        let Some(key) = ctx.state.first::<AgentDue>((&from, &below))? else { break None };
        let due = ctx.state.get_required::<AgentDue>(&key)?.clone();
        if due.at_ms > now_ms || handled.next().is_none() {
            break Some(due.at_ms);
        }
        from = keys::successor(&key);
        let mut agent = ctx.state.get_required::<AgentRow>(&keys::agent(due.path.as_str()))?.clone();
        dequeue(ctx, &mut agent)?;
        if agent.deadline_ms <= now_ms {
            let is_healthy = agent.reachability == Reachability::Healthy;
            change(ctx, &mut agent, if is_healthy { Reachability::Stale } else { Reachability::Unreachable });
            let rest = ctx.parameters.quiet_ms().saturating_mul(UNREACHABLE_PERIODS - STALE_PERIODS);
            agent.deadline_ms = now_ms.saturating_add(rest);
        }
        store(ctx, agent)?;
    };
    let now = AgentClock { next_ms, ..clock(ctx)? };
    ctx.state.put(keys::single(Space::AgentClock), now)
}

/// Returns the time in ms by which the chain must make a block, so that the clock keeps running.
pub(crate) fn next_due(ctx: &mut BlockContext<'_>) -> Result<Option<u64>, ViewError> {
    let AgentClock { now_ms, set_ms, next_ms } = clock(ctx)?;
    let longest = tick_max(&ctx.parameters) / 2;
    Ok(next_ms.map(|next| set_ms.saturating_add(next.saturating_sub(now_ms).min(longest))))
}

/// Stores an agent that has just enrolled or acknowledged.
pub(crate) fn heard(ctx: &mut BlockContext<'_>, mut agent: AgentRow) -> Result<(), ViewError> {
    if agent.reachability != Reachability::Healthy {
        change(ctx, &mut agent, Reachability::Healthy);
    }
    let slack = ctx.parameters.quiet_ms().saturating_mul(STALE_PERIODS);
    agent.deadline_ms = clock(ctx)?.now_ms.saturating_add(slack);
    if agent.queued_ms.is_some_and(|queued| queued > agent.deadline_ms) {
        dequeue(ctx, &mut agent)?;
    }
    store(ctx, agent)
}

/// Deletes the row and the deadline of a removed agent.
pub(crate) fn forget(ctx: &mut BlockContext<'_>, mut agent: AgentRow) -> Result<(), ViewError> {
    dequeue(ctx, &mut agent)?;
    change(ctx, &mut agent, Reachability::Absent);
    ctx.state.delete::<AgentRow>(keys::agent(agent.peer.path.as_str()))
}

fn change(ctx: &mut BlockContext<'_>, agent: &mut AgentRow, to: Reachability) {
    let from = std::mem::replace(&mut agent.reachability, to);
    ctx.audit.push(AuditEntry::Agent(AgentChange { agent: agent.peer.path.clone(), from, to }));
    outbound::emit_agent(ctx, agent, from);
}

fn dequeue(ctx: &mut BlockContext<'_>, agent: &mut AgentRow) -> Result<(), ViewError> {
    match agent.queued_ms.take() {
        Some(queued) => ctx.state.delete::<AgentDue>(keys::agent_due(queued, agent.peer.path.as_str())),
        None => Ok(()),
    }
}

/// Writes an agent's row, and queues its deadline unless the agent is unreachable or has an earlier entry.
fn store(ctx: &mut BlockContext<'_>, mut agent: AgentRow) -> Result<(), ViewError> {
    let path = agent.peer.path.clone();
    let key = keys::agent(path.as_str());
    if agent.queued_ms.is_none() && agent.reachability != Reachability::Unreachable {
        let at_ms = agent.deadline_ms;
        agent.queued_ms = Some(at_ms);
        ctx.state.put(keys::agent_due(at_ms, path.as_str()), AgentDue { at_ms, path })?;
        let before = clock(ctx)?;
        let next_ms = Some(before.next_ms.map_or(at_ms, |next| next.min(at_ms)));
        ctx.state
            .put(keys::single(Space::AgentClock), AgentClock { next_ms, set_ms: ctx.now_ms, ..before })?;
    }
    ctx.state.put(key, agent)
}
