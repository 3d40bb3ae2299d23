//! Changes the validators, the protocol version and the administrators, and quarantines validators that misbehave.
//!
//! See `docs/reference/governance.md`, sections 3 to 5.

use cybermesh_model::rows::{
    Administrators, EpochRow, Offense, RecentRoots, Reported, Space, ValidatorQuarantine, keys,
};
use cybermesh_model::view::ViewError;
use cybermesh_proto::audit::{AuditEntry, Isolation};
use cybermesh_proto::consensus::{Evidence, Validator, ValidatorSet, quorum};
use cybermesh_proto::keys::{Algorithm, KeyList};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::wire::{List, decode_canonical};
use cybermesh_proto::{Code, Epoch, Height, ValidatorIndex};

use crate::context::applied::Quarantined;
use crate::context::{ActionResult, BlockContext, ItemResult, not_current, outbound};
use crate::registry::{any_in_use, parts_of, parts_of_validator, reserve_parts};

/// The maximum number of quarantine rows that a block reads. The limit allows 32 rows for each of 128
/// validators, although fewer than a third are Byzantine.
const QUARANTINES_MAX: usize = 4096;

/// The lookback of leader selection, in heights. The block whose anchor selects the leaders is at most two
/// windows of 2 × 128 views old.
pub const LEADERS_LOOK_BACK: u64 = 512;

/// Returns the row of the block's epoch.
pub(crate) fn present(ctx: &mut BlockContext<'_>) -> Result<EpochRow, ViewError> {
    Ok(ctx.state.get_required::<EpochRow>(&keys::epoch(ctx.epoch))?.clone())
}

/// Returns the validators and the version, including the changes made so far in this block.
fn newest<'c>(ctx: &'c mut BlockContext<'_>) -> Result<&'c EpochRow, ViewError> {
    let epoch = ctx.epoch;
    let over = ctx.state.get::<EpochRow>(&keys::epoch(epoch.next()))?.is_some();
    ctx.state.get_required(&keys::epoch(if over { epoch.next() } else { epoch }))
}

/// Returns the validator at `index` in this epoch, unless this block has removed it.
pub(crate) fn member(
    ctx: &mut BlockContext<'_>,
    index: ValidatorIndex,
) -> Result<Option<Validator>, ViewError> {
    member_of(ctx, index, ctx.epoch)
}

fn member_of(
    ctx: &mut BlockContext<'_>,
    index: ValidatorIndex,
    epoch: Epoch,
) -> Result<Option<Validator>, ViewError> {
    let row = ctx.state.get::<EpochRow>(&keys::epoch(epoch))?;
    let Some(found) = row.and_then(|row| row.set.get(index).ok()).cloned() else { return Ok(None) };
    let stays = newest(ctx)?.set.iter().any(|one| one.ed25519 == found.ed25519);
    Ok(stays.then_some(found))
}

/// Fails if the block's epoch is over.
pub(crate) fn check_epoch(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let over = ctx.state.get::<EpochRow>(&keys::epoch(ctx.epoch.next()))?.is_some();
    if over { Err(not_current(ctx.epoch)) } else { Ok(()) }
}

/// Changes the validators; the epoch ends with this block.
pub(crate) fn change_validators(ctx: &mut BlockContext<'_>, change: &pb::ChangeValidators) -> ActionResult {
    let EpochRow { set, protocol, .. } = newest(ctx)?.clone();
    let leaves = |one: &&Validator| change.remove.iter().any(|name| name == one.name.as_str());
    let (leaving, mut members): (Vec<_>, Vec<_>) = set.iter().partition(leaves);
    let all_known = leaving.len() == change.remove.len();
    let joining = change.add.iter().map(|bytes| decode_canonical::<Validator>(bytes).ok());
    let Some(joining) = joining.collect::<Option<Vec<_>>>().filter(|_| all_known) else {
        return Ok(Some(Code::GovernanceSetUnsafe));
    };
    members.extend(joining.iter());
    let members = members.into_iter().cloned().collect();
    let safe = ValidatorSet::new(members).filter(|set| set.check(ctx.chain.scheme, ctx.signatures).is_ok());
    let Some(next) = safe else { return Ok(Some(Code::GovernanceSetUnsafe)) };
    // An upgrade earlier in this block has counted on these validators, and a joining one has reported nothing.
    let is_upgrading = protocol != present(ctx)?.protocol;
    if is_upgrading && (!joining.is_empty() || supporters(ctx, &next, protocol)? < quorum(next.n())) {
        return Ok(Some(Code::GovernanceUpgradeUnsupported));
    }
    let parts: Vec<_> = joining.iter().flat_map(parts_of_validator).collect();
    if any_in_use(&mut ctx.state, &parts)? {
        return Ok(Some(Code::GovernanceKeyExists));
    }
    reserve_parts(&mut ctx.state, ctx.height, &parts)?;
    ctx.state.put(keys::epoch(ctx.epoch.next()), EpochRow { root: ctx.height, set: next, protocol })?;
    for validator in leaving {
        ctx.state.delete::<Reported>(keys::by_validator(Space::Reported, validator))?;
    }
    prune_epochs(ctx)?;
    Ok(None)
}

