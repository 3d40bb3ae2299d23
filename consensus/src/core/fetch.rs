//! Fetches the certified blocks that this node lacks (R16).
//!
//! A request names a missing block. The response contains the lowest missing ancestors of that block.
//!
//! - A *near* block is at most [`NEAR_HEIGHTS`] above the decided height. The next vote may depend on it and
//!   the response is small, so the core asks every peer that refers to the block.
//! - All other blocks share one *download* with one open request, because their responses would be equal.
//!   The peer that answers first gets the next request.
//!
//! A certified proposal waits here for its parent. A node that dropped such proposals would stay one round
//! trip behind a busy chain.
//!
//! # Why no peer can stall the download
//!
//! A request that is open at a tick also goes to the next validator, however young the request is. A peer
//! therefore keeps the download only by being faster than the others. A response of a few blocks leaves the
//! request open. After [`OVERDUE_TICKS`], the core also asks every peer that refers to a missing block.
//!
//! # Limits
//!
//! The core tracks [`WANTED_MAX`] missing blocks. The core stops requesting blocks when 4K blocks wait for
//! execution, and accepts one more full response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::consensus::{Block, Branch};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BlockId, Height};

use super::Core;
use super::catch_up::{PEERS_MAX, is_retry_tick};
use crate::effect::{Outbound, Recipient};
use crate::input::Peer;

/// The core tracks 64 missing blocks, which is more than a busy chain certifies during one request.
const WANTED_MAX: usize = 64;
/// A node that has missed a few proposals lacks blocks within 8 heights of its decided block.
const NEAR_HEIGHTS: u64 = 8;
/// A quarter of a full response answers a request, because the size limit cuts a response of large blocks.
const ANSWER_BLOCKS_MIN: u64 = RESPONSE_BLOCKS_MAX as u64 / 4;
/// A request of the download is overdue after 4 ticks, in which three peers have failed to answer.
const OVERDUE_TICKS: u32 = 4;
/// The ticks without progress (half a minute) after which a missing block counts as unavailable from all
/// peers.
const STALL_TICKS: u32 = 64;

/// A certified block that is not in the tree.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct MissingBlock {
    height: Height,
    /// The ticks since the block became near.
    ticks: u32,
    /// The number of round-robin requests, which selects the next validator.
    asked: u32,
    /// The block and its sender, if the block has arrived before its parent.
    orphan: Option<(Arc<Block>, Option<Peer>)>,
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
    /// The decided height at the last tick, and the ticks spent at that height with blocks missing.
    stall: (Height, u32),
}

impl Fetch {
    pub(super) fn found(&mut self, block: BlockId) {
        self.wanted.remove(&block);
    }

