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
mod control;
mod embedded;
mod gateway;
mod inbound;
mod outbound;
mod producer;
mod reader;
mod scan;
mod text;
mod topics;

pub use acls::missing_acls;
pub use connection::Connection;
pub use control::{VerifyingConsumer, outcome};
pub use embedded::{EmbeddedBroker, is_embedded};
pub use gateway::{Gateway, GatewayError, GatewaySigner};
pub use inbound::{InboundConsumer, InboundStats, Notification, SourceHandler};
pub use outbound::{Relay, Writer};
pub use producer::Sender;
pub use reader::{Polled, Reader};
pub use scan::{purge, read_at, scan};
pub use text::is_decoding_broker_text;
pub use topics::{TopicSpec, ensure_topics};

use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode;

use crate::relay::StoreReadError;

/// 10 s for a question to the broker; whoever asks comes again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Where a partition is read from.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicPartition {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
}

/// Why the thread cannot go on for now.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PollError {
    /// The broker is away, or refuses.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The node's own store cannot be read: it must stop.
    #[error(transparent)]
    Store(#[from] StoreReadError),
}
