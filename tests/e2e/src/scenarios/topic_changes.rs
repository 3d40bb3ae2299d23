//! Changes the source topic of a cluster: adds partitions, deletes the group offsets, expires
//! unread records, and recreates the topic four times. The bridges are paused for the last three, so
//! that their clients miss the deletion. The last pause also outlasts their sessions in the group.
//!
//! **Checks**: every readable event gets exactly one outcome. The bridges count each reset of an
//! offset.

use cybermesh_kafka::{Connection, PartitionReader, TopicPartition};
use cybermesh_support::{Wait, size};
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::{KafkaResult, RDKafkaErrorCode};
use rdkafka::topic_partition_list::Offset;
use rdkafka::{ClientConfig, TopicPartitionList};
use rustix::process::Signal;

use crate::error::ensure;
use crate::producers::{KafkaProducers, TOPIC};
use crate::{Plan, TestCluster, TestError, bridges, broker};

const RESETS: &str = "cybermesh_bridge_resets_total";
/// The increased partition count.
const PARTITIONS: usize = 5;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of events with an outcome.
    pub events: usize,
    /// The number of partitions with a reported gap.
    pub gaps: usize,
}

/// Applies all changes in sequence.
pub async fn run(plan: &Plan) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let topic = Topic::new(&connection)?;
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let records = size(100, 300);
    producers.write(records)?;
    producers.check_outcomes(cluster, &mut control).await?;

    topic.add_partitions().await?;
    producers.reconnect(&connection)?;
    producers.write(records)?;
    producers.check_outcomes(cluster, &mut control).await?;

    cluster.stop_bridges()?;
    delete_group(cluster, &topic.admin, "in").await?;
    cluster.start_bridges()?;
    bridges::await_resets(cluster, "no_offset", 1).await?;
    bridges::await_bus(cluster).await?;
    producers.check_outcomes(cluster, &mut control).await?;

    cluster.stop_bridges()?;
    let partition_list = topic.used()?;
    broker::write(
        &connection,
        partition_list
            .iter()
            .map(|tp| (tp.clone(), vec![7]))
            .collect(),
    )?;
    topic.expire(&partition_list).await?;
    cluster.start_bridges()?;
    let gaps = partition_list.len();
    bridges::await_resets(cluster, "expired", gaps as u64).await?;
    producers.write(records)?;
    producers.check_outcomes(cluster, &mut control).await?;

    topic.recreate().await?;
    producers.reconnect(&connection)?;
    // The new log is longer than the old one, so offsets alone do not reveal the replacement.
    producers.write(5 * records)?;
    bridges::await_resets(cluster, "recreated", 1).await?;
    producers.check_outcomes(cluster, &mut control).await?;

    producers.foreign_records = true;
    recreate_unnoticed(cluster, &connection, &mut producers, 10 * records, false).await?;
    producers.check_outcomes(cluster, &mut control).await?;

    // A restart raises the leader epochs above those of the next log, so that the bridges' clients
    // stall.
    for ends_sessions in [false, true] {
        broker::set_state("down")?;
        broker::set_state("up")?;
        producers.write(records)?;
        producers.check_outcomes(cluster, &mut control).await?;
        recreate_unnoticed(cluster, &connection, &mut producers, records, ends_sessions).await?;
        producers.check_outcomes(cluster, &mut control).await?;
    }
    cluster
        .check_invariants(&producers.sent_by_correct())
        .await?;
    Ok(Report {
        events: control.events.len(),
        gaps,
    })
}

/// Recreates the topic and writes `records` records to it while all bridges are paused.
async fn recreate_unnoticed(
    cluster: &mut TestCluster,
    connection: &Connection,
    producers: &mut KafkaProducers,
    records: u64,
    ends_sessions: bool,
) -> Result<(), TestError> {
    let topic = Topic::new(connection)?;
    let resets = bridges::total(cluster, RESETS).await?;
    bridges::signal_all(cluster, Signal::STOP)?;
    // These records answer the fetches in flight, which would otherwise report the deletion.
    broker::write(
        connection,
        topic.used()?.into_iter().map(|tp| (tp, vec![7])).collect(),
    )?;
    topic.recreate().await?;
    producers.reconnect(connection)?;
    producers.write(records)?;
    producers.await_delivery(cluster).await?;
    if ends_sessions {
        // The bridges then get a new assignment, and never see their own offsets vanish.
        delete_group(cluster, &topic.admin, "in").await?;
    }
    bridges::signal_all(cluster, Signal::CONT)?;
    bridges::await_total(cluster, RESETS, resets + 1).await
}

/// Administrative access to the source topic.
struct Topic {
    admin: Admin,
    reader: PartitionReader,
}

