//! What a result must fit before any of it is written. Nothing is repaired: the first thing that differs is named.

use std::collections::BTreeMap;

use cybermesh_executor::applied::{Applied, OutboundRow, Writes};
use cybermesh_executor::tree::TreeUpdate;
use cybermesh_proto::agree::{BatchRef, LogState};
use cybermesh_proto::merkle::{leaf_hash, root_of};
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{ChainId, Height};

use super::commit::{Commit, InitialState};
use super::head::Head;
use crate::error::{StateError, ensure_equal, ensure_within};
use crate::frontier::{Frontier, TileHash};

/// 8 KiB: a hybrid attestation is half of that.
const ATTESTATION_BYTES_MAX: usize = 8 * 1024;
/// 4,096 sources may move with one block; a chain can have more, and they take turns.
pub const SOURCES_MAX: usize = 4096;
/// 512 bytes for the name of a source, and for its position.
const POSITION_BYTES_MAX: usize = 512;

/// What a result adds to the logs, found while it was checked.
pub(super) struct Validated {
    pub(super) events: Vec<TileHash>,
    pub(super) audit: Vec<TileHash>,
    pub(super) history: Vec<TileHash>,
    pub(super) next: Head,
}

/// The rows of the genesis and their tree belong together.
pub(super) fn check_initial(first: &InitialState<'_>) -> Result<(), StateError> {
    ensure_equal("height of the first state", &Height::ZERO, &first.tree.height)?;
    check_rows(first.writes, first.tree)
}

/// Checks a result against the head, and gives the head after it.
pub(super) fn validate(chain: ChainId, head: &Head, commit: &Commit<'_>) -> Result<Validated, StateError> {
    let decision = &commit.applied.decision;
    ensure_equal("chain of the decision", &chain, &decision.chain)?;
    ensure_equal("height of the block", &head.height.next(), &decision.height)?;
    ensure_equal("previous decision", &head.decision, &decision.previous)?;
    ensure_equal("history root", &head.history.root(), &decision.history_root)?;
    ensure_equal("height of the tree", &decision.height, &commit.applied.tree.height)?;
    ensure_equal("root of the tree", &decision.state_root, &commit.applied.tree.root)?;
    check_rows(&commit.applied.writes, &commit.applied.tree)?;
    check_items(commit.applied, commit.batches)?;
    if commit.synced_generation < head.synced_generation {
        ensure_equal(
            "mirror of the safety record, which never falls",
            &head.synced_generation,
            &commit.synced_generation,
        )?;
    }
    check_sizes(commit)?;
    let seqs = check_outbox(head, commit.applied)?;
    advance_head(head, commit, seqs)
}

/// Keys ascend, and the tree holds exactly these rows.
fn check_rows(writes: &Writes, tree: &TreeUpdate) -> Result<(), StateError> {
    let ascend = writes.iter().zip(writes.iter().skip(1)).all(|((one, _), (other, _))| one < other);
    ensure_equal("ascending keys", &true, &ascend)?;
    ensure_equal("values of the tree", &writes.len(), &tree.values.len())?;
    let mut hashed: Vec<_> = writes.iter().map(|(key, value)| (key_hash(key), value)).collect();
    hashed.sort_unstable_by_key(|(key, _)| *key);
    let belong = hashed.into_iter().eq(tree.values.iter().map(|(key, value)| (*key, value)));
    ensure_equal("rows that are those of the tree", &true, &belong)
}

fn check_items(applied: &Applied, batches: &[BatchRef]) -> Result<(), StateError> {
    ensure_equal("items of the block", &applied.decision.tx.size.get(), &(applied.items.len() as u64))?;
    let batch = applied.items.iter().map(|item| item.batch as usize + 1).max().unwrap_or(0);
    ensure_within("batch of an item", batch, batches.len())
}

fn check_sizes(commit: &Commit<'_>) -> Result<(), StateError> {
    ensure_within("an attestation", commit.attestation.map_or(0, <[u8]>::len), ATTESTATION_BYTES_MAX)?;
    ensure_within("sources", commit.positions.len(), SOURCES_MAX)?;
    commit.positions.iter().try_for_each(|one| {
        ensure_within("name of a source", one.source.len(), POSITION_BYTES_MAX)?;
        ensure_within("position of a source", one.position.len(), POSITION_BYTES_MAX)
    })
}

/// The leaves are those of the decision, and every partition's seqs go on without a gap.
fn check_outbox(head: &Head, applied: &Applied) -> Result<BTreeMap<(u16, u32), u64>, StateError> {
    let outbox = &applied.decision.outbox;
    ensure_equal("outbound leaves", &outbox.count.get(), &(applied.outbound.len() as u64))?;
    let hashes: Vec<_> = applied.outbound.iter().map(|row| row.leaf_hash).collect();
    ensure_equal("outbox root", &outbox.root, &root_of(&hashes))?;
    let mut seqs = head.seqs.clone();
    for OutboundRow { topic, partition, seq, .. } in &applied.outbound {
        let newest = seqs.entry((*topic, *partition)).or_insert(0);
        ensure_equal("seq of an outbound leaf", &(*newest + 1), seq)?;
        *newest = *seq;
    }
    Ok(seqs)
}

fn advance_head(
    head: &Head,
    commit: &Commit<'_>,
    seqs: BTreeMap<(u16, u32), u64>,
) -> Result<Validated, StateError> {
    let applied = commit.applied;
    let decision = &applied.decision;
    let mut next = head.clone();
    let (mut events, mut audit, mut history) = (Vec::new(), Vec::new(), Vec::new());
    applied.event_leaves.iter().for_each(|leaf| next.events.append(*leaf, &mut events));
    applied.audit_leaves.iter().for_each(|leaf| next.audit.append(leaf_hash(leaf), &mut audit));
    check_log("event log", &decision.event_log, &next.events)?;
    check_log("audit log", &decision.audit_log, &next.audit)?;
    next.decision = decision.hash();
    next.history.append(leaf_hash(next.decision.0.as_bytes()), &mut history);
    next.height = decision.height;
    next.block = decision.block;
    next.state_root = decision.state_root;
    next.seqs = seqs;
    next.synced_generation = commit.synced_generation;
    Ok(Validated { events, audit, history, next })
}

fn check_log(what: &'static str, decided: &LogState, frontier: &Frontier) -> Result<(), StateError> {
    ensure_equal(what, &(decided.size.get(), decided.root), &(frontier.size(), frontier.root()))
}
