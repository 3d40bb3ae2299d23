//! Applies the transactions of administrators.
//!
//! A transaction takes effect at most once, and only if enough current administrators signed it.
//! See `docs/spec/governance.md`.

pub(crate) mod access;
pub(crate) mod alone;
pub(crate) mod log_report;
pub(crate) mod members;
mod reader;

use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{
    Conduct, HostRow, KeyListRow, KeyRow, ProducerId, SeenTransaction, Space, Terms, keys,
};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::audit::{AuditEntry, GovernanceChange};
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{Reach, RegisteredKey, Role};
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::{Blob, List, Text, decode_canonical};
use cybermesh_proto::{Code, Digest, Kid};

use crate::context::{BlockContext, Checked, ensure};
use crate::registry;
use crate::registry::agent;
use crate::registry::texts;
use crate::rules::policy_change;
use crate::tree::Tree;

/// Applies a transaction. `tree` is the state before the block.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    tree: &Tree,
    signed: &SignedGovernance,
) -> Checked<Code> {
    let transaction = signed.transaction();
    let until_ms = transaction.valid_until_ms;
    let replay_marker = keys::seen(until_ms, &signed.id());

    // These refusals store no replay marker. An expired transaction needs none, and one without a
    // quorum may still get further signatures.
    ensure(until_ms >= ctx.now_ms, Code::GovernanceExpired)?;
    ensure(
        !ctx.state.has::<SeenTransaction>(&replay_marker)?,
        Code::GovernanceRepeated,
    )?;
    ensure(has_quorum(ctx, tree, signed)?, Code::GovernanceQuorumLost)?;

    // The outcome is final from here on: a refused transaction must not succeed when it is replayed
    // on a later state.
    ctx.state
        .put(replay_marker, SeenTransaction { height: ctx.height })?;
    ensure(
        until_ms <= ctx.now_ms.saturating_add(ctx.protocol.valid_ms_max),
        Code::GovernanceExpired,
    )?;
    // The decoder refuses a transaction without an action.
    let action = transaction.action.as_ref().ok_or(Code::ExecutorFault)?;
    apply_action(ctx, signed, action)?;

    for (action, name) in audited_changes(action) {
        ctx.audit
            .push(AuditEntry::GovernanceChange(GovernanceChange {
                id: signed.id(),
                action: Text::new(action).ok_or(ViewError::Bound("an action's name"))?,
                reason: Blob::new(transaction.reason.clone().into_bytes())
                    .ok_or(ViewError::Bound("a transaction's reason"))?,
                name: Text::new(&name).ok_or(ViewError::Bound("a role's or principal's name"))?,
            }));
    }
    Ok(Code::GovernanceApplied)
}

/// Returns whether the signers are a quorum of the current administrators. Voters verified the
/// signatures at the batch's registry height, and the administrators may have changed since.
fn has_quorum(ctx: &mut BlockContext<'_>, tree: &Tree, signed: &SignedGovernance) -> Result<bool> {
    let administrators = ctx.administrators()?;
    let signers = signed.signers();
    let are_administrators = signers.iter().all(|kid| {
        administrators
            .keys
            .iter()
            .any(|key_list| key_list.kid() == *kid)
    });
    let threshold = usize::from(administrators.threshold);
    if !are_administrators || signers.len() < signed.threshold(threshold) {
        return Ok(false);
    }
    Ok(signers.len() >= threshold
        || alone::has_room_without_quorum(tree, ctx.protocol, ctx.now_ms, signed.transaction()))
}

/// Deletes the ids of expired transactions and the offenses of lapsed epochs.
pub(crate) fn prune(ctx: &mut BlockContext<'_>) -> Result<()> {
    let expired = keys::below(Space::Seen, Some(ctx.now_ms));
    ctx.state
        .prune::<SeenTransaction>(expired, ctx.protocol.pruned_max)?;
    members::prune_offenses(ctx)
}

fn apply_action(ctx: &mut BlockContext<'_>, signed: &SignedGovernance, action: &Action) -> Checked {
    match action {
        Action::RegisterKey(key) => {
            registry::register(ctx, read_key(key).ok_or(Code::GovernanceKeyUnsound)?)
        }
        Action::RenewKey(key) => renew(ctx, key),
        Action::RevokeKey(key) if key.stolen => revoke_stolen(ctx, &key.kid),
        Action::RevokeKey(key) => end_after(ctx, &key.kid, 0),
        Action::AmendKey(key) => amend(ctx, key),
        Action::ChangeValidators(change) => members::change_validators(ctx, change),
        Action::ChangeAdministrators(change) => members::change_administrators(ctx, change),
        Action::ChangeParameters(change) => change_parameters(ctx, change),
        Action::SetRights(rights) => access::set_rights(ctx, rights),
        Action::RevokePrincipal(principal) => access::revoke_principal(ctx, &principal.name),
        Action::IssueTicket(ticket) => agent::issue_ticket(ctx, ticket),
        Action::WithdrawTicket(ticket) => {
            let has_stolen_keys = agent::withdraw_ticket(ctx, ticket)?;
            if has_stolen_keys {
                policy_change::start_review(ctx)?;
            }
            Ok(())
        }
        Action::RemoveAgent(request) => agent::remove_agent(ctx, request),
        Action::SetPolicy(change) => {
            policy_change::set(ctx, change, signed.id(), &signed.transaction().reason)
        }
        Action::SetReader(change) => reader::set(ctx, change),
        Action::Upgrade(upgrade) => members::upgrade(ctx, *upgrade),
    }
}

