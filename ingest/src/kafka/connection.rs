//! How brokers are reached, and what every client of them is set to.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext};

use super::{KafkaError, REQUEST_TIMEOUT};

/// 60 s: brokers let no transaction stand open for longer, and a publisher's last word has to come before.
const TRANSACTION_MS: &str = "60000";
const DELIVERY_MS: &str = "50000";
/// 10 ms: a transaction that begins while the broker still ends the one before is refused at first.
const RETRY_BACKOFF_MS: &str = "10";
/// 1 MiB fetched ahead, of all partitions of a client together: whatever comes in a quiet one waits behind that.
const PREFETCH_KIB: &str = "1024";
/// 128 KiB of one partition at a time, or one batch of its producer.
const PARTITION_FETCH_BYTES: &str = "131072";
/// 5 ms until a client looks again whether there is room for more; of itself it would wait a second.
const QUEUE_BACKOFF_MS: &str = "5";

/// The way to the brokers.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    /// `host:port`, separated by commas.
    pub bootstrap: String,
    /// What the administrator adds: security above all. Names are those of librdkafka.
    pub properties: BTreeMap<String, String>,
    /// Whether it may lead to an [`Embedded`](super::Embedded) broker, and does.
    pub embedded: bool,
}

impl Connection {
    pub(super) fn client(&self) -> ClientConfig {
        // Begun by the client, it cleans up when the process ends, under threads that still look for a broker: that was a crash.
        openssl_sys::init();
        let mut config = ClientConfig::new();
        for (name, value) in &self.properties {
            config.set(name, value);
        }
        config.set("bootstrap.servers", &self.bootstrap);
        config
    }

    /// Positions are ours: the client neither stores nor guesses any.
    pub(super) fn consumer(&self, group: &str, committed_only: bool) -> ClientConfig {
        let mut config = self.client();
        config
            .set("group.id", group)
            .set("enable.auto.commit", "false")
            .set("enable.auto.offset.store", "false")
            .set("auto.offset.reset", "error")
            .set("isolation.level", if committed_only { "read_committed" } else { "read_uncommitted" })
            .set("queued.max.messages.kbytes", PREFETCH_KIB)
            .set("max.partition.fetch.bytes", PARTITION_FETCH_BYTES)
            .set("fetch.queue.backoff.ms", QUEUE_BACKOFF_MS)
            .set("fetch.wait.max.ms", "100");
        config
    }

    /// `transactional_id` is shared by all nodes: whoever initialises it last is the only one who writes.
    pub(super) fn producer(&self, transactional_id: Option<&str>) -> ClientConfig {
        let mut config = self.client();
        config
            .set("acks", "all")
            .set("enable.idempotence", "true")
            .set("linger.ms", "1")
            .set("compression.type", "lz4")
            .set("delivery.timeout.ms", DELIVERY_MS);
        if let Some(id) = transactional_id {
            config.set("transactional.id", id).set("transaction.timeout.ms", TRANSACTION_MS);
            config.set("retry.backoff.ms", RETRY_BACKOFF_MS);
        }
        config
    }
}

/// 100 ms for what was said while the question waited: it is there already.
const ERROR_POLL: Duration = Duration::from_millis(100);
/// 16 remarks: a few for each broker.
const ERROR_POLLS_MAX: usize = 16;

/// The last reason that the client gave.
#[derive(Default)]
struct LastError(Mutex<Option<String>>);

impl ClientContext for LastError {
    fn error(&self, error: Error, reason: &str) {
        // That all are down only counts what was said of each.
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::AllBrokersDown) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for LastError {}

/// How the brokers call their cluster, once one of them has let this client in.
pub(super) fn cluster_id(connection: &Connection) -> Result<Option<String>, KafkaError> {
    let client: BaseConsumer<LastError> = connection.client().create_with_context(LastError::default())?;
    let Err(error) = client.fetch_metadata(None, REQUEST_TIMEOUT) else {
        return Ok(client.client().fetch_cluster_id(REQUEST_TIMEOUT));
    };
    // It reads no partition: nothing but remarks can come.
    for _ in 0..ERROR_POLLS_MAX {
        if client.poll(ERROR_POLL).is_none() {
            break;
        }
    }
    let reason = client.context().0.lock().unwrap_or_else(PoisonError::into_inner).take();
    Err(reason.map_or_else(|| error.into(), KafkaError::Unreachable))
}
