//! Changes roles and principals.
//!
//! A transaction replaces a whole row, so it names the revision that its signers have seen. A delayed transaction
//! therefore cannot undo a later change or a revocation. See `docs/governance.md`, section 11.

use cybermesh_proto::access::{ADMINISTRATOR, FIRST_ROLES, FirstPrincipal, Grant, Permissions};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::wire::List;
use cybermesh_proto::{Code, Digest};

use crate::context::{ActionResult, BlockContext};
use crate::rows::{PrincipalRow, RightsRevision, RoleRow, Space, keys};
use crate::state::State;
use crate::view::ViewError;

/// Writes the roles and principals of height 0.
pub(crate) fn put_first(state: &mut State<'_>, principals: &[FirstPrincipal]) -> Result<(), ViewError> {
    for (name, permissions) in FIRST_ROLES {
        let row = RoleRow { revision: 1, permissions: Permissions::of(permissions) };
        state.put(keys::by_name(Space::Roles, name), row)?;
    }
    for FirstPrincipal { name, grants, api_keys } in principals.iter().cloned() {
        let row = PrincipalRow { revision: 1, grants, api_keys, issued_after_ms: 0 };
        state.put(keys::by_name(Space::Principals, name.as_str()), row)?;
    }
    state.put(keys::single(Space::RightsRevision), RightsRevision::default())
}

/// Creates or replaces a role.
pub(crate) fn set_role(ctx: &mut BlockContext<'_>, role: &pb::SetRole) -> ActionResult {
    // The decoder refuses unknown permissions.
    let Some(permissions) = Permissions::from_number(role.permissions) else {
        return Ok(Some(Code::ExecutorFault));
    };
    if role.name == ADMINISTRATOR {
        return Ok(Some(Code::GovernanceRoleFixed));
    }
    let key = keys::by_name(Space::Roles, &role.name);
    let old: RoleRow = ctx.state.get_or_default(&key)?;
    if role.revision != old.revision {
        return Ok(Some(Code::GovernanceStaleRevision));
    }
    ctx.state.put(key, RoleRow { revision: old.revision.saturating_add(1), permissions })?;
    count_change(ctx)
}

/// Creates a principal, or replaces its grants and API keys. Revoked credentials stay revoked.
pub(crate) fn set_principal(ctx: &mut BlockContext<'_>, principal: &pb::SetPrincipal) -> ActionResult {
    let grants: Option<Vec<_>> = principal.grants.iter().map(Grant::from_message).collect();
    let api_keys: Option<Vec<_>> = principal.api_keys.iter().map(|hash| Digest::from_slice(hash)).collect();
    // The decoder refuses invalid grants and hashes.
    let (Some(grants), Some(api_keys)) = (grants.and_then(List::new), api_keys.and_then(List::new)) else {
        return Ok(Some(Code::ExecutorFault));
    };
    let key = keys::by_name(Space::Principals, &principal.name);
    let old: PrincipalRow = ctx.state.get_or_default(&key)?;
    if principal.revision != old.revision {
        return Ok(Some(Code::GovernanceStaleRevision));
    }
    let row = PrincipalRow { revision: old.revision.saturating_add(1), grants, api_keys, ..old };
    for grant in row.grants.iter() {
        if ctx.state.get::<RoleRow>(&keys::by_name(Space::Roles, grant.role.as_str()))?.is_none() {
            return Ok(Some(Code::GovernanceRoleUnknown));
        }
    }
    ctx.state.put(key, row)?;
    count_change(ctx)
}

/// Revokes all credentials of a principal. A user who has rights only through groups gets its first row here.
pub(crate) fn revoke_principal(ctx: &mut BlockContext<'_>, name: &str) -> ActionResult {
    let key = keys::by_name(Space::Principals, name);
    let old: PrincipalRow = ctx.state.get_or_default(&key)?;
    let row = PrincipalRow {
        revision: old.revision.saturating_add(1),
        grants: old.grants,
        api_keys: List::default(),
        issued_after_ms: ctx.now_ms,
    };
    ctx.state.put(key, row)?;
    count_change(ctx)
}

/// Ends an applied action by changing the row that tells nodes to reload the rights.
fn count_change(ctx: &mut BlockContext<'_>) -> ActionResult {
    let key = keys::single(Space::RightsRevision);
    let old: RightsRevision = ctx.state.get_or_default(&key)?;
    ctx.state.put(key, RightsRevision { changes: old.changes.saturating_add(1) })?;
    Ok(None)
}
