//! Runs the gateway until a shutdown signal arrives. After a failure, the gateway joins its consumer group
//! again.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::time::Duration;

use cybermesh_kafka::Connection;
use cybermesh_service::metrics::{readiness, start_alone};
use cybermesh_service::process::{VERSION, runtime, shutdown_signal};
use cybermesh_service::{Failure, traces};
use futures::future::join_all;
use prometheus::{IntGauge, Registry};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::{interval, timeout};

use crate::chain::Nodes;
use crate::dead_letters::DeadLetters;
use crate::delivery::Delivery;
use crate::keys::{Keys, Start};
use crate::reporter::{Reporter, update_metrics};
use crate::sources::direct;
use crate::sources::kafka::{GatewayError, Member};
use crate::{Settings, Source, dead_retry};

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
    /// The partitions of a source share its dead letters.
    dead_letters: Vec<DeadLetters>,
    ready: IntGauge,
}

/// Runs all sources until a shutdown signal arrives. `connection` is needed for the Kafka sources.
pub fn serve(settings: &Settings, connection: Option<Connection>, start: &Start<'_>) -> Result<(), Failure> {
    let registry = Registry::new();
    let keys = Keys::open(settings, start, &registry)?;
    traces::start(&[("service.name", "cybermesh-gateway")], &registry)?;
    let runtime = runtime()?;
    let ready = readiness(&registry, "gateway")?;
    ready.set(connection.is_none().into());
    if let Some(address) = start.metrics {
        runtime.spawn(update_metrics(settings.reported.clone(), &registry).map_err(|error| {
            Failure::usage(format!("cannot register the metrics: {error}"), "report this as a bug")
        })?);
        let address = start_alone(address, &runtime, registry)?;
        tracing::info!(event = "gateway_metrics", address);
    }
    let dead_letters = DeadLetters::all(settings, start.folder, start.key_file);
    dead_letters.iter().try_for_each(DeadLetters::check_folder)?;
    let kafka = connection.map(|connection| Service { settings, connection, dead_letters, ready });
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
    let of_topics = settings.sources.iter().map(|source| &source.key);
    for key in keys.among(settings.single_stream_keys().chain(of_topics)) {
        key.signer.check_registration(&settings.network, &settings.tenant)?;
    }
    tracing::info!(event = "gateway_started", version = VERSION);

    let following = keys.among(settings.sockets.iter().map(|source| &source.key));
    let first_reads = join_all(following.iter().map(|key| key.read_deny_clauses()));
    if runtime.block_on(async { timeout(FIRST_READ_TIMEOUT, first_reads).await }).is_err() {
        tracing::warn!(event = "gateway_unchecked", error = "no node has proven the policies in time");
    }
    let reporters = Reporter::all(settings, keys)?;
    let upkeep = futures::future::join4(
        join_all(reporters.iter().map(Reporter::run)),
        join_all(following.iter().map(|key| key.follow_deny_clauses())),
        keep_logging_counts(settings),
        dead_retry::serve(DeadLetters::all(settings, start.folder, start.key_file), keys),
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
        loop {
            match self.run_session(keys, shutdown) {
                Ok(()) => break,
                Err(GatewayError::Fatal(failure)) => return Err(failure),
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
    fn run_session(&self, keys: &Keys, shutdown: &Receiver<()>) -> Result<(), GatewayError> {
        let mut member = Member::join(&self.connection, self.settings, |source, stream| {
            self.delivery(keys, source, stream)
        })?;
        while shutdown.try_recv() == Err(TryRecvError::Empty) {
            member = member.poll()?;
            self.ready.set(member.is_reading().into());
        }
        member.leave()
    }

    fn delivery(&self, keys: &Keys, source: &Source, stream: u32) -> Result<Delivery, Failure> {
        let Some(dead_letters) = self.dead_letters.iter().find(|dead| dead.source == source.topic) else {
            return Err(Failure::usage("a topic has no file for dead letters", "report this as a bug"));
        };
        let encryptor = keys.encryptor(keys.of(&source.key)?, &source.topic, source.mapping.reader());
        Ok(Delivery::new(dead_letters.clone(), Nodes::of_stream(encryptor, stream)))
    }
}
