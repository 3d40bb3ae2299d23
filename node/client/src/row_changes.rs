//! Reads the rules and scores for the archive, and verifies that they are genuine and complete.
//!
//! Each call asks every node at most once, and begins with the node that served the previous call well. Proofs cover all
//! key spaces, so the client verifies all rows and then keeps those of two spaces.

use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_executor::rows::Space;
use cybermesh_executor::view::space_of;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::snapshot::{PartRequest, SnapshotPiece};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, Height, Refusal};
use cybermesh_verify::VerifiedPart;
use cybermesh_verify::changes::{HEIGHTS_MAX, StateWrite, check_changes};
use cybermesh_verify::replies::mismatch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::pruning::{Claim, Offers};
use super::{Channels, Client, ClientError, Endpoint};
use crate::{RowChange, RowCursor, RowPage, RowSource, SourceError};

/// A node has 20 s to connect and to answer, which lets the largest proof pass at 7 Mbit/s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// After an answer that takes more than 2 s, the next call begins with the next node.
const SLOW_ANSWER: Duration = Duration::from_secs(2);
/// The same follows a partial answer below 64 KiB, which is far from every limit of a reply.
const SHORT_ANSWER_BYTES: usize = 64 * 1024;

/// The rules and scores that the nodes of a chain prove.
pub struct NodeRows {
    sink: String,
    channels: Channels,
    chain: ChainId,
    /// The nodes in the order in which a call asks them, each with its connection if that is open.
    nodes: Vec<(Endpoint, Option<Client>)>,
    offers: Offers,
}

/// A request to one node.
#[derive(Clone, Copy)]
enum Query {
    Changes { first: Height, last: Height },
    Part(PartRequest),
}

/// The answer of one node.
enum Answer<T> {
    /// The verified result, and the size of the reply.
    Served(T, usize),
    /// The node does not serve the query, but offers the whole state from some height on.
    Pruned(Claim),
}

/// The size and the duration of a served answer.
#[derive(Clone, Copy)]
struct Effort {
    bytes: usize,
    time: Duration,
}

impl NodeRows {
    /// Creates the source of a sink without connecting. The first call begins with the first node.
    #[must_use]
    pub fn new(sink_name: &str, channels: Channels, nodes: Vec<Endpoint>, chain: ChainId) -> Self {
        let nodes = nodes.into_iter().map(|node| (node, None)).collect();
        Self { sink: sink_name.to_owned(), channels, chain, nodes, offers: Offers::default() }
    }

    /// Asks one node after the other, until a reply passes `check`.
    async fn ask_all<T, C>(&mut self, query: Query, check: C) -> Result<(T, Effort), SourceError>
    where
        T: Send + 'static,
        C: Fn(&[u8]) -> Result<T, Refusal> + Clone + Send + 'static,
    {
        let mut claims = Vec::new();
        let mut failures = Vec::new();
        for _ in 0..self.nodes.len() {
            // The node goes to the end before it is asked, so a caller that gives up on it begins elsewhere next time.
            self.nodes.rotate_left(1);
            let Some((node, client)) = self.nodes.last_mut() else { break };
            let start = Instant::now();
            let asked = ask(&self.channels, self.chain, node, client, query, check.clone());
            let answer = timeout(ANSWER_TIMEOUT, asked).await;
            match answer.unwrap_or_else(|_| Err(no_answer(&node.name, "the call timed out"))) {
                Ok(Answer::Served(result, bytes)) => {
                    self.nodes.rotate_right(1);
                    self.offers.clear();
                    return Ok((result, Effort { bytes, time: start.elapsed() }));
                }
                Ok(Answer::Pruned(claim)) => {
                    failures.push(format!("{} claims to have pruned it", node.name));
                    claims.push(claim);
                }
                Err(error) => {
                    if let ClientError::InvalidReply { node, refusal } = &error {
                        tracing::warn!(event = "node_reply_invalid", sink = %self.sink, %node, reason = %refusal);
                    }
                    // A node that is one block behind refuses, and its connection stays useful.
                    if !matches!(error, ClientError::Refused { .. }) {
                        *client = None;
                    }
                    failures.push(error.to_string());
                }
            }
        }
        let (Query::Changes { first: wanted, .. } | Query::Part(PartRequest { height: wanted, .. })) = query;
        let nodes: Vec<_> = self.nodes.iter().map(|(node, _)| node.clone()).collect();
        let unavailable =
            SourceError::Unavailable(format!("no node proves the state: {}", failures.join("; ")));
        Err(self.offers.weigh(&self.sink, wanted, claims, &nodes).unwrap_or(unavailable))
    }

    /// Leaves the node that has just served a call if it could throttle the archive with such answers.
    fn leave_slow_node(&mut self, effort: Effort, is_partial: bool) {
        if effort.time > SLOW_ANSWER || (is_partial && effort.bytes < SHORT_ANSWER_BYTES) {
            self.nodes.rotate_left(1);
        }
    }
}