    /// Keeps a wanted block until its parent arrives.
    pub(super) fn keep_orphan(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) {
        if let Some(want) = self.wanted.get_mut(&id) {
            want.orphan.get_or_insert((block, from));
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Returns the decided height if catch-up has made no progress for [`STALL_TICKS`] ticks.
    pub(super) fn stalled_at(&self) -> Option<Height> {
        let (height, ticks) = self.stall;
        (ticks >= STALL_TICKS).then_some(height)
    }

    /// Updates the stall counter. `requesting` is false while slow execution suspends block requests.
    fn track_stall(&mut self, root: Height, requesting: bool) {
        let stalled = root == self.stall.0 && requesting && self.is_behind();
        self.stall = (root, if stalled { self.stall.1.saturating_add(1).min(STALL_TICKS) } else { 0 });
    }

    pub(super) fn len(&self) -> usize {
        self.wanted.len()
    }
}

impl Core {
    /// Fetches a certified block, unless this node already has it. `from` is a peer that referred to the
    /// block, and is therefore likely to have it.
    pub(super) fn want(&mut self, tip: BlockId, height: Height, from: Option<Peer>) {
        let root = self.tree.root().height;
        if self.tree.info(tip).is_some() || height <= root {
            return;
        }

        let wanted = &mut self.fetch.wanted;
        let is_new = !wanted.contains_key(&tip);
        if is_new && wanted.len() >= WANTED_MAX {
            // The lowest block is evicted, because the other blocks have later certificates.
            let lowest = wanted.iter().min_by_key(|(_, want)| want.height).map(|(id, _)| *id);
            wanted.retain(|id, _| Some(*id) != lowest);
        }

        wanted.entry(tip).or_insert(MissingBlock { height, ..MissingBlock::default() });
        if self.take_candidate(tip) {
            return;
        }

        if self.is_near(height) {
            let hinted = &mut self.fetch.hinted;
            if is_new || from.is_some_and(|peer| hinted.len() < PEERS_MAX && hinted.insert((tip, peer))) {
                self.request_near(tip, from, root);
            }
        } else if let Some(peer) = from {
            self.offer_source(peer);
        }
        self.schedule_retry();
    }

    /// Fetches the blocks of the newest QC and the newest decision certificate, if they are missing.
    pub(super) fn want_missing(&mut self) {
        let high_qc = self.safety.record().high_qc.clone();
        if high_qc.epoch == self.epoch() {
            self.want(high_qc.block, high_qc.height, None);
        }
        if let Some((decision, _)) = self.certificates.target() {
            self.want(decision.block, decision.height, None);
        }
    }

    pub(super) fn is_wanted(&self, id: BlockId) -> bool {
        self.fetch.wanted.contains_key(&id) || self.safety.record().high_qc.block == id
    }

    fn is_near(&self, height: Height) -> bool {
        height.get() <= self.tree.root().height.get().saturating_add(NEAR_HEIGHTS)
    }

    /// Returns whether fewer than 4K + `extra` decided blocks wait for execution.
    pub(super) fn has_execution_capacity(&self, extra: usize) -> bool {
        let most = usize::try_from(self.config.anchor_lag.saturating_mul(4)).unwrap_or(usize::MAX);
        self.decided.len() < most.saturating_add(extra)
    }

    /// Inserts the orphans whose parents have arrived, and starts, resumes or ends the download.
    pub(super) fn advance_fetch(&mut self) {
        self.insert_orphans();
        if self.download_tip().is_none() {
            self.fetch.download = None;
            // While execution lags, the download may have to resume.
            if self.decided.is_empty() {
                self.fetch.source = None;
            }
        } else if self.fetch.download.is_none() {
            self.request_download(self.fetch.source, self.tree.root().height);
        }
    }

    fn insert_orphans(&mut self) {
        while self.has_execution_capacity(RESPONSE_BLOCKS_MAX)
            && let Some((block, from)) = self.fetch.wanted.values_mut().find_map(|want| {
                want.orphan.take_if(|(block, _)| self.tree.info(block.header.parent).is_some())
            })
        {
            self.insert_certified(block.header.id(), block, from);
        }
    }

    /// Returns the block that the download names. A block with a decision certificate comes first, because
    /// the peers may have abandoned a block that has only a QC.
    fn download_tip(&self) -> Option<(BlockId, Height)> {
        let decided = self.certificates.target().map(|(decision, _)| decision.block);
        let newest = self.safety.record().high_qc.block;
        let wanted = self.fetch.wanted.iter().map(|(id, want)| (*id, want.height));
        let far = wanted.filter(|(_, height)| !self.is_near(*height));
        far.max_by_key(|(id, height)| (Some(*id) == decided, *id == newest, *height))
    }

    /// Uses a peer that is ahead if the download has no source yet or is overdue.
    fn offer_source(&mut self, peer: Peer) {
        self.fetch.source.get_or_insert(peer);
        if let Some(open) = &mut self.fetch.download
            && open.ticks >= OVERDUE_TICKS
            && open.hinted.len() < PEERS_MAX
            && open.hinted.insert(peer)
        {
            self.request_download(Some(peer), self.tree.root().height);
        }
    }

    fn request_download(&mut self, peer: Option<Peer>, above: Height) {
        let Some((tip, height)) = self.download_tip() else { return };
        if !self.has_execution_capacity(0) {
            return;
        }
        let until = Height::new(above.get().saturating_add(ANSWER_BLOCKS_MIN)).min(height);
        self.fetch.download.get_or_insert_default().until = until;
        let turn = self.fetch.turn;
        self.fetch.turn = turn.wrapping_add(peer.is_none().into());
        self.request_blocks(tip, above, peer, turn);
    }

    fn request_near(&mut self, tip: BlockId, peer: Option<Peer>, above: Height) {
        if !self.has_execution_capacity(0) {
            return;
        }
        let Some(want) = self.fetch.wanted.get_mut(&tip) else { return };
        let turn = want.asked;
        want.asked = turn.wrapping_add(peer.is_none().into());
        self.request_blocks(tip, above, peer, turn);
    }

    /// Sends a request to `peer`, or without a peer to the validator whose turn it is.
    fn request_blocks(&mut self, tip: BlockId, above: Height, peer: Option<Peer>, turn: u32) {
        let to = match (peer, self.nth_other_validator(turn)) {
            (Some(peer), _) => Recipient::Peer(peer),
            (None, Some(member)) => Recipient::Validator(member),
            (None, None) => return,
        };
        let branch = Branch { chain: self.committee.chain, above, tip };
        self.send(to, Outbound::BlocksRequest(branch));
    }

    /// Counts a tick, and repeats the requests that are due with the next validator.
    pub(super) fn retry_fetch(&mut self) {
        let root = self.tree.root().height;
        self.fetch.hinted.clear();
        self.fetch.wanted.retain(|_, want| want.height > root);
        let requesting = self.has_execution_capacity(0);
        self.fetch.track_stall(root, requesting);

        // While execution lags, the core neither requests blocks nor advances their backoff.
        if !requesting {
            return;
        }

        let near = self.fetch.wanted.iter().filter(|(_, want)| self.is_near(want.height));
        for tip in near.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(want) = self.fetch.wanted.get_mut(&tip) else { continue };
            want.ticks = want.ticks.saturating_add(1);
            if is_retry_tick(want.ticks) {
                self.request_near(tip, None, root);
            }
        }

        if let Some(open) = &mut self.fetch.download {
            open.ticks = open.ticks.saturating_add(1);
            if is_retry_tick(open.ticks) {
                open.hinted.clear();
                self.request_download(None, root);
            }
        }
    }

    /// Handles a chain of blocks, lowest first. A block is accepted only if it is certified, either by the
    /// certificate that caused the request or by the QC in its child.
    pub(super) fn on_blocks_response(&mut self, from: Peer, blocks: Vec<Verified<Block>>) {
        let blocks: Vec<_> = blocks.into_iter().map(|block| Arc::new(block.into_inner())).collect();
        let certified: BTreeSet<_> = blocks.iter().map(|block| block.qc.block).collect();
        let mut reached = None;
        for block in blocks {
            let id = block.header.id();
            let height = block.header.height;
            let vouched = certified.contains(&id) || self.is_wanted(id) || planted(Fault::SyncUnverified);
            if vouched && self.insert_certified(id, block, Some(from)) {
                reached = Some(height);
            }
        }

        let Some(reached) = reached else { return };
        self.catch_up.reset_backoff();
        self.insert_orphans();
        self.request_rest(from, reached.max(self.tree.root().height));
    }

    /// Asks the sender of a response for the blocks that are still missing above it.
    fn request_rest(&mut self, from: Peer, reached: Height) {
        // The last block is requested again. The tree has not seen its QC, and drops it when a view begins.
        let above = Height::new(reached.get().saturating_sub(1)).max(self.tree.root().height);
        if self.download_tip().is_none() {
            let rest = self.fetch.wanted.iter().filter(|(_, want)| want.height > reached);
            if let Some((tip, _)) = rest.max_by_key(|(_, want)| want.height) {
                self.request_near(*tip, Some(from), above);
            }
        } else if self.fetch.download.take_if(|open| reached >= open.until).is_some() {
            self.fetch.source = Some(from);
            self.request_download(Some(from), above);
        }
    }
}
