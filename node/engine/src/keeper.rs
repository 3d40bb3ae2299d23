//! The one writer of the payload store: what arrives together is written and synced together.
//!
//! **Promise**: whoever waits for something to be on disk hears so after the sync, never before.

use std::sync::Arc;
use std::time::Instant;

use cybermesh_consensus::Input;
use cybermesh_proto::agree::{Block, Decision, DecisionCertificate, EpochChange};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BatchId, BlockId, Epoch, Height};
use cybermesh_state::{Payload, Period};

use crate::apply::Apply;
use crate::desk::MempoolMsg;
use crate::mailbox::Taken;
use crate::wires::Wires;

/// 16 MiB in one write: a full block's batches; then whoever waits is told.
const WRITE_BYTES: usize = 16 * 1024 * 1024;
/// 1,024 heights arrive in one period: what is pruned goes by whole periods.
const PERIOD_HEIGHTS: u64 = 1024;

/// The period in which something arrives while this height is the newest.
pub(crate) fn period_of(height: Height) -> Period {
    Period(u32::try_from(height.get() / PERIOD_HEIGHTS).unwrap_or(u32::MAX))
}

/// The height with which a period begins.
pub(crate) fn begin_of(period: Period) -> Height {
    Height::new(u64::from(period.0).saturating_mul(PERIOD_HEIGHTS))
}

/// Something to keep.
pub(crate) enum Keep {
    /// A block; the core and the executor wait for it.
    Block(Arc<Block>),
    /// A verified batch; the desk waits for it.
    Batch(BatchId, Arc<[u8]>),
    /// A certificate with its decision, and the epoch change that it makes; the core waits for it.
    Certificate(Box<(Decision, DecisionCertificate)>, Option<Box<EpochChange>>),
    /// Batches to delete: no block has ordered them, and none ever will.
    Nothing(Vec<BatchId>),
}

/// What is written, and who is told.
enum Row {
    Block(BlockId, Vec<u8>),
    Batch(BatchId, Arc<[u8]>),
    Certificate(Height, Vec<u8>),
    EpochChange(Epoch, Vec<u8>),
}

impl Row {
    fn payload(&self) -> Payload<'_> {
        match self {
            Self::Block(id, bytes) => Payload::Block(*id, bytes),
            Self::Batch(id, bytes) => Payload::Batch(*id, bytes),
            Self::Certificate(height, bytes) => Payload::Certificate(*height, bytes),
            Self::EpochChange(epoch, bytes) => Payload::EpochChange(*epoch, bytes),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Block(_, bytes) | Self::Certificate(_, bytes) | Self::EpochChange(_, bytes) => bytes.len(),
            Self::Batch(_, bytes) => bytes.len(),
        }
    }
}

/// Writes until the end.
pub(crate) fn run(wires: &Wires) {
    while let Taken::Item(first) = wires.keeper.take(None) {
        let mut over = Vec::new();
        let mut rows = rows(first, &mut over);
        while rows.iter().map(Row::len).sum::<usize>() < WRITE_BYTES
            && let Some(next) = wires.keeper.try_take()
        {
            rows.extend(self::rows(next, &mut over));
        }
        let payloads: Vec<_> = rows.iter().map(Row::payload).collect();
        let period = period_of(wires.state.newest().height);
        let begin = Instant::now();
        if wires.sound(wires.payload.put(period, &payloads)).is_none() {
            return;
        }
        wires.metrics.payload_sync.observe(begin.elapsed().as_secs_f64());
        rows.iter().for_each(|row| tell(wires, row));
        if !over.is_empty() && wires.sound(wires.payload.drop_batches(&over)).is_none() {
            return;
        }
    }
}

fn rows(keep: Keep, over: &mut Vec<BatchId>) -> Vec<Row> {
    match keep {
        Keep::Block(block) => vec![Row::Block(block.header.id(), encode_canonical(&*block))],
        Keep::Batch(id, bytes) => vec![Row::Batch(id, bytes)],
        Keep::Certificate(certified, epoch_change) => {
            // The epoch change goes first in the same write: an epoch is entered with both or neither.
            let epoch_change = epoch_change.map(|epoch_change| {
                Row::EpochChange(epoch_change.decision.epoch, encode_canonical(&*epoch_change))
            });
            let certificate = Row::Certificate(certified.0.height, encode_canonical(&certified.1));
            epoch_change.into_iter().chain([certificate]).collect()
        }
        Keep::Nothing(batches) => {
            over.extend(batches);
            Vec::new()
        }
    }
}

fn tell(wires: &Wires, row: &Row) {
    match row {
        Row::Block(id, _) => {
            wires.core.post(Input::Stored(*id));
            wires.apply.post(Apply::Came);
        }
        Row::Batch(id, _) => wires.desk.post(MempoolMsg::Stored(*id)),
        Row::Certificate(height, _) => wires.core.post(Input::CertificateStored(*height)),
        Row::EpochChange(..) => {}
    }
}
