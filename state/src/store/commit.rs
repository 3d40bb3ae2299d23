//! Commits a block: validates its execution result against the head, then writes it in one atomic, synced
//! batch.
//!
//! Validation reports the first mismatch and leaves the store unchanged. The store never repairs a result.

use std::collections::BTreeMap;

use cybermesh_executor::applied::{Applied, OutboundRow, Quarantined, Writes};
use cybermesh_executor::tree::TreeUpdate;
use cybermesh_proto::consensus::{BatchRef, LogState};
use cybermesh_proto::merkle::{leaf_hash, root_of};
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BlockId, ChainId, DecisionHash, Height, TimeUs};

use super::head::{Head, HeadSummary};
use super::keys::{self, key};
use super::reads::{ConsensusContext, SourcePosition};
use super::{
    ATTESTATIONS, AUDIT, DECISIONS, GONE, ITEMS, Log, MARKS, NODES, ROWS, STALE, StateStore, VALUES, items,
    journal, outbox, tiles,
};
use crate::bytes::{put_bytes, put_varint};
use crate::db::Batch;
use crate::error::{StateError, ensure_equal, ensure_within};
use crate::frontier::{Frontier, TileHash};
use crate::owner::Owner;

/// One row of the stale list has at most 1,024 entries, which bounds a single read during pruning.
const STALE_PART: usize = 1024;

/// An attestation is limited to 8 KiB, about twice the size of a hybrid attestation.
const ATTESTATION_BYTES_MAX: usize = 8 * 1024;
/// One commit updates at most 4,096 source positions. A chain with more sources spreads the updates over
/// several blocks.
pub const SOURCES_MAX: usize = 4096;
/// A source name and a source position are each limited to 512 bytes.
const POSITION_BYTES_MAX: usize = 512;

/// The genesis state from which a store is created.
#[derive(Clone, Copy, Debug)]
pub struct InitialState<'a> {
    /// The rows of the genesis.
    pub writes: &'a Writes,
    /// The state tree at height 0.
    pub tree: &'a TreeUpdate,
    /// The ID of the genesis block.
    pub block: BlockId,
    /// The validators that start in quarantine.
    pub quarantines: &'a [Quarantined],
    /// The earliest time at which scheduled work, such as a rule expiry, is due.
    pub due: Option<TimeUs>,
}

/// A block's execution result and the node-local data that is written with it.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// The execution result of the block.
    pub applied: &'a Applied,
    /// The block's batches, in order.
    pub batches: &'a [BatchRef],
    /// This node's attestation of the decision, if it is a validator.
    pub attestation: Option<&'a [u8]>,
    /// The newest generation of the safety record whose sync has returned.
    pub synced_generation: u64,
    /// The source positions that changed.
    pub positions: &'a [SourcePosition],
}

impl StateStore {
    /// Checks that the result extends the head, writes it atomically, and returns after it is on disk.
    pub fn commit(&mut self, commit: &Commit<'_>) -> Result<(), StateError> {
        let reader = &self.reader;
        reader.db.check_not_poisoned()?;
        let validated = validate(reader.chain, &reader.head(), commit)?;
        let mut batch = reader.db.batch();
        let applied = commit.applied;
        let height = applied.decision.height;
        put_state(&mut batch, height, &applied.writes, &applied.tree);
        tiles::put(&mut batch, Log::Events, validated.events);
        tiles::put(&mut batch, Log::Audit, validated.audit);
        tiles::put(&mut batch, Log::History, validated.history);
        let first_audit = validated.next.audit.size() - applied.audit_leaves.len() as u64;
        for (index, leaf) in (first_audit..).zip(&applied.audit_leaves) {
            batch.put(&AUDIT, &keys::number(index), leaf);
        }
        journal::put(&mut batch, height, &applied.items);
        outbox::put(&mut batch, height, &applied.outbound);
        let items = items::encode(commit.batches, &applied.items).ok_or(StateError::TooLarge {
            what: "batches of a block",
            size: commit.batches.len(),
            limit: cybermesh_proto::limits::BLOCK_BATCHES_MAX,
        })?;
        batch.put(&ITEMS, &keys::at(height), &items);
        batch.put(&DECISIONS, &keys::at(height), &encode_canonical(&applied.decision));
        put_node_metadata(&mut batch, commit)?;
        batch.put(&MARKS, keys::HEAD, &validated.next.newest().to_bytes());
        reader.db.write(batch)?;
        // Only reads of older heights need stale nodes, so the cache drops them.
        reader.nodes.remove(&applied.tree.stale_nodes);
        reader.nodes.insert(applied.tree.nodes.iter().map(|(name, node)| (name.as_slice(), node.as_slice())));
        reader.set_head(validated.next);
        Ok(())
    }
}

/// Writes the consensus context and the node-local data: synced generation, attestation and source positions.
fn put_node_metadata(batch: &mut Batch<'_>, commit: &Commit<'_>) -> Result<(), StateError> {
    let applied = commit.applied;
    let context = ConsensusContext::of(applied.next.as_ref(), &applied.quarantines, applied.due);
    let context = context.ok_or(StateError::TooLarge {
        what: "quarantines",
        size: applied.quarantines.len(),
        limit: super::reads::QUARANTINES_MAX,
    })?;
    batch.put(&MARKS, keys::CONSENSUS_CONTEXT, &encode_canonical(&context));
    batch.put(&MARKS, keys::SYNCED_GENERATION, &commit.synced_generation.to_be_bytes());
    if let Some(attestation) = commit.attestation {
        batch.put(&ATTESTATIONS, &keys::at(applied.decision.height), attestation);
    }
    for one in commit.positions {
        batch.put(&MARKS, &[keys::POSITIONS, &one.source].concat(), &one.position);
    }
    Ok(())
}

