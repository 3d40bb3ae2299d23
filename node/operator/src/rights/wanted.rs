//! Compares wanted roles and grants with the proven rows.
//!
//! All differences go into one transaction. The chain thus has either the old rights or the new
//! ones, and a second run changes nothing. The transaction never touches API keys, suspensions, or
//! other names.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_client::ParseError;
use cybermesh_model::rows::{PrincipalRow, RoleRow, effective_permissions};
use cybermesh_proto::access::{GRANTS_MAX, Grant, Permission, Permissions, RIGHTS_CHANGES_MAX};
use cybermesh_proto::message::pb::control::v1::{SetRights, SetRole};
use cybermesh_proto::wire::List;
use cybermesh_service::Failure;
use cybermesh_service::time::ms_from_rfc3339;
use serde::{Deserialize, Deserializer};

use super::parse::{self, limited, parse_name, parse_permission, parse_tenant, read_types, text};
use super::{ProvenRights, parents, principal_change};

/// The unchecked content of a file of rights. Unknown fields are refused.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub struct RightsFile {
    roles: BTreeMap<String, RoleEntry>,
    grants: BTreeMap<String, Vec<GrantEntry>>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct RoleEntry {
    permissions: Vec<String>,
    inherits: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GrantEntry {
    role: String,
    tenant: String,
    clearance: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    layer: Option<u32>,
    #[serde(default, deserialize_with = "not_null")]
    device: Option<String>,
    #[serde(default, deserialize_with = "not_null")]
    types: Option<Vec<String>>,
    /// A lifetime would change the grant on every run, so the file names a time.
    #[serde(default, deserialize_with = "not_null")]
    expires: Option<String>,
}

/// Refuses a limit without a value, such as `device:`, which would otherwise mean no limit.
fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    value: D,
) -> Result<Option<T>, D::Error> {
    match Option::deserialize(value)? {
        Some(limit) => Ok(Some(limit)),
        None => Err(serde::de::Error::custom("a limit has no value")),
    }
}

/// The roles and grants that a command wants the chain to have.
#[derive(Default, Debug)]
pub struct Wanted {
    /// The roles, without their revisions.
    pub roles: BTreeMap<String, RoleRow>,
    /// All grants of each principal.
    pub grants: BTreeMap<String, List<Grant, GRANTS_MAX>>,
}

impl Wanted {
    /// Checks all names and limits of a file.
    pub fn from_file(file: &RightsFile) -> Result<Self, Failure> {
        let mut wanted = Self::default();
        for (name, role) in &file.roles {
            let name = parsed("roles", "name", name, parse_name)?;
            let mut permissions = Vec::new();
            for text in &role.permissions {
                permissions.push(parsed(&name, "permission", text, parse_permission)?);
            }
            let row = role_row(&name, &permissions, &role.inherits)?;
            wanted.roles.insert(name, row);
        }

        for (name, grants) in &file.grants {
            let name = parsed("grants", "principal", name, parse::parse_principal)?;
            let grants = grants
                .iter()
                .map(|grant| grant.read(&name))
                .collect::<Result<_, _>>()?;
            let grants = limited(&name, "grants", grants)?;
            wanted.grants.insert(name, grants);
        }
        Ok(wanted)
    }

    /// Names an unknown role or a cycle before any administrator signs. The executor checks both
    /// again.
    async fn check_roles(&self, rights: &mut ProvenRights) -> Result<(), Failure> {
        let granted = self.grants.values().flat_map(|grants| grants.iter());
        let mut roles = self.roles.clone();
        rights
            .add_roles(
                &mut roles,
                granted
                    .map(|grant| grant.role.as_str().to_owned())
                    .collect(),
            )
            .await?;

        // Every inherited role is present now, so a role stays unresolved only because of a cycle.
        let resolved = effective_permissions(&roles);
        let cyclic: Vec<_> = roles
            .into_keys()
            .filter(|name| !resolved.contains_key(name))
            .collect();
        if cyclic.is_empty() {
            return Ok(());
        }
        let what = format!(
            "the inheritance of {} leads into a cycle",
            cyclic.join(", ")
        );
        Err(Failure::usage(
            what,
            "no role may inherit from itself, directly or through other roles",
        ))
    }

