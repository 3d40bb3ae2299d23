//! The two threads that connect the engine to Apache Kafka. `docs/concepts/bus.md` describes the protocol.
//!
//! ```text
//!   ai.*      ─▶ inbound thread  ─▶ engine: events, and positions to store with the next block
//!   control.* ◀─ outbound thread ◀─ stores: the outbox of certified heights
//!                       └─────────▶ engine: reports on the published records
//! ```
//!
//! A third thread counts the dead letters for `/v1/kafka`, and only reads.
//!
//! **Guarantees**: consensus never waits for a broker. The threads do not use topics whose settings can lose
//! records. The threads log the problem and wait until an operator fixes it. Kafka errors are retried, and a
//! failed store read stops the node. A failed checksum requests a snapshot instead.

// This module computes with numbers from a broker, and an overflow would end the process.
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)]

mod dead_letters;
mod deadline;
pub mod dlq_entry;
mod inbound;
mod membership;
mod metrics;
mod outbound;
mod outbox;
mod progress;
mod reports;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cybermesh_engine::{EngineHandle, Rebuild};
use cybermesh_executor::chain::SOURCES;
use cybermesh_ingest::kafka::{
    Connection, KafkaError, TopicPartition, TopicSpec, ensure_topics, is_embedded, missing_acls,
};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_keys::KeySet;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::{Code, Height};
use cybermesh_service::SetupError;
use cybermesh_service::time::now_us;
use cybermesh_state::StateError;
use cybermesh_verify::{Partition, Topics};
use prometheus::Registry;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::chain::ReadError;
use crate::health::Monitor;
use crate::health::sampler::{SAMPLE_INTERVAL, repeat};
use crate::home::Home;
use membership::Membership;
use metrics::Metrics;

/// The interval between retries while the broker is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time that shutdown waits for a thread. The thread may be blocked on an unreachable broker, and
/// abandoning it loses no data.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The context that the bus threads share.
#[derive(Clone)]
pub(crate) struct Bus {
    connection: Connection,
    engine: EngineHandle,
    topics: Topics,
    keys: Arc<KeySet>,
    /// The consumer group under which monitoring tools see this node's positions.
    group: String,
    /// The height up to which the operator has given up the unpublished records.
    skip_to_height: Height,
    runtime: Handle,
    metrics: Metrics,
    monitor: Monitor,
    source_gaps: SourceGaps,
    stopped: watch::Receiver<bool>,
}

/// Source partitions whose records expired unread, each with its first remaining offset. The inbound thread
/// adds entries, and the outbound thread reports them.
type SourceGaps = Arc<Mutex<Vec<(Partition, u64)>>>;

impl Bus {
    /// Creates the context, or returns `None` if the chain has no bus. `embedded` allows the in-process
    /// broker of `cybermesh dev`.
    pub(crate) fn new(
        home: &Home,
        embedded: bool,
        engine: &EngineHandle,
        registry: &Registry,
        monitor: &Monitor,
        stopped: watch::Receiver<bool>,
    ) -> Result<Option<Self>, SetupError> {
        let Some((connection, topics)) = home.brokers()?.zip(Topics::new(&home.genesis)) else {
            return Ok(None);
        };
        let metrics = Metrics::new(registry).map_err(|error| {
            SetupError::new(Code::ConfigHome, "cannot register the bus metrics", error.to_string())
        })?;
        let connection = Connection { embedded, ..connection };
        monitor.update_kafka(|kafka| (kafka.enabled, kafka.is_embedded) = (true, embedded));
        Ok(Some(Self {
            connection,
            engine: engine.clone(),
            topics,
            keys: Arc::clone(&home.keys),
            group: format!("cybermesh-{}", home.name()),
            skip_to_height: Height::new(home.config.kafka.skip_to_height.get()),
            runtime: Handle::current(),
            metrics,
            monitor: monitor.clone(),
            source_gaps: SourceGaps::default(),
            stopped,
        }))
    }

    /// Runs the inbound thread until the node stops. An error stops the node.
    pub(crate) async fn run_inbound(self) -> Result<(), String> {
        self.run(inbound::run).await
    }

    /// Runs the outbound thread until the node stops. An error stops the node.
    pub(crate) async fn run_outbound(self) -> Result<(), String> {
        self.run(outbound::run).await
    }

    /// Runs the thread that counts dead letters until the node stops.
    pub(crate) async fn count_dead_letters(self) -> Result<(), String> {
        self.run(dead_letters::run).await
    }