/// Writes the initial rows of a new store.
pub(super) fn put_initial(batch: &mut Batch<'_>, owner: &Owner, first: &InitialState<'_>) {
    let genesis = DecisionHash(owner.chain.0);
    put_state(batch, Height::ZERO, first.writes, first.tree);
    tiles::put(batch, Log::History, vec![(0, 0, leaf_hash(genesis.0.as_bytes()))]);
    // Genesis validation has already rejected an oversized quarantine list.
    let context = ConsensusContext::of(None, first.quarantines, first.due).unwrap_or_default();
    batch.put(&MARKS, keys::CONSENSUS_CONTEXT, &encode_canonical(&context));
    batch.put(&MARKS, keys::SYNCED_GENERATION, &0_u64.to_be_bytes());
    for floor in [keys::FLOOR_STATE, keys::FLOOR_JOURNAL] {
        batch.put(&MARKS, floor, &0_u64.to_be_bytes());
    }
    let newest = HeadSummary {
        height: Height::ZERO,
        decision: genesis,
        block: first.block,
        state_root: first.tree.root,
    };
    batch.put(&MARKS, keys::HEAD, &newest.to_bytes());
    batch.put(&MARKS, keys::OWNER, &owner.to_bytes());
}

/// Writes the changed rows, their versions, the new tree nodes and the stale list.
fn put_state(batch: &mut Batch<'_>, height: Height, writes: &Writes, tree: &TreeUpdate) {
    for (name, value) in writes {
        match value {
            Some(value) => batch.put(&ROWS, &key(&[name]), value),
            None => batch.delete(&ROWS, &key(&[name])),
        }
    }
    for (name, value) in writes {
        match value {
            Some(_) => batch.delete(&GONE, &key(&[name])),
            None => batch.put(&GONE, &key(&[name]), &[]),
        }
    }
    for (hashed, value) in &tree.values {
        let version = value.as_ref().map_or(vec![0], |value| [&[1], value.as_slice()].concat());
        batch.put(&VALUES, &keys::value(hashed, height), &version);
    }
    for (name, node) in &tree.nodes {
        batch.put(&NODES, &key(&[name]), node);
    }
    put_stale_list(batch, height, writes, tree);
}

/// Writes the stale list, which names the tree nodes and the keys whose earlier versions this height
/// supersedes.
fn put_stale_list(batch: &mut Batch<'_>, height: Height, writes: &Writes, tree: &TreeUpdate) {
    let nodes = tree.stale_nodes.iter().map(|node| (0, node.as_slice()));
    let rows = writes.iter().map(|(name, value)| (if value.is_some() { 1 } else { 2 }, name.as_slice()));
    let entries: Vec<_> = nodes.chain(rows).collect();
    for (part, entries) in (0..).zip(entries.chunks(STALE_PART)) {
        let mut row = Vec::new();
        for (kind, bytes) in entries {
            put_varint(&mut row, *kind);
            put_bytes(&mut row, bytes);
        }
        batch.put(&STALE, &keys::stale(height, part), &row);
    }
}

/// The output of validation: the new tile hashes of each log, and the next head.
struct Validated {
    events: Vec<TileHash>,
    audit: Vec<TileHash>,
    history: Vec<TileHash>,
    next: Head,
}

/// Checks that the genesis tree has height 0 and matches the genesis rows.
pub(super) fn check_initial(first: &InitialState<'_>) -> Result<(), StateError> {
    ensure_equal("height of the initial state", &Height::ZERO, &first.tree.height)?;
    check_rows(first.writes, first.tree)
}

/// Validates a commit against the head and computes the next head.
fn validate(chain: ChainId, head: &Head, commit: &Commit<'_>) -> Result<Validated, StateError> {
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
            "synced generation of the safety record, which must not decrease",
            &head.synced_generation,
            &commit.synced_generation,
        )?;
    }
    check_sizes(commit)?;
    let seqs = check_outbox(head, commit.applied)?;
    advance_head(head, commit, seqs)
}

/// Checks that the keys ascend and that the tree update contains exactly these rows.
fn check_rows(writes: &Writes, tree: &TreeUpdate) -> Result<(), StateError> {
    let ascend = writes.iter().zip(writes.iter().skip(1)).all(|((one, _), (other, _))| one < other);
    ensure_equal("ascending keys", &true, &ascend)?;
    ensure_equal("values of the tree", &writes.len(), &tree.values.len())?;
    let mut hashed: Vec<_> = writes.iter().map(|(key, value)| (key_hash(key), value)).collect();
    hashed.sort_unstable_by_key(|(key, _)| *key);
    let rows_match = hashed.into_iter().eq(tree.values.iter().map(|(key, value)| (*key, value)));
    ensure_equal("rows match the tree", &true, &rows_match)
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

/// Checks that the outbound leaves match the decision and that each partition's sequence numbers continue
/// without a gap.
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
    let mut events = Vec::new();
    let mut audit = Vec::new();
    let mut history = Vec::new();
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