/// Returns the action and the name of each audit leaf. Every changed role and principal has a leaf
/// of its own, so that a query for one name finds its changes.
fn audited_changes(action: &Action) -> Vec<(&'static str, String)> {
    match action {
        Action::RegisterKey(_) => unnamed("register_key"),
        Action::RenewKey(_) => unnamed("renew_key"),
        Action::RevokeKey(key) => unnamed(if key.stolen {
            "revoke_stolen_key"
        } else {
            "revoke_key"
        }),
        Action::AmendKey(_) => unnamed("amend_key"),
        Action::ChangeValidators(_) => unnamed("change_validators"),
        Action::ChangeAdministrators(_) => unnamed("change_administrators"),
        Action::ChangeParameters(_) => unnamed("change_parameters"),
        Action::WithdrawTicket(_) => unnamed("withdraw_ticket"),
        Action::SetRights(rights) => {
            let roles = rights
                .roles
                .iter()
                .map(|role| ("set_role", role.name.clone()));
            let principals = rights
                .principals
                .iter()
                .map(|principal| ("set_principal", principal.name.clone()));
            roles.chain(principals).collect()
        }
        Action::RevokePrincipal(principal) => vec![("revoke_principal", principal.name.clone())],
        Action::IssueTicket(ticket) => vec![("issue_ticket", ticket.scope.clone())],
        Action::RemoveAgent(agent) => vec![("remove_agent", agent.path.clone())],
        Action::SetPolicy(change) => match decode_canonical::<Policy>(&change.policy) {
            Ok(policy) => vec![("set_policy", policy.id.to_string())],
            // An applied change has already been decoded once, so this case does not occur.
            Err(_) => Vec::new(),
        },
        Action::SetReader(reader) => {
            vec![("set_reader", format!("{}/{}", reader.tenant, reader.name))]
        }
        Action::Upgrade(upgrade) => vec![("upgrade", upgrade.version.to_string())],
    }
}

/// Returns the single audit leaf of an action that names nothing.
fn unnamed(action: &'static str) -> Vec<(&'static str, String)> {
    vec![(action, String::new())]
}

fn read_key(key: &pb::RegisterKey) -> Option<RegisteredKey> {
    Some(RegisteredKey {
        role: Role::try_from(u8::try_from(key.role).ok()?).ok()?,
        tenant: Text::new(&key.tenant)?,
        subject: Text::new(&key.subject)?,
        key_list: decode_canonical::<KeyList>(&key.key_list).ok()?,
        types: texts(&key.types)?,
        demand: demand(key.ed25519_only),
        standing_bp: u16::try_from(key.standing_bp).unwrap_or(u16::MAX),
        reach: Reach::of(key.all_tenants),
        groups: texts(&key.groups)?,
    })
}

/// Registers a successor with the old key's role, newest terms and conduct. The old key ends after
/// the overlap.
fn renew(ctx: &mut BlockContext<'_>, key: &pb::RenewKey) -> Checked {
    let key_list =
        decode_canonical::<KeyList>(&key.key_list).map_err(|_| Code::GovernanceKeyUnknown)?;
    let (kid, old) = live_key(ctx, &key.kid)?;
    // The rows of tickets, agents and hosts name their keys, so a successor could do nothing.
    let is_enrolled = matches!(old.role, Role::Agent | Role::Host);
    ensure(!is_enrolled, Code::GovernanceKeyUnknown)?;
    let terms = old
        .terms
        .last()
        .cloned()
        .ok_or(Code::GovernanceKeyUnknown)?;

    let successor = key_list.kid();
    let candidate = RegisteredKey {
        role: old.role,
        tenant: old.tenant.clone(),
        subject: old.subject,
        key_list,
        types: terms.types,
        demand: terms.demand,
        standing_bp: terms.standing_bp,
        reach: terms.reach,
        groups: terms.groups,
    };
    registry::register(ctx, candidate)?;
    registry::inherit_conduct(
        ctx,
        ProducerId {
            tenant: old.tenant.as_str(),
            kid,
        },
        &successor,
    )?;
    end_after(
        ctx,
        &key.kid,
        key.overlap_ms.min(ctx.protocol.overlap_ms_max),
    )
}

