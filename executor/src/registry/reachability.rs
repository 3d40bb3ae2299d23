//! Moves silent agents and sources from healthy to stale to unreachable, by a clock that stops with
//! the chain.
//!
//! Each change of an agent's reachability has one audit entry and one record, in the same block. An
//! acknowledgement only moves the deadline in the agent's row. The entry in the queue follows when
//! it comes up, so deleted entries lie behind the clock, and no scan passes over them.

use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    AgentClock, AgentDue, AgentRow, KeyRow, SourceCount, SourceRow, Space, Watch, keys,
};
use cybermesh_model::view::Result;
use cybermesh_proto::audit::{AgentChange, AuditEntry, Reachability};
use cybermesh_proto::scope::{source_of, tenant_of};

use crate::context::{BlockContext, outbound};

/// An agent is stale after 2 quiet periods without an acknowledgement.
pub const STALE_PERIODS: u64 = 2;
/// An agent is unreachable after 6 quiet periods without an acknowledgement.
pub const UNREACHABLE_PERIODS: u64 = 6;
/// The row of an unreachable source comes up once a week, and is deleted if its key has ended.
const UNREACHABLE_SOURCE_MS: u64 = 7 * 24 * 3_600_000;
/// One block advances the clock by at most 30 s.
const TICK_MS_MAX: u64 = 30_000;

/// Returns the most time that one block adds to the clock. An outage of the chain thus costs an
/// agent at most half a quiet period.
fn tick_max(parameters: &Parameters) -> u64 {
    TICK_MS_MAX.min(parameters.quiet_ms() / 2)
}

fn clock(ctx: &mut BlockContext<'_>) -> Result<AgentClock> {
    ctx.state.get_or_default(&keys::single(Space::AgentClock))
}

/// Advances the clock. The call comes before the items of a block.
pub(crate) fn tick(ctx: &mut BlockContext<'_>) -> Result<()> {
    let before = clock(ctx)?;
    // Without `next_ms` no deadline is queued, and the clock stands still.
    if before.next_ms.is_none() {
        return Ok(());
    }
    let passed_ms = ctx
        .now_ms
        .saturating_sub(before.set_ms)
        .min(tick_max(&ctx.parameters));
    let now = AgentClock {
        now_ms: before.now_ms.saturating_add(passed_ms),
        set_ms: ctx.now_ms,
        ..before
    };
    ctx.state.put(keys::single(Space::AgentClock), now)
}

/// Handles the deadlines that have passed. The call comes after the items, so an acknowledgement in
/// this block counts.
pub(crate) fn expire(ctx: &mut BlockContext<'_>) -> Result<()> {
    let AgentClock {
        now_ms: clock_ms,
        next_ms,
        ..
    } = clock(ctx)?;
    let Some(next_ms) = next_ms else {
        return Ok(());
    };
    if next_ms > clock_ms {
        return Ok(());
    }

    // A block handles a limited number of entries. The first one left over sets the new `next_ms`.
    let mut from = keys::agent_due(next_ms, "");
    let (_, below) = keys::below(Space::AgentDue, None);
    let mut remaining = ctx.protocol.deadlines_max;
    let next_ms = loop {
        let Some(key) = ctx.state.first::<AgentDue>(&from, &below)? else {
            break None;
        };
        let due = ctx.state.get_required::<AgentDue>(&key)?.clone();
        if due.at_ms > clock_ms || remaining == 0 {
            break Some(due.at_ms);
        }
        remaining = remaining.saturating_sub(1);
        from = keys::successor(&key);

        let path = due.path.as_str();
        match source_of(path) {
            Some((owner, name)) => expire_source(ctx, tenant_of(path), owner, name, clock_ms)?,
            None => expire_agent(ctx, path, clock_ms)?,
        }
    };

    let now = AgentClock {
        next_ms,
        ..clock(ctx)?
    };
    ctx.state.put(keys::single(Space::AgentClock), now)
}

