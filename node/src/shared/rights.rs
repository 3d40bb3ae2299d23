//! Reads the proven roles and principals of one height.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use cybermesh_client::{Client, Cluster};
use cybermesh_model::rows::{PrincipalRow, RoleRow, Row, Space, keys};
use cybermesh_proto::access::{ADMINISTRATOR, is_principal, uses_api_keys};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{SetPrincipal, SetRights};
use cybermesh_proto::wire::List;
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

use super::nodes::as_of;
use super::rows::read;

/// A connection to a node, and the decision at which all rows are read.
pub(crate) struct ProvenRights {
    pub(crate) client: Client,
    pub(crate) decision: Decision,
}

impl ProvenRights {
    /// Connects at the newest certified height.
    pub(crate) async fn open(cluster: &Cluster) -> Result<Self, Failure> {
        let mut client = cluster.client().await?;
        // The node refuses a single row to a client without the right, whereas a list would only be empty.
        let decision = client.row(keys::by_name(Space::Roles, ADMINISTRATOR), 0).await?.decision;
        Ok(Self { client, decision })
    }

    /// Returns a role. The absence of a role is proven, too.
    pub(crate) async fn role(&mut self, name: &str) -> Result<Option<RoleRow>, Failure> {
        self.row(Space::Roles, name).await
    }

    /// Adds the `wanted` roles to `roles`, with every role from which any of them inherits. The function refuses a
    /// role that neither `roles` nor the chain has.
    pub(crate) async fn add_roles(
        &mut self,
        roles: &mut BTreeMap<String, RoleRow>,
        mut wanted: Vec<String>,
    ) -> Result<(), Failure> {
        wanted.extend(roles.values().flat_map(parents));
        while let Some(name) = wanted.pop() {
            let Entry::Vacant(missing) = roles.entry(name) else { continue };
            let role = self.role(missing.key()).await?.ok_or_else(|| unknown_role(missing.key()))?;
            wanted.extend(parents(&role));
            missing.insert(role);
        }
        Ok(())
    }

    /// Returns a principal. The absence of a principal is proven, too.
    pub(crate) async fn principal(&mut self, name: &str) -> Result<Option<PrincipalRow>, Failure> {
        self.row(Space::Principals, name).await
    }

    /// Returns a principal that must exist.
    pub(crate) async fn existing_principal(&mut self, name: &str) -> Result<PrincipalRow, Failure> {
        self.principal(name).await?.ok_or_else(|| unknown_principal(name))
    }

    /// Returns the row that a change replaces. Only `auth register` makes the first API key, so an unknown name of
    /// that kind is a mistake.
    pub(crate) async fn principal_to_change(&mut self, name: &str) -> Result<PrincipalRow, Failure> {
        if uses_api_keys(name) {
            return self.existing_principal(name).await;
        }
        Ok(self.principal(name).await?.unwrap_or_default())
    }

    async fn row<R: Row>(&mut self, space: Space, name: &str) -> Result<Option<R>, Failure> {
        self.client.row(keys::by_name(space, name), self.decision.height.get()).await?.read()
    }

    /// Returns all rows of the space of roles or of principals, with their names.
    pub(crate) async fn list<R: Row>(&mut self, space: Space) -> Result<Vec<(String, R)>, Failure> {
        let prefix = keys::single(space);
        let (_, rows) = self.client.all_rows(keys::below(space, None), self.decision.height.get()).await?;
        let mut named = Vec::new();
        for row in &rows {
            let name = row.key.as_slice().strip_prefix(prefix.as_slice()).unwrap_or_default();
            let value = row.value.as_ref().map(|value| value.as_slice()).unwrap_or_default();
            named.push((String::from_utf8_lossy(name).into_owned(), read(value)?));
        }
        Ok(named)
    }

    /// Begins the answer that shows a list.
    pub(crate) fn list_answer(&self, headline: String) -> Answer {
        Answer::new(headline)
            .field("proven", as_of(&self.decision))
            .field("not proven", format!("{} claims that the list is complete", self.client.name()))
    }
}

pub(crate) fn unknown_principal(name: &str) -> Failure {
    Failure::not_found(format!("the chain has no principal {name}")).with_remedy("see `cybermesh auth list`")
}

pub(crate) fn unknown_role(name: &str) -> Failure {
    Failure::not_found(format!("the chain has no role {name}")).with_remedy("see `cybermesh authz role list`")
}

/// Returns the names of the roles from which a role inherits directly.
pub(crate) fn parents(role: &RoleRow) -> Vec<String> {
    role.inherits.iter().map(|name| name.as_str().to_owned()).collect()
}

/// Builds the change that stores an edited row, whose revision is still the one that was read.
pub(crate) fn principal_change(name: &str, row: &PrincipalRow) -> SetPrincipal {
    let mut api_keys: Vec<_> = row.api_keys.iter().map(|hash| hash.as_bytes().to_vec()).collect();
    api_keys.sort();
    let grants = row.grants.iter().map(Into::into).collect();
    SetPrincipal { name: name.to_owned(), revision: row.revision, grants, api_keys, suspended: row.suspended }
}

/// Builds the action that stores one edited row.
pub(crate) fn set_principal(name: &str, row: &PrincipalRow) -> Action {
    Action::SetRights(SetRights { roles: Vec::new(), principals: vec![principal_change(name, row)] })
}

/// Builds a list of a row, or says which limit `owner` would exceed.
pub(crate) fn limited<T, const MAX: usize>(
    owner: &str,
    what: &str,
    list: Vec<T>,
) -> Result<List<T, MAX>, Failure> {
    let too_many = format!("{owner} would have {} {what}, and the limit is {MAX}", list.len());
    List::new(list).ok_or_else(|| Failure::usage(too_many, "remove one of them first"))
}

/// Parses the name of a principal on the command line.
pub(crate) fn parse_principal(text: &str) -> Result<String, &'static str> {
    if is_principal(text) {
        return Ok(text.to_owned());
    }
    Err("write key:NAME, cert:NAME, user:ISSUER/SUBJECT, group:ISSUER/NAME or a spiffe:// URI")
}
