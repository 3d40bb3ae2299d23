//! The client configuration shared by all consumers and producers, and a probe of the connection.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cybermesh_service::certificates;
use cybermesh_service::tls::{Kem, KeyExchange, PqcMode};
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext};

use crate::{KafkaError, REQUEST_TIMEOUT};

/// A record fails after 50 s without an acknowledgement.
const DELIVERY_MS: &str = "50000";
/// The size of a consumer's prefetch queue. All partitions share the queue, so a larger one would
/// delay the records of quiet partitions.
const PREFETCH_KIB: &str = "1024";
/// The prefetch also stops at 64 records. librdkafka counts only the bytes of values, and a key or the
/// headers can have 1 MB, too. The member of a group lowers this to one record.
const PREFETCH_RECORDS: &str = "64";
/// The fetch size for one partition. A larger producer batch is still fetched whole.
const PARTITION_FETCH_BYTES: &str = "131072";
/// The delay before the client rechecks a full prefetch queue. librdkafka's default is a full
/// second.
const QUEUE_BACKOFF_MS: &str = "5";

/// The properties that name PEM files with certificates.
const CERTIFICATE_FILES: [&str; 2] = ["ssl.ca.location", "ssl.certificate.location"];

pub(crate) type Admin = AdminClient<DefaultClientContext>;

/// The settings for connecting to the brokers.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    /// A comma-separated list of `host:port` addresses.
    pub bootstrap: String,
    /// Additional librdkafka properties from the operator, mainly for security.
    pub properties: BTreeMap<String, String>,
    /// Whether the connection deliberately leads to an [`EmbeddedBroker`](crate::EmbeddedBroker).
    pub embedded: bool,
}

impl Connection {
    /// Demands the hybrid group if `pqc` requires it, and fails if the connection or the system's
    /// OpenSSL cannot.
    pub fn with_key_exchange(mut self, pqc: KeyExchange) -> Result<Self, KafkaError> {
        if pqc.mode != PqcMode::Require {
            return Ok(self);
        }
        let protocol = self
            .properties
            .get("security.protocol")
            .map(|name| name.to_ascii_lowercase());
        pqc.check_tls(
            "Kafka",
            matches!(protocol.as_deref(), Some("ssl" | "sasl_ssl")),
        )?;

        let group = match pqc.kem {
            Kem::MlKem768 => "X25519MLKEM768",
            Kem::MlKem1024 => "SecP384r1MLKEM1024",
        };
        self.properties
            .insert("ssl.curves.list".into(), group.into());
        // The operator's suites would replace those that `client` chooses for a list of groups.
        self.properties.remove("ssl.cipher.suites");

        // A client without brokers only tries the group.
        let mut probe = Self::default().client();
        probe
            .set("security.protocol", "ssl")
            .set("ssl.curves.list", group);
        let created: Result<BaseConsumer, _> = probe.create();
        created.map_err(KafkaError::NoHybridGroup)?;
        Ok(self)
    }

    pub(crate) fn client(&self) -> ClientConfig {
        // If librdkafka initialized OpenSSL, OpenSSL would clean up at process exit and crash
        // threads that are still connecting.
        openssl_sys::init();
        let mut config = ClientConfig::new();
        // librdkafka cannot turn off TLS 1.2, whose RSA and DHE suites ignore the list of groups.
        if self.properties.contains_key("ssl.curves.list") {
            config.set("ssl.cipher.suites", "ECDHE");
        }
        for (name, value) in &self.properties {
            config.set(name, value);
            if CERTIFICATE_FILES.contains(&name.as_str()) {
                certificates::note_file(Path::new(value));
            }
        }
        config.set("bootstrap.servers", &self.bootstrap);
        config
    }

    /// Returns an admin client, and the options for its requests.
    pub(crate) fn admin(&self) -> Result<(Admin, AdminOptions), KafkaError> {
        let timeout = Some(REQUEST_TIMEOUT);
        Ok((
            self.client().create()?,
            AdminOptions::new()
                .request_timeout(timeout)
                .operation_timeout(timeout),
        ))
    }

    /// Returns a consumer configuration that never stores, commits or resets offsets automatically.
    pub fn consumer(&self, group: &str, committed_only: bool) -> ClientConfig {
        let mut config = self.client();
        config
            .set("group.id", group)
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            .set("auto.offset.reset", "error")
            .set(
                "isolation.level",
                if committed_only {
                    "read_committed"
                } else {
                    "read_uncommitted"
                },
            )
            .set("queued.max.messages.kbytes", PREFETCH_KIB)
            .set("queued.min.messages", PREFETCH_RECORDS)
            .set("max.partition.fetch.bytes", PARTITION_FETCH_BYTES)
            .set("fetch.queue.backoff.ms", QUEUE_BACKOFF_MS)
            .set("fetch.wait.max.ms", "100");
        config
    }

    /// Returns the configuration of an idempotent producer.
    pub(crate) fn producer(&self) -> ClientConfig {
        let mut config = self.client();
        config
            .set("acks", "all")
            .set("enable.idempotence", "true")
            .set("linger.ms", "1")
            .set("compression.type", "lz4")
            .set("delivery.timeout.ms", DELIVERY_MS);
        config
    }
}

/// The poll timeout for error events, which are already queued when the request fails.
const ERROR_POLL: Duration = Duration::from_millis(100);
/// The maximum number of error events to read, enough for a few from each broker.
const ERROR_POLLS_MAX: usize = 16;

/// The most recent error that the client reported through its callback.
#[derive(Default)]
struct LastError(Mutex<Option<String>>);

impl ClientContext for LastError {
    fn error(&self, error: Error, reason: &str) {
        // `AllBrokersDown` only summarizes the more specific errors before it.
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::AllBrokersDown) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for LastError {}

/// Returns whether a cluster ID is that of librdkafka's mock cluster.
pub(crate) fn is_embedded_id(cluster_id: &str) -> bool {
    cluster_id.starts_with("mockCluster")
}

/// Connects to a broker and returns the cluster ID.
///
/// The request fails with "transport failure" for a wrong password, a bad certificate and a closed
/// port alike, so this function takes the real cause from the error callback.
pub(crate) fn cluster_id(connection: &Connection) -> Result<Option<String>, KafkaError> {
    let client: BaseConsumer<LastError> = connection
        .client()
        .create_with_context(LastError::default())?;
    let Err(error) = client.fetch_metadata(None, REQUEST_TIMEOUT) else {
        return Ok(client.client().fetch_cluster_id(REQUEST_TIMEOUT));
    };
    // The client has no partitions, so polling yields only error events.
    for _ in 0..ERROR_POLLS_MAX {
        if client.poll(ERROR_POLL).is_none() {
            break;
        }
    }
    let reason = client
        .context()
        .0
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take();
    Err(reason.map_or_else(|| error.into(), KafkaError::Unreachable))
}