impl RowSource for NodeRows {
    async fn changes(&mut self, decisions: &[Decision]) -> Result<Vec<Vec<RowChange>>, SourceError> {
        let decisions: Vec<_> = decisions.iter().take(HEIGHTS_MAX).cloned().collect();
        let (Some(first), Some(last)) = (decisions.first(), decisions.last()) else { return Ok(Vec::new()) };
        let query = Query::Changes { first: first.height, last: last.height };
        let count = decisions.len();
        let (blocks, effort) =
            self.ask_all(query, move |proof: &[u8]| check_changes(proof, &decisions)).await?;
        self.leave_slow_node(effort, blocks.len() < count);
        Ok(blocks.iter().map(|writes| writes.iter().filter_map(archived_change).collect()).collect())
    }

    async fn page(&mut self, decision: &Decision, from: Option<RowCursor>) -> Result<RowPage, SourceError> {
        let mut request = PartRequest::all(decision.height);
        if let Some(RowCursor(from)) = from {
            request.from = from;
        }
        let decision = decision.clone();
        let check = move |piece: &[u8]| check_page(piece, &request, &decision);
        let (page, effort) = self.ask_all(Query::Part(request), check).await?;
        self.leave_slow_node(effort, page.next.is_some());
        Ok(page)
    }
}

/// Sends a query to one node, and verifies the reply on a blocking thread.
async fn ask<T, C>(
    channels: &Channels,
    chain: ChainId,
    node: &Endpoint,
    client: &mut Option<Client>,
    query: Query,
    check: C,
) -> Result<Answer<T>, ClientError>
where
    T: Send + 'static,
    C: Fn(&[u8]) -> Result<T, Refusal> + Send + 'static,
{
    let open = match client.take() {
        Some(open) => open,
        None => Client::connect(channels, node, chain).await?,
    };
    let client = client.insert(open);
    let reply = call(client, query).await.map_err(|status| ClientError::from_status(&node.name, &status));
    let bytes = match reply {
        Ok(bytes) => bytes,
        Err(ClientError::Refused { refusal, .. }) if refusal.code == Code::ApiPruned => {
            let oldest = oldest_state(client, query).await?;
            let faults = client.light_client().committee().set.f();
            return Ok(Answer::Pruned(Claim { node: node.clone(), oldest, faults }));
        }
        Err(error) => return Err(error),
    };
    let size = bytes.len();
    let checked = tokio::task::spawn_blocking(move || check(&bytes)).await;
    let checked = checked.map_err(|_| no_answer(&node.name, "the verification of its reply was aborted"))?;
    let result = checked.map_err(|refusal| ClientError::invalid_reply(&node.name, refusal))?;
    Ok(Answer::Served(result, size))
}

async fn call(client: &mut Client, query: Query) -> Result<Vec<u8>, Status> {
    match query {
        Query::Changes { first, last } => {
            let request = pb::StateChangesRequest { from_height: first.get(), to_height: last.get() };
            Ok(client.raw().state_changes(request).await?.into_inner().proof)
        }
        Query::Part(PartRequest { height, from, .. }) => {
            let request = pb::StatePartRequest { height: height.get(), from: from.as_bytes().to_vec() };
            Ok(client.raw().state_part(request).await?.into_inner().piece)
        }
    }
}

/// Returns the lowest height whose whole state a node offers in exchange for a query that it has refused.
async fn oldest_state(client: &mut Client, query: Query) -> Result<Height, ClientError> {
    let (status, newest) = client.status().await?;
    // Pruning has no proof. The limit keeps a lying node from making the archive wait for a distant height.
    let oldest = Height::new(status.oldest_state).min(newest.map_or(Height::ZERO, |newest| newest.height));
    match query {
        Query::Changes { first, .. } => Ok(oldest.max(first)),
        Query::Part(part) if oldest > part.height => Ok(oldest),
        Query::Part(_) => Err(no_answer(client.name(), "the node refuses a state that it claims to keep")),
    }
}

fn check_page(piece: &[u8], request: &PartRequest, decision: &Decision) -> Result<RowPage, Refusal> {
    let SnapshotPiece::Part(part) = decode_canonical::<SnapshotPiece>(piece)? else {
        return Err(mismatch("the reply is no part of the state"));
    };
    let part = VerifiedPart::check(decision, request, part)?;
    let rows = part.rows().filter(|(key, _)| is_archived(key));
    let rows = rows.map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
    Ok(RowPage { rows, next: part.rest().map(|rest| RowCursor(rest.from)) })
}

fn archived_change(write: &StateWrite) -> Option<RowChange> {
    let key = write.key.as_slice();
    let value = write.value.as_ref().map(|value| value.as_slice());
    is_archived(key).then(|| RowChange { key: key.to_vec(), value: value.map(<[u8]>::to_vec) })
}

fn is_archived(key: &[u8]) -> bool {
    [Space::Subjects as u8, Space::Rules as u8].contains(&space_of(key))
}

fn no_answer(node: &str, cause: &str) -> ClientError {
    ClientError::Unreachable { node: node.to_owned(), cause: cause.to_owned() }
}
