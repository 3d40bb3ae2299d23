//! Fetches the certified blocks that this node lacks (R16).
//!
//! A request names a missing block. The response contains the lowest missing ancestors of that
//! block.
//!
//! - A *near* block is at most [`NEAR_HEIGHTS`] above the decided height. The next vote may depend
//!   on it and the response is small, so the core asks every peer that refers to the block.
//! - All other blocks share one *download* with one open request, because their responses would be
//!   equal. The peer that answers first gets the next request.
//!
//! A certified proposal waits here for its parent. A node that dropped such proposals would stay
//! one round trip behind a busy chain.
//!
//! # Why no peer can stall the download
//!
//! A request that is open at a tick also goes to the next validator, however young the request is.
//! A peer therefore keeps the download only by being faster than the others. A response of a few
//! blocks leaves the request open. After [`OVERDUE_TICKS`], the core also asks every peer that
//! refers to a missing block.
//!
//! # Limits
//!
//! The core tracks [`WANTED_MAX`] missing blocks. The core stops requesting blocks when 4K blocks
//! wait for execution, and accepts one more full response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::consensus::{Block, Branch};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BlockId, Height};

use super::Core;
use super::catch_up::{PEERS_MAX, is_retry_tick};
use crate::effect::{Outbound, Recipient};
use crate::input::Peer;
use crate::tree::Tree;

/// The core tracks 64 missing blocks, which is more than a busy chain certifies during one request.
const WANTED_MAX: usize = 64;
/// A node that has missed a few proposals lacks blocks within 8 heights of its decided block.
const NEAR_HEIGHTS: u64 = 8;
/// A quarter of a full response answers a request, because the size limit cuts a response of large
/// blocks.
const ANSWER_BLOCKS_MIN: u64 = RESPONSE_BLOCKS_MAX as u64 / 4;
/// A request of the download is overdue after 4 ticks, in which three peers have failed to answer.
const OVERDUE_TICKS: u32 = 4;
/// The ticks without progress (half a minute) after which a missing block counts as unavailable
/// from all peers.
const STALL_TICKS: u32 = 64;
/// The core stops requesting blocks when 4K decided blocks wait for execution, which bounds their
/// memory. K is the anchor lag.
const BACKLOG_FACTOR: u64 = 4;

/// A certified block that is not in the tree.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct MissingBlock {
    height: Height,
    /// The ticks since the block became near.
    ticks: u32,
    /// The number of round-robin requests, which selects the next validator.
    turn: u32,
    orphan: Option<Orphan>,
}

/// A certified block that has arrived before its parent.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Orphan {
    block: Arc<Block>,
    from: Option<Peer>,
}

/// The time for which catch-up has decided no block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct CatchUpStall {
    /// The decided height at the last tick.
    height: Height,
    /// The ticks spent at that height with blocks missing.
    ticks: u32,
}

/// The open request of the download.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct OpenRequest {
    /// The height that a response must reach to answer the request.
    until: Height,
    ticks: u32,
    /// The peers that were asked since the last retry because they referred to a missing block.
    hinted: BTreeSet<Peer>,
}

/// The missing blocks and the requests for them.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Fetch {
    wanted: BTreeMap<BlockId, MissingBlock>,
    /// The peers that were asked for a near block in this tick because they referred to it.
    hinted: BTreeSet<(BlockId, Peer)>,
    download: Option<OpenRequest>,
    /// The peer that gets the next request of the download.
    source: Option<Peer>,
    /// The number of the download's round-robin requests.
    turn: u32,
    stall: CatchUpStall,
}

impl Fetch {
    pub(super) fn found(&mut self, block: BlockId) {
        self.wanted.remove(&block);
    }

    /// Keeps a wanted block until its parent arrives.
    pub(super) fn keep_orphan(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) {
        if let Some(missing) = self.wanted.get_mut(&id) {
            missing.orphan.get_or_insert(Orphan { block, from });
        }
    }

