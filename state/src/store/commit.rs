//! The one write: everything that a block came to, in one batch with one sync.

use std::collections::BTreeMap;

use cybermesh_executor::applied::{Applied, OutboundRow, Quarantined, Writes};
use cybermesh_executor::tree::TreeUpdate;
use cybermesh_proto::agree::{BatchRef, LogState};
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

/// 1,024 entries in a part of the stale list: what pruning reads at once.
const STALE_PART: usize = 1024;

/// 8 KiB: a hybrid attestation is half of that.
const ATTESTATION_BYTES_MAX: usize = 8 * 1024;
/// 4,096 sources may move with one block; a chain can have more, and they take turns.
pub const SOURCES_MAX: usize = 4096;
/// 512 bytes for the name of a source, and for its position.
const POSITION_BYTES_MAX: usize = 512;

/// The state that the chain begins with.
#[derive(Clone, Copy, Debug)]
pub struct InitialState<'a> {
    /// The rows of the genesis.
    pub writes: &'a Writes,
    /// Their tree, of height 0.
    pub tree: &'a TreeUpdate,
    /// The block that the chain grows from.
    pub block: BlockId,
    /// Who begins in quarantine.
    pub quarantines: &'a [Quarantined],
    /// The earliest moment at which something falls due.
    pub due: Option<TimeUs>,
}

/// A block's result with what this node adds to it.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// What the executor made of the block.
    pub applied: &'a Applied,
    /// The block's batches, in order.
    pub batches: &'a [BatchRef],
    /// This node's attestation of the decision, if it is a validator.
    pub attestation: Option<&'a [u8]>,
    /// The newest generation of the safety record whose sync has returned.
    pub synced_generation: u64,
    /// Sources whose position moved.
    pub positions: &'a [SourcePosition],
}

impl StateStore {
    /// Checks that the result follows the newest one, writes all of it, and returns when it is on disk.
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
        // Only a look at an older height would read them again.
        reader.nodes.remove(&applied.tree.stale_nodes);
        reader.nodes.insert(applied.tree.nodes.iter().map(|(name, node)| (name.as_slice(), node.as_slice())));
        reader.set_head(validated.next);
        Ok(())
    }
}

/// What belongs to this node alone, and what agreement goes on from.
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

/// The first rows of a store.
pub(super) fn put_initial(batch: &mut Batch<'_>, owner: &Owner, first: &InitialState<'_>) {
    let genesis = DecisionHash(owner.chain.0);
    put_state(batch, Height::ZERO, first.writes, first.tree);
    tiles::put(batch, Log::History, vec![(0, 0, leaf_hash(genesis.0.as_bytes()))]);
    // A genesis that quarantines more validators than there can be was refused where it was read.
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

/// Rows, their versions, the tree, and what all this made stale.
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

/// The stale list: nodes, and the keys whose older versions no height from this one on sees.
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

/// What a result adds to the logs, found while it was checked.
struct Validated {
    events: Vec<TileHash>,
    audit: Vec<TileHash>,
    history: Vec<TileHash>,
    next: Head,
}

/// The rows of the genesis and their tree belong together.
pub(super) fn check_initial(first: &InitialState<'_>) -> Result<(), StateError> {
    ensure_equal("height of the first state", &Height::ZERO, &first.tree.height)?;
    check_rows(first.writes, first.tree)
}

/// Checks a result against the head, and gives the head after it.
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
