//! Reads and filters the dead letters of the nodes and of a gateway. The content of a dead letter is not proven.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use cybermesh_client::Cluster;
use cybermesh_gateway::DeadStream;
use cybermesh_ingest::dlq_entry::{DlqEntry, INBOUND_DLQ_TOPICS, REJECTED_TOPIC};
use cybermesh_ingest::kafka::{Connection, KafkaError, Reader, TopicPartition, read_at, scan};
use cybermesh_proto::{Code, ItemId};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use super::gateway;
use crate::cli::gateway::read_config;
use crate::cli::nodes::BrokerArgs;
use crate::local::SENSOR_KEY;

/// The start of a mark's value. The offset of a retried dead letter of the same partition follows.
pub(super) const RETRIED_MARK: &str = "cybermesh.retried ";

/// Options that say where dead letters are.
#[derive(Args)]
pub(super) struct Places {
    /// Also read the dead letters of the gateway that has this configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    brokers: BrokerArgs,
}

/// Options that select dead letters.
#[derive(Args)]
pub(super) struct Filter {
    /// Select by topic (repeatable): an inbound topic such as `ai.anomalies.v1`, `control.dlq.v1` for events that a
    /// block rejected, or the topic, Redis stream or `.dlq` file of a gateway's source.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Select by error code (repeatable).
    #[arg(long, value_name = "CODE")]
    code: Vec<String>,
    #[command(flatten)]
    places: Places,
}

/// The selected topics, Redis streams and files with dead letters.
#[derive(Default)]
pub(super) struct Queues {
    /// The brokers, which only a gateway without Kafka sources may lack.
    pub(super) connection: Option<Connection>,
    topics: Vec<String>,
    streams: Vec<DeadStream>,
    files: Vec<PathBuf>,
    codes: Vec<String>,
}

impl Places {
    pub(super) fn open(&self, cluster: &Cluster) -> Result<Queues, Failure> {
        let settings = self.config.as_deref().map(read_config).transpose()?;
        let config = settings.as_ref().zip(self.config.as_deref().and_then(Path::parent));
        let files = gateway::find_files(&cluster.folder.join(SENSOR_KEY), config);
        let streams = config.map(|(settings, folder)| DeadStream::all(settings, folder)).unwrap_or_default();
        let mut topics: Vec<_> =
            INBOUND_DLQ_TOPICS.into_iter().chain([REJECTED_TOPIC]).map(str::to_owned).collect();
        topics.extend(
            settings.iter().flat_map(|settings| &settings.sources).map(|source| source.dead_letter_topic()),
        );
        let needs_broker = self.brokers.are_known(cluster) || settings.is_none() && files.is_empty();
        let connection = needs_broker.then(|| self.brokers.find(cluster)).transpose()?;
        Ok(Queues { connection, topics, streams, files, codes: Vec::new() })
    }
}

impl Filter {
    pub(super) fn open(&self, cluster: &Cluster) -> Result<Queues, Failure> {
        let mut all = self.places.open(cluster)?;
        if self.topic.is_empty() {
            return Ok(Queues { codes: self.code.clone(), ..all });
        }
        let mut wanted = Queues { connection: all.connection, codes: self.code.clone(), ..Queues::default() };
        let with_suffix = |name: &String| match name.as_str() {
            name if name == REJECTED_TOPIC || name.ends_with(".dlq") || name.ends_with(".dlq.1") => {
                name.to_owned()
            }
            name => format!("{name}.dlq"),
        };
        for name in self.topic.iter().map(with_suffix).collect::<BTreeSet<_>>() {
            if let Some(stream) = all.streams.extract_if(.., |stream| stream.name == name).next() {
                wanted.streams.push(stream);
            } else if gateway::is_of_lines(Path::new(&name)) {
                wanted.files.push(name.into());
            } else if all.topics.contains(&name) || has_topic(wanted.connection.as_ref(), &name)? {
                wanted.topics.push(name);
            } else {
                return Err(Failure::usage(
                    format!("--topic matches no topic with dead letters: {name} does not exist"),
                    "use a topic that `cybermesh dlq stats` prints; a Redis stream also needs --config",
                ));
            }
        }
        Ok(wanted)
    }
}

fn has_topic(connection: Option<&Connection>, topic: &str) -> Result<bool, KafkaError> {
    let Some(connection) = connection else { return Ok(false) };
    Ok(!Reader::new(connection, "cybermesh-cli", true)?.partitions(topic)?.is_empty())
}

impl Queues {
    /// Calls `take` for every selected dead letter.
    pub(super) fn for_each(&self, mut take: impl FnMut(DlqEntry)) -> Result<(), Failure> {
        let mut select = |entry: DlqEntry| {
            if self.codes.is_empty() || self.codes.contains(&entry.code) {
                take(entry);
            }
        };
        if let Some(connection) = &self.connection {
            scan(connection, &self.topics, |at, record| {
                DlqEntry::read(at, record).into_iter().for_each(&mut select)
            })?;
        }
        self.files.iter().try_for_each(|file| gateway::read_file(file, &mut select))?;
        self.walk_streams(|entry| {
            select(entry);
            false
        })
    }