    /// Removes and returns an orphan whose parent has arrived.
    fn take_ready_orphan(&mut self, tree: &Tree) -> Option<Orphan> {
        for missing in self.wanted.values_mut() {
            if let Some(orphan) = &missing.orphan
                && tree.info(orphan.block.header.parent).is_some()
            {
                return missing.orphan.take();
            }
        }
        None
    }

    /// Notes a missing block, and returns whether it is new.
    fn add_wanted(&mut self, id: BlockId, height: Height) -> bool {
        if self.wanted.contains_key(&id) {
            return false;
        }

        // The lowest block is evicted, because the other blocks have later certificates.
        if self.wanted.len() >= WANTED_MAX
            && let Some((&lowest, _)) = self.wanted.iter().min_by_key(|(_, missing)| missing.height)
        {
            self.wanted.remove(&lowest);
        }
        self.wanted.insert(
            id,
            MissingBlock {
                height,
                ..MissingBlock::default()
            },
        );
        true
    }

    /// Notes that a peer has referred to a near block, and returns whether to ask that peer. It
    /// returns true once per peer, block and tick. The first request for a new block does not
    /// count.
    fn add_hint(&mut self, id: BlockId, peer: Peer) -> bool {
        if self.hinted.len() >= PEERS_MAX {
            return false;
        }
        self.hinted.insert((id, peer))
    }

    pub(super) fn is_behind(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Returns the decided height if catch-up has made no progress for [`STALL_TICKS`] ticks.
    pub(super) fn stalled_at(&self) -> Option<Height> {
        if self.stall.ticks >= STALL_TICKS {
            Some(self.stall.height)
        } else {
            None
        }
    }

    /// Updates the stall counter. `requesting` is false while slow execution suspends block
    /// requests.
    fn track_stall(&mut self, decided: Height, requesting: bool) {
        let is_stalled = decided == self.stall.height && requesting && self.is_behind();
        let ticks = if is_stalled {
            self.stall.ticks.saturating_add(1).min(STALL_TICKS)
        } else {
            0
        };
        self.stall = CatchUpStall {
            height: decided,
            ticks,
        };
    }

    pub(super) fn len(&self) -> usize {
        self.wanted.len()
    }
}

impl Core {
    /// Fetches a certified block, unless this node already has it. `from` is a peer that referred
    /// to the block, and is therefore likely to have it.
    pub(super) fn want(&mut self, tip: BlockId, height: Height, from: Option<Peer>) {
        let decided = self.tree.root().height;
        if self.tree.info(tip).is_some() || height <= decided {
            return;
        }

        let is_new = self.fetch.add_wanted(tip, height);
        // The block may be here already, as a proposal that this node has deferred.
        if self.take_candidate(tip) {
            return;
        }

        if self.is_near(height) {
            // The next vote may depend on this block, so each peer that refers to it is asked.
            let should_ask = match from {
                _ if is_new => true,
                Some(peer) => self.fetch.add_hint(tip, peer),
                None => false,
            };
            if should_ask {
                self.request_near(tip, from, decided);
            }
        } else if let Some(peer) = from {
            // Far blocks share one download, which `advance_fetch` starts.
            self.offer_source(peer);
        }
        self.schedule_retry();
    }

    /// Fetches the blocks of the newest QC and the newest decision certificate, if they are
    /// missing.
    pub(super) fn want_missing(&mut self) {
        let high_qc = self.safety.record().high_qc.clone();
        if high_qc.epoch == self.epoch() {
            self.want(high_qc.block, high_qc.height, None);
        }
        if let Some(target) = self.certificates.target() {
            self.want(target.decision.block, target.decision.height, None);
        }
    }

    /// Returns whether a certificate names this block, so that the tree may take it from any peer.
    pub(super) fn is_wanted(&self, id: BlockId) -> bool {
        self.fetch.wanted.contains_key(&id) || self.safety.record().high_qc.block == id
    }

    fn is_near(&self, height: Height) -> bool {
        height.get() <= self.tree.root().height.get().saturating_add(NEAR_HEIGHTS)
    }

