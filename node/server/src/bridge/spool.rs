//! The *spool*: the outbound records of heights that precede the node's stores, kept until Kafka has them.
//!
//! The spool is one file of length-prefixed records, newest height first. A fetch appends older heights, and Kafka gets
//! the oldest heights first, so the file grows and shrinks only at its end.
//!
//! **Guarantees.** The heights are complete and without a gap, up to the oldest block of the stores. Each height is
//! proven by the hash link from the newer one, so even retired keys cannot add a false height.
//!
//! **Crashes.** A start verifies the file like a peer's response, and cuts off the rest after the first fault.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use cybermesh_consensus::retention::partition_point;
use cybermesh_keys::Fast;
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::{OutboxHeads, TopicHeads};
use cybermesh_proto::message::{check_record, record_from_bytes};
use cybermesh_proto::wire::{List, Wire as _, decode_canonical};
use cybermesh_proto::{Code, Count, DecisionHash, Height, Refusal};
use cybermesh_service::files::PRIVATE;
use cybermesh_verify::{LightClient, Partition, Topics};

use crate::chain::{ReadError, decode_stored};

/// Encoded records of one height, in order. A complete height begins with its commits record.
pub(crate) type Records = Vec<Vec<u8>>;

/// Verifies a stream of records, and collects them into heights.
pub(super) struct Collector {
    /// The hash of the next decision with records.
    pub(super) link: DecisionHash,
    open: Option<(CommitsRecord, Records)>,
}

impl Collector {
    pub(super) const fn new(link: DecisionHash) -> Self {
        Self { link, open: None }
    }

    /// Returns the number of records of the incomplete height.
    pub(super) fn received(&self) -> Count {
        Count::new(self.open.as_ref().map_or(0, |(_, records)| records.len() as u64))
    }

    /// Takes the next record, and returns the height that it completes. A refused record changes nothing.
    pub(super) fn push(
        &mut self,
        bytes: Vec<u8>,
        client: &mut LightClient,
    ) -> Result<Option<Records>, Refusal> {
        let Some((commit, records)) = &mut self.open else {
            let commit: CommitsRecord = decode_canonical(&bytes)?;
            if commit.decision.hash() != self.link {
                return Err(Refusal::new(Code::RecordLink, "the newer height names another decision"));
            }
            // Consumers refuse a true decision with a false proof.
            client.prove(&commit.decision, &commit.decision_proof, &Fast)?;
            self.open = Some((commit, vec![bytes]));
            return Ok(None);
        };
        let record = record_from_bytes(&bytes)?;
        check_record(&record, &commit.decision)?;
        if record.index.checked_add(1) != Some(records.len() as u64) {
            return Err(Refusal::new(Code::RecordOrder, "the records of a height are out of order"));
        }
        records.push(bytes);
        if records.len() as u64 <= commit.decision.outbox.count.get() {
            return Ok(None);
        }
        self.link = commit.decision.outbox.previous;
        Ok(self.open.take().map(|(_, records)| records))
    }
}

/// The handle of the spool. Any thread may read, and one thread writes. Reads block on the disk.
#[derive(Clone)]
pub(crate) struct Spool(Arc<Shared>);

struct Shared {
    path: PathBuf,
    topics: Topics,
    content: RwLock<Content>,
    is_loaded: AtomicBool,
}

#[derive(Default)]
struct Content {
    /// The open file. An empty spool has no file.
    file: Option<File>,
    /// The bytes of each height in the file.
    spans: BTreeMap<Height, std::ops::Range<u64>>,
    /// The commits record of the oldest height, and the heads before that height.
    oldest: Option<(CommitsRecord, OutboxHeads)>,
}

impl Content {
    fn bytes(&self) -> u64 {
        self.spans.first_key_value().map_or(0, |(_, span)| span.end)
    }
}

impl Spool {
    /// Creates a spool that is empty until [`Self::load`].
    pub(super) fn new(path: PathBuf, topics: Topics) -> Self {
        let is_loaded = AtomicBool::new(!path.exists());
        Self(Arc::new(Shared { path, topics, content: RwLock::default(), is_loaded }))
    }

    /// Returns whether the file of the previous start has been read.
    pub(super) fn is_loaded(&self) -> bool {
        self.0.is_loaded.load(Ordering::Acquire)
    }