/// Handles an agent's entry in the queue. `clock_ms` is the time on the agents' clock.
fn expire_agent(ctx: &mut BlockContext<'_>, path: &str, clock_ms: u64) -> Result<()> {
    let agent = ctx
        .state
        .get_required::<AgentRow>(&keys::agent(path))?
        .clone();
    let mut watch = watch_of(&agent);
    worsen(ctx, &mut watch, Some(&agent), clock_ms)?;

    // Unreachable is an agent's last stage, so no further deadline is queued.
    if watch.reachability != Reachability::Unreachable {
        enqueue(ctx, &mut watch)?;
    }
    store(ctx, agent, watch)
}

/// Handles a source's entry in the queue. A dead source stays until it is retired or its key ends,
/// because forgetting it would make a cluster without input look healthy.
fn expire_source(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    owner: &str,
    name: &str,
    clock_ms: u64,
) -> Result<()> {
    let key = keys::source(tenant, owner, name);
    let mut source = ctx.state.get_required::<SourceRow>(&key)?.clone();
    let is_due = source.watch.deadline_ms <= clock_ms;
    if is_due && source.watch.reachability == Reachability::Unreachable {
        let signer = keys::by_kid(Space::Keys, &source.kid);
        let end = ctx.state.get_required::<KeyRow>(&signer)?.end;
        if end.is_some_and(|end| end <= ctx.height) {
            change(ctx, &mut source.watch, None, Reachability::Absent);
        }
    }
    worsen(ctx, &mut source.watch, None, clock_ms)?;

    // A retired source is absent from the start, but its row must stay until its deadline.
    if is_due && source.watch.reachability == Reachability::Absent {
        let count_key = keys::source_count(tenant, owner);
        ctx.state.update(&count_key, |count: &mut SourceCount| {
            count.rows = count.rows.saturating_sub(1)
        })?;
        return ctx.state.delete::<SourceRow>(key);
    }
    enqueue(ctx, &mut source.watch)?;
    ctx.state.put(key, source)
}

/// Takes an entry out of the queue, and makes the reachability one step worse if the deadline has
/// passed. An acknowledgement may have moved the deadline since the entry was queued. `agent` is
/// `None` for a source.
fn worsen(
    ctx: &mut BlockContext<'_>,
    watch: &mut Watch,
    agent: Option<&AgentRow>,
    clock_ms: u64,
) -> Result<()> {
    if watch.deadline_ms <= clock_ms {
        let until_unreachable_ms = ctx
            .parameters
            .quiet_ms()
            .saturating_mul(UNREACHABLE_PERIODS - STALE_PERIODS);
        let (to, slack_ms) = match watch.reachability {
            Reachability::Healthy => (Reachability::Stale, until_unreachable_ms),
            Reachability::Stale if agent.is_some() => {
                (Reachability::Unreachable, until_unreachable_ms)
            }
            Reachability::Stale | Reachability::Unreachable => {
                (Reachability::Unreachable, UNREACHABLE_SOURCE_MS)
            }
            Reachability::Absent => (Reachability::Absent, 0),
        };
        change(ctx, watch, agent, to);
        watch.deadline_ms = clock_ms.saturating_add(slack_ms);
    }
    dequeue(ctx, watch)
}

/// Returns the time in ms by which the chain must make a block, so that the clock keeps running.
pub(crate) fn next_due(ctx: &mut BlockContext<'_>) -> Result<Option<u64>> {
    let AgentClock {
        now_ms,
        set_ms,
        next_ms,
    } = clock(ctx)?;
    let Some(next_ms) = next_ms else {
        return Ok(None);
    };

    // The clock loses time if two blocks are more than one tick apart, so the wait is half a tick.
    let wait_ms_max = tick_max(&ctx.parameters) / 2;
    let wait_ms = next_ms.saturating_sub(now_ms).min(wait_ms_max);
    Ok(Some(set_ms.saturating_add(wait_ms)))
}

/// Stores an agent that has just enrolled or acknowledged.
pub(crate) fn heard(ctx: &mut BlockContext<'_>, agent: AgentRow) -> Result<()> {
    let mut watch = watch_of(&agent);
    revive(ctx, &mut watch, Some(&agent))?;
    store(ctx, agent, watch)
}

