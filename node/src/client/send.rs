//! Sending an item until it has an outcome: the same bytes, at one node after the other.
//!
//! Sending twice does no harm: an event is applied once for its producer and number, whatever node took it in. Who stops after
//! an error does not know; who goes on does.

use std::time::Duration;

use cybermesh_proto::agree::Item;
use cybermesh_proto::{ChainId, Class, Code};
use tokio::time::Instant;

use super::{Channels, Client, ClientError, Endpoint, ProvenItem};

/// 5 s for one node to have it decided; after that another one gets it too.
const OUTCOME_WAIT_MS: u32 = 5000;
/// 50 ms before the second attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// 2 s at most.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// An item that has an outcome.
pub struct Sent {
    /// What became of it.
    pub proven: ProvenItem,
    /// The node that showed it.
    pub node: String,
    /// How often it was sent.
    pub attempts: u32,
}

/// Sends an item until its outcome is proven, every node that answers has refused it, or the time is over. An outcome that is
/// not final is given only when the time is over.
pub async fn send(
    channels: &Channels,
    nodes: &[Endpoint],
    chain: ChainId,
    item: &Item,
    within: Duration,
) -> Result<Sent, ClientError> {
    let until = Instant::now() + within;
    let mut backoff = Backoff::default();
    // Attempts in a row that ended with a refusal, and with a refusal or silence.
    let mut refusals = 0;
    let mut failures = 0;
    let mut best =
        Err(ClientError::Unreachable { node: "the cluster".into(), cause: "no node is known".into() });
    for (attempts, node) in (1..).zip(nodes.iter().cycle()) {
        let attempt = try_node(channels, node, chain, item).await;
        refusals = if is_permanent_refusal(&attempt) { refusals + 1 } else { 0 };
        let is_unreachable = matches!(attempt, Err(ClientError::Unreachable { .. }));
        failures = if is_unreachable || is_permanent_refusal(&attempt) { failures + 1 } else { 0 };
        let is_final = attempt.as_ref().is_ok_and(|proven| proven.verdict.outcome.class() == Class::Final);
        let attempt = attempt.map(|proven| Sent { proven, node: node.name.clone(), attempts });
        if is_final || refusals == nodes.len() {
            return attempt;
        }
        if rank(&attempt) >= rank(&best) {
            best = attempt;
        }
        if Instant::now() >= until || (failures >= nodes.len() && is_permanent_refusal(&best)) {
            break;
        }
        backoff.wait().await;
    }
    best
}

/// How much an attempt tells about the item. A silent node must not hide the answer of another one.
const fn rank(attempt: &Result<Sent, ClientError>) -> u8 {
    match attempt {
        Err(ClientError::Unreachable { .. }) => 0,
        Err(ClientError::Refused { .. } | ClientError::InvalidReply { .. }) => 1,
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
        Err(error) => format!("then {error}"),
    };
    Err(ClientError::Undecided { node: node.name.clone(), id, cause })
}

/// Whether a node looked at the item and would not have it, now or later.
fn is_permanent_refusal<T>(attempt: &Result<T, ClientError>) -> bool {
    let Err(ClientError::Refused { refusal, .. }) = attempt else {
        return false;
    };
    let code = refusal.code;
    matches!(code, Code::EventSeqUsed | Code::EventTooManyStreams)
        || code.name().starts_with("auth")
        || (code.class() == Class::NotInBlock && !code.name().starts_with("mempool"))
}

/// The next pause.
#[derive(Clone, Copy, Debug)]
pub struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(BACKOFF_MIN)
    }
}

impl Backoff {
    /// Waits, and doubles the next pause.
    #[allow(clippy::disallowed_methods, reason = "this is where attempts wait")]
    pub async fn wait(&mut self) {
        let pause = self.0;
        self.0 = pause.saturating_mul(2).min(BACKOFF_MAX);
        tokio::time::sleep(jittered(pause)).await;
    }
}

/// Between half and the whole of a pause.
fn jittered(pause: Duration) -> Duration {
    let mut random = [0; 1];
    // Without randomness all wait the whole of it.
    let part = if getrandom::fill(&mut random).is_ok() { u32::from(random[0]) } else { 255 };
    pause / 2 + pause / 510 * part
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_stays_between_half_and_full_delay() {
        for _ in 0..100 {
            let pause = jittered(BACKOFF_MAX);
            assert!(pause >= BACKOFF_MAX / 2 && pause <= BACKOFF_MAX, "{pause:?}");
        }
    }
}
