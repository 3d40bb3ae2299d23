//! The key registry. A public key that has been used in any role can never be registered again.

pub mod agent;
pub(crate) mod host;
pub mod reachability;
pub(crate) mod streams;

use cybermesh_model::rows::{
    Conduct, Key, KeyListRow, KeyPart, KeyRow, ProducerId, RuleCounts, Space, Tenant, Terms, keys,
    read,
};
use cybermesh_model::view::{Result, View, ViewError};
use cybermesh_proto::consensus::Validator;
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{RegisteredKey, Role};
use cybermesh_proto::keys::{Algorithm, KeyList, SignatureCheck};
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Code, Digest, Height, Kid};

use crate::context::state::State;
use crate::context::{BlockContext, Checked, ensure};

/// A key that is valid at a given height, with the data needed to verify a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ActiveKey {
    /// The key's role.
    pub role: Role,
    /// The tenant that owns the key.
    pub tenant: Text<64>,
    /// The name of the key's owner.
    pub owner: Text<64>,
    /// The key's permissions.
    pub terms: Terms,
    /// The public keys.
    pub key_list: KeyList,
}

/// Returns a key as it was registered after `height`. The view may be of that height or of a later
/// height.
pub fn active_key_at(view: &dyn View, kid: &Kid, height: Height) -> Result<Option<ActiveKey>> {
    let Some(row) = read::<KeyRow>(view, &keys::by_kid(Space::Keys, kid))? else {
        return Ok(None);
    };
    let Some(terms) = row.at(height).cloned() else {
        return Ok(None);
    };
    let Some(KeyListRow(key_list)) = read(view, &keys::by_kid(Space::KeyLists, kid))? else {
        return Err(ViewError::Fault(format!("the key {kid} has no key list")));
    };
    Ok(Some(ActiveKey {
        role: row.role,
        tenant: row.tenant,
        owner: row.subject,
        terms,
        key_list,
    }))
}

/// Returns the height at which a key ends, if an end is set.
pub fn end_of(view: &dyn View, kid: &Kid) -> Result<Option<Height>> {
    Ok(read::<KeyRow>(view, &keys::by_kid(Space::Keys, kid))?.and_then(|row| row.end))
}

/// Registers a key, unless it is unsound or in use.
pub(crate) fn register(ctx: &mut BlockContext<'_>, key: RegisteredKey) -> Checked {
    ensure(is_valid(&key, ctx.signatures), Code::GovernanceKeyUnsound)?;
    ensure(
        !any_in_use(&mut ctx.state, &parts_of(&key.key_list))?,
        Code::GovernanceKeyExists,
    )?;
    put(&mut ctx.state, ctx.height, key)?;
    Ok(())
}

/// Writes the rows of a key that has already been validated.
pub(crate) fn put(state: &mut State<'_>, height: Height, key: RegisteredKey) -> Result<()> {
    let RegisteredKey {
        role,
        tenant,
        subject,
        key_list,
        types,
        demand,
        standing_bp,
        reach,
        groups,
    } = key;
    add_tenant(state, &tenant)?;
    reserve_parts(state, height, &parts_of(&key_list))?;

    let kid = key_list.kid();
    let terms = List::from([Terms {
        from: height,
        types,
        demand,
        standing_bp,
        reach,
        groups,
    }]);
    let row = KeyRow {
        role,
        tenant,
        subject,
        terms,
        end: None,
        overlap_ends_ms: None,
        stolen: false,
    };
    state.put(keys::by_kid(Space::Keys, &kid), row)?;
    state.put(keys::by_kid(Space::KeyLists, &kid), KeyListRow(key_list))
}

/// Ends the key whose row stands under `key` at this height, unless it has ended before.
pub(crate) fn end(ctx: &mut BlockContext<'_>, key: Key) -> Result<()> {
    let row = ctx.state.get_required::<KeyRow>(&key)?.clone();
    ctx.move_due(&key, row.overlap_ends_ms, None)?;
    if row.end.is_none()
        && let Some(kid) = Digest::from_slice(keys::name_of(&key)).map(Kid)
    {
        let tenant = row.tenant.as_str();
        streams::queue(ctx, ProducerId { tenant, kid })?;
    }

    // A key gets its end only once, so that every state gives the same answer about a past height.
    ctx.state.put(
        key,
        KeyRow {
            end: row.end.or(Some(ctx.height)),
            overlap_ends_ms: None,
            ..row
        },
    )
}

