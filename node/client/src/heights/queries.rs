//! The short calls that a source makes beside its stream. Each call has a deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::{ChainId, Epoch, Height};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{Channels, Client, ClientError, Endpoint};

/// A node has 10 s for a short call, which leaves time for a new connection and for its rate limit.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Once more than f nodes have proven a height, the others have 1 s, so that a hanging node delays a sink only briefly.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes of one sink, with a connection to each node whose last call succeeded.
pub(super) struct Queries {
    pub(super) sink: String,
    pub(super) channels: Channels,
    pub(super) nodes: Vec<Endpoint>,
    chain: ChainId,
    /// The connections by address.
    clients: BTreeMap<String, Client>,
}

/// The heights of one node.
pub(super) struct KeptHeights {
    /// The newest certified decision, which is verified.
    pub(super) newest: Option<Decision>,
    /// The oldest height whose records the node claims to keep.
    pub(super) oldest: Height,
    /// The number of faulty validators that the newest proven epoch tolerates.
    pub(super) faults: usize,
}

impl Queries {
    pub(super) fn new(sink: &str, channels: Channels, nodes: Vec<Endpoint>, chain: ChainId) -> Self {
        Self { sink: sink.to_owned(), channels, nodes, chain, clients: BTreeMap::new() }
    }

    /// Returns a copy without the connections.
    pub(super) fn unconnected(&self) -> Self {
        Self::new(&self.sink, self.channels.clone(), self.nodes.clone(), self.chain)
    }

    /// Takes the connection out of the map, so that a failed or cancelled call closes it.
    async fn take(&mut self, node: &Endpoint) -> Result<Client, ClientError> {
        match self.clients.remove(&node.grpc) {
            Some(client) => Ok(client),
            None => within(node, Client::connect(&self.channels, node, self.chain)).await,
        }
    }

    pub(super) async fn genesis(&mut self, node: &Endpoint) -> Result<TrustedGenesis, ClientError> {
        let client = self.take(node).await?;
        let genesis = client.light_client().genesis().clone();
        self.clients.insert(node.grpc.clone(), client);
        Ok(genesis)
    }

    /// Returns unverified epoch changes.
    pub(super) async fn epoch_changes(
        &mut self,
        node: &Endpoint,
        from: Epoch,
    ) -> Result<Vec<Vec<u8>>, ClientError> {
        let mut client = self.take(node).await?;
        let call = async {
            let reply = client.raw().epoch_changes(pb::EpochChangesRequest { from_epoch: from.get() }).await;
            reply.map_err(|status| ClientError::from_status(&node.name, &status))
        };
        let changes = within(node, call).await?.into_inner().epoch_changes;
        self.clients.insert(node.grpc.clone(), client);
        Ok(changes)
    }

    /// Returns the heights of a node, and logs an invalid reply.
    pub(super) async fn status(&mut self, node: &Endpoint) -> Result<KeptHeights, ClientError> {
        let mut client = self.take(node).await.inspect_err(|error| self.log_if_invalid(error))?;
        let reply = within(node, client.status()).await;
        let (status, newest) = reply.inspect_err(|error| self.log_if_invalid(error))?;
        let faults = client.light_client().committee().set.f();
        self.clients.insert(node.grpc.clone(), client);
        Ok(KeptHeights { newest, oldest: Height::new(status.oldest_items), faults })
    }

    /// Asks all nodes at once, and returns the highest proven decision, or the error of each node.
    pub(super) async fn newest(&mut self) -> Result<Decision, Vec<(Endpoint, ClientError)>> {
        let mut calls = FuturesUnordered::new();
        for node in self.nodes.clone() {
            let mut own = self.unconnected();
            own.clients.extend(self.clients.remove_entry(&node.grpc));
            calls.push(async move {
                let status = own.status(&node).await;
                (node, own.clients, status)
            });
        }
        let (mut proven, mut failures, mut faults) = (Vec::new(), Vec::new(), 0);
        // The connection and the call each have a deadline, so this one passes only after it was lowered.
        let mut deadline = Instant::now() + CALL_TIMEOUT * 3;
        while let Ok(Some((node, clients, status))) = timeout_at(deadline, calls.next()).await {
            self.clients.extend(clients);
            match status {
                Ok(KeptHeights { newest: Some(decision), faults: tolerated, .. }) => {
                    proven.push(decision);
                    faults = tolerated.max(faults);
                }
                Ok(_) => {
                    failures.push((node.clone(), unreachable(&node, "it has no certified decision yet")))
                }
                Err(error) => failures.push((node, error)),
            }
            if proven.len() > faults || (!proven.is_empty() && calls.len() <= faults) {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        proven.into_iter().max_by_key(|decision| decision.height).ok_or(failures)
    }

    pub(super) fn log_if_invalid(&self, error: &ClientError) {
        if let ClientError::InvalidReply { node, refusal } = error {
            tracing::warn!(event = "node_reply_invalid", sink = %self.sink, %node, reason = %refusal);
        }
    }
}

/// Ends a call that takes longer than [`CALL_TIMEOUT`].
pub(super) async fn within<T>(
    node: &Endpoint,
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| Err(unreachable(node, "the call has timed out")))
}

pub(super) fn unreachable(node: &Endpoint, cause: &str) -> ClientError {
    ClientError::Unreachable { node: node.name.clone(), cause: cause.to_owned() }
}
