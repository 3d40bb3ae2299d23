//! The file of the safety record, and the marker of the first boot.
//!
//! While a node runs, records are kept as they are; when its power goes off, the bytes of the file are made with the real
//! codec, the write under way is torn at some byte, and what the codec recovers from that is what a start finds. When only its
//! process is killed, the next one reads what was written, and the disk may still hold something older.

use cybermesh_consensus::record::{FILE_BYTES, SlotWrite, Writer};
use cybermesh_consensus::{Generation, SafetyRecord, StoredRecord};
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::planted::{Fault, planted};

/// The file.
#[derive(Clone, Debug)]
pub struct SafetyFile {
    /// `init` ran, and no record was synced since.
    marker: bool,
    /// What the slot holds that is written next.
    older: Option<Box<SafetyRecord>>,
    /// The newest record whose sync has returned.
    synced: Option<Box<SafetyRecord>>,
    /// Written into the other slot; its sync has not returned.
    writing: Option<Box<SafetyRecord>>,
    /// Waits for that sync; a newer one replaces it.
    waiting: Option<Box<SafetyRecord>>,
    /// The newest generation that was asked to be written.
    requested: Generation,
    /// The newest generation whose sync has ever returned: the disk owes it.
    durable: Generation,
    /// The bytes that the disk may hold in place of `synced`, which a killed process wrote and did not sync.
    unsynced: Option<Older>,
}

/// A record that another one replaces, if there was any.
type Older = Option<Box<SafetyRecord>>;

fn perform(file: &mut [u8], write: &SlotWrite) {
    file[write.offset..write.offset + write.bytes.len()].copy_from_slice(&write.bytes);
}

/// The part of a write that reaches the disk when the power goes: the whole of it, nothing, a beginning or an end.
fn torn(mut write: SlotWrite, rng: &mut Rng) -> SlotWrite {
    let length = u64::try_from(write.bytes.len()).unwrap_or(u64::MAX);
    let cut = usize::try_from(rng.below(length + 1)).unwrap_or(usize::MAX);
    match rng.below(4) {
        0 => {}
        1 => write.bytes.clear(),
        2 => write.bytes.truncate(cut),
        _ => {
            write.bytes.drain(..cut);
            write.offset += cut;
        }
    }
    write
}

impl Default for SafetyFile {
    fn default() -> Self {
        Self {
            marker: true,
            older: None,
            synced: None,
            writing: None,
            waiting: None,
            requested: Generation::default(),
            durable: Generation::default(),
            unsynced: None,
        }
    }
}

impl SafetyFile {
    /// A file that is gone, and the marker with it.
    #[must_use]
    pub fn lost() -> Self {
        Self { marker: false, ..Self::default() }
    }

    /// Takes a record; true if its write begins now.
    #[must_use]
    pub fn write(&mut self, record: Box<SafetyRecord>) -> bool {
        self.requested = record.generation;
        if self.writing.is_some() {
            self.waiting = Some(record);
            return false;
        }
        self.writing = Some(record);
        true
    }

    /// The sync has returned; gives the generation, and whether the next write begins.
    pub fn sync(&mut self) -> Option<(Generation, bool)> {
        let record = self.writing.take()?;
        let generation = record.generation;
        self.durable = self.durable.max(generation);
        self.unsynced = None;
        self.older = self.synced.replace(record);
        self.marker = false;
        self.writing = self.waiting.take();
        Some((generation, self.writing.is_some()))
    }

    /// What is surely on disk.
    #[must_use]
    pub fn synced(&self) -> Option<&SafetyRecord> {
        self.synced.as_deref()
    }

    /// The newest that was asked to be written, if it or an older one is there.
    #[must_use]
    pub fn newest(&self) -> Option<&SafetyRecord> {
        self.waiting.as_deref().or(self.writing.as_deref()).or(self.synced.as_deref())
    }

    /// The newest generation whose sync has returned.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.synced.as_ref().map_or(Generation::default(), |record| record.generation)
    }

    /// The newest generation that was asked to be written.
    #[must_use]
    pub fn requested(&self) -> Generation {
        self.requested
    }

    /// The process is killed: the next one finds what was written, whether it reached the disk or not.
    pub fn kill(&mut self) {
        self.waiting = None;
        if let Some(record) = self.writing.take() {
            self.unsynced = Some(self.older.take());
            self.older = self.synced.replace(record);
        }
    }

    /// A process opens the file, and syncs what it found.
    pub fn open(&mut self) {
        if !planted(Fault::FoundNotSynced) {
            self.unsynced = None;
        }
    }

    /// Whether a record that was synced is gone.
    #[must_use]
    pub fn lost_synced_record(&self) -> bool {
        self.generation() < self.durable
    }

    /// Whether a record is being written.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// The power goes off: the slot that is written may hold the new record whole, or nothing that can be read.
    pub fn crash(&mut self, rng: &mut Rng) -> u64 {
        self.waiting = None;
        let writing = self.writing.take();
        match self.unsynced.take().filter(|_| rng.below(2) == 0) {
            Some(on_disk) => self.synced = on_disk,
            None if writing.is_none() => return 0,
            None => {}
        }
        let (mut file, mut writer) = (vec![0; FILE_BYTES], Writer::default());
        for held in [&self.older, &self.synced] {
            if let Some(record) = held {
                perform(&mut file, &writer.write(record));
            }
            writer.synced();
        }
        if let Some(record) = writing {
            perform(&mut file, &torn(writer.write(&record), rng));
        }
        self.synced = Writer::open(&file).0;
        self.marker &= self.synced.is_none();
        1
    }

    /// What a start finds.
    #[must_use]
    pub fn found(&self) -> StoredRecord {
        match &self.synced {
            Some(record) => StoredRecord::Record(record.clone()),
            None if self.marker => StoredRecord::FirstBoot,
            None => StoredRecord::Missing,
        }
    }
}
