//! Creates missing topics, and checks existing topics for settings that can lose records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_model::chain::SOURCES;
use rdkafka::admin::{
    AdminOptions, ConfigResource, ConfigResourceResult, NewTopic, ResourceSpecifier,
    TopicReplication,
};
use rdkafka::error::RDKafkaErrorCode;

use crate::connection::{Admin, is_embedded_id};
use crate::retention::{PROVEN_SEGMENT_MS, Retention, Window};
use crate::{Connection, KafkaError, REQUEST_TIMEOUT, text};

/// The value -1 selects the broker's default replication factor.
const REPLICATION: TopicReplication<'_> = TopicReplication::Fixed(-1);
/// A busy broker that creates all topics of a new chain may need 30 s to serve them.
const CREATION_TIME: Duration = Duration::from_secs(30);
/// The pause between two looks for new topics. All bridges look at once, and must leave the broker
/// time to create them.
const CREATION_PAUSE: Duration = Duration::from_millis(200);

/// The requirements for one topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicSpec {
    /// The topic name.
    pub name: String,
    /// The partition count with which a missing topic is created.
    pub partitions: u32,
    /// Whether an existing topic must have exactly that partition count.
    pub exact_partitions: bool,
    /// The time for which the topic must keep its records.
    pub retention: Retention,
}

/// Returns those of these topics that do not exist.
pub fn missing_topics<'a>(
    connection: &Connection,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<&'a str>, KafkaError> {
    let found = partitions(&connection.admin()?.0)?;
    Ok(names
        .into_iter()
        .filter(|name| !found.contains_key(*name))
        .collect())
}

/// Creates missing topics if the ACLs allow it, and checks all topics. Returns one message for each
/// problem that an operator has to fix. `warned` remembers the warnings, so that each is logged
/// once.
pub async fn review_topics(
    connection: &Connection,
    specs: &[TopicSpec],
    warned: &mut BTreeSet<String>,
) -> Result<Vec<String>, KafkaError> {
    let (admin, options) = connection.admin()?;
    let mut problems = create_missing(&admin, specs, &options).await?;
    if !problems.is_empty() {
        return Ok(problems);
    }

    let found = await_topics(&admin, specs)?;
    for spec in specs {
        match found.get(&spec.name).map(|served| served.partitions) {
            None => problems.push(format!("topic {} is not available yet", spec.name)),
            Some(count) if spec.exact_partitions && count != spec.partitions => {
                problems.push(format!(
                    "topic {} has {count} partitions, the genesis says {}: recreate the topic",
                    spec.name, spec.partitions
                ))
            }
            Some(_) => {}
        }
    }
    problems.extend(unsafe_settings(&admin, specs, &found, &options, warned).await?);
    Ok(problems)
}

/// Returns the reason why one record of these topics could exhaust the memory of their readers, if
/// there is one.
pub async fn review_compression(
    connection: &Connection,
    topics: &[&str],
) -> Result<Option<String>, KafkaError> {
    if topics.is_empty() {
        return Ok(None);
    }

    // The embedded broker has no settings, and only processes of its own machine reach it.
    let (admin, options) = connection.admin()?;
    admin.inner().fetch_metadata(None, REQUEST_TIMEOUT)?;
    let cluster_id = admin.inner().fetch_cluster_id(REQUEST_TIMEOUT);
    if cluster_id.is_some_and(|id| is_embedded_id(&id)) {
        return Ok(None);
    }

    for topic in topics {
        let resources = [ResourceSpecifier::Topic(topic)];
        let described = admin.describe_configs(&resources, &options).await?;
        let resource = described.iter().flatten().next();
        if let Some(problem) = compression_problem(topic, resource) {
            return Ok(Some(problem));
        }
    }
    Ok(None)
}

/// The client decompresses a whole batch without a limit, before its caller sees any record. A
/// reader that dies of a batch reads it again, and so does each reader that takes over.
fn compression_problem(topic: &str, resource: Option<&ConfigResource>) -> Option<String> {
    match resource.and_then(|resource| setting(resource, "compression.type")) {
        Some("uncompressed") => None,
        Some(_) => Some(format!(
            "topic {topic} needs compression.type=uncompressed, or one record can exhaust the memory of all its readers; \
             the setting changes no stored record, so recreate the topic if strangers could write to it"
        )),
        // The client reports a refused request as a topic without settings.
        None => Some(format!(
            "the broker does not show whether topic {topic} has compression.type=uncompressed; grant the ACL DescribeConfigs on it"
        )),
    }
}