    /// Returns the names of the retried dead letters in the topics of a gateway.
    pub(super) fn retried(&self) -> Result<BTreeSet<String>, Failure> {
        let mut names = BTreeSet::new();
        let mut topics = self.topics.clone();
        topics.retain(|topic| topic != REJECTED_TOPIC && !INBOUND_DLQ_TOPICS.contains(&topic.as_str()));
        if let Some(connection) = self.connection.as_ref().filter(|_| !topics.is_empty()) {
            scan(connection, &topics, |TopicPartition { topic, partition }, record| {
                let value = record.value.filter(|_| record.headers.is_empty()).unwrap_or_default();
                let offset = str::from_utf8(&value).ok().and_then(|text| text.strip_prefix(RETRIED_MARK));
                // A forged mark must not hide the dead letters that are still to come.
                let offset =
                    offset.and_then(|text| text.parse::<u64>().ok()).filter(|at| *at < record.offset);
                names.extend(offset.map(|offset| format!("{topic}/{partition}@{offset}")));
            })?;
        }
        Ok(names)
    }

    /// Moves these dead letters back into their Redis streams, and returns their number.
    pub(super) fn requeue(&self, names: &BTreeSet<String>) -> Result<usize, Failure> {
        if !names.is_empty() {
            self.walk_streams(|entry| names.contains(&entry.name))?;
        }
        Ok(names.len())
    }

    fn walk_streams(&self, mut visit: impl FnMut(DlqEntry) -> bool) -> Result<(), Failure> {
        for stream in &self.streams {
            block_on(stream.walk(|dead| visit(gateway::of_stream(stream, dead))))?;
        }
        Ok(())
    }

    /// Reads the dead letter of this name.
    pub(super) fn read_by_name(&self, name: &str) -> Result<DlqEntry, Failure> {
        let unknown = || {
            Failure::not_found(format!("no dead letter is named {name}"))
                .with_remedy("copy a name from `cybermesh dlq list`, and pass the same --config")
        };
        let mut found = None;
        let mut find = |entry: DlqEntry| {
            if entry.name == name {
                found = Some(entry);
            }
        };
        if let Some((file, _)) =
            name.rsplit_once(':').filter(|(file, _)| gateway::is_of_lines(Path::new(file)))
        {
            gateway::read_file(Path::new(file), find)?;
        } else if name.contains('#') {
            self.walk_streams(|entry| {
                find(entry);
                false
            })?;
        }
        if let Some(entry) = found {
            return Ok(entry);
        }
        let (connection, (topic_partition, offset)) =
            self.connection.as_ref().zip(place_of(name)).ok_or_else(unknown)?;
        let record = read_at(connection, &topic_partition, offset)?;
        record.and_then(|record| DlqEntry::read(&topic_partition, record)).ok_or_else(unknown)
    }
}

/// Parses the name of a dead letter in Kafka into its partition and offset.
pub(super) fn place_of(name: &str) -> Option<(TopicPartition, u64)> {
    let (topic_partition, offset) = name.rsplit_once('@')?;
    let (topic, partition) = topic_partition.rsplit_once('/')?;
    Some((
        TopicPartition { topic: topic.to_owned(), partition: partition.parse().ok()? },
        offset.parse().ok()?,
    ))
}

/// Returns the newest dead letter on these topics that contains the event `id`.
pub(in crate::cli) fn find_by_event(
    connection: &Connection,
    topics: &[&str],
    id: ItemId,
) -> Result<Option<DlqEntry>, KafkaError> {
    let mut newest: Option<DlqEntry> = None;
    let topics = Vec::from_iter(topics.iter().copied().map(str::to_owned));
    scan(connection, &topics, |topic_partition, record| {
        let entry =
            DlqEntry::read(topic_partition, record).filter(|entry| entry.ids().any(|event| event == id));
        if let Some(entry) = entry
            && newest.as_ref().is_none_or(|newest| newest.time_ms <= entry.time_ms)
        {
            newest = Some(entry);
        }
    })?;
    Ok(newest)
}

/// Asks a node for the outcomes of `events`, without proofs.
pub(super) fn outcomes(
    cluster: &Cluster,
    events: impl Iterator<Item = ItemId>,
) -> Result<BTreeMap<ItemId, Code>, Failure> {
    let mut events = events.peekable();
    if events.peek().is_none() {
        return Ok(BTreeMap::new());
    }
    let found = block_on(async { Ok(cluster.client().await?.outcomes(events, Duration::ZERO).await) })?;
    Ok(found.into_iter().filter_map(|(id, found)| Some((id, found.ok()?))).collect())
}