/// Activates a protocol version; the epoch ends with this block. The outcome depends only on the validators' reports,
/// so a program that lacks the version computes it too.
pub(crate) fn upgrade(ctx: &mut BlockContext<'_>, upgrade: pb::Upgrade) -> ActionResult {
    let EpochRow { set, protocol, .. } = newest(ctx)?.clone();
    if upgrade.version <= protocol {
        return Ok(Some(Code::GovernanceUpgradeOld));
    }
    let needed = if upgrade.force { quorum(set.n()) } else { set.n() };
    if supporters(ctx, &set, upgrade.version)? < needed {
        return Ok(Some(Code::GovernanceUpgradeUnsupported));
    }
    let next = EpochRow { root: ctx.height, set, protocol: upgrade.version };
    ctx.state.put(keys::epoch(ctx.epoch.next()), next)?;
    prune_epochs(ctx)?;
    Ok(None)
}

/// Counts the validators that have reported a range with this version.
fn supporters(ctx: &mut BlockContext<'_>, set: &ValidatorSet, version: u32) -> Result<usize, ViewError> {
    let mut count = 0_usize;
    for validator in set.iter() {
        let reported: Reported = ctx.state.get_or_default(&keys::by_validator(Space::Reported, validator))?;
        count = count.saturating_add(reported.supported.contains(version).into());
    }
    Ok(count)
}

/// Returns the row of the next epoch if this block ends the present one. Changes that cancel out do not end the epoch,
/// because a decision signals the end only by naming a different set or version.
pub(crate) fn next_epoch(
    ctx: &mut BlockContext<'_>,
    present: &EpochRow,
) -> Result<Option<EpochRow>, ViewError> {
    let key = keys::epoch(ctx.epoch.next());
    let next = ctx.state.get::<EpochRow>(&key)?.cloned();
    if next.as_ref().is_some_and(|next| next.set == present.set && next.protocol == present.protocol) {
        ctx.state.delete::<EpochRow>(key)?;
        return Ok(None);
    }
    Ok(next)
}

/// Deletes old validator sets that neither a batch nor the evidence in it can refer to any more.
fn prune_epochs(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let lag = u64::from(ctx.chain.limits.registry_lag).saturating_mul(4);
    let (mut from, below) = keys::below(Space::Epochs, Some(ctx.epoch.get()));
    for _ in 0..ctx.protocol.pruned_max {
        let Some(key) = ctx.state.first::<EpochRow>((&from, &below))? else { break };
        from = keys::successor(&key);
        let after = ctx.state.first::<EpochRow>((&from, &keys::below(Space::Epochs, None).1))?;
        let Some(after) = after else { break };
        if ctx.state.get_required::<EpochRow>(&after)?.root.get().saturating_add(lag) >= ctx.height.get() {
            break;
        }
        ctx.state.delete::<EpochRow>(key)?;
    }
    Ok(())
}

