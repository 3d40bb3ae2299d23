//! The payload of a block: what a leader chooses, and what a voter accepts.
//!
//! Both are functions of the block and of what its batches say, never of how far this node has come, so that no honest leader
//! is refused by a voter that is ahead of it or behind:
//!
//! | a batch in a block of height h | leader | voter |
//! |---|---|---|
//! | epoch | that of the block | the same |
//! | `reg` | at most the anchor; h ≤ reg + R | at most the anchor; h ≤ reg + 2R |
//! | bytes of all | at most `block_bytes` | the same |
//! | order and share | the oldest first; 1/n for each author while others wait | – |
//! | while outbound records lag | duties only | duties only |
//!
//! That a batch stands in an earlier block is no reason to refuse one: who restarted may not know it, and who knows must not
//! be alone. Its items end as used, and the leader's turn is wasted.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::agree::BatchRef;
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::limits::BLOCK_BATCHES_MAX;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{BatchId, Code, Epoch, Height, Refusal, ValidatorIndex};

use crate::index::{BatchIndex, IndexEntry, Status};
use crate::rules::{block_share, fresh_until, readable_until};

/// 32 batches that a voter asks for at once, 128 MiB at worst: a liar can name 512 that nobody could order together.
const MISSING_MAX: usize = 32;

/// What a block may order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PayloadPolicy {
    /// Anything.
    Any,
    /// Governance, evidence and reports: the outbound topics are too far behind for more events.
    SystemOnly,
}

/// The number of outbound records that wait to be published, relative to the chain's limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backlog {
    /// Every record is published, and the reports of f+1 nodes confirm it.
    Empty,
    /// The backlog is within the limit.
    Normal,
    /// The backlog exceeds the limit, so leaders propose no events.
    High,
    /// The backlog exceeds twice the limit, so voters refuse events. Voters allow this margin because a leader may
    /// know other reports than they do.
    Excessive,
}

impl Backlog {
    /// Classifies a number of unpublished records.
    #[must_use]
    pub const fn new(records: u64, limit: u64) -> Self {
        if records == 0 {
            Self::Empty
        } else if records <= limit {
            Self::Normal
        } else if records <= limit.saturating_mul(2) {
            Self::High
        } else {
            Self::Excessive
        }
    }

    /// Returns the kinds of items that a leader proposes with this backlog.
    #[must_use]
    pub const fn leader_policy(self) -> PayloadPolicy {
        match self {
            Self::Empty | Self::Normal => PayloadPolicy::Any,
            Self::High | Self::Excessive => PayloadPolicy::SystemOnly,
        }
    }
}

/// The block that is made or judged. All of it stands in its header, or in the state at its anchor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockParams {
    /// Its epoch.
    pub epoch: Epoch,
    /// Its height.
    pub height: Height,
    /// The height of its anchor.
    pub anchor: Height,
    /// What it may order.
    pub policy: PayloadPolicy,
}

/// What a voter makes of the batches of a block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Availability {
    /// All of them are held, and a block may order them together.
    Available,
    /// These are not held. Fetch them, and judge again whenever one has come: perhaps nothing more has to be fetched.
    Missing(Vec<BatchRef>),
    /// No honest leader names these.
    Refused(Refusal),
}

/// Chooses the batches for a block: first by the shares of their authors, then whatever still fits.
pub(crate) fn choose(
    index: &BatchIndex,
    limits: &Limits,
    n: usize,
    params: &BlockParams,
    is_excluded: impl Fn(&BatchId) -> bool,
) -> Vec<BatchRef> {
    let fits = |id: &BatchId, entry: &IndexEntry| {
        may_order(limits, params, entry) && entry.header().reg <= params.anchor && !is_excluded(id)
    };
    let waiting: Vec<_> = index.open().filter(|(id, entry)| fits(id, entry)).collect();
    let mut block = BlockBuilder {
        free: limits.block_bytes.into(),
        share: block_share(limits, n),
        count: (BLOCK_BATCHES_MAX.checked_div(n).unwrap_or(0)).max(1),
        authors: BTreeMap::new(),
        chosen: Vec::new(),
        names: BTreeSet::new(),
    };
    for shared in [true, false] {
        waiting.iter().for_each(|(id, entry)| block.offer(*id, entry, shared));
    }
    block.chosen
}

/// Whether a leader may order this batch, now or as soon as its anchor has come up to it.
pub(crate) fn may_order(limits: &Limits, params: &BlockParams, entry: &IndexEntry) -> bool {
    let header = entry.header();
    entry.status == Status::Open
        && header.epoch == params.epoch
        && params.height <= fresh_until(limits, header.reg)
        && (entry.system || params.policy == PayloadPolicy::Any)
}

/// A block in the making.
struct BlockBuilder {
    free: u64,
    share: u64,
    count: usize,
    /// What each author has in it; `None` once something of it had to wait, so that its order stays.
    authors: BTreeMap<ValidatorIndex, Option<(usize, u64)>>,
    chosen: Vec<BatchRef>,
    names: BTreeSet<BatchId>,
}

impl BlockBuilder {
    fn offer(&mut self, id: BatchId, entry: &IndexEntry, shared: bool) {
        let (author, bytes) = (entry.signed.author, entry.header().bytes.get());
        if self.names.contains(&id) {
            return;
        }
        let fits = bytes <= self.free && self.chosen.len() < BLOCK_BATCHES_MAX;
        if shared {
            let part = self.authors.entry(author).or_insert(Some((0, 0)));
            let Some((count, sum)) = *part else { return };
            let more = sum.saturating_add(bytes);
            // The first one of an author always has a place, however small the shares have become.
            if !fits || count >= self.count || (count > 0 && more > self.share) {
                *part = None;
                return;
            }
            *part = Some((count.saturating_add(1), more));
        } else if !fits {
            return;
        }
        self.free = self.free.saturating_sub(bytes);
        self.names.insert(id);
        self.chosen.push(BatchRef { id, author, batch_seq: entry.header().batch_seq });
    }
}

/// Judges the batches of somebody's block.
pub(crate) fn validate(
    index: &BatchIndex,
    limits: &Limits,
    params: &BlockParams,
    batches: &[BatchRef],
) -> Availability {
    let mut missing = Vec::new();
    let mut names = BTreeSet::new();
    let mut bytes = 0_u64;
    for one in batches {
        if !names.insert(one.id) {
            return refused("a batch twice");
        }
        let Some(entry) = index.get(&one.id).filter(|entry| entry.is_available()) else {
            missing.push(*one);
            continue;
        };
        let header = entry.header();
        if (header.author, header.batch_seq) != (one.author, one.batch_seq) {
            return refused("a batch under another author or number");
        }
        if header.epoch != params.epoch {
            return refused("a batch of another epoch");
        }
        if header.reg > params.anchor || params.height > readable_until(limits, header.reg) {
            return refused("a batch checked against a registry that is too old, or newer than the anchor");
        }
        if !entry.system && params.policy == PayloadPolicy::SystemOnly {
            return refused("events, while outbound records are too far behind");
        }
        bytes = bytes.saturating_add(header.bytes.get());
        if bytes > limits.block_bytes.into() && !planted(Fault::PayloadUnbounded) {
            return refused("more bytes than a block may have");
        }
    }
    missing.truncate(MISSING_MAX);
    if missing.is_empty() { Availability::Available } else { Availability::Missing(missing) }
}

fn refused(note: &'static str) -> Availability {
    Availability::Refused(Refusal::new(Code::BlockShare, note))
}
