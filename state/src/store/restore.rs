//! Fills a new state store from the verified pieces of a snapshot.
//!
//! The result looks like a store that was pruned up to the snapshot's height. Every value that no
//! root covers, such as the consensus context and the outbound sequence numbers, is derived from
//! the rows.

use std::path::Path;

use cybermesh_executor::block::outlook;
use cybermesh_executor::context::outbound;
use cybermesh_model::chain::{COMMITS, Chain, EPOCHS};
use cybermesh_proto::Digest;
use cybermesh_proto::consensus::Header;
use cybermesh_proto::snapshot::{BLOCKS_MAX, PastBlock, SnapshotHead, TileSpan, TiledLog};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_verify::{PureRust, VerifiedHead, VerifiedPart};

use super::head::HeadSummary;
use super::reads::ConsensusContext;
use super::tiles::TileHash;
use super::{
    HEADS, Log, MARKS, SPEC, StateReader, commit, floors, keys, open, outbox, rows, tiles,
};
use crate::db::{Access, Db, DbBatch};
use crate::error::Result;
use crate::expiry::Floor;
use crate::family::MemoryBudget;
use crate::owner::Owner;

/// A state store that still lacks rows or its tree.
pub(crate) struct Restore {
    db: Db,
    owner: Owner,
}

impl Restore {
    /// Creates the store with the content of the head.
    pub(crate) fn begin(
        path: &Path,
        owner: &Owner,
        memory: &MemoryBudget,
        head: &VerifiedHead,
    ) -> Result<Self> {
        Db::create(SPEC, path, memory, |batch| {
            put_marks(batch, owner, head);
            put_tiles(batch, head.head());
        })?;

        let db = Db::open(SPEC, path, memory, Access::ReadWrite)?;
        for blocks in head.blocks().chunks(BLOCKS_MAX) {
            let mut batch = db.batch();
            for PastBlock {
                decision,
                header,
                batches,
            } in blocks
            {
                commit::put_block(&mut batch, decision, header, batches, &[])?;
            }
            db.write(batch)?;
        }
        Ok(Self { db, owner: *owner })
    }

    /// Writes the rows and the entries of one part.
    pub(crate) fn add(&self, part: &VerifiedPart) -> Result<()> {
        let mut batch = self.db.batch();
        rows::put_rows(&mut batch, part.rows());
        for (id, entry) in part.entries() {
            rows::put_entry(&mut batch, id, entry);
        }
        self.db.write(batch)
    }

    /// Builds the tree, runs the startup checks, writes the derived values, and closes the store.
    pub(crate) fn finish(
        self,
        chain: &Chain,
        head: &VerifiedHead,
        synced_generation: u64,
        progress: impl FnMut(u64) -> Result<()>,
    ) -> Result<()> {
        let reader = open::open(self.db, &self.owner, progress)?;
        let mut batch = reader.db.batch();
        batch.put(
            &MARKS,
            keys::SYNCED_GENERATION,
            &synced_generation.to_be_bytes(),
        );
        if let Some(newest) = head.blocks().last() {
            put_derived(&mut batch, &reader, chain, &newest.header)?;
        }
        reader.db.write(batch)
    }
}

/// Writes the owner, the snapshot's height, the floors and the head.
fn put_marks(batch: &mut DbBatch<'_>, owner: &Owner, head: &VerifiedHead) {
    let height = head.decision().height;
    batch.put(&MARKS, keys::OWNER, &owner.to_bytes());
    batch.put(&MARKS, keys::SNAPSHOT_HEIGHT, &height.get().to_be_bytes());

    // A snapshot has the state and some recent decisions, so the journal begins with the next
    // block.
    let oldest_decision = head
        .blocks()
        .first()
        .map_or(height, |block| block.decision.height);
    floors::put(batch, Floor::Blocks, height);
    floors::put(batch, Floor::Undo, height);
    floors::put(batch, Floor::Journal, height.next());
    floors::put(batch, Floor::Unindexed, height.next());
    floors::put(batch, Floor::Decisions, oldest_decision);

    // The startup checks need a context and a synced generation. `Restore::finish` writes their
    // values.
    commit::put_head(
        batch,
        HeadSummary::of(head.decision()),
        &ConsensusContext::default(),
        0,
    );
}

/// Writes the open tiles, and appends the snapshot's own decision to the history.
fn put_tiles(batch: &mut DbBatch<'_>, head: &SnapshotHead) {
    for log in [TiledLog::History, TiledLog::Audit] {
        for (span, hashes) in head.tiles(log) {
            let hashes = (span.first..).zip(hashes).map(|(index, &hash)| TileHash {
                level: span.level,
                index,
                hash,
            });
            tiles::put(batch, log.into(), hashes.collect());
        }
    }
    let mut history = head.frontier(TiledLog::History).unwrap_or_default();
    tiles::append(
        batch,
        Log::History,
        &mut history,
        &[head.decision.hash().0.as_bytes()],
    );
}

/// Writes the consensus context and the newest sequence number of each outbound partition.
fn put_derived(
    batch: &mut DbBatch<'_>,
    reader: &StateReader,
    chain: &Chain,
    header: &Header,
) -> Result<()> {
    let after = outlook(reader, chain, &PureRust, header)?;
    let context = ConsensusContext::of(after.next.as_ref(), &after.quarantines, after.due)?;
    batch.put(&MARKS, keys::CONSENSUS_CONTEXT, &encode_canonical(&context));

    let heads = outbound::heads(chain, reader, header.epoch)?;
    batch.put(&HEADS, &keys::at(header.height), &encode_canonical(&heads));

    for topic in heads.0.iter() {
        // Commits records and epoch changes have no outbox leaves.
        if [COMMITS, EPOCHS].contains(&topic.topic) {
            continue;
        }
        // A start reads the newest sequence number of a partition from its last row in `runs`.
        for (partition, seq) in (0..).zip(topic.seqs.iter()) {
            if seq.get() > 0 {
                let key = outbox::run_key(topic.topic, partition, seq.get());
                outbox::put_run(batch, &key, header.height, seq.get());
            }
        }
    }
    Ok(())
}

impl From<TiledLog> for Log {
    fn from(log: TiledLog) -> Self {
        match log {
            TiledLog::History => Self::History,
            TiledLog::Audit => Self::Audit,
        }
    }
}

impl StateReader {
    /// Returns the hashes of one tile.
    pub fn tile(&self, log: TiledLog, span: TileSpan) -> Result<Vec<Digest>> {
        self.hashes(log.into(), span.level, span.first, span.first + span.count)
    }
}
