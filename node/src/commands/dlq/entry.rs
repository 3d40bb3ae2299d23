//! The options that find and select the dead letters of topics and files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use cybermesh_bridge::dlq::Queues;
use cybermesh_gateway::{DeadLetters, Settings, read_config};
use cybermesh_kafka::dlq_entry::{INBOUND_DLQ_TOPICS, JSON_DLQ_TOPICS, REJECTED_TOPIC};
use cybermesh_local::GATEWAY_KEY;
use cybermesh_service::Failure;

use crate::shared::nodes::{BrokerArgs, NodeArgs};

/// Compose mounts the directories of its gateway and its forwarder here, beside endpoints.json, and
/// only for reading.
const MOUNTED: [&str; 2] = ["gateway/producers", "forward/data"];

/// Options that say where dead letters are.
#[derive(Args)]
pub(super) struct Places {
    /// Filter by topic or file (repeatable).
    ///
    /// Accepts an inbound topic such as `ai.anomalies.v1`, `control.dlq.v1` for events rejected in
    /// a block, or a file such as `siem.dead`.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Also read dead letters for the gateway with this config file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Read only the `.dead` files in this forwarder or gateway directory.
    ///
    /// Doesn't require a node or broker.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    data: Option<PathBuf>,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Options that select dead letters.
#[derive(Args)]
pub(super) struct Filter {
    /// Filter by error code (repeatable).
    #[arg(long, value_name = "CODE")]
    code: Vec<String>,
    #[command(flatten)]
    places: Places,
}

impl Places {
    /// Finds the dead letters that the command can change.
    pub(super) fn open(&self) -> Result<Queues, Failure> {
        self.find(&[])
    }

    /// Finds all dead letters.
    pub(super) fn open_to_read(&self) -> Result<Queues, Failure> {
        self.find(&MOUNTED)
    }

    fn find(&self, mounted: &[&str]) -> Result<Queues, Failure> {
        let mut queues = Queues::default();
        if let Some(directory) = &self.data {
            queues.files =
                dead_files(directory).map_err(|error| Failure::file(directory, &error))?;
        } else {
            let cluster = self.nodes.find()?;
            let settings = self.config.as_deref().map(read_config).transpose()?;
            queues.files =
                self.gateway_files(settings.as_ref(), &cluster.directory.join(GATEWAY_KEY));
            for directory in mounted {
                let directory = cluster.directory.join(directory);
                match dead_files(&directory) {
                    Ok(files) => queues.files.extend(files),
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                    Err(error) => return Err(Failure::file(&directory, &error)),
                }
            }
            if self.brokers.are_known(&cluster)
                || (self.config.is_none() && queues.files.is_empty())
            {
                queues.connection = Some(self.brokers.find(&cluster)?);
                let usual = INBOUND_DLQ_TOPICS.into_iter().chain(JSON_DLQ_TOPICS);
                let mut topics: BTreeSet<_> =
                    usual.chain([REJECTED_TOPIC]).map(str::to_owned).collect();
                let sources = settings.iter().flat_map(|settings| &settings.sources);
                topics.extend(sources.map(|source| format!("{}.dlq", source.topic)));
                queues.topics = topics.into_iter().collect();
            }
            queues.cluster = Some(cluster);
        }

        if !self.topic.is_empty() {
            queues.select(&self.topic)?;
        }
        Ok(queues)
    }

    /// Returns the files beside `default_key`, and the existing files of the sources in `--config`.
    fn gateway_files(&self, settings: Option<&Settings>, default_key: &Path) -> Vec<PathBuf> {
        let mut files = dead_files(&default_key.with_file_name("")).unwrap_or_default();
        if let Some((config, settings)) = self.config.as_ref().zip(settings) {
            let sources = DeadLetters::all(settings, &config.with_file_name(""), default_key);
            files.extend(sources.into_iter().map(|dead| dead.path));
        }

        let mut files: Vec<_> = files
            .iter()
            .filter_map(|path| fs::canonicalize(path).ok())
            .collect();
        files.sort();
        files.dedup();
        files
    }
}

fn dead_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    Ok(paths
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "dead")
        })
        .collect())
}

impl Filter {
    pub(super) fn open(&self) -> Result<Queues, Failure> {
        self.places.open().map(|queues| self.select(queues))
    }

    pub(super) fn open_to_read(&self) -> Result<Queues, Failure> {
        self.places.open_to_read().map(|queues| self.select(queues))
    }

    fn select(&self, queues: Queues) -> Queues {
        Queues {
            codes: self.code.clone(),
            ..queues
        }
    }
}
