//! Sends the signed enrolment to the nodes.
//!
//! A refusal has no proof, so the agent gives up only when a quorum of the ticket's nodes gives the
//! same code.

use std::path::Path;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use cybermesh_client::{Backoff, ClientError};
use cybermesh_proto::consensus::quorum;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::body::read_body;
use cybermesh_service::logs::shortened;
use cybermesh_service::{Exit, Failure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use crate::home::Home;
use crate::membership::{Member, Membership, Name};
use crate::ticket::{Ticket, TicketNode};

/// A node gets 15 s to decide an enrolment. The next node then finds it decided, or submits it
/// again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// An answer has at most 64 KiB, far more than a problem document.
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// [`enrol`] tries the nodes for a minute.
const ENROL_TIMEOUT: Duration = Duration::from_secs(60);

/// What a removal leaves on the agent's host.
pub const AFTER_REMOVAL: &str = "the blocks of a removed agent stay on its host until they expire";
/// How to end the blocks of a removed agent.
pub const END_BLOCKS: &str = "to end them, run `cybermesh agent pause --ttl 30d` on the host, or stop the agent's \
                              service and run `nft delete table inet cybermesh`";

/// The part of a problem document that the agent reads.
#[derive(Deserialize)]
struct Problem {
    number: u16,
    detail: String,
}

/// The last answer of each node to the enrolment, if that answer was a refusal which time does not
/// change.
pub(crate) struct Refusals(Vec<Option<Refusal>>);

impl Refusals {
    pub(crate) fn new(nodes: usize) -> Self {
        Self(vec![None; nodes])
    }

    /// Fails if a quorum of the nodes has refused the enrolment with one code.
    pub(crate) fn check(&self, path: &str) -> Result<(), Failure> {
        let quorum = self.0.len() - quorum::faults(self.0.len());
        let refusals = || self.0.iter().flatten();
        let is_agreed = |refusal: &&Refusal| {
            refusals()
                .filter(|other| other.code == refusal.code)
                .count()
                >= quorum
        };
        let Some(refusal) = refusals().find(is_agreed) else {
            return Ok(());
        };
        let what = format!("the nodes refuse to enrol {path}");
        Err(Failure {
            exit: Exit::Access,
            what,
            because: Some(refusal.clone()),
            remedy: None,
        })
    }

    /// Sends the enrolment to the node with this index, and notes the answer.
    pub(crate) async fn ask(
        &mut self,
        membership: &Membership,
        index: usize,
    ) -> Result<(), ClientError> {
        let node = &membership.ticket.nodes[index];
        self.0[index] = None;
        let unreachable = |cause: String| ClientError::unreachable(&node.name, cause);
        let answer = timeout(ANSWER_TIMEOUT, post(membership, node)).await;
        let (status, body) =
            answer.map_err(|_| unreachable("the enrolment got no answer in time".into()))??;
        if status.is_success() {
            return Ok(());
        }
        let refusal =
            refusal_in(&body).ok_or_else(|| unreachable(format!("the enrolment got {status}")))?;
        if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS {
            self.0[index] = Some(refusal.clone());
        }
        Err(ClientError::refused(&node.name, refusal))
    }
}

/// Explains the refused enrolment of an agent that the nodes once knew.
pub(crate) fn removed(path: &str, refused: &Failure) -> Failure {
    let code = refused.refusal_code().map_or("", Code::name);
    let note = format!("the nodes no longer know the agent, and do not enrol it again ({code})");
    Failure {
        exit: Exit::Access,
        what: format!("{path} was removed; {AFTER_REMOVAL}"),
        because: Some(Refusal::new(Code::AgentUnknown, note)),
        remedy: Some(format!(
            "{END_BLOCKS}; to enrol the host again, use a new ticket and a new home"
        )),
    }
}

fn refusal_in(body: &[u8]) -> Option<Refusal> {
    let Problem { number, detail } = serde_json::from_slice(body).ok()?;
    Some(Refusal::new(Code::from_number(number)?, shortened(&detail)))
}

async fn post(
    membership: &Membership,
    node: &TicketNode,
) -> Result<(StatusCode, Vec<u8>), ClientError> {
    let tenant = utf8_percent_encode(tenant_of(&membership.path), NON_ALPHANUMERIC);
    let body = serde_json::json!({ "bundle": membership.enrolment }).to_string();
    let request = Request::post(format!("/v1/domains/{tenant}/nodes"))
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body))
        .map_err(|error| ClientError::unsent(Refusal::new(Code::ApiArgument, error.to_string())))?;
    let channels = membership.ticket.channels().map_err(ClientError::unsent)?;
    let (head, body) = channels
        .request(&node.name, &node.http, request)
        .await?
        .into_parts();
    match read_body(body, ANSWER_BYTES_MAX).await {
        Ok(body) => Ok((head.status, body.into())),
        Err(error) => Err(ClientError::unreachable(&node.name, error.to_string())),
    }
}

/// Makes the home if needed, and enrols it without running the agent. Returns the agent's path.
pub async fn enrol(
    home: &Path,
    ticket: &Ticket,
    name: &str,
    attributes: &[(String, String)],
) -> Result<String, Failure> {
    let home = Home::create(home)?;
    let _lock = home.lock().await?;
    let mut member = Member::join(&home, ticket, Name::exactly(name), attributes)?;
    let mut refusals = Refusals::new(ticket.info.nodes.len());
    let mut backoff = Backoff::default();
    let deadline = Instant::now() + ENROL_TIMEOUT;
    for node in (0..ticket.info.nodes.len()).cycle() {
        let Err(error) = refusals.ask(&member.membership, node).await else {
            break;
        };
        refusals.check(&member.membership.path)?;
        if Instant::now() >= deadline {
            return Err(error.into());
        }
        backoff.wait().await;
    }
    member.confirm(&home)?;
    Ok(member.membership.path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_gives_up_only_when_a_quorum_names_one_code() {
        let mut refusals = Refusals::new(4);
        let mut refuse = |node, code| {
            refusals.0[node] = Some(Refusal::new(code, ""));
            refusals
                .check("acme/a")
                .err()
                .and_then(|failure| failure.refusal_code())
        };
        assert_eq!(refuse(0, Code::TicketUsedUp), None);
        assert_eq!(refuse(0, Code::TicketUsedUp), None);
        assert_eq!(refuse(1, Code::TicketUsedUp), None);
        assert_eq!(refuse(2, Code::TicketExpired), None);
        assert_eq!(refuse(3, Code::TicketUsedUp), Some(Code::TicketUsedUp));
        let failure = removed("acme/a", &refusals.check("acme/a").unwrap_err());
        assert!(failure.what.starts_with("acme/a was removed"), "{failure}");
        assert_eq!(failure.refusal_code(), Some(Code::AgentUnknown));
    }
}