/// Makes a tenant known, unless it is known already.
pub(crate) fn add_tenant(state: &mut State<'_>, name: &Text<64>) -> Result<()> {
    let counts = keys::subtree(Space::RuleCounts, name.as_str());
    if state.has::<RuleCounts>(&counts)? {
        return Ok(());
    }

    // This row is never deleted, so the tenant keeps its entry in the tree.
    state.put(counts, RuleCounts::default())?;
    state.put(
        keys::by_name(Space::Tenants, name.as_str()),
        Tenant { name: name.clone() },
    )
}

/// Returns whether a tenant is known. The tenant `*` always is.
pub(crate) fn has_tenant(state: &mut State<'_>, name: &str) -> Result<bool> {
    state.has::<Tenant>(&keys::by_name(Space::Tenants, name))
}

/// Returns the row of a key that has signed an applied event.
pub(crate) fn row<'c>(ctx: &'c mut BlockContext<'_>, kid: &Kid) -> Result<&'c KeyRow> {
    ctx.state
        .registered(kid)?
        .ok_or_else(|| ViewError::Fault(format!("the state has no key {kid}")))
}

/// The row of a key that has not ended.
pub(crate) fn live(ctx: &mut BlockContext<'_>, kid: &Kid) -> Result<Option<KeyRow>> {
    Ok(ctx
        .state
        .registered(kid)?
        .filter(|row| row.end.is_none())
        .cloned())
}

/// Copies a key's rules and refuted rules to its successor. The successor has its own streams and
/// its own quarantine.
pub(crate) fn inherit_conduct(
    ctx: &mut BlockContext<'_>,
    old: ProducerId<'_>,
    new: &Kid,
) -> Result<()> {
    let Conduct { rules, refuted, .. } = ctx.state.get_or_default(&keys::conduct(old))?;
    let conduct = Conduct {
        rules,
        refuted,
        ..Conduct::default()
    };
    // A missing row reads as the default, so a key without a record needs none.
    if conduct != Conduct::default() {
        ctx.state
            .put(keys::conduct(ProducerId { kid: *new, ..old }), conduct)?;
    }
    Ok(())
}

/// Returns whether the key list has no weak key and includes a post-quantum key. Only producers may
/// be exempt from the post-quantum key.
pub(crate) fn is_valid(key: &RegisteredKey, signatures: &dyn SignatureCheck) -> bool {
    let has_required_keys = match key.demand {
        Demand::AllKeys => is_hybrid(&key.key_list),
        Demand::Ed25519 => key.role == Role::Producer,
    };
    has_required_keys && key.key_list.check_for_registration(signatures).is_ok()
}

/// Returns whether a key list includes a post-quantum key.
pub(crate) fn is_hybrid(key_list: &KeyList) -> bool {
    key_list
        .keys()
        .iter()
        .any(|public| public.algorithm != Algorithm::Ed25519)
}

/// Returns the row keys that reserve a key list's public keys.
pub(crate) fn parts_of(key_list: &KeyList) -> Vec<Vec<u8>> {
    key_list
        .keys()
        .iter()
        .map(|public| keys::key_part(public.algorithm, public.key.as_slice()))
        .collect()
}

/// Returns the row keys that reserve a validator's public keys.
#[must_use]
pub fn parts_of_validator(validator: &Validator) -> Vec<Vec<u8>> {
    vec![
        keys::key_part(Algorithm::Ed25519, &validator.ed25519.0),
        keys::key_part(Algorithm::Ed25519, &validator.libp2p.0),
        keys::key_part(Algorithm::MlDsa65, &validator.ml_dsa_65.0),
    ]
}

/// Returns whether any of these public keys has ever been registered, in any role.
pub(crate) fn any_in_use(state: &mut State<'_>, parts: &[Vec<u8>]) -> Result<bool> {
    for part in parts {
        if state.has::<KeyPart>(part)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reserves public keys for ever.
pub(crate) fn reserve_parts(state: &mut State<'_>, since: Height, parts: &[Vec<u8>]) -> Result<()> {
    for part in parts {
        state.put(part.clone(), KeyPart { since })?;
    }
    Ok(())
}

/// Converts the names in a transaction, unless they are too long or too many.
pub(crate) fn texts<const BYTES: usize, const MAX: usize>(
    texts: &[String],
) -> Option<List<Text<BYTES>, MAX>> {
    texts
        .iter()
        .map(|text| Text::new(text))
        .collect::<Option<Vec<_>>>()
        .and_then(List::new)
}
