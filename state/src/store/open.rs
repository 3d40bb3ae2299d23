//! The consistency checks at startup. The first mismatch refuses the store, and the error names the
//! value.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use cybermesh_proto::consensus::{Decision, LogState};
use cybermesh_proto::merkle::{Frontier, empty_root, leaf_hash};
use cybermesh_proto::{Count, Digest, Height};

use super::head::{Head, HeadSummary};
use super::index::Index;
use super::versions::{Version, Versions};
use super::{
    DECISIONS, HEADERS, HEADS, ITEMS, Log, MARKS, OUTBOX, RUNS, StateReader, TILES, UNDO,
    UNINDEXED, floors, keys, outbox, rows,
};
use crate::bytes::ByteReader;
use crate::db::{Db, Snapshot};
use crate::error::{Result, ensure_equal};
use crate::owner::Owner;

/// Builds a reader after checking the owner, head, newest decision, rows, logs and outbox.
/// `progress` receives the number of rows that the tree contains so far.
pub(super) fn open(
    db: Db,
    owner: &Owner,
    progress: impl FnMut(u64) -> Result<()>,
) -> Result<StateReader> {
    owner.check(
        "the owner of the state store",
        &db.get_required(&MARKS, keys::OWNER)?,
    )?;
    let row = db.get_required(&MARKS, keys::HEAD)?;
    let newest =
        HeadSummary::from_bytes(&row).ok_or_else(|| MARKS.damaged(keys::HEAD, "invalid head"))?;

    let floors = floors::read(&db)?;
    let snapshot_height = floors::read_snapshot_height(&db)?;
    // The logs and sequence numbers are filled in below, because reading them needs a reader.
    let head = Head {
        newest,
        audit: Frontier::default(),
        history: Frontier::default(),
        seqs: BTreeMap::new(),
        synced_generation: floors::read_mark(&db, keys::SYNCED_GENERATION, "invalid number")?,
        context: db.get_required(&MARKS, keys::CONSENSUS_CONTEXT)?,
    };

    let tree = rows::rebuild(&db, progress)?;
    ensure_equal("root of the rows", &newest.state_root, &tree.root())?;

    let db = Arc::new(db);
    let versions = Versions::new(Version::new(newest.height, tree), Snapshot::of(&db));
    let reader = StateReader {
        index: Arc::new(Index::new(owner, db.memory().run_entries())),
        db,
        chain: owner.chain,
        head: Arc::new(RwLock::new(Arc::new(head.clone()))),
        floors,
        snapshot_height,
        versions: Arc::new(RwLock::new(versions)),
        merger: Arc::default(),
        large_counts: Arc::default(),
    };

    // This read only checks that the context decodes.
    reader.consensus_context()?;
    let decision = reader.check_decision(&newest)?;
    reader.check_nothing_above(newest.height)?;
    let audit = reader.read_audit_log(decision.as_ref())?;
    let history = reader.read_history(&newest, decision.as_ref())?;
    let seqs = reader.read_seqs()?;
    reader.set_head(Head {
        audit,
        history,
        seqs,
        ..head
    });
    reader.open_index()?;
    Ok(reader)
}

impl StateReader {
    /// Compares the head with the newest decision, and returns that decision. Height 0 has none.
    fn check_decision(&self, newest: &HeadSummary) -> Result<Option<Decision>> {
        let decision = self.decision(newest.height)?;
        match &decision {
            None => ensure_equal(
                "decision of the first height",
                &self.chain.0,
                &newest.decision.0,
            )?,
            Some(decision) => {
                ensure_equal("chain of the newest decision", &self.chain, &decision.chain)?;
                ensure_equal("the newest decision", &newest.decision, &decision.hash())?;
                ensure_equal(
                    "block of the newest decision",
                    &newest.block,
                    &decision.block,
                )?;
                ensure_equal(
                    "state of the newest decision",
                    &newest.state_root,
                    &decision.state_root,
                )?;
            }
        }
        Ok(decision)
    }

