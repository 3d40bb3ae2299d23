//! Applies the transactions of administrators.
//!
//! A transaction takes effect at most once, and only if enough current administrators signed it. See
//! `docs/reference/governance.md`.

pub(crate) mod access;
pub mod log_report;
pub(crate) mod members;
pub(crate) mod reader;

use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{Conduct, KeyListRow, KeyRow, ProducerId, SeenTransaction, Space, Terms, keys};
use cybermesh_model::view::ViewError;
use cybermesh_proto::audit::{AuditEntry, GovernanceChange};
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{Reach, RegisteredKey, Role};
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::{Blob, List, Text, decode_canonical};
use cybermesh_proto::{Code, Digest, Height, Kid};

use crate::context::{ActionResult, BlockContext, ItemResult};
use crate::registry;
use crate::registry::agent;
use crate::rules::policy_change;

/// Applies a transaction.
pub(crate) fn apply(ctx: &mut BlockContext<'_>, signed: &SignedGovernance) -> ItemResult {
    let transaction = signed.transaction();
    let height = ctx.height.get();
    let until = transaction.valid_until_height;
    if until < height {
        return Ok(Code::GovernanceExpired);
    }
    let seen = keys::seen(until, &signed.id());
    if ctx.state.get::<SeenTransaction>(&seen)?.is_some() {
        return Ok(Code::GovernanceRepeated);
    }
    if !has_quorum(ctx, signed)? {
        return Ok(Code::GovernanceQuorumLost);
    }
    // The outcome is final from here on: a refused transaction must not succeed when it is replayed on a
    // later state.
    ctx.state.put(seen, SeenTransaction { height: ctx.height })?;
    if until > height.saturating_add(ctx.protocol.valid_heights_max) {
        return Ok(Code::GovernanceExpired);
    }
    let (action, refused) = apply_action(ctx, signed)?;
    if let Some(code) = refused {
        return Ok(code);
    }
    for (action, name) in audited_changes(action, transaction) {
        ctx.audit.push(AuditEntry::GovernanceChange(GovernanceChange {
            id: signed.id(),
            action: Text::new(action).ok_or(ViewError::Bound("an action's name"))?,
            reason: Blob::new(transaction.reason.clone().into_bytes())
                .ok_or(ViewError::Bound("a transaction's reason"))?,
            name: Text::new(&name).ok_or(ViewError::Bound("a role's or principal's name"))?,
        }));
    }
    Ok(Code::GovernanceApplied)
}

/// Returns whether the signers are a quorum of the current administrators. Voters verified the signatures at
/// the batch's registry height, and the administrators may have changed since.
fn has_quorum(ctx: &mut BlockContext<'_>, signed: &SignedGovernance) -> Result<bool, ViewError> {
    let administrators = ctx.administrators()?;
    let signers = signed.signers();
    let known = signers.iter().all(|kid| administrators.keys.iter().any(|key_list| key_list.kid() == *kid));
    Ok(known && signers.len() >= signed.threshold(administrators.threshold.into()))
}

/// Deletes the ids of expired transactions and the offenses of lapsed epochs.
pub(crate) fn prune(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let (mut from, below) = keys::below(Space::Seen, Some(ctx.height.get()));
    for _ in 0..ctx.protocol.pruned_max {
        let Some(key) = ctx.state.first::<SeenTransaction>((&from, &below))? else { break };
        from = keys::successor(&key);
        ctx.state.delete::<SeenTransaction>(key)?;
    }
    members::prune_offenses(ctx)
}

