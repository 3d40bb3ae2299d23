//! The `payload_writer` thread, the only thread that adds to the payload store.
//!
//! Queued blocks, batches and certificates share one write and one sync. The threads that wait for a write
//! are notified only after the sync.

use std::time::Instant;

use cybermesh_consensus::Input;
use cybermesh_mempool::{BatchData, Input as BatchInput};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BatchId, BlockId, Epoch, Height};
use cybermesh_state::Payload;

use crate::mailbox::Taken;
use crate::messages::{ApplyMsg, PayloadWrite};
use crate::shared::Shared;

/// A write stops growing at 16 MiB, the batches of one full block, which bounds the delay of the waiting
/// threads.
const WRITE_BYTES: usize = 16 * 1024 * 1024;

/// An encoded row of the payload store.
enum Row {
    Block(Height, BlockId, Vec<u8>),
    Batch(BatchId, BatchData),
    Certificate(Height, Vec<u8>),
    EpochChange(Epoch, Vec<u8>),
}

impl Row {
    fn payload(&self) -> Payload<'_> {
        match self {
            Self::Block(height, id, bytes) => Payload::Block(*height, *id, bytes),
            Self::Batch(id, data) => Payload::Batch(data.batch().header.reg, *id, data.bytes()),
            Self::Certificate(height, bytes) => Payload::Certificate(*height, bytes),
            Self::EpochChange(epoch, bytes) => Payload::EpochChange(*epoch, bytes),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Block(.., bytes) | Self::Certificate(_, bytes) | Self::EpochChange(_, bytes) => bytes.len(),
            Self::Batch(_, data) => data.bytes().len(),
        }
    }
}

/// Runs the thread until the engine stops.
pub(crate) fn run(shared: &Shared) {
    while let Taken::Item(first) = shared.payload_writer.take(None) {
        let mut expired = Vec::new();
        let mut rows = rows(first, &mut expired);
        while rows.iter().map(Row::len).sum::<usize>() < WRITE_BYTES
            && let Some(next) = shared.payload_writer.try_take()
        {
            rows.extend(self::rows(next, &mut expired));
        }
        let payloads: Vec<_> = rows.iter().map(Row::payload).collect();
        let begin = Instant::now();
        if shared.or_halt(shared.payload.put(&payloads)).is_none() {
            return;
        }
        shared.metrics.payload_sync.observe(begin.elapsed().as_secs_f64());
        rows.iter().for_each(|row| notify(shared, row));
        if !expired.is_empty() && shared.or_halt(shared.payload.drop_batches(&expired)).is_none() {
            return;
        }
    }
}

fn rows(write: PayloadWrite, expired: &mut Vec<BatchId>) -> Vec<Row> {
    match write {
        PayloadWrite::Block(block) => {
            vec![Row::Block(block.header.height, block.header.id(), encode_canonical(&*block))]
        }
        PayloadWrite::Batch(id, data) => vec![Row::Batch(id, data)],
        PayloadWrite::Certificate(certified, epoch_change) => {
            // The epoch change and its certificate share one atomic write, so a restart finds both or
            // neither.
            let epoch_change = epoch_change.map(|epoch_change| {
                Row::EpochChange(epoch_change.decision.epoch, encode_canonical(&*epoch_change))
            });
            let certificate = Row::Certificate(certified.0.height, encode_canonical(&certified.1));
            epoch_change.into_iter().chain([certificate]).collect()
        }
        PayloadWrite::DeleteBatches(batches) => {
            expired.extend(batches);
            Vec::new()
        }
    }
}

fn notify(shared: &Shared, row: &Row) {
    match row {
        Row::Block(_, id, _) => {
            shared.consensus.send(Input::Stored(*id));
            shared.apply.send(ApplyMsg::PayloadStored);
        }
        Row::Batch(id, _) => shared.mempool.send(BatchInput::Written(*id).into()),
        Row::Certificate(height, _) => shared.consensus.send(Input::CertificateStored(*height)),
        Row::EpochChange(..) => {}
    }
}
