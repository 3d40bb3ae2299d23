//! Parses and validates the gateway's configuration file. Unknown settings are refused.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::{Code, Refusal};
use serde::Deserialize;

use super::{Field, Format, Mapping, Rule, StartAt};

/// The chain's limit on the streams of one producer.
pub const STREAMS_MAX: u32 = 64;
/// The limit on source numbers, which keeps all stream numbers well within `u32`.
const NUMBER_MAX: u32 = 1 << 20;
/// The topics to which the gateway may write events.
const OUTPUTS: [&str; 3] = ["ai.anomalies.v1", "ai.evidence.v1", "ai.policy.v1"];

/// The configuration of a gateway.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The consumer group, which divides the partitions between gateways.
    pub group: String,
    /// The `network` field of all events.
    pub network: String,
    /// The `tenant` field of all events.
    pub tenant: String,
    /// The source topics.
    pub sources: Vec<Source>,
}

/// A topic of unsigned records.
#[derive(Clone, Debug)]
pub struct Source {
    /// The topic name.
    pub topic: String,
    /// The source's number. The stream numbers derive from it, so it must never change.
    pub number: u32,
    /// The topic that receives the events.
    pub to: String,
    /// The starting point for a partition without a committed offset.
    pub begin: StartAt,
    /// The mapping from records to events.
    pub mapping: Mapping,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default = "group")]
    group: String,
    network: String,
    tenant: String,
    source: Vec<SourceTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SourceTable {
    topic: String,
    number: u32,
    to: String,
    format: Format,
    #[serde(default)]
    begin: StartAt,
    #[serde(default = "default_payload")]
    payload: bool,
    #[serde(default)]
    event: BTreeMap<Field, Rule>,
}

fn group() -> String {
    "cybermesh-gateway".to_owned()
}

const fn default_payload() -> bool {
    true
}

impl Settings {
    /// Parses the TOML text of a configuration file.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let file: File = toml::from_str(text).map_err(|error| invalid(error.to_string().trim_end()))?;
        let scope = (file.network.as_str(), file.tenant.as_str());
        let sources = file.source.into_iter().map(|table| source(table, scope));
        let sources = sources.collect::<Result<Vec<_>, _>>()?;
        if sources.is_empty() {
            return Err(invalid("the file needs at least one [[source]]"));
        }
        let topics: BTreeSet<_> = sources.iter().map(|source| &source.topic).collect();
        let numbers: BTreeSet<_> = sources.iter().map(|source| source.number).collect();
        if topics.len().min(numbers.len()) < sources.len() {
            return Err(invalid("two sources have the same topic or the same number"));
        }
        Ok(Self { group: file.group, network: file.network, tenant: file.tenant, sources })
    }

    /// Returns the source that reads `topic`.
    #[must_use]
    pub fn source(&self, topic: &str) -> Option<&Source> {
        self.sources.iter().find(|source| source.topic == topic)
    }
}

impl Source {
    /// Returns the stream number of a partition, which does not depend on other sources. Returns `None` if
    /// the number would fall into another source's range.
    #[must_use]
    pub fn stream(&self, partition: u32) -> Option<u32> {
        (partition < STREAMS_MAX).then_some(self.number.saturating_mul(STREAMS_MAX).saturating_add(partition))
    }

    /// Returns the topic for records that cannot be mapped.
    #[must_use]
    pub fn dead_letter_topic(&self) -> String {
        format!("{}.dlq", self.topic)
    }
}

fn source(table: SourceTable, scope: (&str, &str)) -> Result<Source, Refusal> {
    let SourceTable { topic, number, to, format, begin, payload, event } = table;
    let invalid_source = |why: &str| invalid(&format!("source {topic}: {why}"));
    if topic.starts_with("ai.") || topic.starts_with("control.") {
        return Err(invalid_source(
            "ai.* and control.* cannot be sources, because their records are signed already or are not events",
        ));
    }
    if !OUTPUTS.contains(&to.as_str()) {
        return Err(invalid_source(&format!("`to` must be one of {}", OUTPUTS.join(", "))));
    }
    if number >= NUMBER_MAX {
        return Err(invalid_source("`number` must be below 2^20"));
    }
    let mapping =
        Mapping::new(scope, format, event, payload).map_err(|refusal| invalid_source(&refusal.note))?;
    Ok(Source { topic, number, to, begin, mapping })
}

fn invalid(why: &str) -> Refusal {
    Refusal::new(Code::ConfigField, why.to_owned())
}
