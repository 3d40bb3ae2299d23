//! Collects the Kafka records of one transaction.
//!
//! A batch takes the records that have arrived, and waits for no further one. Records gather while the previous transaction
//! runs, so a busy source gets large bundles, and a critical event never waits for a later one.

use std::time::Duration;

use cybermesh_ingest::source::Record;

use super::TRANSACTION_RECORDS_MAX;

/// The longest wait for the first record, after which the source checks whether it must stop.
const FIRST_WAIT: Duration = Duration::from_millis(20);
/// The size at which a batch ends. The last record may exceed the limit.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// The records of one transaction, each with its partition.
pub(crate) struct Batch<P> {
    pub(crate) records: Vec<(P, Record)>,
    bytes: usize,
}

impl<P> Batch<P> {
    pub(crate) const fn new() -> Self {
        Self { records: Vec::new(), bytes: 0 }
    }

    pub(crate) fn push(&mut self, partition: P, record: Record) {
        self.bytes = self.bytes.saturating_add(record.memory_size());
        self.records.push((partition, record));
    }

    /// Returns how long to wait for another record, or `None` if the batch is full.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let is_full = self.records.len() as u64 >= TRANSACTION_RECORDS_MAX || self.bytes >= BYTES_MAX;
        (!is_full).then_some(if self.records.is_empty() { FIRST_WAIT } else { Duration::ZERO })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_waits_only_for_its_first_record_and_ends_when_it_is_full() {
        let mut batch = Batch::new();
        let mut waits = Vec::new();
        while let Some(wait) = batch.wait() {
            waits.push(wait);
            batch.push(0, Record::default());
        }
        assert_eq!(waits, [[FIRST_WAIT].as_slice(), &[Duration::ZERO; 127]].concat());
    }
}
