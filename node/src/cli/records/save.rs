//! `cybermesh records save`: copies the new records of `control.*` into a folder.
//!
//! **Guarantees**: the command follows the rule for consumers, so forged and repeated records never enter the
//! folder. A segment ends at the heads of its last commits record, so the folder is complete up to a height
//! even while the topics grow.
//!
//! **Crashes**: a segment gets its name after its sync, and the cursors are written last. After a crash
//! between the two, the next run recovers the cursors from the segment. A finished segment is never replaced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_ingest::kafka::{PartitionScan, TopicPartition};
use cybermesh_keys::Fast;
use cybermesh_proto::commits::{CommitsRecord, decode_value};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};
use cybermesh_verify::{
    CheckedRecord, LightClient, Partition, RecordStatus, RecordVerifier, SavedRecord, Topics,
};
use serde::{Deserialize, Serialize};

use super::{GENESIS_FILE, SEGMENT_EXTENSION, for_each_record, open_genesis, segments, show_progress};
use crate::cli::nodes::{BrokerArgs, NodeArgs};
use crate::cli::output::{Answer, plural};

const CURSORS_FILE: &str = ".cursors.json";
const UNFINISHED_FILE: &str = ".unfinished";
/// The limit covers nine topics of 4,096 partitions.
const CURSORS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A gap counts as final after 100,000 later numbers, which bounds the memory for records that a lying bridge has
/// written too early.
const EARLY_RECORDS_MAX: usize = 100_000;
/// A commits record precedes the other records of its height. 15 s cover a takeover by another bridge between them.
const LATE_RECORDS_WAIT: Duration = Duration::from_secs(15);
const LATE_RECORDS_POLL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(in crate::cli) struct Save {
    /// The folder of the saved records. The first run creates it, and fetches the genesis from a node.
    dir: PathBuf,
    /// Continue behind records that the brokers no longer have. The folder then lacks these records for good.
    #[arg(long)]
    accept_gap: bool,
    /// Maximum number of heights in one file. Saving and verifying need about 200 bytes of memory for each.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    heights_per_file: u64,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// The end of the saved records in one partition.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Cursor {
    /// The number of the last saved record.
    seq: u64,
    /// The offset at which the next scan begins.
    offset: u64,
}

/// The cursors by `topic/partition`.
type Cursors = BTreeMap<String, Cursor>;

pub(super) fn save(arguments: &Save) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let scan = PartitionScan::new(&arguments.brokers.find(&cluster)?)?;
    let folder = &arguments.dir;
    let _lock = lock(folder)?;
    let genesis_file = folder.join(GENESIS_FILE);
    if !genesis_file.exists() {
        let client = block_on(cluster.client())?;
        files::replace(&genesis_file, &encode_canonical(client.light_client().genesis().genesis()))?;
    }
    let (genesis, topics) = open_genesis(&genesis_file, cluster.chain)?;
    let mut cursors = read_cursors(folder)?;
    recover_cursors(folder, &topics, &mut cursors)?;
    let last = |one| (one, Some(cursors.get(&name(&topics, one)).map_or(0, |cursor| cursor.seq)));
    let verifier = RecordVerifier::new(
        topics.clone(),
        LightClient::new(genesis),
        topics.partitions().map(last),
        usize::MAX,
    );
    let mut saver = Saver { arguments, scan, verifier, cursors, saved: 0, missing: 0, refused: 0 };
    while saver.save_segment()? {}
    saver.check_not_too_new()?;
    let next = format!("cybermesh verify records {} --genesis {}", folder.display(), cluster.chain);
    Ok(Answer::new(format!("saved {} in {}", plural(saver.saved, "new record"), folder.display()))
        .json_field("records", saver.saved)
        .field_as("missing", saver.missing.to_string(), saver.missing)
        .field_as("unproven", saver.refused.to_string(), saver.refused)
        .field("next", next))
}

/// Creates the folder, and excludes other runs until the returned handle is dropped.
fn lock(folder: &Path) -> Result<File, Failure> {
    cybermesh_server::home::make_folder(folder)?;
    let handle = File::open(folder).map_err(|error| Failure::file(folder, &error))?;
    let remedy = "wait until the other `records save` in this folder has ended";
    handle.try_lock().map_err(|error| Failure::lock(folder, &error, remedy))?;
    Ok(handle)
}

fn read_cursors(folder: &Path) -> Result<Cursors, Failure> {
    let file = folder.join(CURSORS_FILE);
    if !file.exists() && segments(folder)?.is_empty() {
        files::replace(&file, b"{}")?;
    }
    let cursors = files::read(&file, CURSORS_BYTES_MAX).and_then(|bytes| {
        serde_json::from_slice(&bytes).map_err(|error| Failure::file(&file, &error.into()))
    });
    cursors.map_err(|failure| {
        failure.with_remedy("restore the folder with its hidden files, or use a new folder")
    })
}

