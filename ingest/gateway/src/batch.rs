//! Collects the Kafka records of one transaction, until the batch is full or its time is over.

use std::time::{Duration, Instant};

use cybermesh_ingest::source::Record;

use super::TRANSACTION_RECORDS_MAX;

/// A batch ends 20 ms after its first record, which is about the time of one transaction.
const LINGER: Duration = Duration::from_millis(20);
/// The size at which a batch ends. The last record may exceed the limit.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// The records of one transaction, each with its partition.
pub(crate) struct Batch<P> {
    pub(crate) records: Vec<(P, Record)>,
    bytes: usize,
    first_at: Option<Instant>,
}

impl<P> Batch<P> {
    pub(crate) const fn new() -> Self {
        Self { records: Vec::new(), bytes: 0, first_at: None }
    }

    pub(crate) fn push(&mut self, now: Instant, partition: P, record: Record) {
        self.first_at.get_or_insert(now);
        self.bytes = self.bytes.saturating_add(record.memory_size());
        self.records.push((partition, record));
    }

    /// Returns how long to wait for another record, or `None` if the batch has ended.
    pub(crate) fn wait(&self, now: Instant) -> Option<Duration> {
        if self.records.len() as u64 >= TRANSACTION_RECORDS_MAX || self.bytes >= BYTES_MAX {
            return None;
        }
        LINGER.checked_sub(now.duration_since(self.first_at.unwrap_or(now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the length and the duration of a batch whose records arrive `apart`.
    fn fill(apart: Duration) -> (usize, Duration) {
        let start = Instant::now();
        let mut now = start;
        let mut batch = Batch::new();
        loop {
            batch.push(now, 0, Record::default());
            match batch.wait(now) {
                Some(wait) if wait >= apart => now += apart,
                wait => return (batch.records.len(), now + wait.unwrap_or_default() - start),
            }
        }
    }

    #[test]
    fn first_record_waits_one_linger_at_60_records_a_second() {
        assert_eq!(fill(Duration::from_secs(1) / 60), (2, LINGER));
    }

    #[test]
    fn full_batch_ends_at_once() {
        assert_eq!(fill(Duration::ZERO), (128, Duration::ZERO));
    }
}
