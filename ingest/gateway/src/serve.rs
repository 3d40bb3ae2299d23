//! Runs the gateway until a shutdown signal arrives. After a failure, the gateway joins its consumer group
//! again.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::time::Duration;

use cybermesh_client::submitter::first_recent_state;
use cybermesh_client::{DenyClauses, UnsignedEvent};
use cybermesh_ingest::kafka::{Connection, TopicSpec, ensure_topics, is_embedded};
use cybermesh_proto::Kid;
use cybermesh_service::metrics::{readiness, start_alone};
use cybermesh_service::process::{VERSION, block_on, runtime, shutdown_signal};
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, traces};
use futures::future::join_all;
use prometheus::{IntGauge, Registry};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::{interval, timeout};

use crate::encryption::BatchKeys;
use crate::keys::{Key, Keys, Start};
use crate::{Gateway as Member, GatewayError, GatewaySigner, Settings, Source, StreamProgress, direct};

/// Delay between a failure and the next session.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The start waits 5 s for the policies, so that silent nodes do not keep the sockets closed.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A source logs its counts every 10 s, if they have changed.
const COUNTS_INTERVAL: Duration = Duration::from_secs(10);

/// The state that all sessions in the consumer group share.
struct Service<'a> {
    settings: &'a Settings,
    connection: Connection,
    /// The Kafka transactional id.
    id: String,
    runtime: &'a Runtime,
    ready: IntGauge,
}

/// Runs all sources until a shutdown signal arrives. `connection` is needed for the Kafka sources.
pub fn serve(settings: &Settings, connection: Option<Connection>, start: &Start<'_>) -> Result<(), Failure> {
    let registry = Registry::new();
    let keys = Keys::open(settings, start, &registry)?;
    traces::start(&[("service.name", "cybermesh-gateway")], &registry)?;
    let no_number = |error: getrandom::Error| Failure::file(Path::new("random numbers"), &error.into());
    let id = format!("{}-{:016x}", settings.group, getrandom::u64().map_err(no_number)?);
    let runtime = runtime()?;
    let ready = readiness(&registry, "gateway")?;
    ready.set(connection.is_none().into());
    if let Some(address) = start.metrics {
        let address = start_alone(address, &runtime, registry)?;
        tracing::info!(event = "gateway_metrics", address);
    }
    let kafka = connection.map(|connection| Service { settings, connection, id, runtime: &runtime, ready });
    let ended = run_sources(settings, &keys, start, &runtime, kafka);
    traces::flush();
    log_counts(settings);
    match &ended {
        Ok(()) => tracing::info!(event = "gateway_stopped"),
        Err(error) => tracing::error!(event = "gateway_stopped", %error),
    }
    ended
}

