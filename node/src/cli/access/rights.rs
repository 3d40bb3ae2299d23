//! Reads the proven roles and principals of one height.

use cybermesh_executor::rows::{PrincipalRow, RoleRow, Row, Space, keys};
use cybermesh_proto::Digest;
use cybermesh_proto::access::{ADMINISTRATOR, Grant, is_principal};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::SetPrincipal;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;

use crate::cli::failure::Failure;
use crate::cli::nodes::{Cluster, as_of};
use crate::cli::output::Answer;
use crate::cli::rows::read;
use crate::client::Client;

/// A connection to a node, and the decision at which all rows are read.
pub(super) struct ProvenRights {
    pub(super) client: Client,
    pub(super) decision: Decision,
}

impl ProvenRights {
    /// Connects at the newest certified height.
    pub(super) async fn open(cluster: &Cluster) -> Result<Self, Failure> {
        let mut client = cluster.client().await?;
        // The node refuses a single row to a client without the right, whereas a list would only be empty.
        let decision = client.row(keys::by_name(Space::Roles, ADMINISTRATOR), 0).await?.decision;
        Ok(Self { client, decision })
    }

    /// Returns a role. The absence of a role is proven, too.
    pub(super) async fn role(&mut self, name: &str) -> Result<Option<RoleRow>, Failure> {
        self.row(Space::Roles, name).await
    }

    /// Returns a principal. The absence of a principal is proven, too.
    pub(super) async fn principal(&mut self, name: &str) -> Result<Option<PrincipalRow>, Failure> {
        self.row(Space::Principals, name).await
    }

    /// Returns a principal that must exist.
    pub(super) async fn existing_principal(&mut self, name: &str) -> Result<PrincipalRow, Failure> {
        self.principal(name).await?.ok_or_else(|| unknown_principal(name))
    }

    async fn row<R: Row>(&mut self, space: Space, name: &str) -> Result<Option<R>, Failure> {
        let row = self.client.row(keys::by_name(space, name), self.decision.height.get()).await?;
        row.proof.value.map(|value| read(value.as_slice())).transpose()
    }

    /// Returns all rows of the space of roles or of principals, with their names.
    pub(super) async fn list<R: Row>(&mut self, space: Space) -> Result<Vec<(String, R)>, Failure> {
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
    pub(super) fn list_answer(&self, headline: String) -> Answer {
        Answer::new(headline)
            .field("proven", as_of(&self.decision))
            .field("not proven", format!("{} claims that the list is complete", self.client.name()))
    }
}

pub(super) fn unknown_principal(name: &str) -> Failure {
    Failure::not_found(format!("the chain has no principal {name}")).with_remedy("see `cybermesh auth list`")
}

/// Builds the change that replaces the row of this revision.
pub(super) fn set_principal(name: &str, revision: u64, grants: &[Grant], api_keys: &[Digest]) -> Action {
    let mut api_keys: Vec<_> = api_keys.iter().map(|hash| hash.as_bytes().to_vec()).collect();
    api_keys.sort();
    let grants = grants.iter().map(Into::into).collect();
    Action::SetPrincipal(SetPrincipal { name: name.to_owned(), revision, grants, api_keys })
}

/// Parses the name of a principal on the command line.
pub(super) fn parse_principal(text: &str) -> Result<String, &'static str> {
    if is_principal(text) {
        return Ok(text.to_owned());
    }
    Err("write key:NAME, cert:NAME, user:ISSUER/SUBJECT, group:ISSUER/NAME or a spiffe:// URI")
}