    /// Checks that no family keyed by height has a row above `newest`.
    fn check_nothing_above(&self, newest: Height) -> Result<()> {
        let from = keys::at(newest.next());
        for family in &[DECISIONS, HEADERS, ITEMS, HEADS, UNDO, UNINDEXED, OUTBOX] {
            if let Some((key, _)) = self.db.first(family, &from, keys::END)? {
                return Err(family.damaged(&key, "the row is above the newest height"));
            }
        }
        Ok(())
    }

    /// Rebuilds the frontier of the audit log from its tiles and checks it against the newest
    /// decision.
    fn read_audit_log(&self, decision: Option<&Decision>) -> Result<Frontier> {
        let LogState { size, root } = match decision {
            Some(decision) => decision.audit_log,
            None => LogState {
                size: Count::ZERO,
                root: empty_root(),
            },
        };
        let frontier = self.frontier(Log::Audit, size.get())?;
        ensure_equal("audit log", &root, &frontier.root())?;
        self.check_no_leaf_above(Log::Audit, size.get())?;
        Ok(frontier)
    }

    /// Rebuilds the frontier of the history from its tiles and checks it against the newest
    /// decision.
    fn read_history(&self, head: &HeadSummary, decision: Option<&Decision>) -> Result<Frontier> {
        if let Some(decision) = decision {
            let below = self.frontier(Log::History, decision.height.get())?;
            ensure_equal("root of the history", &decision.history_root, &below.root())?;
        }

        // A decision's history root covers only earlier heights, so the newest leaf needs its own
        // check.
        let size = head.height.next().get();
        let newest = self.hashes(Log::History, 0, size - 1, size)?;
        let leaf = leaf_hash(head.decision.0.as_bytes());
        ensure_equal("newest leaf of the history", &Some(&leaf), &newest.first())?;

        let frontier = self.frontier(Log::History, size)?;
        self.check_no_leaf_above(Log::History, size)?;
        Ok(frontier)
    }

    /// Checks that the last row of leaf hashes ends exactly at `size`.
    fn check_no_leaf_above(&self, log: Log, size: u64) -> Result<()> {
        let from = keys::tile(log as u8, 0, 0);
        let below = keys::tile(log as u8, 1, 0);
        let Some((key, hashes)) = self.db.last(&TILES, &from, &below)? else {
            // A store from a snapshot has only the open tile, which may be empty.
            return ensure_equal("leaves of a log", &(size % super::tiles::TILE), &0);
        };

        let leaves_in_row = (hashes.len() / size_of::<Digest>()) as u64;
        let end = keys::first_in_tile(&key).map(|first| first + leaves_in_row);
        ensure_equal("leaves of a log", &Some(size), &end)
    }

    /// Reads the newest sequence number of each partition from its last row in `runs`.
    fn read_seqs(&self) -> Result<BTreeMap<(u16, u32), u64>> {
        let mut seqs = BTreeMap::new();
        let mut from = keys::START.to_vec();
        while let Some((key, _)) = self.db.first(&RUNS, &from, keys::END)? {
            let (topic, partition) =
                partition_of(&key).ok_or_else(|| RUNS.damaged(&key, "invalid partition key"))?;
            let start = keys::partition(topic, partition);
            let end = keys::prefix_end(&start);
            if let Some((last_key, row)) = self.db.last(&RUNS, &start, &end)? {
                let run = outbox::decode_run(&last_key, &row)?;
                seqs.insert((topic, partition), run.last);
            }
            from = end;
        }
        Ok(seqs)
    }
}

/// Decodes the topic and the partition in a key of `runs`.
fn partition_of(key: &[u8]) -> Option<(u16, u32)> {
    let mut reader = ByteReader::new(key.get(1..)?);
    Some((
        u16::from_be_bytes(reader.array()?),
        u32::from_be_bytes(reader.array()?),
    ))
}
