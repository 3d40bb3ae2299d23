//! What must hold after a crash, whatever the moment.
//!
//! 1. Everything promised is there: payload, record, results.
//! 2. No half block: of the newest result every part is there and fits the decision.
//! 3. The record is never older than what left, and never said to be lost.

use std::path::Path;

use cybermesh_proto::agree::BatchRef;
use cybermesh_proto::merkle::{leaf_hash, verify_inclusion};
use cybermesh_proto::{BatchId, Digest, Height};
use cybermesh_state::fixtures::leaf_bytes;
use cybermesh_state::store::Log;
use cybermesh_state::{RecordStatus, StateError, StateReader, record_status};

use crate::acks::Acks;
use crate::child::{RETAINED_HEIGHTS, attestation};
use crate::stores::{Stores, block};
use crate::{CrashError, ensure};

/// Opens what is left, holds it against the promises, and gives what from now on has to be there.
pub fn check(directory: &Path, seed: u64, acks: &Acks) -> Result<Acks, CrashError> {
    if *acks == Acks::default() {
        // Perhaps it ended inside `init`: that is called again.
        Stores::init(directory)?;
    }
    let stores = Stores::open(directory)?;
    record(&stores, acks)?;
    let reader = stores.state.reader();
    let height = reader.newest().height.get();
    ensure(height >= acks.state, || format!("height {height} of {} promised", acks.state))?;
    ensure(height <= acks.state + 1, || format!("height {height}, only {} was begun", acks.state + 1))?;
    payload(&stores, seed, height.max(acks.payload))?;
    for height in height.saturating_sub(1).max(1)..=height {
        block_complete(&stores, Height::new(height))?;
    }
    let record = stores.generation().unwrap_or(0);
    Ok(Acks { payload: acks.payload.max(height), record, state: height })
}

fn record(stores: &Stores, acks: &Acks) -> Result<(), CrashError> {
    let generation = stores.generation();
    let found = generation.unwrap_or(0);
    ensure(found >= acks.record, || format!("record {found}, {} has left", acks.record))?;
    let synced_generation = stores.state.reader().synced_generation();
    ensure(synced_generation <= acks.record, || {
        format!("mirror {synced_generation} of a record that was not synced")
    })?;
    let status = record_status(generation, synced_generation, stores.first_boot);
    let correct = match status {
        RecordStatus::Intact => true,
        RecordStatus::FirstBoot => acks.record == 0,
        RecordStatus::RecordMissing | RecordStatus::RecordOlder { .. } => false,
    };
    ensure(correct, || format!("{status:?} after generation {} was promised", acks.record))
}

/// The payload of every height that was promised and not let go.
fn payload(stores: &Stores, seed: u64, acknowledged: u64) -> Result<(), CrashError> {
    for height in acknowledged.saturating_sub(RETAINED_HEIGHTS / 2).max(1)..=acknowledged {
        let id = block(seed, height);
        let missing = |what: &str| format!("{what} of height {height} of {acknowledged}");
        let names = stores.payload.block(&id)?;
        let names = names.ok_or_else(|| CrashError::Violation(missing("the block")))?;
        let certificate = stores.payload.certificate_from(Height::new(height))?;
        let expected = (Height::new(height), id.0.as_bytes().to_vec());
        ensure(certificate == Some(expected), || missing("the certificate"))?;
        for name in names.chunks_exact(32).filter_map(Digest::from_slice) {
            ensure(stores.payload.batch(&BatchId(name))?.is_some(), || missing("a batch"))?;
        }
    }
    Ok(())
}

/// Every part of a result, each against the decision.
fn block_complete(stores: &Stores, height: Height) -> Result<(), CrashError> {
    let reader = stores.state.reader();
    let decision =
        reader.decision(height)?.ok_or_else(|| CrashError::Violation(format!("no decision of {height}")))?;
    let load = |batch: &BatchRef| stores.payload.batch(&batch.id);
    let items = reader.items(height)?;
    ensure(items.len() as u64 == decision.tx.size.get(), || format!("items of {height}"))?;
    let proof = reader.tx_proof(height, 0, load)?;
    let proof = proof.ok_or_else(|| CrashError::Violation(format!("no item of {height}")))?;
    let size = decision.tx.size.get();
    let valid = verify_inclusion(&proof.leaf.hash(), 0, size, &proof.path, &decision.tx.root);
    ensure(valid.is_ok(), || format!("the first item of {height}"))?;
    outbox(reader, height)?;
    let own = reader.attestation(height)?;
    ensure(own == Some(attestation(height.get())), || format!("the attestation of {height}"))?;
    for (log, state) in [(Log::Events, decision.event_log), (Log::Audit, decision.audit_log)] {
        ensure(reader.log_root(log, state.size.get())? == state.root, || format!("{log:?} at {height}"))?;
    }
    for subject in 0..80 {
        reader.proof(height, format!("subject/{subject:08}").as_bytes())?;
    }
    if height == reader.newest().height {
        let position = height.get().to_be_bytes();
        ensure(reader.source_position(b"source")?.as_deref() == Some(&position), || {
            format!("position at {height}")
        })?;
        let all: Vec<_> = (0..80).map(|subject| format!("subject/{subject:08}").into_bytes()).collect();
        reader.verify_rows(&all.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
    }
    Ok(())
}

fn outbox(reader: &StateReader, height: Height) -> Result<(), CrashError> {
    let leaves = reader.outbox(height)?;
    let decision =
        reader.decision(height)?.ok_or_else(|| CrashError::Violation(format!("no decision of {height}")))?;
    let count = decision.outbox.count.get();
    ensure(leaves.len() as u64 == count, || format!("outbox of {height}"))?;
    for leaf in leaves.iter().step_by(5) {
        let bytes = reader.outbox_bytes(leaf, |index| Ok::<_, StateError>(leaf_bytes(height, index)))?;
        let path = reader.outbox_path(height, leaf.position)?.unwrap_or_default();
        let position = u64::from(leaf.position);
        let valid = verify_inclusion(&leaf_hash(&bytes), position, count, &path, &decision.outbox.root);
        ensure(valid.is_ok(), || format!("outbound leaf {position} of {height}"))?;
    }
    Ok(())
}