    /// Returns whether fewer than 4K + `extra` decided blocks wait for execution.
    pub(super) fn has_execution_capacity(&self, extra: usize) -> bool {
        let backlog_max = usize::try_from(self.config.anchor_lag.saturating_mul(BACKLOG_FACTOR))
            .unwrap_or(usize::MAX);
        self.decided.len() < backlog_max.saturating_add(extra)
    }

    /// Inserts the orphans whose parents have arrived, and starts, resumes or ends the download.
    pub(super) fn advance_fetch(&mut self) {
        self.insert_orphans();

        if self.download_tip().is_none() {
            self.fetch.download = None;
            // The source stays while execution lags, because the download may have to resume.
            if self.decided.is_empty() {
                self.fetch.source = None;
            }
        } else if self.fetch.download.is_none() {
            self.request_download(self.fetch.source, self.tree.root().height);
        }
    }

    fn insert_orphans(&mut self) {
        // Each inserted block may be the parent of another orphan.
        while self.has_execution_capacity(RESPONSE_BLOCKS_MAX) {
            let Some(Orphan { block, from }) = self.fetch.take_ready_orphan(&self.tree) else {
                break;
            };
            self.insert_certified(block.header.id(), block, from);
        }
    }

    /// Returns the far block that the download names, with its height.
    fn download_tip(&self) -> Option<(BlockId, Height)> {
        let decided_block = self
            .certificates
            .target()
            .map(|target| target.decision.block);
        let high_qc_block = self.safety.record().high_qc.block;

        // A block with a decision certificate comes first, because the peers may have abandoned a
        // block that has only a QC. The block of the newest QC comes next, then the highest block.
        let far = self
            .fetch
            .wanted
            .iter()
            .filter(|(_, missing)| !self.is_near(missing.height));
        let (id, missing) = far.max_by_key(|(id, missing)| {
            let is_decided = Some(**id) == decided_block;
            let has_newest_qc = **id == high_qc_block;
            (is_decided, has_newest_qc, missing.height)
        })?;
        Some((*id, missing.height))
    }

    /// Uses a peer that is ahead if the download has no source yet or is overdue.
    fn offer_source(&mut self, peer: Peer) {
        self.fetch.source.get_or_insert(peer);

        let Some(request) = &mut self.fetch.download else {
            return;
        };
        if request.ticks < OVERDUE_TICKS || request.hinted.len() >= PEERS_MAX {
            return;
        }
        // The validators whose turn it was have not answered, so each peer that is ahead is asked
        // once between two retries.
        let is_new = request.hinted.insert(peer);
        if is_new {
            self.request_download(Some(peer), self.tree.root().height);
        }
    }

    /// Requests the download's blocks above a height, from `peer` or from the next validator.
    fn request_download(&mut self, peer: Option<Peer>, above: Height) {
        let Some((tip, height)) = self.download_tip() else {
            return;
        };
        if !self.has_execution_capacity(0) {
            return;
        }

        // A shorter response leaves the request open, so a trickling peer cannot keep the download.
        let until = Height::new(above.get().saturating_add(ANSWER_BLOCKS_MIN)).min(height);
        self.fetch.download.get_or_insert_default().until = until;

        let turn = self.fetch.turn;
        if peer.is_none() {
            self.fetch.turn = turn.wrapping_add(1);
        }
        self.request_blocks(tip, above, peer, turn);
    }

    /// Requests a near block and its ancestors above a height, from `peer` or the next validator.
    fn request_near(&mut self, tip: BlockId, peer: Option<Peer>, above: Height) {
        if !self.has_execution_capacity(0) {
            return;
        }

        let Some(missing) = self.fetch.wanted.get_mut(&tip) else {
            return;
        };
        let turn = missing.turn;
        if peer.is_none() {
            missing.turn = turn.wrapping_add(1);
        }
        self.request_blocks(tip, above, peer, turn);
    }

