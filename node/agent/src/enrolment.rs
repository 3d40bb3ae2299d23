//! Sends the signed enrolment to the nodes.
//!
//! A refusal has no proof, so the agent gives up only when a quorum of the ticket's nodes gives the
//! same code.

use std::path::Path;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use cybermesh_client::{ClientError, Cluster, Delivery, Endpoint, Vote};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::body::read_body;
use cybermesh_service::logs::shortened;
use cybermesh_service::{Exit, Failure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use tokio::time::timeout;

use crate::home::Home;
use crate::membership::{Member, Membership, Name};
use crate::ticket::Ticket;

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

/// Submits the enrolment until enough nodes accept or refuse it. `cluster` has no login.
pub(crate) async fn submit(cluster: &Cluster, membership: &Membership) -> Result<(), Failure> {
    match cluster
        .submit_to(|node| vote(cluster, membership, node))
        .await
    {
        Delivery::Decided(()) => Ok(()),
        Delivery::Busy => Err(Failure::unhealthy("the nodes are busy", "try again")),
        Delivery::Refused(refusal) => Err(Failure {
            because: Some(refusal),
            ..Failure::new(
                Exit::Access,
                format!("the nodes refuse to enrol {}", membership.path),
            )
        }),
    }
}

async fn vote(
    cluster: &Cluster,
    membership: &Membership,
    node: Endpoint,
) -> Result<Vote<()>, ClientError> {
    let unreachable = |cause: String| ClientError::unreachable(&node.name, cause);
    let answer = timeout(ANSWER_TIMEOUT, post(cluster, membership, &node)).await;
    let (status, body) =
        answer.map_err(|_| unreachable("the enrolment got no answer in time".into()))??;
    if status.is_success() {
        return Ok(Vote::reported(()));
    }

    let refusal =
        refusal_in(&body).ok_or_else(|| unreachable(format!("the enrolment got {status}")))?;
    if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS {
        return Ok(Vote::refused(refusal));
    }
    Err(ClientError::refused(&node.name, refusal))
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
            "to enrol the host again, delete the agent's home and use a new ticket; as for its blocks, {END_BLOCKS}"
        )),
    }
}

fn refusal_in(body: &[u8]) -> Option<Refusal> {
    let Problem { number, detail } = serde_json::from_slice(body).ok()?;
    Some(Refusal::new(Code::from_number(number)?, shortened(&detail)))
}

async fn post(
    cluster: &Cluster,
    membership: &Membership,
    node: &Endpoint,
) -> Result<(StatusCode, Vec<u8>), ClientError> {
    let tenant = utf8_percent_encode(tenant_of(&membership.path), NON_ALPHANUMERIC);
    let body = serde_json::json!({ "bundle": membership.enrolment }).to_string();
    let request = Request::post(format!("/v1/domains/{tenant}/nodes"))
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body))
        .map_err(|error| ClientError::unsent(Refusal::new(Code::ApiArgument, error.to_string())))?;
    let address = node.http.as_deref().unwrap_or_default();
    let (head, body) = cluster
        .channels()
        .request(&node.name, address, request)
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
    let member = enrol_as(home, ticket, Name::exactly(name), attributes).await?;
    Ok(member.membership.path)
}

pub(crate) async fn enrol_as(
    home: &Path,
    ticket: &Ticket,
    name: Name<'_>,
    attributes: &[(String, String)],
) -> Result<Member, Failure> {
    let home = Home::create(home)?;
    // A running agent holds the lock, but never writes the membership once it is enrolled.
    let was_enrolled = Membership::read(&home)?.is_some_and(|known| known.enrolled);
    let _lock = if was_enrolled {
        None
    } else {
        Some(home.lock().await?)
    };
    let mut member = Member::join(&home, ticket, name, attributes)?;
    let cluster = member.cluster_without_login()?;
    let submitted = timeout(ENROL_TIMEOUT, submit(&cluster, &member.membership)).await;
    let decided = submitted.map_err(|_| {
        let what = format!(
            "the outcome is unknown: too few nodes have confirmed the enrolment of {}",
            member.membership.path
        );
        Failure::new(Exit::OutcomeUnknown, what).with_remedy(
            "check the way to the nodes, and run the command again; it enrols only once",
        )
    })?;
    decided.map_err(|why| match why.refusal_code() {
        Some(Code::AgentKey | Code::AgentNameTaken) if was_enrolled => {
            removed(&member.membership.path, &why)
        }
        _ => why,
    })?;
    member.confirm(&home)?;
    Ok(member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_enrolment_of_a_known_agent_means_that_it_was_removed() {
        let refused = ClientError::refused("node-1", Refusal::new(Code::TicketUsedUp, ""));
        let failure = removed("acme/a", &refused.into());
        assert!(failure.what.starts_with("acme/a was removed"), "{failure}");
        assert_eq!(failure.refusal_code(), Some(Code::AgentUnknown));
    }
}
