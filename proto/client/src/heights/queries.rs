//! The short calls that a source makes beside its stream. Each call has a deadline.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Epoch, Height};
use cybermesh_service::process::lock;
use cybermesh_verify::LightClient;
use tokio::time::timeout;

use crate::{Client, ClientError, Cluster, Endpoint};

/// A node has 10 s for a short call, which leaves time for a new connection and for its rate limit.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes of one sink, with a connection to each node whose last call succeeded.
pub(super) struct Queries {
    pub(super) sink: String,
    pub(super) cluster: Cluster,
    /// The connections by address.
    clients: Mutex<BTreeMap<String, Client>>,
    /// The verified epochs. They outlive a stream, so the next node cannot use keys that are known
    /// to be retired.
    epochs: Mutex<Option<LightClient>>,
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

/// A node, and the error of the request to it.
pub(super) type NodeFailure = (Endpoint, ClientError);

impl Queries {
    pub(super) fn new(sink: &str, cluster: Cluster) -> Self {
        Self {
            sink: sink.to_owned(),
            cluster,
            clients: Mutex::default(),
            epochs: Mutex::default(),
        }
    }

    /// Takes the connection out of the map, so that a failed or cancelled call closes it.
    async fn take(&self, node: &Endpoint) -> Result<Client, ClientError> {
        let connected = lock(&self.clients).remove(&node.grpc);
        match connected {
            Some(client) => Ok(client),
            None => {
                within(
                    node,
                    Client::connect(self.cluster.channels(), node, self.cluster.chain),
                )
                .await
            }
        }
    }

    /// Returns the epochs with which a new stream begins. The first stream asks its node for the
    /// genesis.
    pub(super) async fn epochs(&self, node: &Endpoint) -> Result<LightClient, ClientError> {
        if let Some(known) = lock(&self.epochs).clone() {
            return Ok(known);
        }
        let client = self.take(node).await?;
        let genesis = client.light_client().genesis().clone();
        lock(&self.clients).insert(node.grpc.clone(), client);
        Ok(LightClient::new(genesis))
    }

    /// Keeps the epochs of a stream if they reach further than the known epochs.
    pub(super) fn remember(&self, epochs: &LightClient) {
        let mut known = lock(&self.epochs);
        if known
            .as_ref()
            .is_none_or(|known| reach(known) < reach(epochs))
        {
            *known = Some(epochs.clone());
        }
    }

    /// Returns unverified epoch changes.
    pub(super) async fn epoch_changes(
        &self,
        node: &Endpoint,
        from: Epoch,
    ) -> Result<Vec<Vec<u8>>, ClientError> {
        let mut client = self.take(node).await?;
        let changes = within(node, client.unverified_epoch_changes(from)).await?;
        lock(&self.clients).insert(node.grpc.clone(), client);
        Ok(changes)
    }

    /// Returns the heights of a node, and logs an invalid reply.
    pub(super) async fn status(&self, node: &Endpoint) -> Result<KeptHeights, ClientError> {
        let mut client = self
            .take(node)
            .await
            .inspect_err(|error| self.log_if_invalid(error))?;
        let reply = within(node, client.status()).await;
        let (status, newest) = reply.inspect_err(|error| self.log_if_invalid(error))?;
        let faults = client.light_client().committee().set.f();
        lock(&self.clients).insert(node.grpc.clone(), client);
        Ok(KeptHeights {
            newest,
            oldest: Height::new(status.oldest_items),
            faults,
        })
    }

    pub(super) fn log_if_invalid(&self, error: &ClientError) {
        if let ClientError::InvalidReply { node, refusal } = error {
            tracing::warn!(event = "node_reply_invalid", sink = %self.sink, %node, reason = %refusal);
        }
    }
}

/// Returns a key that orders light clients by how much they know. Within one epoch, the client that
/// has seen the epoch's end knows more.
fn reach(epochs: &LightClient) -> (Epoch, bool) {
    (epochs.epoch(), epochs.has_ended(epochs.epoch()))
}

/// Ends a call that takes longer than [`CALL_TIMEOUT`].
pub(super) async fn within<T>(
    node: &Endpoint,
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(CALL_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(unreachable(node, "the call has timed out")))
}

pub(super) fn unreachable(node: &Endpoint, cause: &str) -> ClientError {
    ClientError::unreachable(&node.name, cause)
}
