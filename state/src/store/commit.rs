//! Commits a block: validates its execution result against the head, then writes it in one atomic, synced
//! batch.
//!
//! Validation reports the first mismatch and leaves the store unchanged. The store never repairs a result.
//! Validation does not repeat the executor's hashes of rows and outbound leaves. Proofs and the scrub
//! check them.

use std::collections::BTreeMap;

use cybermesh_executor::applied::{Applied, OutboundRow, Quarantined, Writes};
use cybermesh_executor::tree::TreeUpdate;
use cybermesh_proto::consensus::{BatchRef, Header, LogState};
use cybermesh_proto::merkle::leaf_hash;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BlockId, ChainId, DecisionHash, Digest, Height, TimeUs};

use super::head::{Head, HeadSummary};
use super::keys;
use super::reads::{ConsensusContext, SourcePosition};
use super::{
    AUDIT, DECISIONS, HEADERS, ITEMS, Log, MARKS, StateStore, items, journal, load, outbox, tiles, versions,
};
use crate::db::Batch;
use crate::error::{StateError, ensure_equal, ensure_within};
use crate::frontier::{Frontier, TileHash};
use crate::owner::Owner;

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
    /// The block's header.
    pub header: &'a Header,
    /// The block's batches, in order.
    pub batches: &'a [BatchRef],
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
        versions::put(&mut batch, applied);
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
        batch.put(&HEADERS, &keys::at(height), &encode_canonical(commit.header));
        put_node_metadata(&mut batch, commit)?;
        batch.put(&MARKS, keys::HEAD, &validated.next.newest().to_bytes());
        reader.db.write(batch)?;
        reader.rows.update(applied);
        reader.empty.update(applied);
        reader.nodes.insert(applied.tree.nodes.iter().map(|(name, node)| (name.as_slice(), node.as_slice())));
        reader.set_head(validated.next);
        Ok(())
    }
}

/// Writes the consensus context and the node-local data: synced generation and source positions.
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
    for one in commit.positions {
        batch.put(&MARKS, &[keys::POSITIONS, &one.source].concat(), &one.position);
    }
    Ok(())
}

/// Writes the initial rows of a new store.
pub(super) fn put_initial(batch: &mut Batch<'_>, owner: &Owner, first: &InitialState<'_>) {
    let rows = first.writes.iter().filter_map(|(key, value)| Some((key.as_slice(), value.as_deref()?)));
    load::put_rows(batch, Height::ZERO, rows);
    versions::put_nodes(batch, &first.tree.nodes);
    // Genesis validation has already rejected an oversized quarantine list.
    let context = ConsensusContext::of(None, first.quarantines, first.due).unwrap_or_default();
    put_first_head(batch, owner, first.block, first.tree.root, &context);
}

/// Writes the marks and the history of a store at height 0.
pub(super) fn put_first_head(
    batch: &mut Batch<'_>,
    owner: &Owner,
    block: BlockId,
    state_root: Digest,
    context: &ConsensusContext,
) {
    let genesis = DecisionHash(owner.chain.0);
    tiles::put(batch, Log::History, vec![(0, 0, leaf_hash(genesis.0.as_bytes()))]);
    batch.put(&MARKS, keys::CONSENSUS_CONTEXT, &encode_canonical(context));
    batch.put(&MARKS, keys::SYNCED_GENERATION, &0_u64.to_be_bytes());
    super::floors::put(batch, [Height::ZERO; 3]);
    let newest = HeadSummary { height: Height::ZERO, decision: genesis, block, state_root };
    batch.put(&MARKS, keys::HEAD, &newest.to_bytes());
    batch.put(&MARKS, keys::OWNER, &owner.to_bytes());
}

/// The output of validation: the new tile hashes of each log, and the next head.
struct Validated {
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
    ensure_equal("replaced values", &commit.applied.writes.len(), &commit.applied.replaced.len())?;
    ensure_equal("height of the header", &decision.height, &commit.header.height)?;
    ensure_equal("view of the header", &decision.view, &commit.header.view)?;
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

/// Checks that the keys ascend and that the tree update has a hash for each key.
fn check_rows(writes: &Writes, tree: &TreeUpdate) -> Result<(), StateError> {
    ensure_equal("ascending keys", &true, &writes.is_sorted_by(|(one, _), (next, _)| one < next))?;
    ensure_equal("keys of the tree", &writes.len(), &tree.key_hashes.len())
}

fn check_items(applied: &Applied, batches: &[BatchRef]) -> Result<(), StateError> {
    ensure_equal("items of the block", &applied.decision.tx.size.get(), &(applied.items.len() as u64))?;
    let batch = applied.items.iter().map(|item| item.batch as usize + 1).max().unwrap_or(0);
    ensure_within("batch of an item", batch, batches.len())
}

fn check_sizes(commit: &Commit<'_>) -> Result<(), StateError> {
    ensure_within("sources", commit.positions.len(), SOURCES_MAX)?;
    commit.positions.iter().try_for_each(|one| {
        ensure_within("name of a source", one.source.len(), POSITION_BYTES_MAX)?;
        ensure_within("position of a source", one.position.len(), POSITION_BYTES_MAX)
    })
}

/// Checks the number of outbound leaves, and that each partition's sequence numbers continue
/// without a gap.
fn check_outbox(head: &Head, applied: &Applied) -> Result<BTreeMap<(u16, u32), u64>, StateError> {
    let outbox = &applied.decision.outbox;
    ensure_equal("outbound leaves", &outbox.count.get(), &(applied.outbound.len() as u64))?;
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
    let mut audit = Vec::new();
    let mut history = Vec::new();
    applied.audit_leaves.iter().for_each(|leaf| next.audit.append(leaf_hash(leaf), &mut audit));
    check_log("audit log", &decision.audit_log, &next.audit)?;
    next.decision = decision.hash();
    next.history.append(leaf_hash(next.decision.0.as_bytes()), &mut history);
    next.height = decision.height;
    next.block = decision.block;
    next.state_root = decision.state_root;
    next.seqs = seqs;
    next.synced_generation = commit.synced_generation;
    Ok(Validated { audit, history, next })
}

fn check_log(what: &'static str, decided: &LogState, frontier: &Frontier) -> Result<(), StateError> {
    ensure_equal(what, &(decided.size.get(), decided.root), &(frontier.size(), frontier.root()))
}
