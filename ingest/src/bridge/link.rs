//! The context that the threads of a bridge share: the node, the brokers, and the next report.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cybermesh_api::pb::bridge_client::BridgeClient;
use cybermesh_api::{pb, status};
use cybermesh_client::NodeChannel;
use cybermesh_keys::Fast;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::Topics;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::kafka::{Connection, KafkaError};

/// The interval between retries while the broker is unreachable.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a bridge cannot go on. Errors of the brokers are retried, so they do not appear here.
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    /// The node has refused a call, or the connection has failed.
    #[error("the call to the node failed: {}", .0.message())]
    Node(#[from] Status),
    /// The node has sent bytes that this program cannot read.
    #[error("the node's answer is invalid: {0}")]
    Invalid(#[from] Refusal),
    /// The brokers are those of `cybermesh dev`.
    #[error(
        "kafka.brokers points to the broker inside `cybermesh dev`, which does not store records durably"
    )]
    EmbeddedBroker,
    /// A thread could not start, or has panicked.
    #[error("a thread of the bridge failed: {0}")]
    Thread(String),
}

impl From<BridgeError> for Failure {
    fn from(error: BridgeError) -> Self {
        let what = error.to_string();
        match error {
            BridgeError::Node(failed) => match status::to_refusal(&failed) {
                Some(refusal) => Self {
                    exit: Exit::of(refusal.code),
                    ..Self::refused("the node refuses the bridge", refusal)
                },
                None => Self::unhealthy(what, "check that the node runs"),
            },
            BridgeError::Invalid(refusal) if refusal.code == Code::ProtocolTooNew => {
                Self::refused("the chain of the bridge's node", refusal)
            }
            BridgeError::Invalid(_) => Self::unhealthy(what, "run the same version as the node"),
            BridgeError::EmbeddedBroker => Self::usage(what, "use Apache Kafka"),
            BridgeError::Thread(_) => Self::unhealthy(what, "read the earlier lines of the log"),
        }
    }
}

/// A thread's access to the node and to the brokers.
#[derive(Clone)]
pub struct Link {
    /// The genesis of the node's chain.
    pub genesis: Arc<TrustedGenesis>,
    /// The outbound topics.
    pub topics: Topics,
    /// The settings of the Kafka clients.
    pub connection: Connection,
    /// The consumer group under which monitoring tools see this bridge's positions.
    pub group: String,
    /// The node's first answer, with the saved positions.
    pub welcome: pb::Welcome,
    /// The node's place in the chain.
    pub standing: watch::Receiver<pb::Standing>,
    /// Whether the topics of this thread's direction have passed their last check.
    pub(super) safe: watch::Sender<bool>,
    client: BridgeClient<NodeChannel>,
    report: Arc<Mutex<pb::BridgeReport>>,
    runtime: Handle,
    stopped: watch::Receiver<bool>,
}

impl Link {
    /// Creates the context on the current runtime. The first report repeats the saved positions.
    pub(super) fn new(
        client: BridgeClient<NodeChannel>,
        connection: Connection,
        welcome: pb::Welcome,
        standing: watch::Receiver<pb::Standing>,
        stopped: watch::Receiver<bool>,
    ) -> Result<Self, BridgeError> {
        let genesis = TrustedGenesis::from_local(decode_canonical(&welcome.genesis)?, &Fast)?;
        let report = pb::BridgeReport { positions: welcome.positions.clone(), ..pb::BridgeReport::default() };
        Ok(Self {
            topics: Topics::new(&genesis),
            genesis: Arc::new(genesis),
            connection,
            group: format!("cybermesh-{}", welcome.node),
            welcome,
            standing,
            safe: watch::Sender::new(false),
            client,
            report: Arc::new(Mutex::new(report)),
            runtime: Handle::current(),
            stopped,
        })
    }

    /// Returns a link whose topics have a check of their own, so that a problem stops only one direction.
    pub(super) fn for_other_topics(&self) -> Self {
        Self { safe: watch::Sender::new(false), ..self.clone() }
    }

    /// Returns a client of the node.
    #[must_use]
    pub fn client(&self) -> BridgeClient<NodeChannel> {
        self.client.clone()
    }

    /// Blocks the thread until the future completes.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(future)
    }

    /// Blocks the thread until the node answers a call. The call fails when the bridge stops.
    pub fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        let stopping = || status::from_refusal(&Refusal::new(Code::NodeStopping, "the bridge is stopping"));
        self.until_stopped(call).ok_or_else(stopping)?.map(Response::into_inner)
    }

    /// Blocks the thread until the future completes, or returns `None` if the bridge stops first.
    pub fn until_stopped<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut stopped = self.stopped.clone();
        self.block_on(async {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stop| *stop) => None,
                output = future => Some(output),
            }
        })
    }

    /// Returns whether the thread must end.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        *self.stopped.borrow() || self.stopped.has_changed().is_err()
    }

    /// Waits for `pause`, or until the bridge stops.
    pub fn wait(&self, pause: Duration) {
        self.until_stopped(async { timeout(pause, std::future::pending::<()>()).await });
    }

    /// Logs the error, then waits for the retry interval.
    pub fn back_off(&self, error: &KafkaError) {
        tracing::warn!(event = "kafka_unavailable", %error);
        self.wait(RETRY_INTERVAL);
    }

    /// Repeats `work` until it succeeds. The function returns `None` if the bridge stops first.
    pub fn retry<T>(&self, mut work: impl FnMut() -> Result<T, KafkaError>) -> Option<T> {
        while !self.is_stopped() {
            match work() {
                Ok(done) => return Some(done),
                Err(error) => self.back_off(&error),
            }
        }
        None
    }

    /// Returns whether this thread's topics have passed their last check.
    #[must_use]
    pub fn topics_are_safe(&self) -> bool {
        *self.safe.borrow()
    }

    /// Waits until this thread's topics are safe, or the bridge stops.
    pub fn await_topics(&self) {
        if !self.topics_are_safe() {
            self.until_stopped(self.safe.subscribe().wait_for(|safe| *safe));
        }
    }

    /// Changes the next report. A thread adds to the counters, and replaces its other fields.
    pub fn report(&self, change: impl FnOnce(&mut pb::BridgeReport)) {
        change(&mut self.report.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Returns the report, and restarts its counters.
    pub(super) fn take_report(&self) -> pb::BridgeReport {
        let mut next = self.report.lock().unwrap_or_else(PoisonError::into_inner);
        let report = next.clone();
        if let Some(inbound) = &mut next.inbound {
            (inbound.read, inbound.dead_letters) = (0, 0);
            inbound.gaps.clear();
        }
        if let Some(outbound) = &mut next.outbound {
            (outbound.written, outbound.takeovers, outbound.passed) = (0, 0, 0);
            (outbound.due, outbound.late) = (0, 0);
        }
        report
    }
}