fn apply_action(
    ctx: &mut BlockContext<'_>,
    signed: &SignedGovernance,
) -> Result<(&'static str, Option<Code>), ViewError> {
    let transaction = signed.transaction();
    Ok(match &transaction.action {
        Some(Action::RegisterKey(key)) => ("register_key", register(ctx, key)?),
        Some(Action::RenewKey(key)) => ("renew_key", renew(ctx, key)?),
        Some(Action::RevokeKey(key)) if key.stolen => ("revoke_stolen_key", revoke_stolen(ctx, &key.kid)?),
        Some(Action::RevokeKey(key)) => ("revoke_key", end(ctx, &key.kid, 0)?),
        Some(Action::AmendKey(key)) => ("amend_key", amend(ctx, key)?),
        Some(Action::ChangeValidators(change)) => {
            ("change_validators", members::change_validators(ctx, change)?)
        }
        Some(Action::ChangeAdministrators(change)) => {
            ("change_administrators", members::change_administrators(ctx, change)?)
        }
        Some(Action::ChangeParameters(change)) => ("change_parameters", change_parameters(ctx, change)?),
        Some(Action::SetRights(rights)) => ("set_rights", access::set_rights(ctx, rights)?),
        Some(Action::RevokePrincipal(principal)) => {
            ("revoke_principal", access::revoke_principal(ctx, &principal.name)?)
        }
        Some(Action::IssueTicket(ticket)) => ("issue_ticket", agent::issue_ticket(ctx, ticket)?),
        Some(Action::WithdrawTicket(ticket)) => ("withdraw_ticket", agent::withdraw_ticket(ctx, ticket)?),
        Some(Action::RemoveAgent(request)) => ("remove_agent", agent::remove_agent(ctx, request)?),
        Some(Action::SetPolicy(change)) => {
            ("set_policy", policy_change::set(ctx, change, signed.id(), &transaction.reason)?)
        }
        Some(Action::SetReader(change)) => ("set_reader", reader::set(ctx, change)?),
        Some(Action::Upgrade(upgrade)) => ("upgrade", members::upgrade(ctx, *upgrade)?),
        // The decoder refuses a transaction without an action.
        None => ("none", Some(Code::ExecutorFault)),
    })
}

/// Returns the action and the name of each audit leaf. Every changed role and principal has a leaf of its own, so
/// that a query for one name finds its changes.
fn audited_changes<'a>(
    action: &'a str,
    transaction: &'a pb::GovernanceTransaction,
) -> Vec<(&'a str, String)> {
    match &transaction.action {
        Some(Action::SetRights(rights)) => {
            let roles = rights.roles.iter().map(|role| ("set_role", role.name.clone()));
            let principals =
                rights.principals.iter().map(|principal| ("set_principal", principal.name.clone()));
            roles.chain(principals).collect()
        }
        Some(Action::RevokePrincipal(principal)) => vec![(action, principal.name.clone())],
        Some(Action::IssueTicket(ticket)) => vec![(action, ticket.scope.clone())],
        Some(Action::RemoveAgent(agent)) => vec![(action, agent.path.clone())],
        Some(Action::SetPolicy(change)) => Vec::from_iter(
            decode_canonical(&change.policy).map(|policy: Policy| (action, policy.id.to_string())),
        ),
        Some(Action::SetReader(reader)) => vec![(action, format!("{}/{}", reader.tenant, reader.name))],
        Some(Action::Upgrade(upgrade)) => vec![(action, upgrade.version.to_string())],
        _ => vec![(action, String::new())],
    }
}

fn register(ctx: &mut BlockContext<'_>, key: &pb::RegisterKey) -> ActionResult {
    let role = u8::try_from(key.role).ok().and_then(|role| Role::try_from(role).ok());
    let parts = (role, decode_canonical::<KeyList>(&key.key_list).ok(), texts(&key.types));
    let (Some(role), Some(key_list), Some(types)) = parts else {
        return Ok(Some(Code::GovernanceKeyUnsound));
    };
    let (Some(tenant), Some(subject), Some(groups)) =
        (Text::new(&key.tenant), Text::new(&key.subject), texts(&key.groups))
    else {
        return Ok(Some(Code::GovernanceKeyUnsound));
    };
    let demand = demand(key.ed25519_only);
    let reach = Reach::of(key.all_tenants);
    let standing_bp = u16::try_from(key.standing_bp).unwrap_or(u16::MAX);
    registry::register(
        ctx,
        RegisteredKey { role, tenant, subject, key_list, types, demand, standing_bp, reach, groups },
    )
}

fn renew(ctx: &mut BlockContext<'_>, key: &pb::RenewKey) -> ActionResult {
    let key_list = decode_canonical::<KeyList>(&key.key_list).ok();
    let (Some(kid), Some(key_list)) = (kid(&key.kid), key_list) else {
        return Ok(Some(Code::GovernanceKeyUnknown));
    };
    // The rows of tickets and agents name their keys, so a successor could do nothing.
    let Some(old) = registry::live(ctx, &kid)?.filter(|old| old.role != Role::Agent) else {
        return Ok(Some(Code::GovernanceKeyUnknown));
    };
    let Some(terms) = old.terms.last().cloned() else { return Ok(Some(Code::GovernanceKeyUnknown)) };
    let new = key_list.kid();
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
    if let Some(code) = registry::register(ctx, candidate)? {
        return Ok(Some(code));
    }
    registry::inherit_conduct(ctx, ProducerId { tenant: old.tenant.as_str(), kid }, &new)?;
    end(ctx, &key.kid, key.overlap_heights.min(ctx.protocol.overlap_heights_max))
}

