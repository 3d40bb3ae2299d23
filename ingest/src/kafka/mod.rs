//! Apache Kafka, as far as the cores need it: thin wrappers of librdkafka that block, each for a thread of its own.
//!
//! What is known of the client and costs dearly when forgotten:
//! - A paused partition has to be polled on; it throws away what it had fetched ahead.
//! - A commit that finds acknowledgements outstanding waits a tenth of a second for them: here they are awaited first.
//! - A poll spins through the part of its time that is no whole millisecond, and one of a producer lasts as long as it may, whatever comes. One
//!   that may not last takes a single event, which is what the broker acknowledged together.
//! - A fenced producer is of no use any more, and one whose commit timed out cannot say what became of it: both are dropped.

mod acls;
mod connection;
mod consumer;
mod control;
mod embedded;
mod gateway;
mod inbound;
mod outbound;
mod reach;
mod reader;
mod scan;
mod text;
mod topics;
mod writer;

pub use acls::missing_acls;
pub use connection::Connection;
pub use consumer::{VerifyingConsumer, outcome};
pub use embedded::{EmbeddedBroker, is_embedded};
pub use gateway::{Gateway, GatewayError, GatewaySigner};
pub use inbound::{InboundConsumer, InboundStats, Notification, SourceHandler};
pub use outbound::{PollError, Relay};
pub use reader::{Polled, Reader, TopicPartition};
pub use scan::{purge, read_at, scan};
pub use text::is_decoding_broker_text;
pub use topics::{TopicSpec, ensure_topics};
pub use writer::{Sender, Writer};

use std::thread::park_timeout;
use std::time::{Duration, Instant};

use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};

/// 10 s for a question to the broker; whoever asks comes again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// 1 ms until a producer is asked again what was acknowledged.
const DELIVERY_POLL: Duration = Duration::from_millis(1);

/// Waits until everything was acknowledged, or for so long.
fn await_deliveries<C: ProducerContext>(producer: &BaseProducer<C>, timeout: Duration) {
    let (started, mut open) = (Instant::now(), producer.in_flight_count());
    while open > 0 && started.elapsed() < timeout {
        producer.poll(Duration::ZERO);
        let left = producer.in_flight_count();
        if left == open {
            park_timeout(DELIVERY_POLL);
        }
        open = left;
    }
}

/// The broker did not do what it was asked for.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KafkaError {
    /// As the client says it.
    #[error("kafka: {}", redacted(.0))]
    Client(#[from] rdkafka::error::KafkaError),
    /// No broker has let this client in, for this reason.
    #[error("kafka: no broker lets this client in: {0}")]
    Unreachable(String),
}

impl KafkaError {
    /// What the broker or the client calls it.
    fn code(&self) -> Option<RDKafkaErrorCode> {
        match self {
            Self::Client(error) => code(error),
            Self::Unreachable(_) => None,
        }
    }
}

fn code(error: &rdkafka::error::KafkaError) -> Option<RDKafkaErrorCode> {
    match error {
        rdkafka::error::KafkaError::Transaction(error) => Some(error.code()),
        error => error.rdkafka_error_code(),
    }
}

/// The client repeats the value of a setting that it refuses, and that may be a secret.
fn redacted(error: &rdkafka::error::KafkaError) -> String {
    match error {
        rdkafka::error::KafkaError::ClientConfig(_, why, name, _) => format!("{why} ({name})"),
        error => error.to_string(),
    }
}
