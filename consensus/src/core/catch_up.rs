//! Nobody is left behind (R16).
//!
//! A statement of a lower epoch, view or height is answered with what moved this node past it; a higher one makes this
//! node ask whoever delivered it. Blocks that certificates name are asked for until they are there.
//!
//! **Limits**: one open question per peer, [`PEERS_MAX`] peers in mind, [`WANTED_MAX`] blocks wanted; one answer to
//! the statements of a peer for each position of this node, and [`RESPONSES_MAX`] to its questions in a tick; blocks are
//! taken until 4 K and one answer more of them wait for execution.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::agree::{Block, Branch, CatchUpResponse, Position};
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BlockId, Epoch, Height, ValidatorIndex, View};

use super::Core;
use crate::effect::{Effect, Outbound, Recipient};
use crate::input::{Peer, Timer};

/// 256: every validator twice.
const PEERS_MAX: usize = 256;
/// 4 answers to the questions of one peer in a tick.
const RESPONSES_MAX: u8 = 4;
/// 8: the newest QC, the newest certificate, and parents of proposals.
const WANTED_MAX: usize = 8;
/// 16 ticks: the longest pause between two questions after the first ones.
const TICKS_MAX: u32 = 16;
/// 64 ticks, half a minute, without a block that is wanted: nobody seems to have it any more.
const STALL_TICKS: u32 = 64;

/// What an answer is about: each has its own place in the accounts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Topic {
    Statement,
    EpochChange,
    CatchUpResponse,
    OwnStatements,
}

/// Where somebody stands.
type Progress = (Epoch, View, Height);

/// A block that a certificate names.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct MissingBlock {
    height: Height,
    /// Ticks since it is wanted.
    ticks: u32,
    /// Questions asked: the next one goes to the next member.
    asked: u32,
}

/// Questions and answers.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct CatchUp {
    /// Peers with an open question.
    open: BTreeSet<Peer>,
    /// Peers that had nothing newer lately.
    exhausted: BTreeSet<Peer>,
    /// What was answered to whom, and how often, since the last tick.
    answered: BTreeMap<(Peer, Topic), (u8, Progress)>,
    wanted: BTreeMap<BlockId, MissingBlock>,
    /// Peers asked for a wanted block since the last tick, beyond the turns of the members.
    hinted: BTreeSet<(BlockId, Peer)>,
    ticking: bool,
    /// Whose turn it is to be asked by a node that is no validator.
    turn: u32,
    /// Ticks since the last progress.
    rounds: u32,
    /// Where the chain stood at the last tick, and for how many it has while blocks on it were wanted.
    stall: (Height, u32),
}

/// Questions are repeated after 1, 2, 4, 8 and then every 16 ticks.
fn is_retry_tick(ticks: u32) -> bool {
    ticks.is_power_of_two() || ticks.checked_rem(TICKS_MAX) == Some(0)
}

impl CatchUp {
    pub(super) fn found(&mut self, block: BlockId) {
        self.wanted.remove(&block);
    }

    pub(super) fn is_behind(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Where the chain stands, once nobody has sent what comes next for long.
    pub(super) fn stalled_at(&self) -> Option<Height> {
        let (height, ticks) = self.stall;
        (ticks >= STALL_TICKS).then_some(height)
    }

    /// At each tick; questions are asked unless execution lags behind.
    fn track_stall(&mut self, root: Height, requesting: bool) {
        let stalled = root == self.stall.0 && requesting && self.is_behind();
        self.stall = (root, if stalled { self.stall.1.saturating_add(1).min(STALL_TICKS) } else { 0 });
    }

    pub(super) fn enter_epoch(&mut self) {
        self.open.clear();
        self.exhausted.clear();
        self.hinted.clear();
        self.wanted.clear();
    }

    pub(super) fn len(&self) -> usize {
        let peers = self.open.len().saturating_add(self.exhausted.len()).saturating_add(self.answered.len());
        peers.saturating_add(self.wanted.len())
    }
}

impl Core {
    /// R16: asks a peer what is newer.
    pub(super) fn request_catch_up(&mut self, peer: Peer) {
        // R16
        let state = &mut self.catch_up;
        if state.open.len() >= PEERS_MAX || state.exhausted.contains(&peer) || !state.open.insert(peer) {
            return;
        }
        let position = self.position();
        self.push(Effect::Send(Recipient::Peer(peer), Outbound::CatchUpRequest(position)));
        self.schedule_retry();
    }

