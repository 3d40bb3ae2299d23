//! The simulated file of the safety record, and the marker of the first boot.
//!
//! Records stay decoded while the node runs. At a power cut, the production codec encodes the file,
//! the current write is torn at a random byte, and the codec recovers a record from the result.
//! After a killed process, the next process reads the written record although the disk may still
//! contain an older one.

use cybermesh_consensus::record::{FILE_BYTES, SlotWrite, Writer};
use cybermesh_consensus::{Generation, SafetyRecord, StoredRecord};
use cybermesh_fixtures::rng::Rng;

/// The newest two safety records, and the writes that follow them.
#[derive(Clone, Debug)]
pub struct SafetyFile {
    /// The first-boot marker, which exists from `cluster init` until the first record is synced.
    marker: bool,
    /// The record before `synced`.
    older: Option<Box<SafetyRecord>>,
    /// The newest record whose sync has returned.
    synced: Option<Box<SafetyRecord>>,
    /// The record that is written but not synced yet.
    writing: Option<Box<SafetyRecord>>,
    /// The record that waits for the current sync. A newer record replaces it.
    waiting: Option<Box<SafetyRecord>>,
    /// The newest generation that was ever synced, which the disk must not lose.
    durable: Generation,
    /// Whether the disk may lack `synced`, because a killed process did not sync its last write.
    unsynced: bool,
    /// Whether a power cut has left a record that was never written, such as one that counts as
    /// lost.
    damaged: bool,
}

fn perform(file: &mut [u8], write: &SlotWrite) {
    file[write.offset..write.offset + write.bytes.len()].copy_from_slice(&write.bytes);
}

/// Returns the part of a write that survives a power cut: all of it, none, a prefix or a suffix.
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
            durable: Generation::default(),
            unsynced: false,
            damaged: false,
        }
    }
}

impl SafetyFile {
    /// Returns the state after the loss of both the file and the marker.
    #[must_use]
    pub fn lost() -> Self {
        Self {
            marker: false,
            ..Self::default()
        }
    }

    /// Queues a record, and returns true if its write begins now.
    #[must_use]
    pub fn write(&mut self, record: Box<SafetyRecord>) -> bool {
        if self.writing.is_some() {
            self.waiting = Some(record);
            return false;
        }
        self.writing = Some(record);
        true
    }

    /// Completes the sync, and returns the synced generation and whether another write begins.
    pub fn sync(&mut self) -> Option<(Generation, bool)> {
        let record = self.writing.take()?;
        let generation = record.generation;
        self.durable = self.durable.max(generation);
        self.unsynced = false;
        self.older = self.synced.replace(record);
        self.marker = false;
        self.writing = self.waiting.take();
        Some((generation, self.writing.is_some()))
    }

    /// Clears the attestation watermark in the record of a stopped node, as
    /// `cybermesh node rollback` does.
    pub fn clear_watermark(&mut self) {
        let Some(record) = self.synced().cloned() else {
            return;
        };
        let generation = record.generation.next();
        if self.write(Box::new(SafetyRecord {
            watermark: None,
            generation,
            ..record
        })) {
            self.sync();
        }
    }

    /// Returns the newest synced record.
    #[must_use]
    pub fn synced(&self) -> Option<&SafetyRecord> {
        self.synced.as_deref()
    }

    /// Returns the newest record, whether synced or not.
    #[must_use]
    pub fn newest(&self) -> Option<&SafetyRecord> {
        self.waiting
            .as_deref()
            .or(self.writing.as_deref())
            .or(self.synced.as_deref())
    }

    /// The newest generation whose sync has returned.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.synced
            .as_ref()
            .map_or(Generation::default(), |record| record.generation)
    }

    /// Simulates a killed process. The next process reads the last write even if it has not reached
    /// the disk.
    pub fn kill(&mut self) {
        self.waiting = None;
        if let Some(record) = self.writing.take() {
            self.unsynced = true;
            self.older = self.synced.replace(record);
        }
    }

    /// Opens the file and syncs its content.
    pub fn open(&mut self) {
        self.unsynced = false;
    }

    /// Whether a record that was synced is gone.
    #[must_use]
    pub fn lost_synced_record(&self) -> bool {
        self.damaged || self.generation() < self.durable
    }

    /// Whether a record is being written.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Simulates a power cut, which may tear the current write.
    pub fn crash(&mut self, rng: &mut Rng) -> u64 {
        self.waiting = None;
        let writing = self.writing.take();
        let loses_unsynced = std::mem::take(&mut self.unsynced) && rng.below(2) == 0;
        if !loses_unsynced && writing.is_none() {
            return 0;
        }
        let (mut file, mut writer) = (vec![0; FILE_BYTES], Writer::default());
        for (record, is_on_disk) in [(&self.older, true), (&self.synced, !loses_unsynced)] {
            let Some(record) = record else { continue };
            let write = writer.write(record);
            if is_on_disk {
                perform(&mut file, &write);
            }
            writer.synced(write);
        }
        if let Some(record) = &writing {
            perform(&mut file, &torn(writer.write(record), rng));
        }
        let found = Writer::open(&file).0;
        self.damaged |= ![&self.older, &self.synced, &writing].contains(&&found);
        self.synced = found;
        self.marker &= self.synced.is_none();
        1
    }

    /// Returns the record that a starting node reads.
    #[must_use]
    pub fn found(&self) -> StoredRecord {
        match &self.synced {
            Some(record) => StoredRecord::Record(record.clone()),
            None if self.marker => StoredRecord::FirstBoot,
            None => StoredRecord::Missing,
        }
    }
}
