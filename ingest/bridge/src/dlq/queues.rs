//! Reads, filters and deletes the dead letters of topics and files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cybermesh_client::Cluster;
use cybermesh_client::prefix::Prefix;
use cybermesh_kafka::dlq_entry::{DlqEntry, REJECTED_TOPIC};
use cybermesh_kafka::{
    Connection, TopicPartition, is_embedded, missing_topics, purge, read_at, scan,
};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{ItemId, Outcome};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_stores::dead_file::DeadFile;

use super::unsigned;

/// The outcomes that the nodes report, by event.
pub type Outcomes = BTreeMap<ItemId, Outcome>;

/// The selected topics and files with dead letters.
#[derive(Default)]
pub struct Queues {
    /// The nodes, which files do not need.
    pub cluster: Option<Cluster>,
    /// The brokers, if a topic is selected.
    pub connection: Option<Connection>,
    /// The topics.
    pub topics: Vec<String>,
    /// The `.dead` files.
    pub files: Vec<PathBuf>,
    /// The names of the selected error codes. An empty list selects all.
    pub codes: Vec<String>,
}

impl Queues {
    /// Keeps only the topics and files with these names. A name may also be that of any gateway's
    /// topic.
    pub fn select(&mut self, names: &[String]) -> Result<(), Failure> {
        let is_named =
            |topic: &str, name: &str| topic == name || topic.strip_suffix(".dlq") == Some(name);
        for name in names {
            let is_file = self.files.iter().any(|path| path.ends_with(name));
            if is_file || self.topics.iter().any(|topic| is_named(topic, name)) {
                continue;
            }
            let topic = format!("{}.dlq", name.strip_suffix(".dlq").unwrap_or(name));
            if let Some(connection) = &self.connection
                && missing_topics(connection, [topic.as_str()])?.is_empty()
            {
                self.topics.push(topic);
            } else {
                return Err(Failure::usage(
                    format!("--topic {name} matches no topic or file with dead letters"),
                    "use a name that `cybermesh dlq stats` prints, with the same --config or --data",
                ));
            }
        }

        self.files
            .retain(|path| names.iter().any(|name| path.ends_with(name)));
        self.topics
            .retain(|topic| names.iter().any(|name| is_named(topic, name)));
        if self.topics.is_empty() {
            self.connection = None;
        }
        Ok(())
    }

    /// Returns the nodes, or fails if only files are selected.
    pub fn cluster(&self) -> Result<&Cluster, Failure> {
        self.cluster
            .as_ref()
            .ok_or_else(|| Failure::usage("no node is configured", "leave --data out"))
    }

    /// Calls `take` for every selected dead letter.
    pub fn for_each(&self, mut take: impl FnMut(DlqEntry)) -> Result<(), Failure> {
        if let Some(connection) = &self.connection {
            let mut seen_rejections = BTreeSet::new();
            // A gateway repeats its dead letters after a crash, and a retry ends them all.
            let mut seen_places = unsigned::retried(connection, &self.topics)?;
            scan(connection, &self.topics, |partition, record| {
                // Bridges repeat the records of `control.*` after a takeover, and when they run in
                // different groups. Only the first copy counts.
                if partition.topic == REJECTED_TOPIC {
                    let hash = sha256(&[record.value.as_deref().unwrap_or_default()]);
                    let is_new = seen_rejections.insert(hash);
                    if !is_new {
                        return;
                    }
                }

                if let Some(entry) = DlqEntry::read(partition, record)
                    && self.has_selected_code(&entry)
                    && unsigned::place_of(&entry).is_none_or(|place| seen_places.insert(place))
                {
                    take(entry);
                }
            })?;
        }

        for path in &self.files {
            for entry in read_file(path)? {
                if self.has_selected_code(&entry) {
                    take(entry);
                }
            }
        }
        Ok(())
    }

    fn has_selected_code(&self, entry: &DlqEntry) -> bool {
        self.codes.is_empty() || self.codes.contains(&entry.code)
    }

    /// Reads a dead letter. Its name begins with the name of one of the files or topics.
    pub fn read_by_name(&self, name: &str) -> Result<DlqEntry, Failure> {
        let unknown = || {
            Failure::not_found(format!("no dead letter is named {name}")).with_remedy(
                "copy a name from `cybermesh dlq list`, and pass the same --config or --data",
            )
        };
        let (queue, id) = name.split_once('/').ok_or_else(unknown)?;
        let mut longer = Vec::new();
        for path in self.files.iter().filter(|path| path.ends_with(queue)) {
            for entry in read_file(path)?.filter(|entry| entry.name.starts_with(name)) {
                if entry.name == name {
                    return Ok(entry);
                }
                if longer.len() < 2 && Prefix::parse(id).is_some() {
                    longer.push(entry);
                }
            }
        }
        match longer.len() {
            0 => {}
            1 => return Ok(longer.remove(0)),
            _ => {
                return Err(Failure::usage(
                    format!("{name} matches several dead letters"),
                    "give more digits",
                ));
            }
        }

        let topic = self
            .topics
            .iter()
            .find(|topic| *topic == queue)
            .ok_or_else(unknown)?;
        let (partition, offset) = id.split_once('@').ok_or_else(unknown)?;
        let partition = partition.parse().map_err(|_| unknown())?;
        let offset = offset.parse().map_err(|_| unknown())?;

        let place = TopicPartition {
            topic: topic.clone(),
            partition,
        };
        let record = read_at(
            self.connection.as_ref().ok_or_else(unknown)?,
            &place,
            offset,
        )?;
        record
            .and_then(|record| DlqEntry::read(&place, record))
            .ok_or_else(unknown)
    }

    /// Deletes the dead letters from before a time, except rejected events, and returns their
    /// number.
    pub fn purge(mut self, before_ms: u64) -> Result<u64, Failure> {
        self.topics.retain(|topic| topic != REJECTED_TOPIC);
        let mut count = 0;
        if let Some(connection) = &self.connection {
            if is_embedded(connection)? {
                return Err(Failure::usage(
                    "the broker of `cybermesh dev` cannot delete records",
                    "purging a topic needs Apache Kafka; select files with --topic or --data",
                ));
            }
            count = block_on(async { Ok(purge(connection, &self.topics, before_ms).await?) })?;
        }

        for path in self.files {
            let deleted = DeadFile::new(path).retain(|letter| letter.time_ms >= before_ms)?;
            count = (deleted as u64).saturating_add(count);
        }
        Ok(count)
    }

    /// Asks the nodes for the outcomes of `events`. One node could hide a dead letter by calling
    /// its event applied.
    pub fn outcomes(&self, events: impl Iterator<Item = ItemId>) -> Result<Outcomes, Failure> {
        let events: BTreeSet<_> = events.collect();
        if events.is_empty() {
            return Ok(BTreeMap::new());
        }

        let cluster = self.cluster()?;
        block_on(async { Ok(cluster.outcomes(&events).await?) })
    }
}

fn read_file(path: &Path) -> Result<impl Iterator<Item = DlqEntry>, Failure> {
    let letters = DeadFile::new(path.to_owned()).read()?;
    Ok(letters
        .into_iter()
        .map(move |letter| DlqEntry::of_file(path, letter)))
}