    /// Reads the progress of publishing until the node stops.
    pub(crate) async fn sample_progress(self) -> Result<(), String> {
        let membership = Mutex::new(Membership::new(&self.engine, &[]));
        let stopped = self.stopped.clone();
        let measure = move || {
            progress::publish(&self, &mut membership.lock().unwrap_or_else(PoisonError::into_inner));
        };
        repeat(SAMPLE_INTERVAL, stopped, measure).await
    }

    async fn run(self, work: fn(Self) -> Result<(), StoreReadError>) -> Result<(), String> {
        let mut stopped = self.stopped.clone();
        let mut thread = tokio::task::spawn_blocking(move || {
            self.check_broker()?;
            loop {
                match work(self.clone()) {
                    // Pruning has overtaken a read. The thread resumes at its stored positions.
                    Err(StoreReadError::Pruned) => {
                        tracing::info!(event = "bus_read_pruned");
                        self.wait();
                    }
                    Err(error @ StoreReadError::Damaged { in_payload, .. }) => {
                        let reason = if in_payload { Rebuild::DamagedPayload } else { Rebuild::DamagedState };
                        self.engine.request_rebuild(reason);
                        return Err(error.to_string());
                    }
                    ended => return ended.map_err(|error| error.to_string()),
                }
            }
        });
        let stop_requested = async {
            // A closed channel also means that the node has stopped.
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

    /// Logs the error, then waits for the retry interval or until the node stops.
    fn back_off(&self, error: &KafkaError) {
        tracing::warn!(event = "kafka_unavailable", %error);
        self.wait();
    }

    fn wait(&self) {
        let mut stopped = self.stopped.clone();
        // The caller rechecks the stop flag, so the result is not needed.
        drop(self.runtime.block_on(timeout(RETRY_INTERVAL, stopped.wait_for(|stop| *stop))));
    }

    /// Repeats `work` until it succeeds. The function returns `None` if the node stops first.
    fn retry<T>(&self, mut work: impl FnMut() -> Result<T, KafkaError>) -> Option<T> {
        while !self.is_stopped() {
            match work() {
                Ok(done) => return Some(done),
                Err(error) => self.back_off(&error),
            }
        }
        None
    }

    /// Refuses the embedded broker, which is not durable, unless `cybermesh dev` started this node.
    fn check_broker(&self) -> Result<(), String> {
        let is_dev_broker =
            !self.connection.embedded && self.retry(|| is_embedded(&self.connection)) == Some(true);
        let refusal = "kafka.brokers points to the broker inside `cybermesh dev`, which does not store records durably: use Apache Kafka";
        if is_dev_broker { Err(refusal.to_owned()) } else { Ok(()) }
    }

    /// Creates missing topics, and waits until all topics are safe to use and readable. Each problem is
    /// logged once.
    fn await_topics(&self, specs: &[TopicSpec]) {
        // The embedded broker starts with its topics, and has no admin API.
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
            // Read access to newly created topics can only be checked now.
            if problems.is_empty() { refused() } else { Ok(problems) }
        };
        let mut logged: Vec<String> = Vec::new();
        while let Some(problems) = self.retry(problems) {
            // Both threads share this gauge, so each thread adds only its own change.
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

/// Returns the state store's key for a partition's position or checkpoint.
fn position_key(tp: &TopicPartition) -> Vec<u8> {
    format!("{}/{}", tp.topic, tp.partition).into_bytes()
}

/// Converts a failed read of the node's stores.
fn store_error(error: impl Into<ReadError>) -> StoreReadError {
    match error.into() {
        ReadError::State(StateError::Pruned { .. }) => StoreReadError::Pruned,
        ReadError::State(error) => match Rebuild::after(&error) {
            Some(reason) => StoreReadError::Damaged {
                in_payload: reason == Rebuild::DamagedPayload,
                cause: error.to_string(),
            },
            None => StoreReadError::Fault(error.to_string()),
        },
        ReadError::Refused(refusal) => StoreReadError::Fault(refusal.to_string()),
    }
}

/// This topic must never expire: a consumer that misses an epoch change cannot verify any later record.
const EPOCH_CHANGES: &str = "control.epochs.v1";
/// The topic of event outcomes. New source topics get the same partition count.
const EVENTS_TOPIC: &str = "control.events.v1";

/// Returns the requirements for the `control.*` topics.
pub fn outbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let specs = genesis.genesis().topics.iter().map(|topic| TopicSpec {
        name: topic.topic.as_str().to_owned(),
        partitions: topic.partitions,
        exact_partitions: true,
        retain_forever: topic.topic.as_str() == EPOCH_CHANGES,
    });
    specs.collect()
}

/// Returns the requirements for the `ai.*` topics and their dead-letter topics. Dead letters are rare, so one
/// partition suffices for them.
pub fn inbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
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
