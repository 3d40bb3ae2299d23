//! A validator that tries to fill the disks of the others with batches that are never ordered.
//!
//! Each batch names a registry that is just new enough for peers to store the batch, but too old for the next leader to
//! propose it. The behaviour attacks the disk quota of an author and the deletion of expired batches.

use cybermesh_proto::consensus::{Batch, BatchHeader};
use cybermesh_proto::{BatchSeq, Height};

use super::stuffer::{full_batch, large_event};
use super::toolkit::packet_of;
use super::{Behaviour, Context};
use crate::net::Kind;

/// The validator pushes a batch every 20 ms.
const PAUSE_US: u64 = 20_000;
/// The validator stops after 40 batches, which is twice the quota in a cluster of four.
const BATCHES: u64 = 40;

/// The state of the behaviour.
#[derive(Default)]
pub struct DiskFiller {
    pushed: u64,
}

impl DiskFiller {
    /// Returns the next batch, or `None` while the chain is too short or contains no large event.
    fn next_batch(&self, context: &Context<'_>) -> Option<Batch> {
        let limits = context.limits();
        let next_height = context.state().newest()?.block.header.height.next();
        let reg = Height::new(next_height.get().checked_sub(limits.registry_lag.into())?);
        let batch = full_batch(
            context,
            BatchSeq::new(self.pushed + 1),
            &large_event(context)?,
            limits.batch_bytes as usize,
        )?;
        let signed = context.sign(BatchHeader { reg, ..batch.header })?;
        Some(Batch { header: signed.statement, signature: signed.signature, items: batch.items })
    }
}

impl Behaviour for DiskFiller {
    fn start(&mut self, context: &mut Context<'_>) {
        context.after(PAUSE_US, 0);
    }

    fn timer(&mut self, context: &mut Context<'_>, _token: u64) {
        if let Some(batch) = self.next_batch(context) {
            context.send_all(&packet_of(Kind::Batch, &batch));
            context.inject("stale-batch");
            self.pushed += 1;
        }
        if self.pushed < BATCHES {
            context.after(PAUSE_US, 0);
        }
    }
}
