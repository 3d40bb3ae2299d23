//! Runs the gateway until a shutdown signal arrives. After a failure, the gateway joins its
//! consumer group again.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use cybermesh_kafka::Connection;
use cybermesh_service::metrics::start_alone;
use cybermesh_service::process::{VERSION, runtime, shutdown_signal};
use cybermesh_service::{Failure, traces};
use futures::future::join_all;
use prometheus::{IntGauge, Registry};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::{interval, timeout};

use crate::keys::{Gateway, Start};
use crate::reporter::{Metrics, Reporter, update_metrics};
use crate::sources::direct;
use crate::sources::kafka::{GatewayError, Member};
use crate::{Settings, dead_retry};

/// Delay between a failure and the next session.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A failure that lasts is logged once a minute.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The start waits 5 s for the policies, so that silent nodes do not keep the sockets closed.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A source logs its counts every 10 s, if they have changed.
const COUNTS_INTERVAL: Duration = Duration::from_secs(10);

cybermesh_metrics::metrics! {
    /// `cybermesh node doctor --ready --metrics` reads the first gauge.
    struct Readiness("cybermesh_gateway_") {
        ready: IntGauge = "ready", "1 while the gateway reads its Kafka topics, stands by for them, or has none.";
        unreported: IntGaugeVec = "unreported" by ["source"], "1 if the nodes have not applied the newest report of the source.";
    }
}

/// Runs all sources until a shutdown signal arrives. `connection` is needed for the Kafka sources.
pub fn serve(
    settings: &Settings,
    connection: Option<Connection>,
    start: &Start<'_>,
) -> Result<(), Failure> {
    let registry = Registry::new();
    let gateway = Gateway::open(settings, start, &registry)?;
    traces::start(&[("service.name", "cybermesh-gateway")], &registry)?;
    let runtime = runtime()?;

    let readiness = Readiness::new(&registry);
    readiness.ready.set(connection.is_none().into());
    if let Some(address) = start.metrics {
        runtime.spawn(update_metrics(
            settings.reported.clone(),
            Metrics::new(&registry),
        ));
        let address = start_alone(address, &runtime, registry)?;
        tracing::info!(event = "gateway_metrics", address);
    }

    for dead_letters in &gateway.dead_letters {
        dead_letters.check_directory()?;
    }
    let ended = run_sources(&gateway, start, &runtime, connection, &readiness);

    traces::flush();
    log_counts(settings);
    match &ended {
        Ok(()) => tracing::info!(event = "gateway_stopped"),
        Err(error) => tracing::error!(event = "gateway_stopped", %error),
    }
    ended
}

/// Runs the Kafka sources on a thread, and the other sources on the runtime. The end of one part
/// stops the other.
fn run_sources(
    gateway: &Gateway,
    start: &Start,
    runtime: &Runtime,
    kafka: Option<Connection>,
    Readiness { ready, unreported }: &Readiness,
) -> Result<(), Failure> {
    let settings = gateway.settings;
    let signal = {
        let _context = runtime.enter();
        shutdown_signal(false)
    };

    for key in gateway.keys.values() {
        key.signer
            .check_registration(&settings.network, &settings.tenant)?;
    }
    tracing::info!(event = "gateway_started", version = VERSION);
    for note in settings.risks() {
        tracing::warn!(event = "gateway_jail_risky", note);
    }

    // Only sockets need the policies before their first event.
    let has_socket = |setting: &_| settings.sockets.iter().any(|socket| socket.key == *setting);
    let of_sockets = gateway
        .keys
        .iter()
        .filter(|(setting, _)| has_socket(setting));
    let first_reads = join_all(of_sockets.map(|(_, key)| key.read_state()));
    if runtime
        .block_on(async { timeout(FIRST_READ_TIMEOUT, first_reads).await })
        .is_err()
    {
        tracing::warn!(
            event = "gateway_unchecked",
            error = "no node has proven the policies in time"
        );
    }

    let reporters = Reporter::all(gateway)?;
    let upkeep = futures::future::join4(
        join_all(reporters.iter().map(|reporter| reporter.run(unreported))),
        join_all(
            gateway
                .keys
                .iter()
                .map(|(setting, key)| key.follow_state(has_socket(setting))),
        ),
        keep_logging_counts(settings),
        dead_retry::serve(gateway),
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
            kafka.map_or(Ok(()), |connection| {
                run_topics(gateway, &connection, ready, &shutdown)
            })
        });
        let ended = runtime.block_on(direct::run(gateway, start, stop));
        drop(shutdown_tx);
        ended.and(
            member
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        )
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
    for mapping in settings
        .direct
        .iter()
        .map(|source| &source.mapping)
        .chain(of_topics)
    {
        mapping.tally().log(mapping.person_warning().as_deref());
    }
}

/// Runs one session in the consumer group after the other, until shutdown or a fatal error.
fn run_topics(
    gateway: &Gateway,
    connection: &Connection,
    ready: &IntGauge,
    shutdown: &Receiver<()>,
) -> Result<(), Failure> {
    let session = |was_compressed: bool| -> Result<(), GatewayError> {
        if was_compressed {
            Member::check_topics(connection, gateway.settings)?;
        }
        let mut member = Member::join(connection, gateway.settings, |source, stream| {
            gateway.delivery(&source.topic, stream)
        })?;
        while shutdown.try_recv() == Err(TryRecvError::Empty) {
            member = member.poll()?;
            ready.set(member.is_ready().into());
        }
        member.leave()
    };

    let mut warned: Option<(String, Instant)> = None;
    let mut was_compressed = false;
    loop {
        match session(was_compressed) {
            Ok(()) => return Ok(()),
            Err(GatewayError::Fatal(failure)) => return Err(failure),
            Err(error) => {
                was_compressed = matches!(error, GatewayError::Compression(_));
                let error = error.to_string();
                for source in &gateway.settings.sources {
                    source.mapping.tally().note_error(&error);
                }
                let is_repeat = matches!(&warned, Some((last, at)) if *last == error && at.elapsed() < REPEAT_INTERVAL);
                if !is_repeat {
                    tracing::warn!(event = "gateway_retry", error);
                    warned = Some((error, Instant::now()));
                }
            }
        }
        ready.set(0);
        if shutdown.recv_timeout(RETRY_DELAY) != Err(RecvTimeoutError::Timeout) {
            return Ok(());
        }
    }
}
