//! Finds, reads and filters the dead letters of topics and files. The content of a dead letter is not proven.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use cybermesh_client::Cluster;
use cybermesh_gateway::DeadLetters;
use cybermesh_kafka::dlq_entry::{DlqEntry, INBOUND_DLQ_TOPICS, REJECTED_TOPIC};
use cybermesh_kafka::{Connection, KafkaError, TopicPartition, read_at, scan};
use cybermesh_local::SENSOR_KEY;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{ItemId, Outcome};
use cybermesh_service::Failure;
use cybermesh_service::dead_file::DeadFile;
use cybermesh_service::process::block_on;

use crate::gateway::read_config;
use crate::shared::nodes::{BrokerArgs, NodeArgs};

/// Options that say where dead letters are.
#[derive(Args)]
pub(crate) struct Places {
    /// Select by topic or file (repeatable): an inbound topic such as `ai.anomalies.v1`, `control.dlq.v1` for events
    /// that a block rejected, or the name of a file such as `siem.dead`.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Also read the dead letters of the gateway that has this configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Read only the `.dead` files in this folder of a forwarder or a gateway. No node and no broker is needed.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    data: Option<PathBuf>,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Options that select dead letters.
#[derive(Args)]
pub(crate) struct Filter {
    /// Select by error code (repeatable).
    #[arg(long, value_name = "CODE")]
    code: Vec<String>,
    #[command(flatten)]
    places: Places,
}

/// The selected topics and files with dead letters.
#[derive(Default)]
pub(crate) struct Queues {
    cluster: Option<Cluster>,
    /// The brokers, if a topic is selected.
    pub(crate) connection: Option<Connection>,
    pub(crate) topics: Vec<String>,
    pub(crate) files: Vec<PathBuf>,
    codes: Vec<String>,
}

impl Places {
    pub(crate) fn open(&self) -> Result<Queues, Failure> {
        let mut queues = Queues::default();
        if let Some(folder) = &self.data {
            queues.files = dead_files(folder).map_err(|error| Failure::file(folder, &error))?;
        } else {
            let cluster = self.nodes.find()?;
            queues.files = self.gateway_files(&cluster.folder.join(SENSOR_KEY))?;
            if self.brokers.are_known(&cluster) || (self.config.is_none() && queues.files.is_empty()) {
                queues.connection = Some(self.brokers.find(&cluster)?);
                queues.topics =
                    INBOUND_DLQ_TOPICS.into_iter().chain([REJECTED_TOPIC]).map(str::to_owned).collect();
            }
            queues.cluster = Some(cluster);
        }

        if !self.topic.is_empty() {
            queues.select(&self.topic)?;
        }
        Ok(queues)
    }

    /// Returns the files beside `default_key`, and the existing files of the sources in `--config`.
    fn gateway_files(&self, default_key: &Path) -> Result<Vec<PathBuf>, Failure> {
        let mut files = dead_files(&default_key.with_file_name("")).unwrap_or_default();
        if let Some(config) = &self.config {
            let sources = DeadLetters::all(&read_config(config)?, &config.with_file_name(""), default_key);
            files.extend(sources.into_iter().map(|dead| dead.path));
        }

        let mut files: Vec<_> = files.iter().filter_map(|path| fs::canonicalize(path).ok()).collect();
        files.sort();
        files.dedup();
        Ok(files)
    }
}

fn dead_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "dead")).collect())
}

impl Filter {
    pub(crate) fn open(&self) -> Result<Queues, Failure> {
        Ok(Queues { codes: self.code.clone(), ..self.places.open()? })
    }
}

impl Queues {
    fn select(&mut self, names: &[String]) -> Result<(), Failure> {
        let is_named = |topic: &str, name: &str| topic == name || topic.strip_suffix(".dlq") == Some(name);
        for name in names {
            let is_file = self.files.iter().any(|path| path.ends_with(name));
            if !is_file && !self.topics.iter().any(|topic| is_named(topic, name)) {
                return Err(Failure::usage(
                    format!("--topic {name} matches no topic or file with dead letters"),
                    "use a name that `cybermesh dlq stats` prints, with the same --config or --data",
                ));
            }
        }

        self.files.retain(|path| names.iter().any(|name| path.ends_with(name)));
        self.topics.retain(|topic| names.iter().any(|name| is_named(topic, name)));
        if self.topics.is_empty() {
            self.connection = None;
        }
        Ok(())
    }

    pub(crate) fn cluster(&self) -> Result<&Cluster, Failure> {
        self.cluster.as_ref().ok_or_else(|| Failure::usage("no node is configured", "leave --data out"))
    }

    /// Calls `take` for every selected dead letter.
    pub(crate) fn for_each(&self, mut take: impl FnMut(DlqEntry)) -> Result<(), Failure> {
        let mut select = |entry: DlqEntry| {
            if self.codes.is_empty() || self.codes.contains(&entry.code) {
                take(entry);
            }
        };
        if let Some(connection) = &self.connection {
            // Bridges repeat the records of `control.*` after a takeover, and in groups of their own.
            let mut rejected = BTreeSet::new();
            scan(connection, &self.topics, |at, record| {
                if at.topic != REJECTED_TOPIC
                    || rejected.insert(sha256(&[record.value.as_deref().unwrap_or_default()]))
                {
                    DlqEntry::read(at, record).into_iter().for_each(&mut select);
                }
            })?;
        }
        for path in &self.files {
            read_file(path)?.for_each(&mut select);
        }
        Ok(())
    }

    /// Reads a dead letter. Its name begins with the name of one of the files or topics.
    pub(crate) fn read_by_name(&self, name: &str) -> Result<DlqEntry, Failure> {
        let unknown = || {
            Failure::not_found(format!("no dead letter is named {name}"))
                .with_remedy("copy a name from `cybermesh dlq list`, and pass the same --config or --data")
        };
        let (queue, id) = name.split_once('/').ok_or_else(unknown)?;
        for path in self.files.iter().filter(|path| path.ends_with(queue)) {
            if let Some(entry) = read_file(path)?.find(|entry| entry.name == name) {
                return Ok(entry);
            }
        }

        let topic = self.topics.iter().find(|topic| *topic == queue).ok_or_else(unknown)?;
        let (partition, offset) = id.split_once('@').ok_or_else(unknown)?;
        let (Some(connection), Ok(partition), Ok(offset)) =
            (&self.connection, partition.parse(), offset.parse())
        else {
            return Err(unknown());
        };
        let place = TopicPartition { topic: topic.clone(), partition };
        read_at(connection, &place, offset)?
            .and_then(|record| DlqEntry::read(&place, record))
            .ok_or_else(unknown)
    }

    /// Asks a node for the outcomes of `events`, without proofs.
    pub(crate) fn outcomes(
        &self,
        events: impl Iterator<Item = ItemId>,
    ) -> Result<BTreeMap<ItemId, Outcome>, Failure> {
        let mut events = events.peekable();
        if events.peek().is_none() {
            return Ok(BTreeMap::new());
        }
        let cluster = self.cluster()?;
        let found = block_on(async { Ok(cluster.client().await?.outcomes(events, Duration::ZERO).await) })?;
        Ok(found.into_iter().filter_map(|(id, found)| Some((id, found.ok()?))).collect())
    }
}

fn read_file(path: &Path) -> Result<impl Iterator<Item = DlqEntry>, Failure> {
    let letters = DeadFile::new(path.to_owned()).read()?;
    Ok(letters.into_iter().map(move |letter| DlqEntry::of_file(path, letter)))
}

/// Returns the newest dead letter on these topics that contains the event `id`.
pub(crate) fn find_by_event(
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
