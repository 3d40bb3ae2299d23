//! Reads the proven roles, principals and registered keys, and builds the changes of rights.

pub mod parse;
mod wanted;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use cybermesh_client::{Client, Cluster, read_row};
use cybermesh_model::rows::{KeyRow, PrincipalRow, RoleRow, Row, Space, keys};
use cybermesh_proto::Digest;
use cybermesh_proto::access::{ADMINISTRATOR, uses_api_keys};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::message::pb::control::v1::{SetPrincipal, SetRights};
use cybermesh_service::Failure;
pub use wanted::{RightsFile, Wanted, role_row};

/// The rights of one height.
pub struct ProvenRights {
    /// The connection of the running query.
    pub client: Client,
    /// The decision at which all rows are read.
    pub decision: Decision,
}

impl ProvenRights {
    /// Runs a query over the rights of the newest certified height, as [`Cluster::read`] does.
    pub async fn read<T, F>(cluster: &Cluster, query: impl Fn(Self) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let with_rights = async |mut client: Client| {
            // The node refuses a single row to a client without the right, whereas a list would
            // only be empty.
            let role = keys::by_name(Space::Roles, ADMINISTRATOR);
            let decision = client.row(role, 0).await?.decision;
            query(Self { client, decision }).await
        };
        cluster.read(with_rights).await
    }

    /// Returns the genesis of the chain.
    pub fn genesis(&self) -> TrustedGenesis {
        self.client.light_client().genesis().clone()
    }

    /// Returns a role. The absence of a role is proven, too.
    pub async fn role(&mut self, name: &str) -> Result<Option<RoleRow>, Failure> {
        self.row(Space::Roles, name).await
    }

    /// Adds the `wanted` roles to `roles`, with every role from which any of them inherits. The
    /// function refuses a role that neither `roles` nor the chain has.
    pub async fn add_roles(
        &mut self,
        roles: &mut BTreeMap<String, RoleRow>,
        mut wanted: Vec<String>,
    ) -> Result<(), Failure> {
        wanted.extend(roles.values().flat_map(parents));
        while let Some(name) = wanted.pop() {
            // A known role is not visited again, so a cycle of inheritance ends the walk, too.
            let Entry::Vacant(missing) = roles.entry(name) else {
                continue;
            };
            let role = self
                .role(missing.key())
                .await?
                .ok_or_else(|| unknown_role(missing.key()))?;
            wanted.extend(parents(&role));
            missing.insert(role);
        }
        Ok(())
    }

    /// Returns a principal. The absence of a principal is proven, too.
    pub async fn principal(&mut self, name: &str) -> Result<Option<PrincipalRow>, Failure> {
        self.row(Space::Principals, name).await
    }

    /// Returns a principal that must exist.
    pub async fn existing_principal(&mut self, name: &str) -> Result<PrincipalRow, Failure> {
        self.principal(name)
            .await?
            .ok_or_else(|| unknown_principal(name))
    }

    /// Returns the row that a change replaces. Only `auth register` makes the first API key, so an
    /// unknown name of that kind is a mistake.
    pub async fn principal_to_change(&mut self, name: &str) -> Result<PrincipalRow, Failure> {
        if uses_api_keys(name) {
            return self.existing_principal(name).await;
        }
        Ok(self.principal(name).await?.unwrap_or_default())
    }

    async fn row<R: Row>(&mut self, space: Space, name: &str) -> Result<Option<R>, Failure> {
        self.client
            .row(keys::by_name(space, name), self.decision.height.get())
            .await?
            .read()
    }

    /// Returns all rows of the space of roles or of principals, with their names.
    pub async fn list<R: Row>(&mut self, space: Space) -> Result<BTreeMap<String, R>, Failure> {
        let (_, rows) = self
            .client
            .all_rows(keys::below(space, None), self.decision.height.get())
            .await?;
        let mut named = BTreeMap::new();
        for (key, value) in &rows {
            let name = String::from_utf8_lossy(keys::name_of(key)).into_owned();
            named.insert(name, read_row(value)?);
        }
        Ok(named)
    }

    /// Returns all keys that were ever registered.
    pub async fn registered_keys(&mut self) -> Result<BTreeMap<Digest, KeyRow>, Failure> {
        Ok(keys_at(&mut self.client).await?.1)
    }

    /// Returns the changes that suspend or resume principals.
    pub async fn suspension(
        &mut self,
        names: &[String],
        suspended: bool,
    ) -> Result<SetRights, Failure> {
        let mut changes = SetRights::default();
        let names: BTreeSet<_> = names.iter().collect();
        for name in names {
            let row = match self.principal(name).await? {
                Some(row) => row,
                // A user may have rights through groups alone, and a certificate may only open
                // connections for tokens.
                None if suspended && !uses_api_keys(name) => PrincipalRow::default(),
                None => return Err(unknown_principal(name)),
            };
            if row.suspended != suspended {
                changes
                    .principals
                    .push(principal_change(name, &PrincipalRow { suspended, ..row }));
            }
        }
        Ok(changes)
    }
}

/// Says that the chain has no principal of this name.
pub fn unknown_principal(name: &str) -> Failure {
    Failure::not_found(format!("the chain has no principal {name}"))
        .with_remedy("see `cybermesh auth list`")
}

/// Says that the chain has no role of this name.
pub fn unknown_role(name: &str) -> Failure {
    Failure::not_found(format!("the chain has no role {name}"))
        .with_remedy("see `cybermesh authz role list`")
}

/// Returns the names of the roles from which a role inherits directly.
pub fn parents(role: &RoleRow) -> Vec<String> {
    role.inherits
        .iter()
        .map(|name| name.as_str().to_owned())
        .collect()
}

/// Builds the change that stores an edited row, whose revision is still the one that was read.
fn principal_change(name: &str, row: &PrincipalRow) -> SetPrincipal {
    let mut api_keys: Vec<_> = row
        .api_keys
        .iter()
        .map(|hash| hash.as_bytes().to_vec())
        .collect();
    api_keys.sort();
    let grants = row.grants.iter().map(Into::into).collect();
    SetPrincipal {
        name: name.to_owned(),
        revision: row.revision,
        grants,
        api_keys,
        suspended: row.suspended,
    }
}

/// Builds the change of rights that stores one edited row.
pub fn set_principal(name: &str, row: &PrincipalRow) -> SetRights {
    SetRights {
        roles: Vec::new(),
        principals: vec![principal_change(name, row)],
    }
}

/// Reads all keys that were ever registered, by their ids. The list is proven to be complete.
pub async fn registered_keys(
    cluster: &Cluster,
) -> Result<(Decision, BTreeMap<Digest, KeyRow>), Failure> {
    cluster
        .read(async |mut client| keys_at(&mut client).await)
        .await
}

async fn keys_at(client: &mut Client) -> Result<(Decision, BTreeMap<Digest, KeyRow>), Failure> {
    let id = keys::single(Space::Keys);
    let list = client
        .at_one_height(async |client| Ok(client.subtree(&id, 0).await?))
        .await?;

    let mut rows = BTreeMap::new();
    for (key, value) in &list.rows {
        let Some(kid) = Digest::from_slice(keys::name_of(key)) else {
            continue;
        };
        rows.insert(kid, read_row(value)?);
    }
    Ok((list.decision, rows))
}