/// Makes an agent healthy, or a source if `agent` is `None`.
pub(crate) fn revive(
    ctx: &mut BlockContext<'_>,
    watch: &mut Watch,
    agent: Option<&AgentRow>,
) -> Result<()> {
    change(ctx, watch, agent, Reachability::Healthy);
    let slack_ms = ctx.parameters.quiet_ms().saturating_mul(STALE_PERIODS);
    set_deadline(ctx, watch, slack_ms)
}

/// Makes a source absent. Its row stays until its reports are too old, so that no copy of a report
/// brings it back.
pub(crate) fn retire(ctx: &mut BlockContext<'_>, watch: &mut Watch) -> Result<()> {
    change(ctx, watch, None, Reachability::Absent);
    let slack_ms = ctx
        .parameters
        .max_age_ms
        .saturating_add(ctx.parameters.ahead_ms);
    set_deadline(ctx, watch, slack_ms)
}

/// Deletes the row and the deadline of a removed agent.
pub(crate) fn forget(ctx: &mut BlockContext<'_>, agent: &AgentRow) -> Result<()> {
    let mut watch = watch_of(agent);
    dequeue(ctx, &mut watch)?;
    change(ctx, &mut watch, Some(agent), Reachability::Absent);
    ctx.state
        .delete::<AgentRow>(keys::agent(agent.peer.path.as_str()))
}

/// Sets the reachability. A real change gets an audit entry and a record.
fn change(
    ctx: &mut BlockContext<'_>,
    watch: &mut Watch,
    agent: Option<&AgentRow>,
    to: Reachability,
) {
    let from = std::mem::replace(&mut watch.reachability, to);
    if from != to {
        ctx.audit.push(AuditEntry::Agent(AgentChange {
            agent: watch.path.clone(),
            from,
            to,
        }));
        outbound::emit_agent(ctx, watch, from, agent);
    }
}

/// Sets the deadline to `slack_ms` from now, on the agents' clock.
fn set_deadline(ctx: &mut BlockContext<'_>, watch: &mut Watch, slack_ms: u64) -> Result<()> {
    watch.deadline_ms = clock(ctx)?.now_ms.saturating_add(slack_ms);
    // An entry moves only to an earlier time. One that is too early is queued again when it comes
    // up.
    if watch
        .queued_ms
        .is_some_and(|queued| queued > watch.deadline_ms)
    {
        dequeue(ctx, watch)?;
    }
    enqueue(ctx, watch)
}

fn dequeue(ctx: &mut BlockContext<'_>, watch: &mut Watch) -> Result<()> {
    if let Some(queued_ms) = watch.queued_ms.take() {
        ctx.state
            .delete::<AgentDue>(keys::agent_due(queued_ms, watch.path.as_str()))?;
    }
    Ok(())
}

/// Queues the deadline, unless it has an earlier entry.
fn enqueue(ctx: &mut BlockContext<'_>, watch: &mut Watch) -> Result<()> {
    if watch.queued_ms.is_some() {
        return Ok(());
    }
    let at_ms = watch.deadline_ms;
    watch.queued_ms = Some(at_ms);
    let path = watch.path.clone();
    ctx.state.put(
        keys::agent_due(at_ms, path.as_str()),
        AgentDue { at_ms, path },
    )?;

    // This may start a stopped clock, which must not count the time for which it stood still.
    let before = clock(ctx)?;
    let next_ms = Some(before.next_ms.map_or(at_ms, |next| next.min(at_ms)));
    ctx.state.put(
        keys::single(Space::AgentClock),
        AgentClock {
            next_ms,
            set_ms: ctx.now_ms,
            ..before
        },
    )
}

fn watch_of(agent: &AgentRow) -> Watch {
    let AgentRow {
        reachability,
        deadline_ms,
        queued_ms,
        ..
    } = *agent;
    Watch {
        path: agent.peer.path.clone(),
        reachability,
        deadline_ms,
        queued_ms,
    }
}

fn store(ctx: &mut BlockContext<'_>, agent: AgentRow, watch: Watch) -> Result<()> {
    let Watch {
        path,
        reachability,
        deadline_ms,
        queued_ms,
    } = watch;
    ctx.state.put(
        keys::agent(path.as_str()),
        AgentRow {
            reachability,
            deadline_ms,
            queued_ms,
            ..agent
        },
    )
}
