//! Sending an item until it has an outcome: the same bytes, at one node after the other.
//!
//! Sending twice does no harm: an event is applied once for its producer and number, whatever node took it in. Who stops after
//! an error does not know; who goes on does.

use std::time::Duration;

use cybermesh_proto::agree::Item;
use cybermesh_proto::{ChainId, Class, Code};
use tokio::time::Instant;

use super::{AskError, Channels, Client, Endpoint, Pause, ProvenItem};

/// 5 s for one node to have it decided; after that another one gets it too.
const PATIENCE_MS: u32 = 5000;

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
) -> Result<Sent, AskError> {
    let (until, mut pause) = (Instant::now() + within, Pause::default());
    // Attempts in a row that ended with a refusal, and with a refusal or silence.
    let mut refusals = 0;
    let mut futile = 0;
    let mut best = Err(AskError::Silent { node: "the cluster".into(), cause: "no node is known".into() });
    for (attempts, node) in (1..).zip(nodes.iter().cycle()) {
        let attempt = once(channels, node, chain, item).await;
        refusals = if is_verdict(&attempt) { refusals + 1 } else { 0 };
        let is_silent = matches!(attempt, Err(AskError::Silent { .. }));
        futile = if is_silent || is_verdict(&attempt) { futile + 1 } else { 0 };
        let is_final = attempt.as_ref().is_ok_and(|proven| proven.verdict.outcome.class() == Class::Final);
        let attempt = attempt.map(|proven| Sent { proven, node: node.name.clone(), attempts });
        if is_final || refusals == nodes.len() {
            return attempt;
        }
        if rank(&attempt) >= rank(&best) {
            best = attempt;
        }
        if Instant::now() >= until || (futile >= nodes.len() && is_verdict(&best)) {
            break;
        }
        pause.wait().await;
    }
    best
}

/// How much an attempt tells about the item. A silent node must not hide the answer of another one.
const fn rank(attempt: &Result<Sent, AskError>) -> u8 {
    match attempt {
        Err(AskError::Silent { .. }) => 0,
        Err(AskError::Refused { .. } | AskError::Lied { .. }) => 1,
        Err(AskError::Undecided { .. }) => 2,
        Ok(_) => 3,
    }
}

async fn once(
    channels: &Channels,
    node: &Endpoint,
    chain: ChainId,
    item: &Item,
) -> Result<ProvenItem, AskError> {
    let mut client = Client::connect(channels, node, chain).await?;
    let id = client.submit(item).await?;
    let cause = match client.item(id, PATIENCE_MS).await {
        Ok(Some(proven)) => return Ok(proven),
        Ok(None) => match client.status().await {
            Ok((status, _)) if !status.reason.is_empty() => format!("cannot decide now ({})", status.reason),
            _ => "has no outcome yet".to_owned(),
        },
        Err(error @ AskError::Lied { .. }) => return Err(error),
        Err(error) => format!("then {error}"),
    };
    Err(AskError::Undecided { node: node.name.clone(), id, cause })
}

/// Whether a node looked at the item and would not have it, now or later.
fn is_verdict<T>(attempt: &Result<T, AskError>) -> bool {
    let Err(AskError::Refused { refusal, .. }) = attempt else {
        return false;
    };
    let code = refusal.code;
    matches!(code, Code::EventSeqUsed | Code::EventTooManyStreams)
        || code.name().starts_with("auth")
        || (code.class() == Class::NotInBlock && !code.name().starts_with("mempool"))
}
