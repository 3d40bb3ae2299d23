//! The error for the settings of a sink.

use cybermesh_kafka::KafkaError;
use cybermesh_mapping::MappingError;
use cybermesh_service::credentials::CredentialError;
use cybermesh_service::tls::TlsRequired;
use cybermesh_stores::redis::RedisConnectError;

/// A mistake in the settings of a sink, or in a file that they name.
#[derive(Debug, thiserror::Error)]
pub enum SinkSetupError {
    /// A setting is wrong. The text names it, and says how to correct it.
    #[error("{0}")]
    Setting(String),
    /// An expression or a template is invalid.
    #[error(transparent)]
    Expression(#[from] MappingError),
    /// A file with credentials cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialError),
    /// The connection would be plain, which `[pqc]` forbids.
    #[error(transparent)]
    TlsRequired(#[from] TlsRequired),
    /// The client of Redis cannot be set up.
    #[error(transparent)]
    Redis(#[from] RedisConnectError),
    /// The client of Kafka cannot be set up.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
}

/// Refuses a setting.
pub(crate) fn bad_setting(note: impl Into<String>) -> SinkSetupError {
    SinkSetupError::Setting(note.into())
}