pub(super) type Admin = AdminClient<DefaultClientContext>;

/// Creates an admin client with the superuser's credentials.
pub(crate) fn admin(connection: &Connection) -> Result<Admin, TestError> {
    let mut config = ClientConfig::new();
    config.extend(connection.properties.clone());
    let admin = config
        .set("bootstrap.servers", &connection.bootstrap)
        .create();
    Ok(admin.map_err(std::io::Error::other)?)
}

/// Gives a topic more partitions.
pub(crate) async fn add_partitions(
    admin: &Admin,
    topic: &str,
    partitions: usize,
) -> Result<(), TestError> {
    let more = NewPartitions::new(topic, partitions);
    check_results(admin.create_partitions(&[more], &AdminOptions::new()).await)
}

/// Deletes the bridges' group of one direction with its offsets, as soon as the group has no
/// members.
pub(super) async fn delete_group(
    cluster: &mut TestCluster,
    admin: &Admin,
    direction: &str,
) -> Result<(), TestError> {
    let group = bridges::group(cluster, bridges::SHARED_GROUP, direction);
    let is_deleted = async |_: &TestCluster| {
        check_results(admin.delete_groups(&[&group], &AdminOptions::new()).await).is_ok()
    };
    cluster.until("the group is deleted", is_deleted).await
}

impl Topic {
    fn new(connection: &Connection) -> Result<Self, TestError> {
        let reader = PartitionReader::new(connection, "cybermesh-e2e", false)
            .map_err(std::io::Error::other)?;
        Ok(Self {
            admin: admin(connection)?,
            reader,
        })
    }

    fn partition_list(&self) -> Result<Vec<TopicPartition>, TestError> {
        let partitions = self
            .reader
            .partitions(TOPIC)
            .map_err(std::io::Error::other)?;
        Ok(partitions
            .into_iter()
            .map(|partition| TopicPartition {
                topic: TOPIC.to_owned(),
                partition,
            })
            .collect())
    }

    /// Returns the partitions that have been written to.
    fn used(&self) -> Result<Vec<TopicPartition>, TestError> {
        let mut used = Vec::new();
        for tp in self.partition_list()? {
            let (_, end) = self.reader.watermarks(&tp).map_err(std::io::Error::other)?;
            used.extend((end > 0).then_some(tp));
        }
        Ok(used)
    }

    async fn add_partitions(&self) -> Result<(), TestError> {
        add_partitions(&self.admin, TOPIC, PARTITIONS).await?;
        self.await_partitions(PARTITIONS).await
    }

    /// Deletes all records in these partitions.
    async fn expire(&self, partition_list: &[TopicPartition]) -> Result<(), TestError> {
        let mut list = TopicPartitionList::new();
        for tp in partition_list {
            let partition = tp.partition.try_into().unwrap();
            let added = list.add_partition_offset(&tp.topic, partition, Offset::End);
            added.map_err(std::io::Error::other)?;
        }
        let deleted = self.admin.delete_records(&list, &AdminOptions::new()).await;
        let deleted = deleted.map_err(std::io::Error::other)?;
        for partition in deleted.elements() {
            partition.error().map_err(std::io::Error::other)?;
        }
        Ok(())
    }

    async fn recreate(&self) -> Result<(), TestError> {
        check_results(
            self.admin
                .delete_topics(&[TOPIC], &AdminOptions::new())
                .await,
        )?;
        self.await_partitions(0).await?;
        let partitions = i32::try_from(PARTITIONS).unwrap();
        let new = NewTopic::new(TOPIC, partitions, TopicReplication::Fixed(1))
            .set("compression.type", "uncompressed");
        check_results(self.admin.create_topics(&[new], &AdminOptions::new()).await)?;
        self.await_partitions(PARTITIONS).await
    }

    /// Waits until the topic has exactly `partitions` available partitions.
    async fn await_partitions(&self, partitions: usize) -> Result<(), TestError> {
        let wait = Wait::begin();
        while self.partition_list()?.len() != partitions {
            ensure(wait.goes_on().await, || {
                format!("{TOPIC} does not get {partitions} partitions")
            })?;
        }
        Ok(())
    }
}

/// Fails if any operation of an admin request failed.
pub(super) fn check_results(
    answers: KafkaResult<Vec<Result<String, (String, RDKafkaErrorCode)>>>,
) -> Result<(), TestError> {
    let refused = answers
        .map_err(std::io::Error::other)?
        .into_iter()
        .find_map(Result::err);
    refused.map_or(Ok(()), |(name, why)| {
        Err(std::io::Error::other(format!("{name}: {why}")).into())
    })
}
