//! A member of a consumer group, which chooses its offsets itself.
//!
//! Each rebalance takes all partitions away, and then gives new ones. The member reads none of them
//! before [`Group::read_from`]. The broker refuses the commits of a member that it has removed, but
//! not a commit for a partition that has since moved to another member. Dropping the member leaves
//! the group.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientContext, Offset, TopicPartitionList};

use crate::reader::{PartitionReader, Warnings, kafka_offset, kafka_partition, list, list_at};
use crate::{Connection, KafkaError, REQUEST_TIMEOUT, TopicPartition, text};

/// The group removes a silent member after 6 s, the least that brokers allow by default. The others
/// learn of it within 1 s. The group notices added partitions within 10 s. An operator's properties
/// replace these.
///
/// A rebalance waits 60 s for a member, and not the default 5 minutes. That wait is the only limit
/// if a member hangs, or if a restarted broker fails to remove the members that it has loaded.
const TIMING: [(&str, &str); 4] = [
    ("session.timeout.ms", "6000"),
    ("heartbeat.interval.ms", "1000"),
    ("max.poll.interval.ms", "60000"),
    ("topic.metadata.refresh.interval.ms", "10000"),
];

/// A reader that gets its partitions from a group.
pub type Group = PartitionReader<Rebalances>;

/// A change of the member's partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Rebalance {
    /// The member has lost all partitions, and waits for the group.
    Revoked,
    /// These partitions replace all earlier ones.
    Assigned(Vec<TopicPartition>),
}

/// The place of a group in one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Committed {
    /// The offset of the next record to read.
    pub offset: u64,
    /// The text that the broker stores with the offset.
    pub metadata: String,
}

/// Keeps the newest rebalance until the member takes it.
#[derive(Default)]
pub struct Rebalances {
    newest: Mutex<Option<Rebalance>>,
    warnings: Warnings,
}

impl ClientContext for Rebalances {
    /// A poll returns only the kind of an error. The reason names the broker and the cause.
    fn error(&self, error: Error, reason: &str) {
        // `AllBrokersDown` only summarizes the more specific errors before it.
        let is_summary = error.rdkafka_error_code() == Some(RDKafkaErrorCode::AllBrokersDown);
        if !is_summary && self.warnings.is_due() {
            tracing::warn!(event = "kafka_connection", reason);
        }
    }
}

impl ConsumerContext for Rebalances {
    fn rebalance(
        &self,
        consumer: &BaseConsumer<Self>,
        kind: RDKafkaRespErr,
        list: &mut TopicPartitionList,
    ) {
        let (rebalance, done) = if kind == RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS {
            let partitions = list
                .elements()
                .iter()
                .filter_map(text::partition_of)
                .collect();
            (
                Rebalance::Assigned(partitions),
                consumer.assign(&TopicPartitionList::new()),
            )
        } else {
            (Rebalance::Revoked, consumer.unassign())
        };

        if let Err(error) = done {
            tracing::warn!(event = "kafka_rebalance", %error);
        }
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = Some(rebalance);
    }
}

impl Group {
    /// Joins the group `name` for these topics. Partitions come during a later [`Self::poll`].
    pub fn join(
        connection: &Connection,
        name: &str,
        topics: &[&str],
        committed_only: bool,
    ) -> Result<Self, KafkaError> {
        let mut config = connection.consumer(name, committed_only);
        config.set("partition.assignment.strategy", "range");
        // The client fetches again only when the member has taken all records, so a member that
        // polls less often also makes fewer and larger requests.
        config.set("queued.min.messages", "1");
        for (property, value) in TIMING {
            if config.get(property).is_none() {
                config.set(property, value);
            }
        }

        let group = Self::of(config.create_with_context(Rebalances::default())?);
        group.consumer.subscribe(topics)?;
        Ok(group)
    }

    /// Creates a reader that never joins the group `name`, and reads what [`Self::read_from`] says.
    pub fn outside(
        connection: &Connection,
        name: &str,
        committed_only: bool,
    ) -> Result<Self, KafkaError> {
        let config = connection.consumer(name, committed_only);
        Ok(Self::of(config.create_with_context(Rebalances::default())?))
    }

    /// Returns the rebalance that happened during the last poll.
    pub fn take_rebalance(&self) -> Option<Rebalance> {
        self.consumer
            .context()
            .newest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    pub(crate) fn has_rebalance(&self) -> bool {
        self.consumer
            .context()
            .newest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_some()
    }

    /// Reads only these partitions from now on, each from its offset. The member keeps its other
    /// partitions.
    pub fn read_from(&self, offsets: &BTreeMap<TopicPartition, u64>) -> Result<(), KafkaError> {
        let list = list_at(offsets)?;
        // A pause outlasts an assignment, and resuming afterwards would continue at the old offset.
        self.consumer.unassign()?;
        self.consumer.resume(&list)?;
        Ok(self.consumer.assign(&list)?)
    }

    /// Fetches the group's places. The answer leaves out a partition without an offset.
    pub fn committed<'a>(
        &self,
        partitions: impl IntoIterator<Item = &'a TopicPartition>,
    ) -> Result<BTreeMap<TopicPartition, Committed>, KafkaError> {
        let list = list(partitions);
        let mut places = BTreeMap::new();
        if list.count() == 0 {
            return Ok(places);
        }

        for entry in self
            .consumer
            .committed_offsets(list, REQUEST_TIMEOUT)?
            .elements()
        {
            entry.error()?;
            if let Some(tp) = text::partition_of(&entry)
                && let Offset::Offset(offset) = entry.offset()
                && let Ok(offset) = u64::try_from(offset)
            {
                let metadata = text::metadata_of(&entry).unwrap_or_default().to_owned();
                places.insert(tp, Committed { offset, metadata });
            }
        }
        Ok(places)
    }

    /// Stores places, and waits for the broker. The client reports success if the broker has stored
    /// any of them.
    pub fn commit(&self, places: &BTreeMap<TopicPartition, Committed>) -> Result<(), KafkaError> {
        if places.is_empty() {
            return Ok(());
        }

        let mut list = TopicPartitionList::new();
        for (tp, place) in places {
            let mut entry = list.add_partition(&tp.topic, kafka_partition(tp.partition));
            entry.set_offset(kafka_offset(place.offset))?;
            if !place.metadata.is_empty() {
                entry.set_metadata(&place.metadata);
            }
        }
        Ok(self.consumer.commit(&list, CommitMode::Sync)?)
    }
}