/// Moves the cursors behind the finished segments that they do not cover. The offsets stay, because a scan may
/// begin too early.
fn recover_cursors(folder: &Path, topics: &Topics, cursors: &mut Cursors) -> Result<(), Failure> {
    let (commits, epochs) = (topics.commits(), topics.epochs());
    loop {
        let before = cursors.entry(name(topics, commits)).or_default().seq;
        let file = segment_after(folder, before);
        if !file.try_exists().map_err(|error| Failure::file(&file, &error))? {
            return Ok(());
        }
        let mut newest = Vec::new();
        for_each_record(&file, |record| {
            if record.topic == topics.name(commits.topic) {
                newest = record.value;
            } else if record.topic == topics.name(epochs.topic) {
                // A segment can contain epoch changes beyond its heads, and has no gaps between them.
                let cursor = cursors.entry(name(topics, epochs)).or_default();
                cursor.seq = cursor.seq.saturating_add(1);
            }
        })?;
        let damaged = |refusal| Failure::refused(format!("refused: {}", file.display()), refusal);
        let CommitsRecord { heads, .. } = decode_value(&newest).map_err(damaged)?;
        if commits.head(&heads) <= before {
            return Err(damaged(Refusal::new(
                Code::RecordOrder,
                "the segment ends before the number in its name",
            )));
        }
        for partition in topics.partitions() {
            let cursor = cursors.entry(name(topics, partition)).or_default();
            cursor.seq = cursor.seq.max(partition.head(&heads));
        }
    }
}

/// Returns the path of the segment that follows the commits record with the number `seq`.
fn segment_after(folder: &Path, seq: u64) -> PathBuf {
    folder.join(format!("{:020}.{SEGMENT_EXTENSION}", seq.saturating_add(1)))
}

fn name(topics: &Topics, partition: Partition) -> String {
    format!("{}/{}", topics.name(partition.topic), partition.number)
}

/// The segment that is being written.
struct Segment {
    path: PathBuf,
    file: BufWriter<File>,
    records: u64,
}

impl Segment {
    fn append(&mut self, topic: &str, read: &CheckedRecord) -> Result<(), Failure> {
        let saved = SavedRecord {
            topic: topic.to_owned(),
            partition: read.partition.number,
            offset: read.offset,
            value: read.value.clone(),
        };
        self.records = self.records.saturating_add(1);
        self.file.write_all(&saved.to_bytes()).map_err(|error| Failure::file(&self.path, &error))
    }
}

/// The state of one run.
struct Saver<'a> {
    arguments: &'a Save,
    scan: PartitionScan,
    verifier: RecordVerifier,
    cursors: Cursors,
    /// The number of records in the finished segments of this run.
    saved: u64,
    /// The number of records in accepted gaps.
    missing: u64,
    /// The number of skipped records without a valid proof.
    refused: u64,
}

