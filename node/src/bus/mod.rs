//! The bus edge of a running node: two threads between the engine and Apache Kafka. `docs/bus.md` has the rules; here is what the
//! edge asks of the chain, and what the chain keeps for it.
//!
//! **Promises**: agreement never waits for a broker. Topics that would lose records are not used: the threads say what is wrong
//! with them until somebody has changed it.
//!
//! ```text
//!   ai.*      ─▶ sources ─▶ engine (submissions) ─▶ engine ─▶ engine (news, state) ─▶ sources: positions, with the next block
//!   control.* ◀─ relay   ◀─ outbox (certified heights)   ·   relay ─▶ reports ─▶ engine
//! ```

// Numbers come from a broker here, and an overflow would end the process.
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)]

mod inbound;
mod membership;
mod metrics;
mod outbound;
mod reports;

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cybermesh_engine::EngineHandle;
use cybermesh_executor::chain::SOURCES;
use cybermesh_ingest::kafka::{
    Connection, KafkaError, TopicPartition, TopicSpec, ensure_topics, is_embedded, missing_acls,
};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_proto::Code;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_verify::{Partition, Topics};
use prometheus::Registry;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::SetupError;
use crate::chain::ReadError;
use crate::home::Home;
use metrics::Metrics;

/// 1 s between two tries at a broker that is away.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// 5 s for a thread to end: it may wait for a broker that is away, and nothing is lost with it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// What both threads have.
#[derive(Clone)]
pub(crate) struct Bus {
    connection: Connection,
    engine: EngineHandle,
    topics: Topics,
    keys: Arc<KeySet>,
    /// Under which name tools see this node's positions.
    group: String,
    runtime: Handle,
    metrics: Metrics,
    source_gaps: SourceGaps,
    stopped: watch::Receiver<bool>,
}

/// What the sources found gone, for the next report: each partition and the first offset that is still there.
type SourceGaps = Arc<Mutex<Vec<(Partition, u64)>>>;

impl Bus {
    /// The bus of a home, if its chain has one. `embedded` says that its broker is the one inside `cybermesh dev`.
    pub(crate) fn new(
        home: &Home,
        embedded: bool,
        engine: &EngineHandle,
        registry: &Registry,
        stopped: watch::Receiver<bool>,
    ) -> Result<Option<Self>, SetupError> {
        let Some((connection, topics)) = home.brokers()?.zip(Topics::new(&home.genesis)) else {
            return Ok(None);
        };
        let metrics = Metrics::new(registry)
            .map_err(|error| SetupError::new(Code::ConfigHome, "no metrics of the bus", error.to_string()))?;
        let kid = || home.keys.bundle().kid().to_string();
        let connection = Connection { embedded, ..connection };
        let name = home.member().map_or_else(kid, |member| member.name.as_str().to_owned());
        Ok(Some(Self {
            connection,
            engine: engine.clone(),
            topics,
            keys: Arc::clone(&home.keys),
            group: format!("cybermesh-{name}"),
            runtime: Handle::current(),
            metrics,
            source_gaps: SourceGaps::default(),
            stopped,
        }))
    }

    /// Reads events until the node ends; an error ends the node.
    pub(crate) async fn run_inbound(self) -> Result<(), String> {
        self.run(inbound::run).await
    }

    /// Follows the outbound topics, and publishes in this node's terms, until the node ends; an error ends the node.
    pub(crate) async fn run_outbound(self) -> Result<(), String> {
        self.run(outbound::run).await
    }

    async fn run(self, work: fn(Self) -> Result<(), StoreReadError>) -> Result<(), String> {
        let mut stopped = self.stopped.clone();
        let mut thread = tokio::task::spawn_blocking(move || {
            self.check_broker()?;
            work(self).map_err(|error| error.to_string())
        });
        let stop_requested = async {
            // An error says that the node is gone: that is an end, too.
            stopped.wait_for(|stop| *stop).await.map(drop).unwrap_or_default();
        };
        let ended = tokio::select! {
            ended = &mut thread => ended,
            () = stop_requested => match timeout(SHUTDOWN_TIMEOUT, &mut thread).await {
                Ok(ended) => ended,
                Err(_) => return Ok(()),
            },
        };
        ended.map_err(|error| error.to_string())?
    }

    fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    /// Waits a moment, or until the node ends.
    fn back_off(&self, error: &KafkaError) {
        tracing::warn!(event = "kafka_unavailable", %error);
        self.wait();
    }

    fn wait(&self) {
        let mut stopped = self.stopped.clone();
        // Either way the caller looks again.
        drop(self.runtime.block_on(timeout(RETRY_INTERVAL, stopped.wait_for(|stop| *stop))));
    }

    /// Tries until it succeeds; nothing once the node ends.
    fn retry<T>(&self, mut work: impl FnMut() -> Result<T, KafkaError>) -> Option<T> {
        while !self.is_stopped() {
            match work() {
                Ok(done) => return Some(done),
                Err(error) => self.back_off(&error),
            }
        }
        None
    }

    /// A broker that forgets is for children of `cybermesh dev` alone.
    fn check_broker(&self) -> Result<(), String> {
        let is_dev_broker =
            !self.connection.embedded && self.retry(|| is_embedded(&self.connection)) == Some(true);
        let refusal = "kafka.brokers leads to the broker inside `cybermesh dev`, which forgets what it is given: name Apache Kafka";
        if is_dev_broker { Err(refusal.to_owned()) } else { Ok(()) }
    }

    /// Makes topics that are missing, and waits until all of them are safe to use and this node may read them. What a person has to change
    /// is said once.
    fn await_topics(&self, specs: &[TopicSpec]) {
        // Made with the broker, which can neither make nor describe any.
        if self.connection.embedded {
            return;
        }
        let names: Vec<_> = specs.iter().map(|topic| topic.name.clone()).collect();
        let problems = || {
            let refused = || missing_acls(&self.connection, &self.group, &names);
            let mut problems = refused()?;
            if problems.is_empty() {
                problems = self.runtime.block_on(ensure_topics(&self.connection, specs))?;
            }
            // Topics that were made by now can be asked about.
            if problems.is_empty() { refused() } else { Ok(problems) }
        };
        let mut logged: Vec<String> = Vec::new();
        while let Some(problems) = self.retry(problems) {
            // The other thread counts its own topics here.
            let count = |problems: &[String]| i64::try_from(problems.len()).unwrap_or(i64::MAX);
            self.metrics.topic_problems.add(count(&problems).saturating_sub(count(&logged)));
            let new = problems.iter().filter(|problem| !logged.contains(problem));
            new.for_each(|problem| tracing::error!(event = "topics", problem));
            if problems.is_empty() {
                return;
            }
            logged = problems;
            self.wait();
        }
    }
}

/// Under which name the state keeps how far a partition is done.
fn position_key(tp: &TopicPartition) -> Vec<u8> {
    format!("{}/{}", tp.topic, tp.partition).into_bytes()
}

fn now_us() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

/// The node's own stores could not be read.
fn store_error(error: impl Into<ReadError>) -> StoreReadError {
    StoreReadError(match error.into() {
        ReadError::State(error) => error.to_string(),
        ReadError::Refused(refusal) => refusal.to_string(),
    })
}

/// Whoever lacks one record of these can check nothing that comes later.
const EPOCH_CHANGES: &str = "control.epochs.v1";
/// Where events have their outcomes: sources get as many partitions.
const EVENTS_TOPIC: &str = "control.events.v1";

/// Those that records go out by.
pub(crate) fn outbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let specs = genesis.genesis().topics.iter().map(|topic| TopicSpec {
        name: topic.topic.as_str().to_owned(),
        partitions: topic.partitions,
        exact_partitions: true,
        retain_forever: topic.topic.as_str() == EPOCH_CHANGES,
    });
    specs.collect()
}

/// Those that events come in by, and those of their dead letters, which are few.
pub(crate) fn inbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let outcomes = genesis.genesis().topics.iter().find(|topic| topic.topic.as_str() == EVENTS_TOPIC);
    let partitions = outcomes.map_or(1, |topic| topic.partitions);
    let topic = |name: String, partitions| TopicSpec {
        name,
        partitions,
        exact_partitions: false,
        retain_forever: false,
    };
    let both = |name: &&str| [topic((*name).to_owned(), partitions), topic(format!("{name}.dlq"), 1)];
    SOURCES.iter().flat_map(both).collect()
}
