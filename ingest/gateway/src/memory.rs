//! Divides the memory for unfinished records among the streams of a gateway.
//!
//! An event in flight takes about six times the size of its record, because it also exists mapped,
//! encoded and bundled. The 40 MiB of records that this module allows thus fit into the 512 MiB of a
//! container, however many partitions the gateway has.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};

/// A stream stops reading at 8 MiB of unfinished records. Filtered records would otherwise pile up
/// behind a slow batch.
pub(crate) const STREAM_BYTES_MAX: usize = 8 * 1024 * 1024;
/// All streams divide 24 MiB equally, so none can take another's part.
const SHARED_BYTES: usize = 24 * 1024 * 1024;
/// Two streams at a time may go beyond their part, because an attack often hits one partition of
/// many.
const WIDE_STREAMS: usize = 2;

/// The memory of one process. Each stream holds a clone.
#[derive(Clone)]
pub(crate) struct MemoryShare(Arc<Semaphore>);

impl Default for MemoryShare {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WIDE_STREAMS)))
    }
}

impl MemoryShare {
    /// Returns the number of streams in the process.
    pub(crate) fn streams(&self) -> usize {
        // The original belongs to no stream.
        Arc::strong_count(&self.0).saturating_sub(1)
    }

    /// Returns the allowance of a stream, which it drops when all its records are finished.
    pub(crate) const fn allowance(&self) -> Allowance<'_> {
        Allowance {
            memory: self,
            wide: None,
        }
    }
}

/// The memory of a stream that has unfinished records.
pub(crate) struct Allowance<'a> {
    memory: &'a MemoryShare,
    wide: Option<SemaphorePermit<'a>>,
}

impl Allowance<'_> {
    /// Returns the limit of a stream that holds so many bytes.
    pub(crate) fn bytes_for(&mut self, held: usize) -> usize {
        let part = SHARED_BYTES.checked_div(self.memory.streams());
        let part = part.unwrap_or(SHARED_BYTES);
        if self.wide.is_none() && held >= part {
            self.wide = self.memory.0.try_acquire().ok();
        }

        if self.wide.is_some() {
            STREAM_BYTES_MAX
        } else {
            part.min(STREAM_BYTES_MAX)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_get_equal_parts_and_two_full_ones_get_more_until_they_finish() {
        const KIB: usize = 1024;
        let memory = MemoryShare::default();
        let streams = vec![memory.clone(); 64];
        let mut allowances: Vec<_> = streams.iter().map(MemoryShare::allowance).collect();
        let mut limit_kib = |stream: usize, held| allowances[stream].bytes_for(held * KIB) / KIB;

        assert_eq!(limit_kib(0, 383), 384);
        assert_eq!(
            [1, 2, 3].map(|full| limit_kib(full, 384)),
            [8192, 8192, 384]
        );
        allowances.remove(1);
        assert_eq!(allowances[0].bytes_for(384 * KIB), 8192 * KIB);
    }
}
