//! The one client of a cluster, for which any f nodes may be dead, stale or lying (ADR 0089).
//!
//! | operation | methods | rule |
//! |---|---|---|
//! | read | [`Cluster::read`], [`Cluster::read_newest`] | `reading.rs` |
//! | submit | [`Cluster::submit`], [`Cluster::submit_bundle`] | `votes.rs` |
//! | follow | [`Cluster::follow`] | `heights.rs` |
//!
//! All of them share the order of the nodes, so a node that fails one request is last in the next.

mod bundles;
mod link;
mod notice;
mod quorums;
mod read;
mod reading;
mod submit;
mod survey;
mod votes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use cybermesh_proto::ChainId;
use cybermesh_service::Failure;
use cybermesh_service::process::lock;
use cybermesh_service::time::now_ms;
use tokio::runtime::{Handle, Id};
use tokio::time::Instant;

use self::link::Link;
pub use self::link::Rows;
pub use self::notice::Notice;
use self::quorums::Quorums;
pub use self::reading::{AGE_MS_MAX, behind};
pub use self::submit::{Sent, is_permanent};
pub use self::survey::NodeStatus;
pub use self::votes::{Delivery, Number, Vote};
use crate::race::{CommonOrder, Order, RoundTrip};
use crate::traffic::{Position, Traffic};
use crate::{Channels, Client, ClientError, Endpoint};

/// A notice is repeated at most once in 10 s, because all requests in flight fail together.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
/// An unused connection stays open for 5 s, which covers the steps of one command.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// By default, reads of rows are gathered for 1 ms, because a sender may wait for each result.
const PROOF_INTERVAL: Duration = Duration::from_millis(1);

/// The nodes of a cluster. Connections open when they are first used, and clones share them.
///
/// ```no_run
/// # use cybermesh_client::{Channels, Cluster, Endpoints};
/// # async fn example(endpoints: Endpoints) -> Result<(), cybermesh_service::Failure> {
/// let cluster = Cluster::new(endpoints.genesis, endpoints.nodes, Channels::default());
/// let (_, administrators) = cluster.read(async |mut client| client.administrators().await).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Cluster {
    /// The genesis hash.
    pub chain: ChainId,
    /// The directory of endpoints.json, or the working directory if no such file exists.
    pub directory: PathBuf,
    /// The Kafka brokers listed in endpoints.json.
    pub brokers: Vec<String>,
    nodes: Arc<[Endpoint]>,
    channels: Channels,
    proof_interval: Duration,
    on_notice: Arc<dyn Fn(&Notice) + Send + Sync>,
    shared: Arc<Shared>,
}

struct Shared {
    order: Order,
    /// One order for each node, which begins at that node. The partitions of a topic take these in
    /// turn.
    partition_orders: Vec<CommonOrder>,
    known: Mutex<Known>,
}

/// What earlier requests have shown about the nodes and the chain.
#[derive(Default)]
struct Known {
    idle: BTreeMap<usize, Idle>,
    links: BTreeMap<usize, Arc<Link>>,
    /// The time of the last notice of each topic.
    noticed_at: BTreeMap<String, Instant>,
    /// The newest proven state. No read returns an older one.
    position: Position,
    /// The number of faulty validators that the newest epoch tolerates.
    faults: usize,
    /// The error of the local clock, as far as the nodes agree on it.
    clock_ahead_ms: i64,
    /// Whether the last read has found an old state, or no quorum.
    may_have_stopped: bool,
    /// The times of the slowest recent item that a block has decided. Refusals are quick even under
    /// overload.
    decided: Option<RoundTrip>,
}

/// An unused connection. A timer task owns it, so it also closes with its runtime.
struct Idle {
    client: Weak<Mutex<Option<Client>>>,
    runtime: Id,
    since: Instant,
}

