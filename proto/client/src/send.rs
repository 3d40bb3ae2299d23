//! Submits an item in a [`Race`] of the nodes, until the item has an outcome.
//!
//! Resending is safe: the chain applies an event once for each producer and sequence number,
//! through any node. After an error the outcome is unknown, and the caller can send the same bytes
//! again to learn it.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_proto::consensus::Item;
use cybermesh_proto::consensus::quorum;
use cybermesh_proto::{ChainId, Class, Code};
use tokio::time::{Instant, timeout_at};

use super::{Channels, Client, ClientError, Endpoint, ProvenItem};
use crate::error::Result;
use crate::race::{Order, Race};

/// Time to wait for an outcome in one attempt.
const OUTCOME_WAIT_MS: u32 = 5000;

/// Running attempts get 10 s beyond the deadline, in which a living node says why it has no
/// outcome.
const OVERTIME: Duration = Duration::from_secs(10);

/// An item that has an outcome.
pub struct Sent {
    /// The proven outcome.
    pub proven: ProvenItem,
    /// The node that returned the outcome.
    pub node: String,
    /// The number of attempts.
    pub attempts: u32,
}

/// Sends an item until its outcome is proven, all but f nodes or all reachable ones have refused
/// it, or `within` has elapsed. The outcome of a bundle is that of its first event. An outcome that
/// is not final is returned only at the deadline. The function waits for a quota that frees in
/// time.
pub async fn send(
    channels: &Channels,
    nodes: &[Endpoint],
    chain: ChainId,
    item: &Item,
    within: Duration,
) -> Result<Sent> {
    let until = Instant::now() + within;
    let mut best = Err(ClientError::unreachable(
        "the cluster",
        "no node has answered",
    ));
    if nodes.is_empty() {
        return best;
    }

    let order = Order::new(nodes.len());
    let mut race = Race::new(&order, |node| try_node(channels, &nodes[node], chain, item));
    let mut setbacks = BTreeMap::new();
    for attempts in 1.. {
        let Ok((node, attempt)) = timeout_at(until + OVERTIME, race.next()).await else {
            break;
        };
        let remaining = until.saturating_duration_since(Instant::now());
        setbacks.insert(node, Setback::of(&attempt, remaining));

        let is_final = attempt
            .as_ref()
            .is_ok_and(|proven| proven.verified.outcome.is_final() && !may_be_of_a_copy(proven));
        let attempt = attempt.map(|proven| Sent {
            proven,
            node: nodes[node].name.clone(),
            attempts,
        });

        // An accepted item may itself have ended the client's access, so this refusal says nothing
        // about its outcome.
        if matches!(best, Err(ClientError::Undecided { .. })) && has_lost_access(&attempt) {
            break;
        }

        // A refusal has no proof, so a single liar must not end the attempts. The client cannot
        // wait for all nodes either, because up to f may never answer.
        let refusals = setbacks
            .values()
            .filter(|setback| **setback == Setback::Refused)
            .count();
        let is_refused = refusals >= nodes.len() - quorum::faults(nodes.len());
        if is_final || is_refused {
            return attempt;
        }

        if rank(&attempt) >= rank(&best) {
            best = attempt;
        }

        // Waiting cannot help once every node has either refused the item or is unreachable.
        let all_have_failed = setbacks.len() == nodes.len()
            && setbacks
                .values()
                .all(|setback| *setback != Setback::Passing);
        let is_used = matches!(&best, Ok(sent) if may_be_of_a_copy(&sent.proven));
        let is_hopeless = all_have_failed && (is_used || is_permanent_refusal(&best));
        if is_hopeless || Instant::now() >= until {
            break;
        }
    }
    best
}

/// The reason why the newest attempt at one node has not ended the work.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setback {
    Refused,
    Unreachable,
    /// Another attempt may succeed.
    Passing,
}