/// Creates the missing topics, and returns a message for each failure. The topic of the proofs
/// comes last, because its retention follows from that of the others.
async fn create_missing(
    admin: &Admin,
    specs: &[TopicSpec],
    options: &AdminOptions,
) -> Result<Vec<String>, KafkaError> {
    let found = partitions(admin)?;
    let missing = specs.iter().filter(|spec| !found.contains_key(&spec.name));
    let (proofs, others): (Vec<_>, Vec<_>) =
        missing.partition(|spec| spec.retention == Retention::Proofs);
    let problems = create(
        admin,
        others.into_iter().map(new_topic).collect::<Vec<_>>(),
        options,
    )
    .await?;
    if proofs.is_empty() || !problems.is_empty() {
        return Ok(problems);
    }

    let proven: Vec<_> = specs
        .iter()
        .filter(|spec| spec.retention == Retention::Proven)
        .cloned()
        .collect();
    await_topics(admin, &proven)?;
    let described = describe(admin, &proven, options).await?;
    let windows = described.iter().flatten().filter_map(window);
    let needed_ms = Window::longest_life_ms(windows).map(|ms| ms.to_string());

    let mut new: Vec<_> = proofs.into_iter().map(new_topic).collect();
    if let Some(needed_ms) = &needed_ms {
        new = new
            .into_iter()
            .map(|topic| topic.set("retention.ms", needed_ms))
            .collect();
    }
    create(admin, new, options).await
}

async fn create(
    admin: &Admin,
    new: Vec<NewTopic<'_>>,
    options: &AdminOptions,
) -> Result<Vec<String>, KafkaError> {
    let mut problems = Vec::new();
    if new.is_empty() {
        return Ok(problems);
    }
    for created in admin.create_topics(&new, options).await? {
        match created {
            Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
            Err((name, why)) => {
                problems.push(format!(
                    "topic {name} is missing and cannot be created: {why}"
                ));
            }
        }
    }
    Ok(problems)
}

/// Returns the settings of each topic, in the order of `specs`.
async fn describe(
    admin: &Admin,
    specs: &[TopicSpec],
    options: &AdminOptions,
) -> Result<Vec<ConfigResourceResult>, KafkaError> {
    let resources: Vec<_> = specs
        .iter()
        .map(|spec| ResourceSpecifier::Topic(&spec.name))
        .collect();
    Ok(admin.describe_configs(&resources, options).await?)
}

/// Lists the topics once all of `specs` are among them, or the time is over. The broker confirms a
/// creation before the topic is available.
#[allow(
    clippy::disallowed_methods,
    reason = "the broker announces no new topic"
)]
fn await_topics(
    admin: &Admin,
    specs: &[TopicSpec],
) -> Result<BTreeMap<String, TopicLayout>, KafkaError> {
    let started = Instant::now();
    loop {
        let found = partitions(admin)?;
        if specs.iter().all(|spec| found.contains_key(&spec.name))
            || started.elapsed() >= CREATION_TIME
        {
            return Ok(found);
        }
        std::thread::sleep(CREATION_PAUSE);
    }
}

fn new_topic(spec: &TopicSpec) -> NewTopic<'_> {
    let partitions = i32::try_from(spec.partitions).unwrap_or(i32::MAX);
    let topic = NewTopic::new(&spec.name, partitions, REPLICATION)
        .set("cleanup.policy", "delete")
        .set("unclean.leader.election.enable", "false")
        // The broker's size limit then applies to decompressed batches. Otherwise a few KB of
        // compressed zeros could exhaust the memory of every consumer.
        .set("compression.type", "uncompressed");
    match spec.retention {
        Retention::Any => topic,
        Retention::Proven => topic.set("segment.ms", PROVEN_SEGMENT_MS),
        Retention::Proofs => topic.set("retention.bytes", "-1"),
        Retention::Forever => topic.set("retention.ms", "-1").set("retention.bytes", "-1"),
    }
}

/// The partition and replica counts of an existing topic.
struct TopicLayout {
    partitions: u32,
    /// The lowest replica count among the partitions.
    replicas: usize,
}

/// Lists all available topics. A request for a single topic could make the broker auto-create it
/// with default settings.
fn partitions(admin: &Admin) -> Result<BTreeMap<String, TopicLayout>, KafkaError> {
    let found = admin.inner().fetch_metadata(None, REQUEST_TIMEOUT)?;
    let served = found.topics().iter().filter_map(|topic| {
        let replicas = topic
            .partitions()
            .iter()
            .map(|partition| partition.replicas().len())
            .min()?;
        let partitions = u32::try_from(topic.partitions().len()).unwrap_or(u32::MAX);
        Some((
            text::topic_name(topic)?.to_owned(),
            TopicLayout {
                partitions,
                replicas,
            },
        ))
    });
    Ok(served.collect())
}

/// Returns the setting, if any, under which the failure of one broker can lose acknowledged
/// records.
fn single_copy(replicas: Option<usize>, in_sync: Option<&str>) -> Option<&'static str> {
    match (replicas, in_sync) {
        (Some(1), _) => Some("replication.factor=1"),
        (_, Some("1")) => Some("min.insync.replicas=1"),
        _ => None,
    }
}