    /// R16 for a node outside the set: asks one member after the other.
    pub(super) fn poll_next_validator(&mut self) {
        self.catch_up.turn = self.catch_up.turn.wrapping_add(1);
        if let Some(member) = self.nth_other_validator(self.catch_up.turn) {
            let position = self.position();
            self.push(Effect::Send(Recipient::Validator(member), Outbound::CatchUpRequest(position)));
        }
    }

    fn position(&self) -> Position {
        let (chain, epoch) = (self.committee.chain, self.epoch());
        Position { chain, epoch, view: self.view(), height: self.ledger.certified() }
    }

    /// A block that a certificate names, and that is not here.
    pub(super) fn want(&mut self, tip: BlockId, height: Height, from: Option<Peer>) {
        let known = self.tree.info(tip).is_some() || height <= self.tree.root().height;
        if known {
            return;
        }
        if self.take_candidate(tip) {
            return;
        }
        if self.catch_up.wanted.contains_key(&tip) {
            return self.request_from_hint(tip, from);
        }
        if self.catch_up.wanted.len() >= WANTED_MAX {
            // The lowest one: the others stand on a later certificate.
            let lowest = self.catch_up.wanted.iter().min_by_key(|(_, want)| want.height).map(|(id, _)| *id);
            self.catch_up.wanted.retain(|id, _| Some(*id) != lowest);
        }
        self.catch_up.wanted.insert(tip, MissingBlock { height, ticks: 0, asked: 0 });
        self.request_blocks(tip, from, self.tree.root().height);
        self.schedule_retry();
    }

    /// Somebody else names a wanted block: it holds what the ones asked so far may not.
    fn request_from_hint(&mut self, tip: BlockId, from: Option<Peer>) {
        let Some(peer) = from else { return };
        if self.catch_up.hinted.len() < PEERS_MAX && self.catch_up.hinted.insert((tip, peer)) {
            self.request_blocks(tip, from, self.tree.root().height);
        }
    }

    pub(super) fn is_wanted(&self, id: BlockId) -> bool {
        self.catch_up.wanted.contains_key(&id) || self.safety.record().high_qc.block == id
    }

    /// Not while execution lags far behind: the answer would have no room.
    fn request_blocks(&mut self, tip: BlockId, peer: Option<Peer>, above: Height) {
        if !self.has_execution_capacity(0) {
            return;
        }
        let branch = Branch { chain: self.committee.chain, above, tip };
        let to = match peer {
            Some(peer) => Recipient::Peer(peer),
            None => {
                let Some(want) = self.catch_up.wanted.get_mut(&tip) else { return };
                let turn = want.asked;
                want.asked = turn.wrapping_add(1);
                let Some(member) = self.nth_other_validator(turn) else { return };
                Recipient::Validator(member)
            }
        };
        self.push(Effect::Send(to, Outbound::BlocksRequest(branch)));
    }

    /// Another member each time, starting behind this node's own place.
    fn nth_other_validator(&self, tried: u32) -> Option<ValidatorIndex> {
        let (n, tried) = (self.n(), usize::try_from(tried).ok()?);
        let Some(own) = self.me.map(ValidatorIndex::as_usize) else {
            return ValidatorIndex::new(tried.checked_rem(n)?);
        };
        let step = tried.checked_rem(n.saturating_sub(1).max(1))?.saturating_add(1);
        ValidatorIndex::new(own.saturating_add(step).checked_rem(n)?)
    }

    pub(super) fn schedule_retry(&mut self) {
        if !self.catch_up.ticking {
            self.catch_up.ticking = true;
            self.push(Effect::Schedule(Timer::Retry, self.config.retry));
        }
    }

