//! Blocking wrappers around librdkafka, and the formats of source topics ([`source`]) and dead
//! letters ([`dlq_entry`]).
//!
//! The code depends on these properties of the client:
//! - A consumer must keep polling while a partition is paused. Pausing discards the prefetched
//!   records.
//! - A poll busy-waits for the sub-millisecond part of its timeout.
//! - A producer's poll always lasts its full timeout. With a zero timeout, the poll handles a
//!   single event, which covers one acknowledged batch.

// Most numbers in this crate come from the broker, and an overflow would end the process.
#![cfg_attr(
    not(test),
    deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)
)]

mod closing;
mod connection;
pub mod dlq_entry;
mod embedded;
mod group;
mod guard;
mod producer;
mod reader;
mod retention;
mod scan;
pub mod source;
pub mod text;
mod topics;

pub use connection::Connection;
pub use embedded::{EmbeddedBroker, is_embedded};
pub use group::{Committed, Group, Rebalance};
pub use guard::{Guard, Guarded};
pub use producer::Sender;
pub use reader::{PartitionReader, Polled};
pub use retention::Retention;
pub use scan::{purge, read_at, read_each, scan};
pub use text::is_decoding_broker_text;
pub use topics::{TopicSpec, missing_topics, review_compression, review_topics};

use std::time::Duration;

use cybermesh_service::Failure;
use cybermesh_service::tls::TlsRequired;

/// The timeout of one broker request. Retrying is up to the caller.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A failed broker request, or a connection that cannot be set up.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KafkaError {
    /// An error from the client library.
    #[error("kafka: {}", redacted(.0))]
    Client(#[from] rdkafka::error::KafkaError),
    /// The client could not connect or authenticate to any broker. The text gives the cause.
    #[error("kafka: cannot connect to any broker: {0}")]
    Unreachable(String),
    /// The broker has not acknowledged a record of this partition.
    #[error(
        "cannot write to {0}: {1}; check the brokers, that the topic exists, and its ACL Write"
    )]
    Write(TopicPartition, Box<Self>),
    /// The client delivers no record of this partition from this offset on, but a new client does.
    #[error("the client has stopped at offset {1} of {0}, so a new client replaces it")]
    Stalled(TopicPartition, u64),
    /// The connection would be plain, which `[pqc]` forbids.
    #[error(transparent)]
    TlsRequired(#[from] TlsRequired),
    /// The system's OpenSSL does not know the hybrid group that `[pqc]` requires.
    #[error("pqc.enabled is `require`, so Kafka needs OpenSSL 3.5: {0}")]
    NoHybridGroup(#[source] rdkafka::error::KafkaError),
    /// The signals of the embedded broker's thread could not be blocked.
    #[error("cannot set the signal mask: {0}")]
    SignalMask(#[from] nix::Error),
}

impl KafkaError {
    /// Returns whether the error refuses the size or the topic name of a record, so that waiting
    /// does not help.
    #[must_use]
    pub fn refuses_record(&self) -> bool {
        use rdkafka::error::RDKafkaErrorCode::{
            InvalidTopic, MessageBatchTooLarge, MessageSizeTooLarge,
        };
        let Self::Client(error) = self else {
            return false;
        };
        matches!(
            error.rdkafka_error_code(),
            Some(InvalidTopic | MessageBatchTooLarge | MessageSizeTooLarge)
        )
    }

    /// Returns whether a broker has answered that the topic is missing, or that the client may not
    /// use it.
    #[must_use]
    pub fn rejects_topic(&self) -> bool {
        use rdkafka::error::RDKafkaErrorCode::{
            TopicAuthorizationFailed, UnknownTopic, UnknownTopicOrPartition,
        };
        let Self::Client(error) = self else {
            return false;
        };
        let code = error.rdkafka_error_code();
        matches!(
            code,
            Some(TopicAuthorizationFailed | UnknownTopic | UnknownTopicOrPartition)
        )
    }
}

impl From<KafkaError> for Failure {
    fn from(error: KafkaError) -> Self {
        Self::unhealthy(
            error.to_string(),
            "check --broker, --kafka-settings and the ACLs of the Kafka principal",
        )
    }
}

/// Formats a client error. The value of a refused setting is omitted, because it may be a secret.
fn redacted(error: &rdkafka::error::KafkaError) -> String {
    match error {
        rdkafka::error::KafkaError::ClientConfig(_, why, name, _) => format!("{why} ({name})"),
        error => error.to_string(),
    }
}

/// A Kafka partition, identified by topic name and number.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TopicPartition {
    /// The topic name.
    pub topic: String,
    /// The partition number.
    pub partition: u32,
}

impl std::fmt::Display for TopicPartition {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}/{}", self.topic, self.partition)
    }
}
