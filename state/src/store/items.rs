//! The outcomes of a block's transactions.
//!
//! Each event of a bundle is a transaction, and so is each other item. Each block has one
//! run-length encoded row. If all transactions have the same outcome, the row has one run per
//! batch.
//!
//! ```text
//!   length-prefixed batch references (canonical CBOR)
//!   for each run: batch, index of the first transaction, count, outcome     (varints)
//! ```

use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::BatchRef;
use cybermesh_proto::limits::BLOCK_BATCHES_MAX;
use cybermesh_proto::wire::{List, Wire, decode_canonical, encode_canonical};
use serde::{Deserialize, Serialize};

use super::{ITEMS, StateReader, keys};
use crate::bytes::{ByteReader, put_bytes, put_varint};
use crate::error::Result;
use crate::expiry::Floor;

/// The location and outcome of a decided transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ItemEntry {
    /// The batch that contains the transaction.
    pub batch: BatchRef,
    /// The index among the transactions of that batch.
    pub index_in_batch: u32,
    /// The numeric outcome code.
    pub outcome: u16,
}

/// The batches of a block.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct Batches(List<BatchRef, BLOCK_BATCHES_MAX>);

impl Wire for Batches {
    const NAME: &'static str = "batches of a block";
    const BYTES_MAX: usize = 64 * BLOCK_BATCHES_MAX + 16;
}

/// Consecutive transactions of one batch that have the same outcome.
pub struct OutcomeRun {
    pub batch: u32,
    pub first_index: u32,
    pub count: u32,
    pub outcome: u16,
}

/// Encodes the row of a block, or returns `None` if the block has too many batches.
pub fn encode(batches: &[BatchRef], items: &[DecidedItem]) -> Option<Vec<u8>> {
    let mut row = Vec::new();
    put_bytes(
        &mut row,
        &encode_canonical(&Batches(List::new(batches.to_vec())?)),
    );

    for run in items.chunk_by(continues_run) {
        let first = run.first()?;
        put_varint(&mut row, first.batch.into());
        put_varint(&mut row, first.position.into());
        put_varint(&mut row, run.len() as u64);
        put_varint(&mut row, first.outcome.into());
    }
    Some(row)
}

/// Returns whether `next` directly follows `item` in the same batch, and has the same outcome.
fn continues_run(item: &DecidedItem, next: &DecidedItem) -> bool {
    let is_neighbour =
        item.batch == next.batch && item.position.checked_add(1) == Some(next.position);
    is_neighbour && item.outcome == next.outcome
}

fn decode_run(reader: &mut ByteReader<'_>) -> Option<OutcomeRun> {
    Some(OutcomeRun {
        batch: reader.varint_u32()?,
        first_index: reader.varint_u32()?,
        count: reader.varint_u32()?,
        outcome: reader.varint_u32()?.try_into().ok()?,
    })
}

pub fn decode(row: &[u8]) -> Option<(Vec<BatchRef>, Vec<OutcomeRun>)> {
    let mut reader = ByteReader::new(row);
    let batches: Batches = decode_canonical(reader.bytes()?).ok()?;
    Some((batches.0.into_vec(), reader.list(decode_run)?))
}

/// Finds the entry at `index` of the block by counting through the runs.
pub fn find(batches: &[BatchRef], runs: &[OutcomeRun], mut index: u32) -> Option<ItemEntry> {
    for run in runs {
        if index < run.count {
            let batch = *batches.get(run.batch as usize)?;
            return Some(ItemEntry {
                batch,
                index_in_batch: run.first_index.checked_add(index)?,
                outcome: run.outcome,
            });
        }
        index = index.saturating_sub(run.count);
    }
    None
}

impl StateReader {
    /// Returns the entries of a block's transactions in order. Height 0 has none.
    pub fn items(&self, height: Height) -> Result<Vec<ItemEntry>> {
        if height == Height::ZERO {
            return Ok(Vec::new());
        }
        let (batches, runs) = self.read_outcomes(Floor::Journal, height)?;
        let mut items = Vec::new();
        for run in runs {
            let Some(&batch) = batches.get(run.batch as usize) else {
                return Err(ITEMS.damaged(&keys::at(height), "no such batch"));
            };
            items.reserve(run.count as usize);
            for nth in 0..run.count {
                let index_in_batch = run.first_index.saturating_add(nth);
                items.push(ItemEntry {
                    batch,
                    index_in_batch,
                    outcome: run.outcome,
                });
            }
        }
        Ok(items)
    }

    /// Returns one entry of a block without listing the others, or `None` if `index` is out of
    /// range.
    pub fn item(&self, height: Height, index: u32) -> Result<Option<ItemEntry>> {
        let (batches, runs) = self.read_outcomes(Floor::Journal, height)?;
        Ok(find(&batches, &runs, index))
    }

    /// Returns the batch references of a block in order.
    pub fn batches(&self, height: Height) -> Result<Vec<BatchRef>> {
        let (batches, _) = self.read_outcomes(Floor::Decisions, height)?;
        Ok(batches)
    }

    /// Reads the row of a block. Its batch references are kept longer than its outcomes, so the
    /// caller names the floor.
    fn read_outcomes(
        &self,
        floor: Floor,
        height: Height,
    ) -> Result<(Vec<BatchRef>, Vec<OutcomeRun>)> {
        let key = keys::at(height);
        let row = self.retained(floor, height, || self.db.get_required(&ITEMS, &key))?;
        decode(&row).ok_or_else(|| ITEMS.damaged(&key, "invalid item list"))
    }
}