    /// Whatever the newest certificates name is wanted for as long as it is not here.
    pub(super) fn want_missing(&mut self) {
        let high_qc = self.safety.record().high_qc.clone();
        if high_qc.epoch == self.epoch() {
            self.want(high_qc.block, high_qc.height, None);
        }
        if let Some((block, height)) =
            self.attestations.target().map(|(decision, _)| (decision.block, decision.height))
        {
            self.want(block, height, None);
        }
    }

    /// Asks again, others than before.
    pub(super) fn on_retry_timer(&mut self) {
        let state = &mut self.catch_up;
        state.ticking = false;
        state.open.clear();
        state.exhausted.clear();
        state.answered.clear();
        state.hinted.clear();
        self.reset_report_limit();
        let root = self.tree.root().height;
        self.catch_up.wanted.retain(|_, want| want.height > root);
        let requesting = self.has_execution_capacity(0);
        self.catch_up.track_stall(root, requesting);
        let open = self.recovery_is_pending() || !self.catch_up.wanted.is_empty();
        if !open {
            self.catch_up.rounds = 0;
            return;
        }
        self.catch_up.rounds = self.catch_up.rounds.saturating_add(1);
        // Nobody is asked, and no turn is lost, while there is no room.
        let wanted: Vec<_> =
            self.catch_up.wanted.keys().copied().filter(|_| self.has_execution_capacity(0)).collect();
        for tip in wanted {
            let Some(want) = self.catch_up.wanted.get_mut(&tip) else { continue };
            want.ticks = want.ticks.saturating_add(1);
            if is_retry_tick(want.ticks) {
                self.request_blocks(tip, None, root);
            }
        }
        if is_retry_tick(self.catch_up.rounds) {
            self.repeat_recovery_requests();
        }
        self.want_missing();
        self.schedule_retry();
    }

    /// Blocks on the way to a wanted one, lowest first. A block is taken only if it is certified: by a certificate that made
    /// this node want it, or by the one in the block on top of it.
    pub(super) fn on_blocks(&mut self, from: Peer, blocks: Vec<Verified<Block>>) {
        let blocks: Vec<_> = blocks.into_iter().map(|block| Arc::new(block.into_inner())).collect();
        let certified: BTreeSet<_> = blocks.iter().map(|block| block.qc.block).collect();
        let mut reached = None;
        for block in blocks {
            let (id, height) = (block.header.id(), block.header.height);
            let vouched = certified.contains(&id) || self.is_wanted(id) || planted(Fault::SyncUnverified);
            if vouched && self.insert_certified(id, block, Some(from)) {
                reached = Some(height);
            }
        }
        let Some(above) = reached else { return };
        self.catch_up.rounds = 0;
        // There was more to come than one answer holds.
        let further = self.catch_up.wanted.iter().filter(|(_, want)| want.height > above);
        // The lowest of them: what hangs on it comes after it.
        let next = further.min_by_key(|(_, want)| want.height).map(|(tip, _)| *tip);
        if let Some(tip) = next {
            self.request_blocks(tip, Some(from), above);
        }
    }

    /// Whether fewer decided blocks wait for execution than 4 K, and so many beside.
    pub(super) fn has_execution_capacity(&self, extra: usize) -> bool {
        let most = usize::try_from(self.config.anchor_lag.saturating_mul(4)).unwrap_or(usize::MAX);
        self.decided.len() < most.saturating_add(extra)
    }

    /// R16: what moved this node past a position.
    pub(super) fn on_catch_up_request(&mut self, from: Peer, asked: Position) {
        if asked.chain != self.committee.chain {
            return;
        }
        if asked.epoch < self.epoch() {
            return self.answer_old_epoch(from, asked.epoch);
        }
        if !self.may_answer(from, Topic::CatchUpResponse, (asked.epoch, asked.view, asked.height)) {
            return;
        }
        let response = if asked.epoch == self.epoch() {
            self.newer_than(asked.view, asked.height)
        } else {
            self.request_catch_up(from);
            CatchUpResponse::default()
        };
        self.push(Effect::Send(Recipient::Peer(from), Outbound::CatchUpResponse(Box::new(response))));
    }

