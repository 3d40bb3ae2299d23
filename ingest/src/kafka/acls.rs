//! What the brokers do not let this client do, each with what to grant. They are asked at the start, where nothing is written for it: that
//! somebody may not write shows when he does.

use std::time::{Duration, Instant};

use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::topic_partition_list::Offset;

use super::{Connection, KafkaError, REQUEST_TIMEOUT};

/// 1 s for the group: nothing but the view of tools depends on it.
const GROUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Says which of these topics this client may not read.
pub fn missing_acls(
    connection: &Connection,
    group: &str,
    topics: &[String],
) -> Result<Vec<String>, KafkaError> {
    let mut config = connection.consumer(group, false);
    // The end of a log is an answer, too, and nobody waits for more.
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
        // Tools will not see how far this node is. It reads all the same.
        tracing::error!(event = "topics", problem = grant_hint("Read", "group", group));
    }
    Ok(missing)
}

/// Says what to grant, if that is why something was not written.
pub(super) fn log_missing_acl(why: Option<RDKafkaErrorCode>, topics: &str, transactional_id: &str) {
    let problem = match why {
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => grant_hint("Write", "topics", topics),
        Some(RDKafkaErrorCode::TransactionalIdAuthorizationFailed) => {
            grant_hint("Write", "transactional id", transactional_id)
        }
        _ => return,
    };
    tracing::error!(event = "topics", problem);
}

/// The line for somebody who can change it.
fn grant_hint(operation: &str, kind: &str, name: &str) -> String {
    format!("the brokers refuse this node: grant its principal {operation} on the {kind} {name}")
}

/// Whether the group takes this client. A coordinator that is away answers nothing, and one that refuses says so aside.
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

/// Whether the first partition can be fetched at its end; of a topic that is not there yet nobody knows.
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
            // A broker comes and goes.
            Some(Err(_)) | None => {}
        }
    }
    // It has no leader now: that is nobody's refusal, and concerns no other partition.
    Ok(true)
}
