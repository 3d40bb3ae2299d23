//! Runs the gateway until a shutdown signal arrives. After a failure, the gateway joins its consumer group
//! again.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::time::Duration;

use cybermesh_client::KeySigner;
use cybermesh_client::submitter::first_recent_state;
use cybermesh_ingest::kafka::{Connection, TopicSpec, ensure_topics, is_embedded};
use cybermesh_proto::Kid;
use cybermesh_service::Failure;
use cybermesh_service::process::{block_on, runtime, shutdown_signal};
use cybermesh_service::time::now_ms;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::direct::{self, Start};
use crate::{Gateway as Member, GatewayError, GatewaySigner, Settings, Source, StreamProgress};

/// Delay between a failure and the next session.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state that all sessions in the consumer group share.
struct Service<'a> {
    settings: &'a Settings,
    connection: Connection,
    /// The Kafka transactional id.
    id: String,
    runtime: &'a Runtime,
}

/// Runs all sources until a shutdown signal arrives. `connection` is needed for the Kafka sources.
pub fn serve(
    settings: &Settings,
    signer: KeySigner,
    connection: Option<Connection>,
    start: &Start<'_>,
) -> Result<(), Failure> {
    let no_number = |error: getrandom::Error| Failure::file(Path::new("random numbers"), &error.into());
    let id = format!("{}-{:016x}", settings.group, getrandom::u64().map_err(no_number)?);
    let runtime = runtime()?;
    let kafka = connection.map(|connection| Service { settings, connection, id, runtime: &runtime });
    let ended = run_sources(settings, &Arc::new(signer), start, &runtime, kafka);
    match &ended {
        Ok(()) => tracing::info!(event = "gateway_stopped"),
        Err(error) => tracing::error!(event = "gateway_stopped", %error),
    }
    ended
}

/// Runs the Kafka sources on a thread, and the other sources on the runtime. The end of one part stops the other.
fn run_sources(
    settings: &Settings,
    signer: &Arc<KeySigner>,
    start: &Start<'_>,
    runtime: &Runtime,
    kafka: Option<Service<'_>>,
) -> Result<(), Failure> {
    let signal = {
        let _context = runtime.enter();
        shutdown_signal(false)
    };
    if !settings.direct.is_empty() || !settings.sockets.is_empty() {
        signer.check_registration(&settings.network, &settings.tenant)?;
    }
    let (shutdown_tx, shutdown) = sync_channel::<()>(1);
    let (running, kafka_ended) = oneshot::channel::<()>();
    let has_kafka = kafka.is_some();
    let stop = async move {
        tokio::select! {
            () = signal => {}
            _ = kafka_ended, if has_kafka => {}
        }
    };
    std::thread::scope(|scope| {
        let member = scope.spawn(move || {
            let _running = running;
            kafka.map_or(Ok(()), |service| service.run(signer, &shutdown))
        });
        let ended = runtime.block_on(direct::run(settings, signer, start, stop));
        drop(shutdown_tx);
        ended.and(member.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

impl Service<'_> {
    fn run(&self, signer: &KeySigner, shutdown: &Receiver<()>) -> Result<(), Failure> {
        // A gateway that knows its sequence numbers keeps working while the nodes are unreachable.
        let mut checked = false;
        loop {
            checked = checked || signer.check_registration(&self.settings.network, &self.settings.tenant)?;
            match self.run_session(signer, shutdown) {
                Ok(()) => break,
                Err(error @ GatewayError::TooManyPartitions(_)) => {
                    let remedy = "divide the topics between gateways, each with a key and a group of its own";
                    return Err(Failure::usage(error.to_string(), remedy));
                }
                Err(error) => tracing::warn!(event = "gateway_retry", %error),
            }
            if shutdown.recv_timeout(RETRY_DELAY) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        Ok(())
    }

    /// Runs one session in the consumer group, until shutdown or an error.
    fn run_session(&self, mut signer: &KeySigner, shutdown: &Receiver<()>) -> Result<(), GatewayError> {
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
            member = member.poll(&mut signer)?;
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

impl GatewaySigner for &KeySigner {
    fn producer(&self) -> Kid {
        self.kid()
    }

    fn sign(&mut self, event: Vec<u8>) -> Result<Vec<u8>, String> {
        self.signed(event).map_err(|error| error.to_string())
    }

    fn progress(&mut self, stream: u32) -> Result<StreamProgress, String> {
        let asked = block_on(async { Ok(first_recent_state(self, stream).await) });
        let state = asked.map_err(|failure| failure.to_string())??;
        Ok(StreamProgress {
            highest_seq: state.stream.top,
            decided_at_ms: state.decided_at_ms,
            read_at_ms: now_ms(),
        })
    }
}
