//! The topics that a chain needs.

use cybermesh_executor::chain::SOURCES;
use cybermesh_ingest::kafka::TopicSpec;
use cybermesh_proto::genesis::TrustedGenesis;

/// Whoever lacks one record of these can check nothing that comes later.
const EPOCH_CHANGES: &str = "control.epochs.v1";
/// Where events have their outcomes: sources get as many partitions.
const EVENTS_TOPIC: &str = "control.events.v1";

/// Those that records go out by.
pub(crate) fn outbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let specs = genesis.genesis().topics.iter().map(|one| TopicSpec {
        name: one.topic.as_str().to_owned(),
        partitions: one.partitions,
        exact_partitions: true,
        retain_forever: one.topic.as_str() == EPOCH_CHANGES,
    });
    specs.collect()
}

/// Those that events come in by, and those of their dead letters, which are few.
pub(crate) fn inbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let outcomes = genesis.genesis().topics.iter().find(|one| one.topic.as_str() == EVENTS_TOPIC);
    let partitions = outcomes.map_or(1, |one| one.partitions);
    let topic = |name: String, partitions| TopicSpec {
        name,
        partitions,
        exact_partitions: false,
        retain_forever: false,
    };
    let both = |name: &&str| [topic((*name).to_owned(), partitions), topic(format!("{name}.dlq"), 1)];
    SOURCES.iter().flat_map(both).collect()
}
