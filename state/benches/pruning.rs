//! Measures the size of both stores before and after 90% of the events are pruned.
//!
//! `EVENTS=1000000 cargo bench -p cybermesh-state --bench pruning` prints the table.
#![allow(clippy::unwrap_used, clippy::print_stdout, missing_docs, reason = "a bench prints its table")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use cybermesh_proto::{ChainId, Digest, Height};
use cybermesh_state::fixtures::{self, BlockShape};
use cybermesh_state::{
    Cursor, Horizon, InstanceId, MemoryBudget, Owner, Payload, PayloadStore, Period, StateStore,
};
use tempfile::TempDir;

/// Each block has 5,000 events of 512 bytes.
const SHAPE: BlockShape = BlockShape {
    seed: 7,
    items: 5000,
    batch_items: 1250,
    item_bytes: 512,
    rows: 1000,
    subjects: 100_000,
    delete_one_in: 0,
};
/// The topics that the generated blocks publish to, as (topic, partition count).
const EVENTS_TOPIC: (u16, u32) = (1, 12);
const POLICY_TOPIC: (u16, u32) = (2, 1);

fn main() {
    let events: u32 = std::env::var("EVENTS").ok().and_then(|text| text.parse().ok()).unwrap_or(100_000);
    let blocks = (events / SHAPE.items).max(10);
    let directory = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let owner = Owner { chain: ChainId(Digest::new([1; 32])), instance: InstanceId([1; 16]) };
    let (at_state, at_payload) = (directory.path().join("state"), directory.path().join("payload"));
    let (writes, tree) = fixtures::genesis_rows(SHAPE.subjects).unwrap();
    StateStore::create(&at_state, &owner, &MemoryBudget::default(), &fixtures::initial_state(&writes, &tree))
        .unwrap();
    PayloadStore::create(&at_payload, &owner, &MemoryBudget::default()).unwrap();
    let mut state = StateStore::open(&at_state, &owner, &MemoryBudget::default(), &[]).unwrap();
    let payload = PayloadStore::open(&at_payload, &owner, &MemoryBudget::default()).unwrap();

    for height in 1..=blocks {
        let block = fixtures::next_block(state.reader(), &owner, &SHAPE).unwrap();
        let bodies: Vec<_> =
            block.batches.iter().map(|batch| Payload::Batch(batch.reference.id, &batch.bytes)).collect();
        payload.put(Period(height), &bodies).unwrap();
        state.commit(&block.commit()).unwrap();
    }
    let all = SHAPE.items * blocks;
    println!("| {all} events | state store, MB | payload store, MB |\n|---|---:|---:|");
    let line =
        |what: &str| println!("| {what} | {:.1} | {:.1} |", megabytes(&at_state), megabytes(&at_payload));
    line("stored");
    state.compact().unwrap();
    payload.compact().unwrap();
    line("stored, compacted");

    let floor = blocks - blocks / 10;
    let confirmed: Vec<Cursor> = [EVENTS_TOPIC, POLICY_TOPIC]
        .into_iter()
        .flat_map(|(topic, partitions)| (0..partitions).map(move |partition| (topic, partition)))
        .map(|(topic, partition)| Cursor { topic, partition, seq: u64::MAX })
        .collect();
    let height = Height::new(floor.into());
    let began = Instant::now();
    state.prune(&Horizon { state: height, journal: height, confirmed: &confirmed }).unwrap();
    payload.drop_below(Period(floor), &BTreeSet::new()).unwrap();
    let took = began.elapsed().as_secs_f64();
    line("90% pruned");
    state.compact().unwrap();
    payload.compact().unwrap();
    line("90% pruned, compacted");
    println!("\npruning took {took:.1} s");
}

/// Returns the total size of the files in a directory, in MB.
fn megabytes(directory: &Path) -> f64 {
    let sizes = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len());
    sizes.sum::<u64>() as f64 / 1e6
}
