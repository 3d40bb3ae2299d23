//! Changes the outbound topics under a running cluster.
//!
//! **Checks**: after an epoch change that removes the writer, each topic is recreated, and then all at once. Each time,
//! a new consumer verifies all records from Kafka alone. Every node notices a setting that could lose records.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_api::pb;
use cybermesh_verify::Topics;
use rdkafka::admin::{AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::error::RDKafkaErrorCode;

use super::topic_changes::{Admin, admin, check_results};
use crate::control::ControlObserver;
use crate::operator::{govern, metric};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, broker};

/// The number of records after each change.
const RECORDS: u64 = 50;
/// The topics that are recreated first, because the other records depend on them.
const FIRST: [&str; 3] = ["control.epochs.v1", "control.commits.v1", "control.events.v1"];
/// The time that one new consumer gets. A consumer that came before a proof has refused its records for good.
const ATTEMPT: Duration = Duration::from_secs(8);

/// Recreates `singly` topics one by one, and then all together. The function returns the rows of the report.
pub async fn recreate(plan: &Plan, singly: usize) -> Result<Vec<(&'static str, String)>, TestError> {
    TestCluster::run(&Plan { nodes: 5, ..plan.clone() }, async |cluster| {
        let admin = admin(cluster.brokers.as_ref().ok_or_else(broker::missing)?)?;
        let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
        producers.write_and_wait(cluster, &mut control, RECORDS).await?;
        govern(cluster, &["gov", "propose", "change-validators", "--remove", &cluster.name(0)]).await?;
        let has_changed =
            async |cluster: &TestCluster| cluster.all(|status: pb::Status| status.epoch == 1).await;
        cluster.retire(1)?;
        cluster.until("the next epoch begins", has_changed).await?;
        producers.write_and_wait(cluster, &mut control, RECORDS).await?;
        drop(control);

        let topics = Topics::new(&cluster.local.genesis);
        let mut partitions = BTreeMap::new();
        for partition in topics.partitions() {
            *partitions.entry(topics.name(partition.topic)).or_default() += 1;
        }
        let mut all: Vec<(&str, i32)> = partitions.into_iter().collect();
        all.sort_by_key(|(name, _)| FIRST.iter().position(|first| first == name).unwrap_or(FIRST.len()));
        let mut report = Vec::new();
        for round in all.chunks(1).take(singly).chain([all.as_slice()]) {
            replace(&admin, round).await?;
            let started = Instant::now();
            producers.write(RECORDS)?;
            await_new_consumer(cluster, producers.events.len()).await?;
            let name = if let [(name, _)] = round { name } else { "all topics" };
            report.push(("verified again after", format!("{} s, {name}", started.elapsed().as_secs())));
        }
        // A bridge can write to a new log before it notices the change.
        cluster.expects_forgeries = true;
        cluster.check_invariants(&producers.sent_by_correct()).await?;
        Ok(report)
    })
    .await
}

/// Deletes topics, and creates them with their partition counts.
async fn replace(admin: &Admin, topics: &[(&str, i32)]) -> Result<(), TestError> {
    let options = AdminOptions::new();
    let names: Vec<_> = topics.iter().map(|(name, _)| *name).collect();
    check_results(admin.delete_topics(&names, &options).await)?;
    let new =
        topics.iter().map(|(name, partitions)| NewTopic::new(name, *partitions, TopicReplication::Fixed(1)));
    let new: Vec<_> = new.map(|topic| topic.set("retention.ms", "-1")).collect();
    let mut answers = admin.create_topics(&new, &options).await.map_err(std::io::Error::other)?;
    // A bridge may have been faster.
    answers.retain(|answer| !matches!(answer, Err((_, RDKafkaErrorCode::TopicAlreadyExists))));
    check_results(Ok(answers))
}

/// Starts new consumers until one of them gets the records of `events` events and all other announced records.
async fn await_new_consumer(cluster: &mut TestCluster, events: usize) -> Result<(), TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let verifies = async |cluster: &TestCluster| {
        // A new topic has no leader for a moment.
        let Ok(mut control) = ControlObserver::new(&connection, &cluster.local) else { return false };
        control.dropped = Some(0);
        let started = Instant::now();
        while !control.has_all(events) && started.elapsed() < ATTEMPT && control.poll().is_ok() {}
        control.has_all(events)
    };
    cluster.until("a new consumer verifies all records", verifies).await
}

/// Turns compaction on and off again, and returns the time until all nodes had noticed it.
pub async fn compact(plan: &Plan) -> Result<Duration, TestError> {
    TestCluster::run(plan, async |cluster| {
        let admin = admin(cluster.brokers.as_ref().ok_or_else(broker::missing)?)?;
        let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
        producers.write_and_wait(cluster, &mut control, RECORDS).await?;
        let noticed = set_cleanup_policy(cluster, &admin, "compact", 1).await?;
        producers.write(RECORDS)?;
        set_cleanup_policy(cluster, &admin, "delete", 0).await?;
        producers.check_outcomes(cluster, &mut control).await?;
        cluster.check_invariants(&producers.sent_by_correct()).await?;
        Ok(noticed)
    })
    .await
}

/// Changes the policy of `control.events.v1`, and returns the time until each node counts `problems`.
async fn set_cleanup_policy(
    cluster: &mut TestCluster,
    admin: &Admin,
    policy: &str,
    problems: u64,
) -> Result<Duration, TestError> {
    let change =
        AlterConfig::new(ResourceSpecifier::Topic("control.events.v1")).set("cleanup.policy", policy);
    for answer in admin.alter_configs(&[change], &AdminOptions::new()).await.map_err(std::io::Error::other)? {
        answer.map_err(|(_, why)| std::io::Error::other(why))?;
    }
    let started = Instant::now();
    for index in 0..cluster.n() {
        let has_noticed = async |cluster: &TestCluster| {
            metric(cluster, index, "cybermesh_bus_topic_problems").await.is_ok_and(|count| count == problems)
        };
        cluster.until(&format!("the nodes notice cleanup.policy={policy}"), has_noticed).await?;
    }
    Ok(started.elapsed())
}