impl Shared {
    fn new(nodes: &[Endpoint]) -> Arc<Self> {
        let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
        let rotations = rotations_by_name(&names).into_iter();
        Arc::new(Self {
            order: Order::new(nodes.len()),
            partition_orders: rotations.map(CommonOrder::new).collect(),
            known: Mutex::default(),
        })
    }
}

impl Cluster {
    /// Creates a client that begins at the first node, and logs its notices.
    pub fn new(chain: ChainId, nodes: Vec<Endpoint>, channels: Channels) -> Self {
        Self {
            chain,
            directory: ".".into(),
            brokers: Vec::new(),
            shared: Shared::new(&nodes),
            nodes: nodes.into(),
            channels,
            proof_interval: PROOF_INTERVAL,
            on_notice: Arc::new(Notice::log),
        }
    }

    /// Returns a client with the same settings for other nodes. It shares nothing with this one.
    #[must_use]
    pub fn with_nodes(&self, nodes: Vec<Endpoint>) -> Self {
        Self {
            shared: Shared::new(&nodes),
            nodes: nodes.into(),
            ..self.clone()
        }
    }

    /// Returns a separate client with other credentials.
    #[must_use]
    pub fn with_channels(&self, channels: Channels) -> Self {
        Self {
            channels,
            ..self.with_nodes(self.nodes.to_vec())
        }
    }

    /// Returns a separate client that begins at the named node, or else at a random one.
    #[must_use]
    pub fn beginning_at(&self, name: Option<&str>) -> Self {
        let named = name.and_then(|name| self.index_of(name));
        self.rotated(named.unwrap_or_else(|| getrandom::u32().unwrap_or_default() as usize))
    }

    /// Returns a separate client that begins so many nodes further on. A fleet spreads over the
    /// nodes if each member derives that number from its key.
    #[must_use]
    pub fn rotated(&self, steps: usize) -> Self {
        let mut nodes = self.nodes.to_vec();
        nodes.rotate_left(steps.checked_rem(self.nodes.len()).unwrap_or(0));
        self.with_nodes(nodes)
    }

    /// Lets the bundles that are decided within `interval`, which is not zero, share one proof.
    #[must_use]
    pub fn with_proof_interval(self, interval: Duration) -> Self {
        Self {
            proof_interval: interval,
            ..self
        }
    }

    /// Passes the notices to a function instead of the log.
    #[must_use]
    pub fn on_notice(self, report: impl Fn(&Notice) + Send + Sync + 'static) -> Self {
        Self {
            on_notice: Arc::new(report),
            ..self
        }
    }

    /// Returns the nodes in their configured order.
    pub fn nodes(&self) -> &[Endpoint] {
        &self.nodes
    }

    /// Returns the nodes in the order in which the next request would try them.
    pub fn preferred_nodes(&self) -> Vec<Endpoint> {
        let order = self.shared.order.lock();
        order.iter().map(|node| self.nodes[*node].clone()).collect()
    }

    /// Returns the TLS settings and the token.
    pub const fn channels(&self) -> &Channels {
        &self.channels
    }

    /// Returns the date for a new command, which the chain accepts even if the local clock is
    /// wrong. Nodes can only move it back, so none can obtain a command that takes effect later.
    pub fn now_ms(&self) -> u64 {
        let known = self.known();
        let corrected_ms = now_ms().saturating_sub_signed(known.clock_ahead_ms.max(0));
        corrected_ms.max(known.position.time_ms)
    }

    /// Returns whether the last read suggests that the chain has stopped. The nodes may then hold
    /// items that no state shows yet.
    pub fn may_have_stopped(&self) -> bool {
        self.known().may_have_stopped
    }

    /// Moves a node to the end of the order, and reports why. This is for a fault that shows only
    /// after a read, such as in the stream that the read has opened.
    pub fn skip(&self, name: &str, why: Failure) {
        if let Some(node) = self.index_of(name) {
            self.skip_node(node, why);
        }
    }

