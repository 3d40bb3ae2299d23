//! The topics that a bridge needs, and the thread that checks them for as long as the bridge runs.

use std::collections::BTreeSet;
use std::time::Duration;

use cybermesh_model::chain::SOURCES;
use cybermesh_proto::genesis::TrustedGenesis;

use super::link::{BridgeError, Link, RETRY_INTERVAL};
use crate::kafka::{KafkaError, TopicSpec, has_topics, is_embedded, missing_acls, review_topics};

/// The pause between two checks of safe topics. With slow answers, a problem still shows within a minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The time that an operator has to recreate a deleted topic, before the bridge creates it with default settings.
const RECREATION_TIME: Duration = Duration::from_secs(20);
/// This topic must never expire: a consumer that misses an epoch change cannot verify any later record.
const EPOCH_CHANGES: &str = "control.epochs.v1";
/// The topic of event outcomes. New source topics get the same partition count.
const EVENTS_TOPIC: &str = "control.events.v1";

/// Returns the requirements for the `control.*` topics.
#[must_use]
pub fn outbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let specs = genesis.genesis().topics.iter().map(|topic| TopicSpec {
        name: topic.topic.as_str().to_owned(),
        partitions: topic.partitions,
        exact_partitions: true,
        retain_forever: topic.topic.as_str() == EPOCH_CHANGES,
    });
    specs.collect()
}

/// Returns the requirements for the `ai.*` topics and their dead-letter topics. Dead letters are rare, so one
/// partition suffices for them.
#[must_use]
pub fn inbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let outcomes = genesis.genesis().topics.iter().find(|topic| topic.topic.as_str() == EVENTS_TOPIC);
    let partitions = outcomes.map_or(1, |topic| topic.partitions);
    let topic = |name: String, partitions| TopicSpec {
        name,
        partitions,
        exact_partitions: false,
        retain_forever: false,
    };
    let both = |name: &&str| [topic((*name).to_owned(), partitions), topic(format!("{name}.dlq"), 1)];
    SOURCES.iter().flat_map(both).collect()
}

/// Tells the link whether the topics are safe, until the bridge stops. Each problem is logged once.
pub(super) fn run(link: &Link, specs: &[TopicSpec]) -> Result<(), BridgeError> {
    // The embedded broker starts with its topics, and has no admin API.
    if link.connection.embedded {
        link.safe.send_replace(true);
        return Ok(());
    }
    if link.retry(|| is_embedded(&link.connection)) == Some(true) {
        return Err(BridgeError::EmbeddedBroker);
    }
    let mut warned = BTreeSet::new();
    let mut logged: Vec<String> = Vec::new();
    let mut is_first = true;
    while let Some(problems) = link.retry(|| check(link, specs, &mut warned)) {
        // A broker describes a topic wrongly while it is still creating the topic.
        if std::mem::take(&mut is_first) && !problems.is_empty() {
            link.wait(RETRY_INTERVAL);
            continue;
        }
        // Both directions share this number, so each thread adds only its own change.
        let [before, now] = [&logged, &problems].map(|list| u32::try_from(list.len()).unwrap_or(u32::MAX));
        link.report(|report| {
            report.topic_problems = report.topic_problems.saturating_sub(before).saturating_add(now);
        });
        let new = problems.iter().filter(|problem| !logged.contains(problem));
        new.for_each(|problem| tracing::error!(event = "topics", problem));
        link.safe.send_replace(problems.is_empty());
        link.wait(if problems.is_empty() { CHECK_INTERVAL } else { RETRY_INTERVAL });
        logged = problems;
    }
    Ok(())
}

/// Creates missing topics, and returns the problems that an operator has to fix.
fn check(link: &Link, specs: &[TopicSpec], warned: &mut BTreeSet<String>) -> Result<Vec<String>, KafkaError> {
    let mut review = || link.block_on(review_topics(&link.connection, specs, warned));
    // The readers notice a lost ACL, so topics in use need no probe.
    if link.topics_are_safe() {
        if !has_topics(&link.connection, specs)? {
            link.wait(RECREATION_TIME);
        }
        return if link.is_stopped() { Ok(Vec::new()) } else { review() };
    }
    let names: Vec<_> = specs.iter().map(|topic| topic.name.clone()).collect();
    let refused = || missing_acls(&link.connection, &link.group, &names);
    let mut problems = refused()?;
    if problems.is_empty() {
        problems = review()?;
    }
    // Read access to newly created topics can only be checked now.
    if problems.is_empty() { refused() } else { Ok(problems) }
}