impl Setback {
    fn of(attempt: &Result<ProvenItem>, remaining: Duration) -> Self {
        match attempt {
            Ok(proven) if may_be_of_a_copy(proven) => Self::Refused,
            Err(ClientError::Unreachable { .. }) => Self::Unreachable,
            Err(ClientError::Refused { refusal, .. }) if is_permanent(refusal.code) => {
                let frees_in_time = refusal
                    .retry_after_ms
                    .is_some_and(|ms| Duration::from_millis(ms) < remaining);
                if frees_in_time {
                    Self::Passing
                } else {
                    Self::Refused
                }
            }
            _ => Self::Passing,
        }
    }
}

/// Ranks results by how informative they are. An unreachable node must not hide the reply of
/// another node.
const fn rank(attempt: &Result<Sent>) -> u8 {
    match attempt {
        Err(ClientError::Unreachable { .. }) => 0,
        Err(ClientError::Refused { .. } | ClientError::InvalidReply { .. }) => 1,
        Err(ClientError::Undecided { .. }) => 2,
        Ok(_) => 3,
    }
}

/// Submits the item to one node, and waits for its proven outcome.
async fn try_node(
    channels: &Channels,
    node: &Endpoint,
    chain: ChainId,
    item: &Item,
) -> Result<ProvenItem> {
    let mut client = Client::connect(channels, node, chain).await?;
    let id = client.submit(item).await?;

    // The node has accepted the item, which may now be applied whatever happens to this call. Only
    // an invalid reply keeps its own error, so that the lie is reported.
    let cause = match client.item(id, OUTCOME_WAIT_MS).await {
        Ok(Some(proven)) => return Ok(proven),
        Ok(None) => match client.status().await {
            Ok((status, _)) if !status.reason.is_empty() => {
                format!("cannot decide now ({})", status.reason)
            }
            _ => "has no outcome yet".to_owned(),
        },
        Err(error @ ClientError::InvalidReply { .. }) => return Err(error),
        Err(error) => format!("then {error}"),
    };
    Err(ClientError::Undecided {
        node: node.name.clone(),
        id,
        cause,
    })
}

/// Returns whether a receipt may hide the event's real outcome. A validator can put an event into a
/// block twice, and prove the outcome of the copy. Such a receipt therefore counts like a refusal.
fn may_be_of_a_copy(proven: &ProvenItem) -> bool {
    proven.verified.outcome == Code::EventSeqUsed
}

/// Returns whether a node refused the client, and not the item.
fn has_lost_access(attempt: &Result<Sent>) -> bool {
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
fn is_permanent_refusal<T>(attempt: &Result<T>) -> bool {
    matches!(attempt, Err(ClientError::Refused { refusal, .. }) if is_permanent(refusal.code))
}

/// Returns whether a refusal is about the item or the client, so that an immediate retry would get
/// it again. A full mempool is only a passing state of one node.
pub(crate) fn is_permanent(code: Code) -> bool {
    matches!(
        code,
        Code::EventSeqUsed
            | Code::EventTooManyStreams
            | Code::ConfigUnsafe
            | Code::GovernanceQuorumLost
    ) || code.name().starts_with("auth")
        || (code.class() == Class::NotInBlock && !code.name().starts_with("mempool"))
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Refusal;

    use super::*;

    /// Judges a refusal that arrives 5 s before the deadline.
    fn setback(code: Code, retry_after_ms: Option<u64>) -> Setback {
        let refusal = Refusal {
            retry_after_ms,
            ..Refusal::new(code, "")
        };
        Setback::of(
            &Err(ClientError::refused("node-1", refusal)),
            Duration::from_secs(5),
        )
    }

    #[test]
    fn used_quota_is_a_refusal_only_if_it_frees_too_late() {
        assert!(setback(Code::QuotaExceeded, Some(4000)) == Setback::Passing);
        assert!(setback(Code::QuotaExceeded, Some(6000)) == Setback::Refused);
    }

    #[test]
    fn full_mempool_or_window_is_worth_another_attempt() {
        assert!(setback(Code::MempoolFull, None) == Setback::Passing);
        assert!(setback(Code::EventWindowFull, None) == Setback::Passing);
    }
}