/// Replaces the administrators.
pub(crate) fn change_administrators(
    ctx: &mut BlockContext<'_>,
    change: &pb::ChangeAdministrators,
) -> ActionResult {
    let key_lists = change.key_lists.iter().map(|bytes| decode_canonical::<KeyList>(bytes).ok());
    let Some(key_lists) = key_lists.collect::<Option<Vec<_>>>() else {
        return Ok(Some(Code::GovernanceAdministratorsUnsafe));
    };
    // Each key list has exactly two keys, so that the signatures of all administrators fit in one transaction.
    let hybrid = |one: &KeyList| one.keys().len() == 2 && one.key(Algorithm::Ed25519).is_some();
    let valid = |one: &KeyList| hybrid(one) && one.check_for_registration(ctx.signatures).is_ok();
    let threshold = u8::try_from(change.threshold).unwrap_or(0);
    let possible = (1..=key_lists.len()).contains(&usize::from(threshold));
    if !possible || !key_lists.iter().all(valid) {
        return Ok(Some(Code::GovernanceAdministratorsUnsafe));
    }
    let before = ctx.administrators()?;
    let new = key_lists.iter().filter(|key_list| !before.keys.contains(key_list));
    let parts: Vec<_> = new.flat_map(parts_of).collect();
    if any_in_use(&mut ctx.state, &parts)? || !all_distinct(&key_lists) {
        return Ok(Some(Code::GovernanceAdministratorsUnsafe));
    }
    let older = administrator_sets(ctx)?;
    let (obsolete, kept) = older.split_at(count_obsolete(ctx, &older));
    if kept.len() >= ctx.protocol.administrator_sets_max {
        return Ok(Some(Code::GovernanceTooOften));
    }
    obsolete.iter().try_for_each(|key| ctx.state.delete::<Administrators>(key.clone()))?;
    reserve_parts(&mut ctx.state, ctx.height, &parts)?;
    let keys = List::new(key_lists).ok_or(ViewError::Bound("the administrators"))?;
    ctx.state.put(keys::administrators(ctx.height), Administrators { threshold, keys })?;
    Ok(None)
}

/// Returns whether no public key occurs twice in the key lists.
fn all_distinct(key_lists: &[KeyList]) -> bool {
    let mut parts: Vec<_> = key_lists.iter().flat_map(parts_of).collect();
    let all = parts.len();
    parts.sort();
    parts.dedup();
    parts.len() == all
}

/// Returns the row keys of all stored administrator sets, oldest first.
fn administrator_sets(ctx: &mut BlockContext<'_>) -> Result<Vec<Vec<u8>>, ViewError> {
    let (mut from, below) = keys::below(Space::Administrators, None);
    let mut found = Vec::new();
    for _ in 0..=ctx.protocol.administrator_sets_max {
        let Some(key) = ctx.state.first::<Administrators>((&from, &below))? else { break };
        from = keys::successor(&key);
        found.push(key);
    }
    Ok(found)
}

/// Counts the sets that were replaced before the oldest height that a batch may refer to.
fn count_obsolete(ctx: &BlockContext<'_>, older: &[Vec<u8>]) -> usize {
    let lag = u64::from(ctx.chain.limits.registry_lag).saturating_mul(2);
    let seen = keys::administrators(Height::new(ctx.height.get().saturating_sub(lag)));
    older.iter().filter(|key| **key <= seen).count().saturating_sub(1)
}

/// Records an offense and quarantines the offender, which excludes it from leading.
pub(crate) fn apply_evidence(ctx: &mut BlockContext<'_>, evidence: &Evidence, item: &[u8]) -> ItemResult {
    let (index, epoch) = evidence.offender();
    let Some(offender) = offender(ctx, index, epoch)? else { return Ok(Code::EvidenceEpoch) };
    // This check comes first because it costs one lookup, and a Byzantine validator can submit unlimited
    // evidence against itself.
    if is_quarantined(ctx, &offender)? {
        return Ok(Code::EvidenceRepeated);
    }
    let id = evidence.identity();
    let known = keys::offense(epoch, &id);
    if ctx.state.get::<Offense>(&known)?.is_some() {
        return Ok(Code::EvidenceRepeated);
    }
    let end = Height::new(ctx.height.get().saturating_add(ctx.parameters.quarantine_heights));
    let row = ValidatorQuarantine {
        ed25519: offender.ed25519,
        name: offender.name.clone(),
        begin: ctx.height,
        end,
        offense: id,
    };
    ctx.state.put(keys::quarantine(&offender.ed25519.0, end), row)?;
    ctx.state.put(known, Offense { height: ctx.height })?;
    outbound::emit_offense(ctx, &id, item, offender.name.as_str());
    ctx.audit.push(AuditEntry::Isolation(Isolation { validator: offender.name, offense: id, until: end }));
    Ok(Code::EvidenceApplied)
}

