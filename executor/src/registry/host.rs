//! Registers the host key of an agent, and ends it with the agent. See `docs/spec/effects.md`,
//! section 14.

use cybermesh_model::rows::{AgentRow, HostRow, KeyRow, RuleCounts, Space, TicketRow, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{Reach, RegisteredKey, Role, STANDING_MAX};
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::scope::{Scope, tenant_of};
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Digest, Kid};

use crate::context::BlockContext;
use crate::registry;

/// Describes the host key of the agent with the key `agent`.
pub(super) fn candidate(
    ticket: &TicketRow,
    agent: &Kid,
    key_list: KeyList,
) -> Result<RegisteredKey> {
    let tenant = tenant_of(ticket.scope.as_str());
    Ok(RegisteredKey {
        role: Role::Host,
        tenant: Text::new(tenant).ok_or(ViewError::Bound("a tenant"))?,
        subject: HostRow::owner(agent),
        key_list,
        types: List::from([Text::of_bytes(b"*")]),
        demand: Demand::AllKeys,
        standing_bp: STANDING_MAX,
        reach: Reach::OwnTenant,
        groups: ticket.groups.clone(),
    })
}

/// Registers a checked host key for the agent at `path`.
pub(super) fn register(ctx: &mut BlockContext<'_>, path: Scope, key: RegisteredKey) -> Result<()> {
    let (tenant, kid) = (key.tenant.as_str(), key.key_list.kid());
    ctx.state.put(
        keys::host(tenant, key.subject.as_str()),
        HostRow { path, kid },
    )?;
    ctx.state.update(
        &keys::subtree(Space::RuleCounts, tenant),
        |counts: &mut RuleCounts| {
            counts.hosts = counts.hosts.saturating_add(1);
        },
    )?;
    registry::put(&mut ctx.state, ctx.height, key)
}

/// Returns the host key of the agent at `path`, if there is such an agent and it has one.
pub(crate) fn key_at(ctx: &mut BlockContext<'_>, path: &str) -> Result<Option<Kid>> {
    let Some(agent) = ctx.state.get::<AgentRow>(&keys::agent(path))? else {
        return Ok(None);
    };
    let key = agent.host_row_key();
    Ok(ctx.state.get::<HostRow>(&key)?.map(|host| host.kid))
}

/// Ends the host key of an agent that is being removed, and queues the deletion of its subject
/// rows. Returns whether the agent has such a key.
pub(super) fn end(ctx: &mut BlockContext<'_>, agent: &AgentRow, is_stolen: bool) -> Result<bool> {
    let host_key = agent.host_row_key();
    let Some(kid) = ctx.state.get::<HostRow>(&host_key)?.map(|host| host.kid) else {
        return Ok(false);
    };

    let key = keys::by_kid(Space::Keys, &kid);
    let mut row = ctx.state.get_required::<KeyRow>(&key)?.clone();
    row.stolen |= is_stolen;
    let counts = keys::subtree(Space::RuleCounts, row.tenant.as_str());
    ctx.state.put(key.clone(), row)?;
    registry::end(ctx, key)?;

    ctx.state.update(&counts, |counts: &mut RuleCounts| {
        counts.hosts = counts.hosts.saturating_sub(1);
    })?;
    ctx.move_due(&host_key, None, Some(ctx.now_ms.saturating_add(1)))?;
    Ok(true)
}

/// Deletes the subject rows of the removed host whose row has the key `due`.
pub(crate) fn delete_subjects(ctx: &mut BlockContext<'_>, due: &[u8]) -> Result<()> {
    let host = ctx.state.get_required::<HostRow>(due)?;
    let subtree = keys::subtree(Space::Subjects, host.path.as_str());
    // Only the tree can list subject rows. It is current, because expiries precede all items.
    let tree = ctx
        .tree
        .ok_or(ViewError::Bound("a removal without a tree"))?;
    for (key, _) in tree.rows_from(&subtree, Digest::ZERO) {
        ctx.state.delete::<SubjectRow>(key)?;
    }
    Ok(())
}
