//! Submits an item to the nodes in turn, with backoff, until the item has an outcome.
//!
//! Resending is safe: the chain applies an event once for each producer and sequence number, through any
//! node. After an error the outcome is unknown, and the caller can send the same bytes again to learn it.

use std::collections::BTreeSet;
use std::time::Duration;

use cybermesh_proto::consensus::Item;
use cybermesh_proto::{ChainId, Class, Code, Refusal};
use tokio::time::Instant;

use super::{Backoff, Channels, Client, ClientError, Endpoint, ProvenItem};

/// Time to wait for an outcome from one node before trying the next node.
const OUTCOME_WAIT_MS: u32 = 5000;

/// An item that has an outcome.
pub struct Sent {
    /// The proven outcome.
    pub proven: ProvenItem,
    /// The node that returned the outcome.
    pub node: String,
    /// The number of attempts.
    pub attempts: u32,
}

/// Sends an item until its outcome is proven, every reachable node has refused it, or `within` has elapsed.
/// The outcome of a bundle is that of its first event. An outcome that is not final is returned only at the deadline.
/// The function waits for a quota that frees in time.
pub async fn send(
    channels: &Channels,
    nodes: &[Endpoint],
    chain: ChainId,
    item: &Item,
    within: Duration,
) -> Result<Sent, ClientError> {
    let until = Instant::now() + within;
    let mut backoff = Backoff::default();
    // `refusals` counts consecutive permanent refusals; `failures` also counts unreachable nodes.
    let mut refusals = 0;
    let mut failures = 0;
    let mut newer_nodes = BTreeSet::new();
    let mut best =
        Err(ClientError::Unreachable { node: "the cluster".into(), cause: "no node is configured".into() });
    for (attempts, node) in (1..).zip(nodes.iter().cycle()) {
        let attempt = try_node(channels, node, chain, item).await;
        let wait_ms = wait_within(&attempt, until.saturating_duration_since(Instant::now()));
        let is_refused = is_permanent_refusal(&attempt) && wait_ms.is_none();
        let is_too_new = matches!(attempt, Err(ClientError::TooNew { .. }));
        refusals = if is_refused || is_too_new { refusals + 1 } else { 0 };
        if is_too_new {
            newer_nodes.insert(&node.name);
        }
        let is_unreachable = matches!(attempt, Err(ClientError::Unreachable { .. }));
        failures = if is_unreachable || is_refused { failures + 1 } else { 0 };
        let is_final = attempt.as_ref().is_ok_and(|proven| proven.verified.outcome.class() == Class::Final);
        let attempt = attempt.map(|proven| Sent { proven, node: node.name.clone(), attempts });
        // The item itself may have ended the client's access, so this refusal says nothing about its outcome.
        if matches!(best, Err(ClientError::Undecided { .. })) && has_lost_access(&attempt) {
            break;
        }
        // A node that is as old as this program never answers "too new", so a majority suffices.
        if is_final || refusals == nodes.len() || 2 * newer_nodes.len() > nodes.len() {
            return attempt;
        }
        if rank(&attempt) >= rank(&best) {
            best = attempt;
        }
        if Instant::now() >= until || (failures >= nodes.len() && is_permanent_refusal(&best)) {
            break;
        }
        backoff.wait_for(wait_ms).await;
    }
    best
}

/// Returns the wait that a refusal names, if the wait ends within the remaining time.
fn wait_within(attempt: &Result<ProvenItem, ClientError>, remaining: Duration) -> Option<u64> {
    let Err(ClientError::Refused { refusal, .. }) = attempt else { return None };
    refusal.retry_after_ms.filter(|ms| Duration::from_millis(*ms) < remaining)
}

/// Ranks results by how informative they are. An unreachable node must not hide the reply of another node.
const fn rank(attempt: &Result<Sent, ClientError>) -> u8 {
    match attempt {
        Err(ClientError::Unreachable { .. }) => 0,
        Err(ClientError::Refused { .. } | ClientError::InvalidReply { .. } | ClientError::TooNew { .. }) => 1,
        Err(ClientError::Undecided { .. }) => 2,
        Ok(_) => 3,
    }
}

async fn try_node(
    channels: &Channels,
    node: &Endpoint,
    chain: ChainId,
    item: &Item,
) -> Result<ProvenItem, ClientError> {
    let mut client = Client::connect(channels, node, chain).await?;
    let id = client.submit(item).await?;
    let cause = match client.item(id, OUTCOME_WAIT_MS).await {
        Ok(Some(proven)) => return Ok(proven),
        Ok(None) => match client.status().await {
            Ok((status, _)) if !status.reason.is_empty() => format!("cannot decide now ({})", status.reason),
            _ => "has no outcome yet".to_owned(),
        },
        Err(error @ ClientError::InvalidReply { .. }) => return Err(error),
        Err(ClientError::TooNew { node, refusal }) => {
            let note = format!("{}; the node has accepted {id}, which may still be applied", refusal.note);
            return Err(ClientError::TooNew { node, refusal: Refusal::new(refusal.code, note) });
        }
        Err(error) => format!("then {error}"),
    };
    Err(ClientError::Undecided { node: node.name.clone(), id, cause })
}

/// Returns whether a node refused the client, and not the item.
fn has_lost_access(attempt: &Result<Sent, ClientError>) -> bool {
    let Err(ClientError::Refused { refusal, .. }) = attempt else {
        return false;
    };
    matches!(
        refusal.code,
        Code::AuthnDenyApiKey
            | Code::AuthnDenyExpired
            | Code::AuthnDenyPrincipalRevoked
            | Code::AuthzDenyPermission
            | Code::AuthzDenyLimits
    )
}

/// Returns whether a node refused the item for a reason that a retry cannot change.
fn is_permanent_refusal<T>(attempt: &Result<T, ClientError>) -> bool {
    matches!(attempt, Err(ClientError::Refused { refusal, .. }) if is_permanent(refusal.code))
}

pub(crate) fn is_permanent(code: Code) -> bool {
    matches!(code, Code::EventSeqUsed | Code::EventTooManyStreams | Code::ConfigUnsafe)
        || code.name().starts_with("auth")
        || (code.class() == Class::NotInBlock && !code.name().starts_with("mempool"))
}
