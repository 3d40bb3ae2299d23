//! Detects missing Kafka ACLs and tells the operator which ones to grant.
//!
//! Read access is probed at startup. The probe writes nothing, so missing write access shows only when a
//! write fails.

use std::time::{Duration, Instant};

use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::topic_partition_list::Offset;

use super::{Connection, KafkaError, REQUEST_TIMEOUT};

/// The timeout for probing the consumer group. Only monitoring tools depend on the group.
const GROUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns one message for each topic that this client may not read.
pub fn missing_acls(
    connection: &Connection,
    group: &str,
    topics: &[String],
) -> Result<Vec<String>, KafkaError> {
    let mut config = connection.consumer(group, false);
    // An end-of-partition event proves read access, so the probe need not wait for a record.
    let consumer: BaseConsumer =
        config.set("enable.partition.eof", "true").set("fetch.wait.max.ms", "1").create()?;
    let mut missing = Vec::new();
    let mut group_allowed = true;
    for topic in topics {
        if !may_read(&consumer, topic, &mut group_allowed)? {
            missing.push(grant_hint("Read", "topic", topic));
        }
    }
    if !(group_allowed && may_join(&consumer, topics)) {
        // The node can still read, but monitoring tools will not see its lag.
        tracing::error!(event = "topics", problem = grant_hint("Read", "group", group));
    }
    Ok(missing)
}

/// Logs the ACL to grant if a write failed with an authorization error.
pub(super) fn log_missing_acl(error: &KafkaError, topic: &str) {
    use RDKafkaErrorCode as Is;
    // The brokers refuse an idempotent producer for the whole cluster if it may write to no topic at all.
    if let KafkaError::Client(error) = error
        && let Some(Is::TopicAuthorizationFailed | Is::ClusterAuthorizationFailed) =
            error.rdkafka_error_code()
    {
        tracing::error!(event = "topics", problem = grant_hint("Write", "topic", topic));
    }
}

/// Formats the message for the operator.
fn grant_hint(operation: &str, kind: &str, name: &str) -> String {
    format!("the brokers refuse this node: grant its principal {operation} on the {kind} {name}")
}

/// Returns `false` if access to the group is denied. An unreachable coordinator does not answer at all, and a
/// denial may arrive as a separate error event.
fn may_join(consumer: &BaseConsumer, topics: &[String]) -> bool {
    let is_refused =
        |error: &Error| error.rdkafka_error_code() == Some(RDKafkaErrorCode::GroupAuthorizationFailed);
    let mut list = TopicPartitionList::new();
    for topic in topics.iter().take(1) {
        list.add_partition(topic, 0);
    }
    let answer = consumer.committed_offsets(list, GROUP_TIMEOUT);
    let mut polled = std::iter::from_fn(|| consumer.poll(Duration::ZERO));
    !answer.is_err_and(|error| is_refused(&error))
        && !polled.any(|result| result.is_err_and(|error| is_refused(&error)))
}

/// Returns `false` if fetching from the topic's first partition is denied. A topic that does not exist yet
/// counts as readable.
fn may_read(consumer: &BaseConsumer, topic: &str, group_allowed: &mut bool) -> Result<bool, KafkaError> {
    let found = match consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT) {
        Err(Error::MetadataFetch(RDKafkaErrorCode::TopicAuthorizationFailed)) => return Ok(false),
        found => found?,
    };
    let mut errors = found.topics().iter().filter_map(|entry| entry.error()).map(RDKafkaErrorCode::from);
    if let Some(error) = errors.next() {
        return Ok(error != RDKafkaErrorCode::TopicAuthorizationFailed);
    }
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(topic, 0, Offset::End)?;
    consumer.assign(&list)?;
    let started = Instant::now();
    while started.elapsed() < REQUEST_TIMEOUT {
        match consumer.poll(REQUEST_TIMEOUT.saturating_sub(started.elapsed())) {
            Some(Err(Error::MessageConsumption(RDKafkaErrorCode::TopicAuthorizationFailed))) => {
                return Ok(false);
            }
            Some(Err(Error::MessageConsumption(RDKafkaErrorCode::GroupAuthorizationFailed))) => {
                *group_allowed = false;
            }
            Some(Ok(_) | Err(Error::PartitionEOF(_))) => return Ok(true),
            // Other errors are transient, such as a broker restart.
            Some(Err(_)) | None => {}
        }
    }
    // The partition has no leader. A timeout is not a denial, and must not block other partitions.
    Ok(true)
}