/// Returns one message for each topic setting that can lose acknowledged records.
async fn unsafe_settings(
    admin: &Admin,
    specs: &[TopicSpec],
    served: &BTreeMap<String, TopicLayout>,
    options: &AdminOptions,
    warned: &mut BTreeSet<String>,
) -> Result<Vec<String>, KafkaError> {
    let described = describe(admin, specs, options).await?;
    warn_if_proofs_expire_first(specs, &described, warned);
    let mut problems = Vec::new();

    for (spec, described) in specs.iter().zip(described) {
        let mut is_new = |warning: &str| warned.insert(format!("{} {warning}", spec.name));
        match described {
            Ok(resource) => {
                // A single copy only causes a warning, because a cluster with one broker cannot
                // avoid it.
                let replicas = served.get(&spec.name).map(|served| served.replicas);
                if let Some(setting) =
                    single_copy(replicas, setting(&resource, "min.insync.replicas"))
                    && is_new(setting)
                {
                    let remedy = "acknowledged records can be lost with one broker: use 3 replicas and min.insync.replicas=2";
                    tracing::warn!(
                        event = "topic_single_copy",
                        topic = spec.name,
                        setting,
                        remedy
                    );
                }
                problems.extend(check_settings(spec, &resource));
            }
            // If the client cannot read the settings, the operator is responsible for them.
            Err(why) if is_new("not described") => {
                tracing::warn!(event = "topic_not_described", topic = spec.name, %why);
            }
            Err(_) => {}
        }
    }
    Ok(problems)
}

/// Early expiry is only a warning, because consumers that keep up lose nothing.
fn warn_if_proofs_expire_first(
    specs: &[TopicSpec],
    described: &[ConfigResourceResult],
    warned: &mut BTreeSet<String>,
) {
    let windows = |wanted: Retention| {
        let topics = specs
            .iter()
            .zip(described)
            .filter(move |(spec, _)| spec.retention == wanted);
        topics.filter_map(|(spec, resource)| {
            Some((spec.name.as_str(), window(resource.as_ref().ok()?)?))
        })
    };

    for (topic, proofs) in windows(Retention::Proofs) {
        let needed = proofs.needed_to_outlive(windows(Retention::Proven).map(|(_, window)| window));
        if is_news(warned, topic, &needed) {
            let note =
                "a consumer that starts late cannot verify the older records of the other topics";
            let remedy = format!("set {needed} on {topic}; see docs/operating/kafka.md#retention");
            tracing::warn!(event = "proofs_expire_first", topic, note, remedy);
        }
    }
}

/// Returns whether a topic lacks other settings than at the last check. A mistake that returns is
/// thus logged again.
fn is_news(warned: &mut BTreeSet<String>, topic: &str, needed: &str) -> bool {
    let prefix = format!("{topic} needs ");
    let warning = format!("{prefix}{needed}");
    warned.retain(|known| *known == warning || !known.starts_with(&prefix));
    !needed.is_empty() && warned.insert(warning)
}

fn window(resource: &ConfigResource) -> Option<Window> {
    let number = |name| setting(resource, name)?.parse().ok();
    Some(Window {
        ms: number("retention.ms")?,
        bytes: number("retention.bytes")?,
        segment_ms: number("segment.ms")?,
    })
}

fn setting<'a>(resource: &'a ConfigResource, name: &str) -> Option<&'a str> {
    resource
        .entries
        .iter()
        .find(|entry| entry.name == name)?
        .value
        .as_deref()
}

fn check_settings(spec: &TopicSpec, resource: &ConfigResource) -> Vec<String> {
    let topic = &spec.name;
    let value = |name| setting(resource, name).unwrap_or_default();
    let compact = value("cleanup.policy").contains("compact");
    let unclean = value("unclean.leader.election.enable") == "true";
    let expires = spec.retention == Retention::Forever
        && [value("retention.ms"), value("retention.bytes")] != ["-1"; 2];

    let line =
        |setting: &str, loss: &str| format!("topic {topic} has {setting}, which loses {loss}");
    let mut problems = Vec::new();
    if SOURCES.contains(&topic.as_str()) {
        problems.extend(compression_problem(topic, Some(resource)));
    }
    if compact {
        problems.push(line(
            "cleanup.policy=compact",
            "all but the last record of a key",
        ));
    }
    if expires {
        problems.push(line(
            "a retention other than retention.ms=-1, retention.bytes=-1",
            "the epoch changes that prove all later records",
        ));
    }
    if unclean {
        problems.push(line(
            "unclean.leader.election.enable=true",
            "records that were acknowledged",
        ));
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::{compression_problem, is_news, single_copy};

    #[test]
    fn topic_whose_settings_are_hidden_is_refused() {
        let problem = compression_problem("alerts", None).unwrap();
        assert!(problem.ends_with("grant the ACL DescribeConfigs on it"));
    }

    #[test]
    fn short_retention_is_reported_again_after_it_was_fixed() {
        let mut warned = Default::default();
        let checks = ["retention.ms=9", "retention.ms=9", "", "retention.ms=9"];
        assert_eq!(
            checks.map(|needed| is_news(&mut warned, "proofs", needed)),
            [true, false, false, true]
        );
    }

    #[test]
    fn single_copy_setting_is_reported() {
        assert_eq!(
            single_copy(Some(1), Some("2")),
            Some("replication.factor=1")
        );
        assert_eq!(
            single_copy(Some(3), Some("1")),
            Some("min.insync.replicas=1")
        );
        assert_eq!(single_copy(Some(3), Some("2")), None);
    }
}
