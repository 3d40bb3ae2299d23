//! A broker inside this process, to try things out with: the one that the authors of the client test it with.
//!
//! It is no Apache Kafka. It forgets everything when its process ends, keeps the newest 5 MiB of each partition, shows records of
//! aborted transactions, and fences nobody off. What rests on these is tried against the real one.

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;

use super::connection::cluster_id;
use super::{Connection, KafkaError, TopicSpec};

/// How such a broker's cluster is called, before a number.
const CLUSTER_ID_PREFIX: &str = "mockCluster";

/// A broker on loopback. It ends with this value.
pub struct EmbeddedBroker(MockCluster<'static, DefaultProducerContext>);

impl EmbeddedBroker {
    /// Starts it, on a port that is free.
    pub fn start() -> Result<Self, KafkaError> {
        Ok(Self(MockCluster::new(1)?))
    }

    /// Where it is: host and port.
    #[must_use]
    pub fn address(&self) -> String {
        self.0.bootstrap_servers()
    }

    /// Makes topics, which its clients cannot.
    pub fn create(&self, topics: &[TopicSpec]) -> Result<(), KafkaError> {
        for topic in topics {
            self.0.create_topic(&topic.name, topic.partitions.try_into().unwrap_or(i32::MAX), 1)?;
        }
        Ok(())
    }
}

/// Whether the broker that answers is such a one.
pub fn is_embedded(connection: &Connection) -> Result<bool, KafkaError> {
    Ok(cluster_id(connection)?.is_some_and(|name| name.starts_with(CLUSTER_ID_PREFIX)))
}
