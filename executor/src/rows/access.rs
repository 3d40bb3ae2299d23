//! The rows for roles and principals.

use cybermesh_proto::Digest;
use cybermesh_proto::access::{API_KEYS_MAX, GRANTS_MAX, Grant, Permissions};
use cybermesh_proto::wire::List;
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;

/// A role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct RoleRow {
    /// The number of times that the row was written. A transaction names the revision that it replaces.
    pub revision: u64,
    /// The role's permissions.
    pub permissions: Permissions,
}

/// A principal. The row stays when it has no grant any more, so that old transactions and credentials stay invalid.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct PrincipalRow {
    /// The number of times that the row was written. A transaction names the revision that it replaces.
    pub revision: u64,
    /// The principal's grants.
    pub grants: List<Grant, GRANTS_MAX>,
    /// The SHA-256 of each API key, ascending.
    pub api_keys: List<Digest, API_KEYS_MAX>,
    /// The block time of the newest revocation in ms, or 0. Only certificates and tokens issued later are valid.
    pub issued_after_ms: u64,
}

/// The number of changes of roles and principals. A node reloads both spaces when this row changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct RightsRevision {
    /// The number of applied transactions about roles and principals.
    pub changes: u64,
}

/// The size limit of 32 grants of about 420 bytes each.
const PRINCIPAL_BYTES: usize = 16 * 1024;

row!(RoleRow, Roles, "role row", 16);
row!(PrincipalRow, Principals, "principal row", PRINCIPAL_BYTES);
row!(RightsRevision, RightsRevision, "rights revision row", 16);