    fn read(&self) -> RwLockReadGuard<'_, Content> {
        self.0.content.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Content> {
        self.0.content.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed(&self, error: io::Error) -> ReadError {
        let note = format!("{} cannot be used: {error}", self.0.path.display());
        Refusal::new(Code::ConfigHome, note).into()
    }

    /// Returns the oldest height.
    pub(crate) fn oldest(&self) -> Option<Height> {
        self.next_height(Height::ZERO)
    }

    /// Returns the first height at or above `from`.
    pub(crate) fn next_height(&self, from: Height) -> Option<Height> {
        self.read().spans.range(from..).next().map(|(height, _)| *height)
    }

    /// Returns the size of the file.
    pub(super) fn bytes(&self) -> u64 {
        self.read().bytes()
    }

    /// Returns the commits record of the oldest height, and the heads before that height.
    pub(super) fn start(&self) -> Option<(CommitsRecord, OutboxHeads)> {
        self.read().oldest.clone()
    }

    /// Returns the height below the oldest one, with its heads.
    pub(crate) fn heads_before(&self) -> Option<(Height, OutboxHeads)> {
        let (commit, before) = self.start()?;
        Some((Height::new(commit.decision.height.get().saturating_sub(1)), before))
    }

    /// Returns the commits record of a height.
    pub(crate) fn commit(&self, height: Height) -> Result<Option<CommitsRecord>, ReadError> {
        self.first_records(height, 1)?.first().map(|bytes| decode_stored(bytes)).transpose()
    }

    /// Returns the commits record and the other encoded records of a height.
    pub(crate) fn records(&self, height: Height) -> Result<Option<(CommitsRecord, Records)>, ReadError> {
        let mut records = self.first_records(height, usize::MAX)?.into_iter();
        let Some(commit) = records.next() else { return Ok(None) };
        Ok(Some((decode_stored(&commit)?, records.collect())))
    }

    /// Returns the height of a record.
    pub(crate) fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, ReadError> {
        if self.read().oldest.as_ref().is_none_or(|(_, before)| seq <= partition.head(before)) {
            return Ok(None);
        }
        self.first_failing(|heads| partition.head(heads) < seq)
    }

    /// Returns the oldest height whose heads fail the test. The heights that pass must be the older ones.
    fn first_failing(&self, passes: impl Fn(&OutboxHeads) -> bool) -> Result<Option<Height>, ReadError> {
        let end = self.read().spans.last_key_value().map_or(Height::ZERO, |(newest, _)| newest.next());
        let found = partition_point(Height::ZERO, end, |from| {
            let commit = self.commit(self.next_height(from).unwrap_or(from))?;
            Ok::<_, ReadError>(commit.is_none_or(|commit| passes(&commit.heads)))
        })?;
        Ok(self.next_height(found))
    }

    /// Reads at most `count` records of a height. An unknown height has none.
    pub(super) fn first_records(&self, height: Height, count: usize) -> Result<Records, ReadError> {
        let content = self.read();
        let mut records = Vec::new();
        let (Some(file), Some(span)) = (&content.file, content.spans.get(&height)) else {
            return Ok(records);
        };
        let mut reader = ReadAt { file, offset: span.start };
        while records.len() < count && reader.offset < span.end {
            records.push(read_record(&mut reader).map_err(|error| self.failed(error))?);
        }
        Ok(records)
    }

    /// Reads the heights of the file that follow from `link`, and deletes the rest. After `is_stopped`, the file stays.
    pub(super) fn load(
        &self,
        link: DecisionHash,
        client: impl FnOnce() -> Result<LightClient, ReadError>,
        is_stopped: impl Fn() -> bool,
    ) -> Result<(), ReadError> {
        *self.write() = Content::default();
        let mut reader = match File::open(&self.0.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => BufReader::new(opened.map_err(|error| self.failed(error))?),
        };
        self.write().file = Some(self.open().map_err(|error| self.failed(error))?);
        let (mut collector, mut client) = (Collector::new(link), client()?);
        while let Ok(bytes) = read_record(&mut reader)
            && let Ok(complete) = collector.push(bytes, &mut client)
        {
            if is_stopped() {
                return Ok(());
            }
            if let Some(records) = complete {
                self.index(&records)?;
            }
        }
        self.0.is_loaded.store(true, Ordering::Release);
        self.release(|_| false)
    }

    fn open(&self) -> io::Result<File> {
        File::options().read(true).write(true).create(true).truncate(false).mode(PRIVATE).open(&self.0.path)
    }

    /// Adds the next older height from a [`Collector`]. The height is durable after [`Self::sync`].
    pub(super) fn append(&self, records: &Records) -> Result<(), ReadError> {
        if self.read().file.is_none() {
            self.write().file = Some(self.open().map_err(|error| self.failed(error))?);
        }
        let mut bytes = Vec::new();
        for record in records {
            bytes.extend_from_slice(&(record.len() as u32).to_be_bytes());
            bytes.extend_from_slice(record);
        }
        let offset = self.bytes();
        self.with_file(|file| file.write_all_at(&bytes, offset))?;
        self.index(records)
    }

    pub(super) fn sync(&self) -> Result<(), ReadError> {
        self.with_file(File::sync_data)
    }

    fn with_file(&self, work: impl FnOnce(&File) -> io::Result<()>) -> Result<(), ReadError> {
        self.read().file.as_ref().map_or(Ok(()), work).map_err(|error| self.failed(error))
    }

    /// Notes the height that follows the known heights in the file.
    fn index(&self, records: &Records) -> Result<(), ReadError> {
        let Some((commit, before)) = self.start_of(records)? else { return Ok(()) };
        let mut content = self.write();
        let start = content.bytes();
        let bytes: usize = records.iter().map(|record| size_of::<u32>() + record.len()).sum();
        content.spans.insert(commit.decision.height, start..start + bytes as u64);
        content.oldest = Some((commit, before));
        Ok(())
    }

    /// Returns the commits record of a height, and its heads without the height's own records.
    fn start_of(&self, records: &Records) -> Result<Option<(CommitsRecord, OutboxHeads)>, ReadError> {
        let Some((commit, others)) = records.split_first() else { return Ok(None) };
        let commit: CommitsRecord = decode_stored(commit)?;
        let topics = &self.0.topics;
        let mut counts = BTreeMap::from([(topics.commits(), 1)]);
        for bytes in others {
            let leaf = record_from_bytes(bytes)?.leaf.unwrap_or_default();
            if let Some(topic) = topics.index_of(&leaf.topic) {
                *counts.entry(Partition { topic, number: leaf.partition }).or_insert(0) += 1;
            }
        }
        let before = commit.heads.0.iter().map(|heads| {
            let seqs = (0..).zip(heads.seqs.iter()).map(|(number, seq)| {
                let count = counts.get(&Partition { topic: heads.topic, number }).copied().unwrap_or(0);
                Count::new(seq.get().saturating_sub(count))
            });
            TopicHeads { topic: heads.topic, seqs: List::truncated(seqs) }
        });
        let before = OutboxHeads(List::truncated(before));
        Ok(Some((commit, before)))
    }

    /// Deletes the oldest heights, as long as their heads pass the test.
    pub(super) fn release(&self, is_published: impl Fn(&OutboxHeads) -> bool) -> Result<(), ReadError> {
        let Some(kept) = self.first_failing(is_published)? else {
            let had_file = std::mem::take(&mut *self.write()).file.is_some();
            return if had_file {
                fs::remove_file(&self.0.path).map_err(|error| self.failed(error))
            } else {
                Ok(())
            };
        };
        if self.oldest() != Some(kept) {
            let oldest = self.start_of(&self.first_records(kept, usize::MAX)?)?;
            let mut content = self.write();
            content.spans = content.spans.split_off(&kept);
            content.oldest = oldest;
        }
        let bytes = self.bytes();
        self.with_file(|file| if file.metadata()?.len() > bytes { file.set_len(bytes) } else { Ok(()) })
    }
}

/// A reader with its own offset, so that threads can share a file.
struct ReadAt<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for ReadAt<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

fn read_record(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<u32>()];
    reader.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > CommitsRecord::BYTES_MAX {
        return Err(io::Error::other("a record has an invalid length"));
    }
    let mut record = vec![0; length];
    reader.read_exact(&mut record).map(|()| record)
}

#[cfg(test)]
mod tests;