/// Ends a key after `overlap_ms`, unless the key already ends earlier.
fn end_after(ctx: &mut BlockContext<'_>, kid: &[u8], overlap_ms: u64) -> Checked {
    let (kid, row) = live_key(ctx, kid)?;
    let key = keys::by_kid(Space::Keys, &kid);
    if overlap_ms == 0 {
        registry::end(ctx, key)?;
        return Ok(());
    }

    let mut ends_ms = ctx.now_ms.saturating_add(overlap_ms);
    if let Some(earlier_ms) = row.overlap_ends_ms {
        ends_ms = ends_ms.min(earlier_ms);
    }
    ctx.move_due(&key, row.overlap_ends_ms, Some(ends_ms))?;
    ctx.state.put(
        key,
        KeyRow {
            overlap_ends_ms: Some(ends_ms),
            ..row
        },
    )?;
    Ok(())
}

/// Marks a key as stolen, even if it has ended before, and lets the review lift its rules.
fn revoke_stolen(ctx: &mut BlockContext<'_>, kid: &[u8]) -> Checked {
    let key = keys::key_of(Space::Keys, &[kid]);
    let row = ctx
        .state
        .get::<KeyRow>(&key)?
        .cloned()
        .ok_or(Code::GovernanceKeyUnknown)?;
    // A host key derives from its agent's key, so the thief has both.
    if row.role == Role::Agent
        && let Some(agent) = Digest::from_slice(kid).map(Kid)
    {
        let host = keys::host(row.tenant.as_str(), HostRow::owner(&agent).as_str());
        if let Some(host_key) = ctx.state.get::<HostRow>(&host)?.map(|host| host.kid) {
            revoke_stolen(ctx, host_key.0.as_bytes())?;
        }
    }
    ctx.state.put(
        key.clone(),
        KeyRow {
            stolen: true,
            ..row
        },
    )?;
    registry::end(ctx, key)?;
    policy_change::start_review(ctx)?;
    Ok(())
}

/// Gives a key new terms from this height on.
fn amend(ctx: &mut BlockContext<'_>, key: &pb::AmendKey) -> Checked {
    let (kid, mut row) = live_key(ctx, &key.kid)?;
    let has_types = row.role != Role::Producer || !key.types.is_empty();
    // Only producers may sign with Ed25519 alone. All other keys need a hybrid key list.
    let has_required_keys = if key.ed25519_only {
        row.role == Role::Producer
    } else {
        let KeyListRow(key_list) = ctx
            .state
            .get_required(&keys::by_kid(Space::KeyLists, &kid))?;
        registry::is_hybrid(key_list)
    };
    ensure(has_types && has_required_keys, Code::GovernanceKeyUnsound)?;

    let new_terms = Terms {
        from: ctx.height,
        types: texts(&key.types).ok_or(Code::GovernanceKeyUnsound)?,
        demand: demand(key.ed25519_only),
        standing_bp: u16::try_from(key.standing_bp).unwrap_or(u16::MAX),
        reach: Reach::of(key.all_tenants),
        groups: texts(&key.groups).ok_or(Code::GovernanceKeyUnsound)?,
    };

    // If a block amends a key twice, the last amendment wins.
    let mut terms = row.terms.into_vec();
    terms.retain(|old| old.from != ctx.height);

    // A batch is verified at an older registry height, so old terms stay while a batch can refer to
    // them. Only those go that had already been replaced at the oldest such height.
    let oldest_height = ctx.height.get().saturating_sub(ctx.look_back());
    let first_needed = terms
        .iter()
        .rposition(|old| old.from.get() <= oldest_height)
        .unwrap_or(0);
    terms.drain(..first_needed);
    terms.push(new_terms);
    row.terms = List::new(terms).ok_or(Code::GovernanceTooOften)?;

    // An amendment clears the key's refuted rules. Administrators can thus trust a repaired
    // detector again, or undo the verdicts of a stolen key.
    let conduct_key = keys::conduct(ProducerId {
        tenant: row.tenant.as_str(),
        kid,
    });
    if ctx.state.has::<Conduct>(&conduct_key)? {
        ctx.state.update(&conduct_key, |conduct: &mut Conduct| {
            conduct.refuted.0.clear()
        })?;
    }

    ctx.state.put(keys::by_kid(Space::Keys, &kid), row)?;
    Ok(())
}

/// Sets all parameters of a transaction, or none. They apply from the next item.
fn change_parameters(ctx: &mut BlockContext<'_>, change: &pb::ChangeParameters) -> Checked {
    let mut parameters = ctx.state.parameters()?;
    for parameter in &change.parameters {
        ensure(
            parameters.set(&parameter.name, parameter.value),
            Code::GovernanceParameter,
        )?;
    }
    ctx.parameters = parameters;
    ctx.state.put(keys::single(Space::Parameters), parameters)?;
    Ok(())
}

/// Returns the id and the row of the key that a transaction names, unless that key has ended.
fn live_key(ctx: &mut BlockContext<'_>, kid: &[u8]) -> Checked<(Kid, KeyRow)> {
    let kid = Digest::from_slice(kid)
        .map(Kid)
        .ok_or(Code::GovernanceKeyUnknown)?;
    Ok((
        kid,
        registry::live(ctx, &kid)?.ok_or(Code::GovernanceKeyUnknown)?,
    ))
}

const fn demand(ed25519_only: bool) -> Demand {
    if ed25519_only {
        Demand::Ed25519
    } else {
        Demand::AllKeys
    }
}