impl Saver<'_> {
    /// Writes the next segment. Returns whether the segment is full, so that another one may follow.
    fn save_segment(&mut self) -> Result<bool, Failure> {
        let folder = &self.arguments.dir;
        let path = folder.join(UNFINISHED_FILE);
        let failed = |error| Failure::file(&path, &error);
        let file = BufWriter::new(File::create(&path).map_err(failed)?);
        let mut segment = Segment { path: path.clone(), file, records: 0 };
        let topics = self.verifier.topics().clone();
        let before = self.cursor(topics.commits()).seq;
        let full = before.saturating_add(self.arguments.heights_per_file);

        self.copy_epoch_changes(&mut segment)?;
        let Some(newest) = self.copy(topics.commits(), full, &mut segment)? else {
            fs::remove_file(&path).map_err(failed)?;
            return Ok(false);
        };
        let CommitsRecord { heads, .. } = decode_value(&newest.value)
            .map_err(|refusal| Failure::refused("cannot decode a proven record", refusal))?;
        let announced = Instant::now();
        for partition in topics.partitions() {
            let head = partition.head(&heads);
            self.copy(partition, head, &mut segment)?;
            while self.cursor(partition).seq < head && announced.elapsed() < LATE_RECORDS_WAIT {
                park_timeout(LATE_RECORDS_POLL);
                self.copy(partition, head, &mut segment)?;
            }
            self.require(partition, head)?;
        }
        self.verifier.forget_heights();

        let finished = segment_after(folder, before);
        segment.file.flush().and_then(|()| segment.file.get_ref().sync_all()).map_err(failed)?;
        fs::rename(&path, &finished).and_then(|()| File::open(folder)?.sync_all()).map_err(failed)?;
        files::replace(&folder.join(CURSORS_FILE), serde_json::json!(self.cursors).to_string().as_bytes())?;
        self.saved = self.saved.saturating_add(segment.records);
        show_progress("saved", &finished);
        Ok(newest.seq >= full)
    }

    /// Copies the new epoch changes. The verifier needs all earlier ones, so the segments supply those that the
    /// brokers have lost.
    fn copy_epoch_changes(&mut self, segment: &mut Segment) -> Result<(), Failure> {
        let epochs = self.verifier.topics().epochs();
        let topic = self.verifier.topics().name(epochs.topic).to_owned();
        self.copy(epochs, u64::MAX, segment)?;
        let saved = self.cursor(epochs).seq;
        let mut files = segments(&self.arguments.dir)?.into_iter();
        while let Some(known) = self.verifier.last(epochs)
            && known < saved
        {
            let Some(file) = files.next() else {
                let what = format!("the brokers and the folder lack records of {topic}");
                let note = format!("number {} is missing", known.saturating_add(1));
                let remedy = "put the older segments back into the folder";
                return Err(
                    Failure::refused(what, Refusal::new(Code::RecordMissing, note)).with_remedy(remedy)
                );
            };
            for_each_record(&file, |record| {
                if record.topic == topic {
                    self.verifier.check(epochs, record.offset, record.value, &Fast);
                }
            })?;
            // The brokers may have the epoch changes that follow.
            if self.verifier.last(epochs) != Some(known) {
                self.copy(epochs, u64::MAX, segment)?;
            }
        }
        Ok(())
    }

    /// Copies a partition up to the number `until` or to its end, and returns the last copied record.
    fn copy(
        &mut self,
        partition: Partition,
        mut until: u64,
        segment: &mut Segment,
    ) -> Result<Option<CheckedRecord>, Failure> {
        let is_commits = partition == self.verifier.topics().commits();
        let mut last = None;
        while self.cursor(partition).seq < until {
            let early = self.copy_in_sequence(partition, until, segment, &mut last)?;
            // A replayed record can follow records with higher numbers, so the next scan returns to those.
            let cursor = self.cursor(partition);
            cursor.offset = early.values().copied().fold(cursor.offset, u64::min);
            let Some(&lowest) = early.keys().next() else { break };
            // Only a commits record may extend the segment, which must end with one however long the gap is.
            if cursor.seq >= until || (lowest > until && !is_commits) {
                break;
            }
            self.require(partition, lowest.saturating_sub(1))?;
            until = until.max(lowest);
        }
        Ok(last)
    }

    /// Copies the records that are next in sequence. Returns the offsets of the other proven and unsaved records,
    /// by number. A Byzantine bridge may write a record too early, so the scan goes on behind a gap.
    fn copy_in_sequence(
        &mut self,
        partition: Partition,
        until: u64,
        segment: &mut Segment,
        last: &mut Option<CheckedRecord>,
    ) -> Result<BTreeMap<u64, u64>, Failure> {
        let topic = self.verifier.topics().name(partition.topic).to_owned();
        // Each run verifies all epoch changes, because each depends on the previous one.
        let is_epochs = partition == self.verifier.topics().epochs();
        let from = if is_epochs { 0 } else { self.cursor(partition).offset };
        self.scan.seek(TopicPartition { topic: topic.clone(), partition: partition.number }, from)?;
        let mut early = BTreeMap::new();
        while self.cursor(partition).seq < until
            && early.len() <= EARLY_RECORDS_MAX
            && let Some(record) = self.scan.next_record()?
        {
            let value = record.value.unwrap_or_default();
            let Some(read) = self.verifier.check(partition, record.offset, value, &Fast) else { continue };
            match read.status {
                RecordStatus::Next if read.seq > self.cursor(partition).seq => {
                    segment.append(&topic, &read)?;
                    early.remove(&read.seq);
                    *self.cursor(partition) = Cursor { seq: read.seq, offset: read.offset };
                    *last = Some(read);
                }
                // An epoch change behind a gap is not proven.
                RecordStatus::Gap { .. } if !is_epochs => {
                    early.entry(read.seq).or_insert(read.offset);
                }
                RecordStatus::Refused(_) if early.is_empty() => self.refused = self.refused.saturating_add(1),
                _ => {}
            }
        }
        Ok(early)
    }

    /// Fails unless a partition is saved up to the number `seq`, or the user accepts the gap.
    fn require(&mut self, partition: Partition, seq: u64) -> Result<(), Failure> {
        let saved = self.cursor(partition).seq;
        if saved >= seq {
            return Ok(());
        }
        // A newer program can verify the records that seem to be missing.
        self.check_not_too_new()?;
        if !self.arguments.accept_gap {
            let what = format!("the brokers lack records of {}", name(self.verifier.topics(), partition));
            let note = format!("numbers {} to {seq} are missing", saved.saturating_add(1));
            let remedy = "run the command again; if the brokers have deleted the records, add --accept-gap";
            return Err(Failure::refused(what, Refusal::new(Code::RecordMissing, note)).with_remedy(remedy));
        }
        self.missing = self.missing.saturating_add(seq.saturating_sub(saved));
        self.cursor(partition).seq = seq;
        self.verifier.skip_to(partition, seq);
        Ok(())
    }

    fn check_not_too_new(&self) -> Result<(), Failure> {
        let what = "the newest records; a newer program continues in the same folder";
        self.verifier.check_not_too_new().map_err(|refusal| Failure::refused(what, refusal))
    }

    fn cursor(&mut self, partition: Partition) -> &mut Cursor {
        self.cursors.entry(name(self.verifier.topics(), partition)).or_default()
    }
}