/// Ends a key `after` heights from now, unless the key already ends earlier.
fn end(ctx: &mut BlockContext<'_>, key: &[u8], after: u64) -> ActionResult {
    let Some(kid) = kid(key) else { return Ok(Some(Code::GovernanceKeyUnknown)) };
    let Some(row) = registry::live(ctx, &kid)? else { return Ok(Some(Code::GovernanceKeyUnknown)) };
    let end = Height::new(ctx.height.get().saturating_add(after));
    let end = row.end.map_or(end, |before| before.min(end));
    ctx.state.put(keys::by_kid(Space::Keys, &kid), KeyRow { end: Some(end), ..row })?;
    Ok(None)
}

/// Ends a key, even after its renewal, and lets the review lift its rules.
fn revoke_stolen(ctx: &mut BlockContext<'_>, key: &[u8]) -> ActionResult {
    let key = keys::key_of(Space::Keys, &[key]);
    let Some(row) = ctx.state.get::<KeyRow>(&key)?.cloned() else {
        return Ok(Some(Code::GovernanceKeyUnknown));
    };
    let end = row.end.map_or(ctx.height, |before| before.min(ctx.height));
    ctx.state.put(key, KeyRow { end: Some(end), stolen: true, ..row })?;
    policy_change::review_from(ctx, keys::whole_space(Space::Rules).0)?;
    Ok(None)
}

fn amend(ctx: &mut BlockContext<'_>, key: &pb::AmendKey) -> ActionResult {
    let Some(kid) = kid(&key.kid) else { return Ok(Some(Code::GovernanceKeyUnknown)) };
    let Some(mut row) = registry::live(ctx, &kid)? else { return Ok(Some(Code::GovernanceKeyUnknown)) };
    let has_types = row.role != Role::Producer || !key.types.is_empty();
    // Only producers may sign with Ed25519 alone. All other keys need a hybrid key list.
    let valid = if key.ed25519_only {
        row.role == Role::Producer
    } else {
        registry::is_hybrid(&ctx.state.get_required::<KeyListRow>(&keys::by_kid(Space::KeyLists, &kid))?.0)
    };
    let (Some(types), Some(groups), true) = (texts(&key.types), texts(&key.groups), has_types && valid)
    else {
        return Ok(Some(Code::GovernanceKeyUnsound));
    };
    let new = Terms {
        from: ctx.height,
        types,
        demand: demand(key.ed25519_only),
        standing_bp: u16::try_from(key.standing_bp).unwrap_or(u16::MAX),
        reach: Reach::of(key.all_tenants),
        groups,
    };
    // A batch is verified at an older registry height, so old terms stay while a batch can refer to them.
    let kept = ctx.height.get().saturating_sub(u64::from(ctx.chain.limits.registry_lag).saturating_mul(2));
    let mut terms = row.terms.into_vec();
    terms.retain(|one| one.from != ctx.height);
    let newest_old = terms.iter().rposition(|one| one.from.get() <= kept).unwrap_or(0);
    terms.drain(..newest_old);
    terms.push(new);
    let Some(terms) = List::new(terms) else { return Ok(Some(Code::GovernanceTooOften)) };
    row.terms = terms;
    // Administrators can thus trust a repaired detector again, or undo the verdicts of a stolen key.
    let conduct = keys::conduct(ProducerId { tenant: row.tenant.as_str(), kid });
    if ctx.state.get::<Conduct>(&conduct)?.is_some() {
        ctx.state.update(&conduct, |conduct: &mut Conduct| conduct.refuted.0.clear())?;
    }

    ctx.state.put(keys::by_kid(Space::Keys, &kid), row)?;
    Ok(None)
}

fn change_parameters(ctx: &mut BlockContext<'_>, change: &pb::ChangeParameters) -> ActionResult {
    let mut parameters = ctx.state.parameters()?;
    if !change.parameters.iter().all(|one| parameters.set(&one.name, one.value)) {
        return Ok(Some(Code::GovernanceParameter));
    }
    ctx.parameters = parameters;
    ctx.state.put(keys::single(Space::Parameters), parameters)?;
    Ok(None)
}

fn kid(bytes: &[u8]) -> Option<Kid> {
    Digest::from_slice(bytes).map(Kid)
}

fn texts<const BYTES: usize, const MAX: usize>(texts: &[String]) -> Option<List<Text<BYTES>, MAX>> {
    texts.iter().map(|text| Text::new(text)).collect::<Option<Vec<_>>>().and_then(List::new)
}

const fn demand(ed25519_only: bool) -> Demand {
    if ed25519_only { Demand::Ed25519 } else { Demand::AllKeys }
}
