//! The answers of the commands that list and change rights.

use cybermesh_client::Cluster;
use cybermesh_operator::rights::ProvenRights;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::SetRights;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_service::Failure;

use super::motion::Signing;
use super::nodes::as_of;
use crate::terminal::Answer;

impl Signing {
    /// Approves the changes, if there are any.
    pub(crate) async fn set(
        &self,
        cluster: &Cluster,
        decision: &Decision,
        changes: SetRights,
    ) -> Result<Answer, Failure> {
        if changes == SetRights::default() {
            return Ok(Answer::new("nothing to change").field("proven", as_of(decision)));
        }
        self.approve(cluster, Action::SetRights(changes)).await
    }

    /// Works like [`Self::set`], with the changes that a query finds necessary.
    pub(crate) async fn change(
        &self,
        query: impl AsyncFn(&mut ProvenRights) -> Result<SetRights, Failure>,
    ) -> Result<Answer, Failure> {
        let cluster = self.nodes.find()?;
        let read = ProvenRights::read(&cluster, async |mut rights| {
            Ok((query(&mut rights).await?, rights.decision))
        });
        let (changes, decision) = read.await?;
        self.set(&cluster, &decision, changes).await
    }
}

/// Begins the answer that shows a list.
pub(crate) fn list_answer(rights: &ProvenRights, headline: String) -> Answer {
    Answer::new(headline)
        .field("proven", as_of(&rights.decision))
        .field(
            "not proven",
            format!("{} claims that the list is complete", rights.client.name()),
        )
}