/// Runs the Kafka sources on a thread, and the other sources on the runtime. The end of one part stops the other.
fn run_sources(
    settings: &Settings,
    keys: &Keys,
    start: &Start<'_>,
    runtime: &Runtime,
    kafka: Option<Service<'_>>,
) -> Result<(), Failure> {
    let signal = {
        let _context = runtime.enter();
        shutdown_signal(false)
    };
    for key in keys.among(settings.single_stream_keys()) {
        key.signer.check_registration(&settings.network, &settings.tenant)?;
    }
    tracing::info!(event = "gateway_started", version = VERSION);

    let of_sockets = settings.sockets.iter().map(|source| &source.key);
    let following = keys.among(settings.sources.iter().map(|source| &source.key).chain(of_sockets));
    let first_reads = join_all(following.iter().map(|key| key.read_deny_clauses()));
    if runtime.block_on(async { timeout(FIRST_READ_TIMEOUT, first_reads).await }).is_err() {
        tracing::warn!(event = "gateway_unchecked", error = "no node has proven the policies in time");
    }
    let upkeep = futures::future::join(
        join_all(following.iter().map(|key| key.follow_deny_clauses())),
        keep_logging_counts(settings),
    );
    let (shutdown_tx, shutdown) = sync_channel::<()>(1);
    let (running, kafka_ended) = oneshot::channel::<()>();
    let has_kafka = kafka.is_some();
    let stop = async move {
        tokio::select! {
            () = signal => {}
            _ = kafka_ended, if has_kafka => {}
            _ = upkeep => {}
        }
    };
    std::thread::scope(|scope| {
        let member = scope.spawn(move || {
            let _running = running;
            kafka.map_or(Ok(()), |service| service.run(keys, &shutdown))
        });
        let ended = runtime.block_on(direct::run(settings, keys, start, stop));
        drop(shutdown_tx);
        ended.and(member.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

async fn keep_logging_counts(settings: &Settings) {
    let mut ticks = interval(COUNTS_INTERVAL);
    loop {
        ticks.tick().await;
        log_counts(settings);
    }
}

fn log_counts(settings: &Settings) {
    let of_topics = settings.sources.iter().map(|source| &source.mapping);
    for mapping in settings.direct.iter().map(|source| &source.mapping).chain(of_topics) {
        mapping.tally().log(mapping.person_warning().as_deref());
    }
}

impl Service<'_> {
    fn run(&self, keys: &Keys, shutdown: &Receiver<()>) -> Result<(), Failure> {
        // A gateway that knows its sequence numbers and the policies keeps working while the nodes are unreachable.
        let mut unchecked = keys.among(self.settings.sources.iter().map(|source| &source.key));
        loop {
            while let Some(key) = unchecked.last()
                && key.signer.check_registration(&self.settings.network, &self.settings.tenant)?
            {
                unchecked.pop();
            }
            match self.run_session(keys, shutdown) {
                Ok(()) => break,
                Err(error @ GatewayError::TooManyPartitions(_)) => {
                    let remedy = "give some sources another `key`";
                    return Err(Failure::usage(error.to_string(), remedy));
                }
                Err(error) => tracing::warn!(event = "gateway_retry", %error),
            }
            self.ready.set(0);
            if shutdown.recv_timeout(RETRY_DELAY) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        Ok(())
    }

    /// Runs one session in the consumer group, until shutdown or an error.
    fn run_session(&self, mut keys: &Keys, shutdown: &Receiver<()>) -> Result<(), GatewayError> {
        let embedded = is_embedded(&self.connection)?;
        if embedded {
            // The embedded broker creates topics automatically, and does not store offsets that are sent in a
            // transaction.
            tracing::warn!(
                event = "gateway_embedded_broker",
                note = "with the embedded broker, each start reads every topic from the beginning"
            );
        } else {
            self.create_dlq_topics();
        }
        let connection = Connection { embedded, ..self.connection.clone() };
        let mut member = Member::new(&connection, self.settings, &self.id)?;
        while shutdown.try_recv() == Err(TryRecvError::Empty) {
            member = member.poll(&mut keys)?;
            self.ready.set(member.is_reading().into());
        }
        Ok(())
    }

    /// Creates the dead-letter topics. A failure is only logged, because an operator may have created the
    /// topics already.
    fn create_dlq_topics(&self) {
        let topic = |source: &Source| {
            let name = source.dead_letter_topic();
            TopicSpec { name, partitions: 1, exact_partitions: false, retain_forever: false }
        };
        let wanted: Vec<_> = self.settings.sources.iter().map(topic).collect();
        match self.runtime.block_on(ensure_topics(&self.connection, &wanted)) {
            Ok(problems) => {
                problems.iter().for_each(|remedy| tracing::warn!(event = "gateway_topics", remedy))
            }
            Err(error) => tracing::warn!(event = "gateway_topics", %error),
        }
    }
}

fn key_of<'k>(keys: &'k Keys, source: &Source) -> Result<&'k Arc<Key>, String> {
    keys.of(&source.key).map_err(|failure| failure.to_string())
}

impl GatewaySigner for &Keys {
    fn producer(&self, source: &Source) -> Result<(Kid, Arc<DenyClauses>), String> {
        let key = key_of(self, source)?;
        Ok((key.signer.kid(), key.deny_clauses().ok_or("no node has proven the policies yet")?))
    }

    fn keys(&self, source: &Source, names: &[String]) -> Option<BatchKeys> {
        let key = key_of(self, source).ok()?;
        self.encryptor(key, &source.topic, source.mapping.reader()).keys(&key.readers(), names).ok()
    }

    fn sign(&mut self, source: &Source, events: Vec<UnsignedEvent>) -> Result<Vec<Vec<u8>>, String> {
        key_of(self, source)?.sign(events)
    }

    fn progress(&mut self, source: &Source, stream: u32) -> Result<StreamProgress, String> {
        let signer = &key_of(self, source)?.signer;
        let asked = block_on(async { Ok(first_recent_state(signer, stream).await) });
        let state = asked.map_err(|failure| failure.to_string())??;
        Ok(StreamProgress {
            highest_seq: state.stream.top,
            decided_at_ms: state.decided_at_ms,
            read_at_ms: now_ms(),
        })
    }
}