/// Returns the offender if the epoch is recent enough and the offender is still a member.
fn offender(
    ctx: &mut BlockContext<'_>,
    index: ValidatorIndex,
    epoch: Epoch,
) -> Result<Option<Validator>, ViewError> {
    if epoch > ctx.epoch || has_lapsed(ctx, epoch)? {
        return Ok(None);
    }
    member_of(ctx, index, epoch)
}

/// Returns whether an epoch ended too long ago for its evidence to count. An epoch ends at the root height of
/// the next epoch.
fn has_lapsed(ctx: &mut BlockContext<'_>, epoch: Epoch) -> Result<bool, ViewError> {
    let lag = u64::from(ctx.chain.limits.registry_lag).saturating_mul(2);
    let ended = ctx.state.get::<EpochRow>(&keys::epoch(epoch.next()))?.map(|next| next.root);
    Ok(ended.is_some_and(|ended| ended.get().saturating_add(lag) < ctx.height.get()))
}

/// Deletes the offenses of lapsed epochs.
pub(crate) fn prune_offenses(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let Some(before) = ctx.epoch.get().checked_sub(1) else { return Ok(()) };
    if !has_lapsed(ctx, Epoch::new(before))? {
        return Ok(());
    }
    let (mut from, below) = keys::below(Space::Offenses, Some(ctx.epoch.get()));
    for _ in 0..ctx.protocol.pruned_max {
        let Some(key) = ctx.state.first::<Offense>((&from, &below))? else { break };
        from = keys::successor(&key);
        ctx.state.delete::<Offense>(key)?;
    }
    Ok(())
}

/// Returns whether a validator has a quarantine that ends after the current height.
fn is_quarantined(ctx: &mut BlockContext<'_>, validator: &Validator) -> Result<bool, ViewError> {
    let (from, below) = keys::quarantines_after(&validator.ed25519.0, ctx.height);
    Ok(ctx.state.first::<ValidatorQuarantine>((&from, &below))?.is_some())
}

fn quarantines(ctx: &mut BlockContext<'_>) -> Result<Vec<ValidatorQuarantine>, ViewError> {
    let (mut from, below) = keys::below(Space::Quarantines, None);
    let mut rows = Vec::new();
    for _ in 0..QUARANTINES_MAX {
        let Some(key) = ctx.state.first::<ValidatorQuarantine>((&from, &below))? else { break };
        rows.push(ctx.state.get_required::<ValidatorQuarantine>(&key)?.clone());
        from = keys::successor(&key);
    }
    Ok(rows)
}

/// Deletes the quarantines that can no longer affect leader selection. Returns the remaining quarantines of
/// the members of `set`.
pub(crate) fn prune_and_list_quarantines(
    ctx: &mut BlockContext<'_>,
    set: &ValidatorSet,
) -> Result<Vec<Quarantined>, ViewError> {
    let needed = oldest_anchor(ctx)?;
    let mut found = Vec::new();
    for row in quarantines(ctx)? {
        if row.end <= needed {
            ctx.state.delete::<ValidatorQuarantine>(keys::quarantine(&row.ed25519.0, row.end))?;
            continue;
        }
        let position = set.iter().position(|one| one.ed25519 == row.ed25519);
        if let Some(validator) = position.and_then(ValidatorIndex::new) {
            found.push(Quarantined { validator, begin: row.begin, end: Some(row.end) });
        }
    }
    Ok(found)
}

/// Returns the oldest anchor that can still affect leader selection. Anchors never decrease, but they stall
/// while no decision is certified, so pruning by height alone would delete needed rows.
fn oldest_anchor(ctx: &mut BlockContext<'_>) -> Result<Height, ViewError> {
    let Some(height) = ctx.height.get().checked_sub(LEADERS_LOOK_BACK).map(Height::new) else {
        return Ok(Height::ZERO);
    };
    let row = ctx.state.get::<RecentRoots>(&keys::recent(height))?.filter(|row| row.height == height);
    Ok(row.map_or(Height::ZERO, |row| row.anchor))
}