    fn newer_than(&self, view: View, height: Height) -> CatchUpResponse {
        let record = self.safety.record();
        let ours = record.epoch == self.epoch();
        let qc = (ours && record.high_qc.view >= view && record.high_qc.view > View::ZERO)
            .then(|| (*record.high_qc).clone());
        let tc = record.high_tc.as_deref().filter(|tc| ours && tc.view >= view).cloned();
        let newest = self.attestations.newest().filter(|(decision, _)| decision.epoch == self.epoch());
        let decision = newest.filter(|(decision, _)| decision.height > height).cloned();
        CatchUpResponse { qc, tc, decision, epoch_change: None }
    }

    /// R16: the answer to a statement of a view that is over.
    pub(super) fn answer_old_view(&mut self, to: Peer, view: View) {
        self.send_certificates(to, view, self.ledger.certified());
    }

    /// R16: the answer to a statement of a height that is certified.
    pub(super) fn answer_old_height(&mut self, to: Peer, height: Height) {
        self.send_certificates(to, self.view(), Height::new(height.get().saturating_sub(1)));
    }

    fn send_certificates(&mut self, to: Peer, view: View, height: Height) {
        let ours = (self.epoch(), self.view(), self.ledger.certified());
        if planted(Fault::LaggardsUnanswered) || !self.may_answer(to, Topic::Statement, ours) {
            return;
        }
        // R16
        reached(16);
        let response = self.newer_than(view, height);
        if response != CatchUpResponse::default() {
            self.push(Effect::Send(Recipient::Peer(to), Outbound::CatchUpResponse(Box::new(response))));
        }
    }

    /// R16: the answer to a statement of an epoch that is over.
    pub(super) fn answer_old_epoch(&mut self, to: Peer, epoch: Epoch) {
        if !planted(Fault::LaggardsUnanswered)
            && self.may_answer(to, Topic::EpochChange, (epoch, View::ZERO, Height::ZERO))
        {
            self.push(Effect::ServeEpochChange(to, epoch));
        }
    }

    /// One answer per peer, topic and place, and few to questions, whose place the asker chooses. All may be given again
    /// after the next tick.
    pub(super) fn may_answer(&mut self, to: Peer, topic: Topic, progress: Progress) -> bool {
        let state = &mut self.catch_up;
        if state.answered.len() >= PEERS_MAX {
            state.answered.clear();
        }
        let (count, last) = state.answered.entry((to, topic)).or_insert((0, progress));
        let fresh = *count == 0 || *last != progress;
        let may = fresh && (*count < RESPONSES_MAX || topic == Topic::Statement);
        if may {
            (*count, *last) = (count.saturating_add(1), progress);
        }
        self.schedule_retry();
        may
    }

    /// What is newer at a peer; verified with the keys of this epoch.
    pub(super) fn on_catch_up_response(&mut self, from: Peer, response: CatchUpResponse) {
        let asked = self.catch_up.open.remove(&from);
        let (before, known) = (self.position(), self.attestations.known());
        let CatchUpResponse { qc, tc, decision, epoch_change } = response;
        let nothing = qc.is_none() && tc.is_none() && decision.is_none() && epoch_change.is_none();
        if let Some(qc) = qc {
            self.adopt_qc(&qc, Some(from));
        }
        if let Some(tc) = tc {
            self.adopt_tc(&tc, Some(from));
        }
        let certified =
            decision.or(epoch_change.map(|epoch_change| (epoch_change.decision, epoch_change.certificate)));
        if let Some((decision, certificate)) =
            certified.filter(|(decision, _)| decision.epoch == before.epoch)
            && before.epoch == self.epoch()
        {
            self.want(decision.block, decision.height, Some(from));
            self.adopt_certificate(Arc::new((decision, certificate)));
        }
        if nothing || (self.position() == before && self.attestations.known() == known) {
            if asked {
                self.catch_up.exhausted.insert(from);
                self.schedule_retry();
            }
        } else {
            self.catch_up.rounds = 0;
        }
    }
}
