//! The file that says which topics become events, and how.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::{Code, Refusal};
use serde::Deserialize;

use super::{Field, Format, Mapping, Rule, StartAt};

/// 64 streams for a producer: the chain takes no more.
pub const STREAMS_MAX: u32 = 64;
/// 2^20 sources: their streams fit a u32 by far.
const NUMBER_MAX: u32 = 1 << 20;
/// Where events go.
const OUTPUTS: [&str; 3] = ["ai.anomalies.v1", "ai.evidence.v1", "ai.policy.v1"];

/// What a gateway does.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The consumer group, which divides the partitions between gateways.
    pub group: String,
    /// The network that its events name.
    pub network: String,
    /// The tenant that its events name.
    pub tenant: String,
    /// The topics.
    pub sources: Vec<Source>,
}

/// A topic of plain records.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its name.
    pub topic: String,
    /// Which one it is for ever: its streams follow from that.
    pub number: u32,
    /// Where its events go.
    pub to: String,
    /// Where it is begun.
    pub begin: StartAt,
    /// How its records become events.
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
    #[serde(default = "yes")]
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
    /// Reads the text of a file.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let file: File = toml::from_str(text).map_err(|error| invalid(error.to_string().trim_end()))?;
        let network = file.network.as_str();
        let tenant = file.tenant.as_str();
        let sources = file.source.into_iter().map(|table| source(table, (network, tenant)));
        let sources = sources.collect::<Result<Vec<_>, _>>()?;
        if sources.is_empty() {
            return Err(invalid("there is no [[source]]"));
        }
        let topics: BTreeSet<_> = sources.iter().map(|source| &source.topic).collect();
        let numbers: BTreeSet<_> = sources.iter().map(|source| source.number).collect();
        if topics.len().min(numbers.len()) < sources.len() {
            return Err(invalid("two sources have one topic or one number"));
        }
        Ok(Self { group: file.group, network: file.network, tenant: file.tenant, sources })
    }

    /// The source of a topic.
    #[must_use]
    pub fn source(&self, topic: &str) -> Option<&Source> {
        self.sources.iter().find(|source| source.topic == topic)
    }
}

impl Source {
    /// The stream of a partition: the same for ever, whatever stands beside this source. None where it would be another source's.
    #[must_use]
    pub fn stream(&self, partition: u32) -> Option<u32> {
        (partition < STREAMS_MAX).then_some(self.number.saturating_mul(STREAMS_MAX).saturating_add(partition))
    }

    /// Where records go that are no events.
    #[must_use]
    pub fn dead_letter_topic(&self) -> String {
        format!("{}.dlq", self.topic)
    }
}

fn source(table: SourceTable, scope: (&str, &str)) -> Result<Source, Refusal> {
    let SourceTable { topic, number, to, format, begin, payload, event } = table;
    let invalid_source = |why: &str| invalid(&format!("source {topic}: {why}"));
    if topic.starts_with("ai.") || topic.starts_with("control.") {
        return Err(invalid_source("its records are signed already, or no events"));
    }
    if !OUTPUTS.contains(&to.as_str()) {
        return Err(invalid_source(&format!("to is one of {}", OUTPUTS.join(", "))));
    }
    if number >= NUMBER_MAX {
        return Err(invalid_source("number is too large"));
    }
    let mapping =
        Mapping::new(scope, format, event, payload).map_err(|refusal| invalid_source(&refusal.note))?;
    Ok(Source { topic, number, to, begin, mapping })
}

fn invalid(why: &str) -> Refusal {
    Refusal::new(Code::ConfigField, why.to_owned())
}