    /// Sends a request to `peer`, or without a peer to the validator whose turn it is.
    fn request_blocks(&mut self, tip: BlockId, above: Height, peer: Option<Peer>, turn: u32) {
        let to = match (peer, self.nth_other_validator(turn)) {
            (Some(peer), _) => Recipient::Peer(peer),
            (None, Some(member)) => Recipient::Validator(member),
            (None, None) => return,
        };
        let branch = Branch {
            chain: self.committee.chain,
            above,
            tip,
        };
        self.send(to, Outbound::BlocksRequest(branch));
    }

    /// Counts a tick, and repeats the requests that are due with the next validator.
    pub(super) fn retry_fetch(&mut self) {
        let decided = self.tree.root().height;
        self.fetch.hinted.clear();
        self.fetch
            .wanted
            .retain(|_, missing| missing.height > decided);

        // While execution lags, the core neither requests blocks nor advances their backoff.
        let requesting = self.has_execution_capacity(0);
        self.fetch.track_stall(decided, requesting);
        if !requesting {
            return;
        }

        let near = self
            .fetch
            .wanted
            .iter()
            .filter(|(_, missing)| self.is_near(missing.height));
        let near: Vec<BlockId> = near.map(|(id, _)| *id).collect();
        for tip in near {
            let Some(missing) = self.fetch.wanted.get_mut(&tip) else {
                continue;
            };
            missing.ticks = missing.ticks.saturating_add(1);
            if is_retry_tick(missing.ticks) {
                self.request_near(tip, None, decided);
            }
        }

        // Even a young request also goes to the next validator, so a peer keeps the download only
        // by being faster than the others.
        if let Some(request) = &mut self.fetch.download {
            request.ticks = request.ticks.saturating_add(1);
            if is_retry_tick(request.ticks) {
                request.hinted.clear();
                self.request_download(None, decided);
            }
        }
    }

    /// Handles a chain of blocks, lowest first.
    pub(super) fn on_blocks_response(&mut self, from: Peer, blocks: Vec<Verified<Block>>) {
        let blocks: Vec<_> = blocks
            .into_iter()
            .map(|block| Arc::new(block.into_inner()))
            .collect();
        let certified_by_child: BTreeSet<_> = blocks.iter().map(|block| block.qc.block).collect();

        let mut last_height = None;
        for block in blocks {
            let id = block.header.id();
            let height = block.header.height;

            // R16: any peer can build a block on a certified parent. A block therefore needs the QC
            // in its child, or the certificate that caused the request.
            let is_certified = certified_by_child.contains(&id) || self.is_wanted(id);
            if !is_certified {
                continue;
            }

            let is_in_tree = self.insert_certified(id, block, Some(from));
            if is_in_tree {
                last_height = Some(height);
            }
        }

        let Some(last_height) = last_height else {
            return;
        };
        self.catch_up.reset_backoff();
        self.insert_orphans();
        self.request_rest(from, last_height.max(self.tree.root().height));
    }

    /// Asks the sender of a response for the blocks that are still missing above it.
    fn request_rest(&mut self, from: Peer, reached: Height) {
        // The last block is requested again. The tree has not seen its QC, and drops it when a view
        // begins.
        let above = Height::new(reached.get().saturating_sub(1)).max(self.tree.root().height);

        // Only near blocks are missing. A request for the highest one covers its ancestors too.
        if self.download_tip().is_none() {
            let rest = self
                .fetch
                .wanted
                .iter()
                .filter(|(_, missing)| missing.height > reached);
            if let Some((tip, _)) = rest.max_by_key(|(_, missing)| missing.height) {
                self.request_near(*tip, Some(from), above);
            }
            return;
        }

        // The first peer that answers the download's request gets the next request.
        let is_answer = self
            .fetch
            .download
            .as_ref()
            .is_some_and(|request| reached >= request.until);
        if is_answer {
            self.fetch.download = None;
            self.fetch.source = Some(from);
            self.request_download(Some(from), above);
        }
    }
}
