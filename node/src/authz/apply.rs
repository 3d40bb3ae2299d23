//! `cybermesh authz apply`: sets roles and grants from a YAML file.
//!
//! The command compares the file with proven rows, and puts all differences into one transaction. The chain thus has
//! either the old rights or the new ones, and a second run changes nothing. Unknown fields and repeated names are
//! refused. The command never touches API keys, suspensions, or names that the file lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use cybermesh_client::Cluster;
use cybermesh_model::rows::{PrincipalRow, RoleRow, effective_permissions};
use cybermesh_proto::access::{GRANTS_MAX, Grant, Permission, Permissions, RIGHTS_CHANGES_MAX};
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{SetRights, SetRole};
use cybermesh_proto::wire::List;
use cybermesh_service::process::block_on;
use cybermesh_service::time::ms_from_rfc3339;
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;
use serde::{Deserialize, Deserializer};

use crate::gov::Signing;
use crate::shared::grant::{parse_clearance, parse_name, parse_permission, parse_tenant, read_types, text};
use crate::shared::nodes::as_of;
use crate::shared::rights::{ProvenRights, limited, parents, parse_principal, principal_change};

/// A file has at most 1 MiB, which holds thousands of grants.
const FILE_BYTES_MAX: usize = 1 << 20;

#[derive(Args)]
pub(crate) struct Apply {
    /// The YAML file with `roles` and `grants`; `-` is standard input.
    file: PathBuf,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct RightsFile {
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
fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(value: D) -> Result<Option<T>, D::Error> {
    Option::deserialize(value)?.map(Some).ok_or_else(|| serde::de::Error::custom("a limit has no value"))
}

/// The roles and grants that a command wants the chain to have.
#[derive(Default, Debug)]
pub(crate) struct Wanted {
    pub(crate) roles: BTreeMap<String, RoleRow>,
    pub(crate) grants: BTreeMap<String, List<Grant, GRANTS_MAX>>,
}

impl Apply {
    pub(crate) fn run(&self) -> Result<Answer, Failure> {
        let wanted = Wanted::from_yaml(&files::read(&self.file, FILE_BYTES_MAX)?)?;
        let cluster = self.signing.nodes.find()?;
        block_on(async {
            let mut rights = ProvenRights::open(&cluster).await?;
            wanted.submit(&cluster, &mut rights, &self.signing).await
        })
    }
}

impl Wanted {
    fn from_yaml(bytes: &[u8]) -> Result<Self, Failure> {
        let file: RightsFile = serde_saphyr::from_slice(bytes).map_err(|error| {
            let what = format!("invalid file of rights: {}", error.without_snippet());
            Failure::usage(what, "see the example in docs/operating/access.md")
        })?;
        let mut wanted = Self::default();
        for (name, role) in &file.roles {
            let name = parsed("roles", "name", name, parse_name)?;
            let permissions =
                role.permissions.iter().map(|text| parsed(&name, "permission", text, parse_permission));
            let row = role_row(&name, &permissions.collect::<Result<Vec<_>, _>>()?, &role.inherits)?;
            wanted.roles.insert(name, row);
        }
        for (name, grants) in &file.grants {
            let name = parsed("grants", "principal", name, parse_principal)?;
            let grants = grants.iter().map(|grant| grant.read(&name)).collect::<Result<_, _>>()?;
            let grants = limited(&name, "grants", grants)?;
            wanted.grants.insert(name, grants);
        }
        Ok(wanted)
    }

    /// Signs and submits the differences to the chain's rights, if there are any.
    pub(crate) async fn submit(
        &self,
        cluster: &Cluster,
        rights: &mut ProvenRights,
        signing: &Signing,
    ) -> Result<Answer, Failure> {
        self.check_roles(rights).await?;
        let changes = self.changes(rights).await?;
        match changes.roles.len().saturating_add(changes.principals.len()) {
            0 => Ok(Answer::new("nothing to change").field("proven", as_of(&rights.decision))),
            1..=RIGHTS_CHANGES_MAX => {
                signing.approve(cluster, &mut rights.client, Action::SetRights(changes)).await
            }
            count => {
                let what =
                    format!("{count} roles and principals differ, and the limit is {RIGHTS_CHANGES_MAX}");
                Err(Failure::usage(what, "split the file, and apply the roles first"))
            }
        }
    }

    /// Names an unknown role or a cycle before any administrator signs. The executor checks both again.
    async fn check_roles(&self, rights: &mut ProvenRights) -> Result<(), Failure> {
        let granted = self.grants.values().flat_map(|grants| grants.iter());
        let mut roles = self.roles.clone();
        rights.add_roles(&mut roles, granted.map(|grant| grant.role.as_str().to_owned()).collect()).await?;
        let resolved = effective_permissions(&roles);
        let cyclic: Vec<_> = roles.into_keys().filter(|name| !resolved.contains_key(name)).collect();
        if cyclic.is_empty() {
            return Ok(());
        }
        let what = format!("the inheritance of {} leads into a cycle", cyclic.join(", "));
        Err(Failure::usage(what, "no role may inherit from itself, directly or through other roles"))
    }

    async fn changes(&self, rights: &mut ProvenRights) -> Result<SetRights, Failure> {
        let mut changes = SetRights::default();
        for (name, role) in &self.roles {
            let old = rights.role(name).await?.unwrap_or_default();
            if old.revision == 0 || old.permissions != role.permissions || old.inherits != role.inherits {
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
                changes
                    .principals
                    .push(principal_change(name, &PrincipalRow { grants: grants.clone(), ..old }));
            }
        }
        Ok(changes)
    }
}

impl GrantEntry {
    fn read(&self, principal: &str) -> Result<Grant, Failure> {
        // An empty list looks like no type, but a transaction reads it as all types.
        if self.types.as_ref().is_some_and(Vec::is_empty) {
            let what = format!("a grant of {principal} has an empty list of types");
            return Err(Failure::usage(what, "name a type, or leave `types` out to cover all types"));
        }

        let expires = self.expires.as_deref().map(|time| parsed(principal, "expiry", time, parse_expiry));
        let device = self.device.as_deref().map(|device| text(&format!("device in {principal}"), device));
        Ok(Grant {
            role: text("role", &parsed(principal, "role", &self.role, parse_name)?)?,
            tenant: text("tenant", &parsed(principal, "tenant", &self.tenant, parse_tenant)?)?,
            clearance: parsed(
                principal,
                "clearance",
                self.clearance.as_deref().unwrap_or("0"),
                parse_clearance,
            )?,
            layer: self.layer,
            device: device.transpose()?,
            expires_ms: expires.transpose()?,
            types: read_types(&format!("a grant of {principal}"), self.types.as_deref().unwrap_or_default())?,
        })
    }
}

/// Builds a role without its revision.
pub(crate) fn role_row(
    name: &str,
    permissions: &[Permission],
    inherits: &[String],
) -> Result<RoleRow, Failure> {
    let mut names = Vec::new();
    for parent in inherits.iter().collect::<BTreeSet<_>>() {
        names.push(text("role", &parsed(name, "inherited role", parent, parse_name)?)?);
    }
    let inherits = limited(name, "inherited roles", names)?;
    Ok(RoleRow { revision: 0, permissions: Permissions::of(permissions), inherits })
}

/// Refuses the time 0, because a transaction reads it as a grant that lasts.
fn parse_expiry(text: &str) -> Result<u64, &'static str> {
    match ms_from_rfc3339(text) {
        Some(ms @ 1..) => Ok(ms),
        _ => Err("write a time such as 2027-01-31T12:00:00Z"),
    }
}

/// Parses one value of the entry `owner` with the parser of the command line.
fn parsed<T, E: Into<String>>(
    owner: &str,
    field: &str,
    value: &str,
    parse: fn(&str) -> Result<T, E>,
) -> Result<T, Failure> {
    parse(value).map_err(|remedy| Failure::usage(format!("invalid {field} {value:?} in {owner}"), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::grant::describe;

    #[test]
    fn example_of_the_guide_is_read_with_all_limits() {
        let guide = include_str!("../../../docs/operating/access.md");
        let example = guide.split("```yaml").nth(1).unwrap().split("```").next().unwrap();
        let wanted = Wanted::from_yaml(example.as_bytes()).unwrap();
        assert_eq!(parents(&wanted.roles["hunter"]), ["watcher"]);
        let grants: Vec<_> = wanted.grants.values().flat_map(|grants| grants.iter()).map(describe).collect();
        assert_eq!(grants[..2], ["hunter of tenant acme, clearance 2", "watcher of tenant *, any clearance"]);
        assert!(
            grants[2]
                .starts_with("viewer of tenant acme, clearance 0, layer 3, device cam-7, until 2027-01-31")
        );
        assert_eq!(grants[3], "viewer of tenant acme, clearance 0, type Anomaly.Found.v1, type Login.*");
    }

    #[test]
    fn mistakes_are_refused_and_never_widen_a_grant() {
        let grant = |limit: &str| format!("grants: {{'cert:a': [{{role: viewer, tenant: acme, {limit}}}]}}");
        for (file, expected) in [
            (grant("devise: cam-7"), "devise"),
            (grant("device: ''"), "invalid device"),
            (grant("device: "), "no value"),
            (grant("types: "), "no value"),
            (grant("types: []"), "empty list of types"),
            (grant("types: [login]"), "invalid type"),
            (grant("expires: 30d"), "invalid expiry"),
            (grant("expires: 1970-01-01T00:00:00Z"), "invalid expiry"),
            (grant("clearance: -1"), "invalid clearance"),
            (grant("tenant: '*'"), "duplicate"),
            ("grants: {alice: []}".into(), "invalid principal"),
            ("roles: {a: {permissions: [root]}}".into(), "invalid permission"),
            ("roles: {a: {inherits: [b, c, d, e, f, g, h, i, j]}}".into(), "the limit is 8"),
            ("roles: {a: {}, a: {}}".into(), "duplicate"),
            ("role: {}".into(), "line 1"),
            ("roles: {}\n---\ngrants: {}".into(), "document"),
        ] {
            let failure = Wanted::from_yaml(file.as_bytes()).unwrap_err().to_string();
            assert!(failure.contains(expected), "{file}: {failure}");
        }
    }
}