    /// Returns the differences to the chain's rights.
    pub async fn changes(&self, rights: &mut ProvenRights) -> Result<SetRights, Failure> {
        self.check_roles(rights).await?;

        let mut changes = SetRights::default();
        for (name, role) in &self.roles {
            let old = rights.role(name).await?.unwrap_or_default();
            let is_new = old.revision == 0;
            if is_new || old.permissions != role.permissions || old.inherits != role.inherits {
                changes.roles.push(SetRole {
                    name: name.clone(),
                    revision: old.revision,
                    permissions: u8::from(role.permissions).into(),
                    inherits: parents(role),
                });
            }
        }

        for (name, grants) in &self.grants {
            let old = rights.principal_to_change(name).await?;
            if old.grants != *grants {
                let row = PrincipalRow {
                    grants: grants.clone(),
                    ..old
                };
                changes.principals.push(principal_change(name, &row));
            }
        }

        let count = changes.roles.len().saturating_add(changes.principals.len());
        if count > RIGHTS_CHANGES_MAX {
            let what = format!(
                "{count} roles and principals differ, and the limit is {RIGHTS_CHANGES_MAX}"
            );
            return Err(Failure::usage(
                what,
                "split the file, and apply the roles first",
            ));
        }
        Ok(changes)
    }
}

impl GrantEntry {
    fn read(&self, principal: &str) -> Result<Grant, Failure> {
        // An empty list looks like no type, but a transaction reads it as all types.
        if self.types.as_ref().is_some_and(Vec::is_empty) {
            let what = format!("a grant of {principal} has an empty list of types");
            return Err(Failure::usage(
                what,
                "name a type, or leave `types` out to cover all types",
            ));
        }

        let role = text("role", &parsed(principal, "role", &self.role, parse_name)?)?;
        let tenant = text(
            "tenant",
            &parsed(principal, "tenant", &self.tenant, parse_tenant)?,
        )?;
        let clearance = self.clearance.as_deref().unwrap_or("0");
        let clearance = parsed(principal, "clearance", clearance, parse::parse_clearance)?;

        let device = match &self.device {
            Some(device) => Some(text(&format!("device in {principal}"), device)?),
            None => None,
        };
        let expires_ms = match &self.expires {
            Some(time) => Some(parsed(principal, "expiry", time, parse_expiry)?),
            None => None,
        };
        let types = read_types(
            &format!("a grant of {principal}"),
            self.types.as_deref().unwrap_or_default(),
        )?;
        Ok(Grant {
            role,
            tenant,
            clearance,
            layer: self.layer,
            device,
            expires_ms,
            types,
        })
    }
}

/// Builds a role without its revision.
pub fn role_row(
    name: &str,
    permissions: &[Permission],
    inherits: &[String],
) -> Result<RoleRow, Failure> {
    let mut names = Vec::new();
    for parent in inherits.iter().collect::<BTreeSet<_>>() {
        names.push(text(
            "role",
            &parsed(name, "inherited role", parent, parse_name)?,
        )?);
    }
    let inherits = limited(name, "inherited roles", names)?;
    Ok(RoleRow {
        revision: 0,
        permissions: Permissions::of(permissions),
        inherits,
    })
}

/// Refuses the time 0, because a transaction reads it as a grant that lasts.
fn parse_expiry(text: &str) -> Result<u64, ParseError> {
    match ms_from_rfc3339(text) {
        Some(ms @ 1..) => Ok(ms),
        _ => Err(ParseError::Expiry),
    }
}

/// Parses one value of the entry `owner` with the parser of the command line.
fn parsed<T>(
    owner: &str,
    field: &str,
    value: &str,
    parse: fn(&str) -> Result<T, ParseError>,
) -> Result<T, Failure> {
    parse(value).map_err(|error| {
        Failure::usage(
            format!("invalid {field} {value:?} in {owner}"),
            error.to_string(),
        )
    })
}