    /// Works like [`Self::skip`], for a caller that reports the reason itself.
    pub fn demote(&self, name: &str) {
        if let Some(node) = self.index_of(name) {
            self.shared.order.demote(node);
        }
    }

    fn skip_node(&self, node: usize, why: Failure) {
        self.shared.order.demote(node);
        self.report_skipped(node, why);
    }

    fn report_skipped(&self, node: usize, why: Failure) {
        // With a single node there is nothing to skip to, and the caller gets the error itself.
        if self.nodes.len() > 1 {
            let node = self.nodes[node].name.clone();
            self.report(&Notice::Skipped { node, why });
        }
    }

    fn report(&self, notice: &Notice) {
        let topic = notice.topic();
        let mut known = self.known();
        let last = known.noticed_at.get(&topic);
        if last.is_none_or(|last| last.elapsed() >= NOTICE_INTERVAL) {
            known.noticed_at.insert(topic, Instant::now());
            drop(known);
            (self.on_notice)(notice);
        }
    }

    fn index_of(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.shared.known)
    }

    fn note_proven(&self, position: Position) {
        let mut known = self.known();
        known.position = known.position.max(position);
    }

    /// A liar that answers last must not lower the quorums with an early epoch.
    fn note_faults(&self, client: &Client) {
        let mut known = self.known();
        known.faults = known.faults.max(client.light_client().committee().set.f());
    }

    fn quorums(&self) -> Quorums {
        Quorums::new(self.nodes.len(), self.known().faults)
    }

    /// Takes the idle connection to a node, or opens one. A failed or cancelled request thus closes
    /// its connection, unless it calls [`Self::keep`].
    async fn connection(&self, node: usize, traffic: &Traffic) -> Result<Client, ClientError> {
        let idle = self.known().idle.remove(&node);
        // A process that has waited for a passphrase hasn't answered the node's pings meanwhile.
        if let Some(idle) = idle
            && idle.runtime == Handle::current().id()
            && idle.since.elapsed() < IDLE_MAX
            && let Some(client) = idle.client.upgrade().and_then(|slot| lock(&slot).take())
        {
            return Ok(client.observed_by(traffic));
        }
        let endpoint = &self.nodes[node];
        Box::pin(Client::connect_observed(
            &self.channels,
            endpoint,
            self.chain,
            traffic,
        ))
        .await
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "an idle connection closes after a fixed time"
    )]
    fn keep(&self, node: usize, client: Client) {
        self.note_faults(&client);
        let slot = Arc::new(Mutex::new(Some(client)));
        let idle = Idle {
            client: Arc::downgrade(&slot),
            runtime: Handle::current().id(),
            since: Instant::now(),
        };
        self.known().idle.insert(node, idle);
        tokio::spawn(async move {
            tokio::time::sleep(IDLE_MAX).await;
            drop(slot);
        });
    }
}

/// Returns each rotation of the nodes' indexes, sorted by name. Clients with the same nodes thus
/// get the same rotations, however their lists begin.
fn rotations_by_name(names: &[&str]) -> Vec<Vec<usize>> {
    let mut sorted: Vec<_> = (0..names.len()).collect();
    sorted.sort_by_key(|node| names[*node]);
    (0..sorted.len())
        .map(|first| [&sorted[first..], &sorted[..first]].concat())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the orders of a client that lists these nodes, each as the names in a row.
    fn orders(names: [&str; 3]) -> Vec<String> {
        let rotations = rotations_by_name(&names);
        rotations
            .iter()
            .map(|order| order.iter().map(|node| names[*node]).collect())
            .collect()
    }

    #[test]
    fn clients_whose_lists_begin_at_different_nodes_have_the_same_orders() {
        assert_eq!(orders(["a", "b", "c"]), ["abc", "bca", "cab"]);
        assert_eq!(orders(["c", "a", "b"]), ["abc", "bca", "cab"]);
        assert_eq!(orders(["b", "a", "c"]), ["abc", "bca", "cab"]);
    }
}
