//! Submits one acknowledgement, and verifies its receipt.
//!
//! Each acknowledgement has its own task, so nodes that hold it back delay no rule.

use std::time::Duration;

use cybermesh_client::{ClientError, Cluster};
use cybermesh_proto::Code;
use cybermesh_proto::event_type::AGENT_ENFORCED;
use cybermesh_proto::message::{Enforcement, agent_event};
use cybermesh_service::Failure;
use prost::Message as _;

use crate::membership::{Member, Membership};

/// An acknowledgement on its way.
pub(crate) struct Acknowledgement {
    pub(crate) enforcement: Enforcement,
    /// The time of signing in ms, which is later than that of every earlier acknowledgement.
    pub(crate) signed_ms: u64,
    /// The time that the nodes get for the receipt, in ms.
    pub(crate) wait_ms: u64,
}

impl Acknowledgement {
    /// Succeeds only with the proof that the chain has applied the acknowledgement, and returns the
    /// name of the node that has sent it.
    pub(crate) async fn send(&self, cluster: &Cluster, member: &Member) -> Result<String, Failure> {
        let Membership { path, ticket, .. } = &member.membership;
        let payload = self.enforcement.to_message(ticket.genesis).encode_to_vec();
        let event = agent_event(
            AGENT_ENFORCED,
            &ticket.network,
            member.key.kid(),
            path,
            self.signed_ms,
            payload,
        );
        let item = member.key.sign_event(&event)?;

        let within = Duration::from_millis(self.wait_ms);
        let sent = cluster
            .submit(item.kind(), item.bytes().to_vec(), within)
            .await?;
        let outcome = sent.proven.verified.outcome;
        if outcome != Code::AgentApplied {
            let refusal = outcome.refusal("the acknowledgement");
            return Err(ClientError::refused(&sent.node, refusal).into());
        }
        Ok(sent.node)
    }
}
