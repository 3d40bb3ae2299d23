//! The voter's side: validates proposals and votes (R2, R9, R14), and combines votes into QCs.
//!
//! ```text
//!   proposal ─▶ adopt certificates ─▶ candidate ─▶ validate ─▶ store block, fetch batches ─▶ vote
//!                                         ▲            │ unknown parent, early timestamp, newer anchor
//!                                         └─ deferred ─┘
//! ```
//!
//! All conditions of R2 are true in the step that changes the safety record, even if the candidate
//! was validated earlier. [`crate::codec`] has already verified the signatures.

use core::time::Duration;
use std::sync::Arc;

use cybermesh_proto::consensus::{Block, Header, IndexSet, Proposal, Qc, Vote, VoteStatement};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::{BlockId, ValidatorIndex};

use super::Core;
use super::decide::AnchorCheck;
use crate::config::micros;
use crate::coverage::reached;
use crate::effect::{Effect, Misbehaviour, Outbound, Recipient};
use crate::input::{Peer, Timer};
use crate::invariants;
use crate::tally::Counted;
use crate::tree::BlockInfo;

/// A proposal of the current view that may still get this node's vote.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Candidate {
    proposal: Arc<Proposal>,
    id: BlockId,
    /// The peer that delivered the proposal, or `None` for this node's own proposal.
    from: Option<Peer>,
    /// The proposal has passed validation, so the block is in the tree.
    accepted: bool,
}

impl Candidate {
    pub(super) fn has_payload(&self) -> bool {
        !self.proposal.batches.is_empty()
    }
}

/// The result of validating a candidate.
enum Validation {
    Accept,
    /// This node cannot judge the candidate yet, and validates it again after the next input.
    Wait,
    Refuse(Misbehaviour),
}

/// The state of a candidate after an attempt to vote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The candidate may still get a vote after a later input.
    Waiting,
    /// The candidate got its vote, or will never get one.
    Finished,
}

/// The age of a proposal's timestamp on arrival (R9).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    Recent,
    TooOld,
}

impl Core {
    /// Handles a proposal from a peer.
    pub(super) fn on_proposal(&mut self, from: Peer, proposal: Proposal) {
        if self.handle_other_epoch(proposal.header.epoch, from) {
            return;
        }

        let signed = proposal.signed();
        self.check_own_proposal(&signed);

        let view = proposal.header.view;
        if view.next() < self.view() {
            self.answer_old_view(from, view);
        } else if !self.is_too_far_ahead(view) {
            // R11: the tally notices a second proposal of this author for the same view.
            match self.tally.proposal(signed) {
                Counted::Equivocation(evidence) => self.report_equivocation(*evidence),
                Counted::New | Counted::Known => {}
            }
        }

        // R9: the age is checked once, on arrival, with the timeout that applied before the
        // proposal's certificates were adopted.
        let age = self.age_of(&proposal.header);
        self.add_candidate(Arc::new(proposal), Some(from), age);
    }

    /// R9: a header is too old after the allowed drift or the view timeout, whichever is longer.
    fn age_of(&self, header: &Header) -> Age {
        let timeout = self
            .pacemaker
            .current_timeout(&self.config, self.pace.view_timeout(&self.config));
        let tolerance = self.config.drift.max(timeout);
        if invariants::is_recent(header, self.clock, micros(tolerance)) {
            return Age::Recent;
        }
        reached(9);
        Age::TooOld
    }

    /// Adopts a proposal's certificates, then makes the proposal a candidate if it is recent and of
    /// the current view.
    pub(super) fn add_candidate(&mut self, proposal: Arc<Proposal>, from: Option<Peer>, age: Age) {
        // R6: the certificates come first, because they may move this node into the block's view.
        self.adopt_qc(&proposal.qc, from);
        if let Some(tc) = &proposal.tc {
            self.adopt_tc(tc, from);
        }

        let view = proposal.header.view;
        let author = proposal.header.proposer;
        let id = proposal.header.id();
        if view != self.view() || age == Age::TooOld {
            // The block gets no vote. It may have a QC all the same, and then saves a request.
            if self.is_wanted(id) {
                self.insert_certified(id, block_of(&proposal), from);
            }
            return;
        }

        // An accepted block is stored with its batches, so an equivocating leader could fill the
        // disk within one view. If its other block gets the QC, this node requests that block.
        if self.accepted_authors.contains(author) {
            return;
        }
        self.candidates.entry(author).or_insert(Candidate {
            proposal,
            id,
            from,
            accepted: false,
        });
    }

    /// Forgets the proposals of a view that has ended.
    pub(super) fn forget_candidates(&mut self) {
        self.candidates.clear();
        self.accepted_authors = IndexSet::default();
    }

    /// Validates the pending candidates, and votes for a candidate that is valid and available.
    pub(super) fn try_vote(&mut self) {
        if self.candidates.is_empty() {
            return;
        }

        let view = self.view();
        let mut candidates = core::mem::take(&mut self.candidates);
        let mut finished = IndexSet::default();
        for (author, candidate) in &mut candidates {
            if self.advance_candidate(*author, candidate) == Progress::Finished {
                finished.insert(*author);
            }
        }

        // Validation may have entered a new view, which makes the candidates obsolete.
        if self.view() == view {
            candidates.retain(|author, _| !finished.contains(*author));
            self.candidates = candidates;
        }
    }

    /// Moves a deferred candidate into the tree once it is certified, which saves a block request.
    /// Returns whether that succeeded.
    pub(super) fn take_candidate(&mut self, id: BlockId) -> bool {
        let Some(candidate) = self
            .candidates
            .values()
            .find(|candidate| candidate.id == id)
        else {
            return false;
        };
        self.insert_certified(id, block_of(&candidate.proposal), candidate.from)
    }

    /// Validates a candidate and tries to vote.
    fn advance_candidate(&mut self, author: ValidatorIndex, candidate: &mut Candidate) -> Progress {
        // R2: a validator votes only in its current view.
        if candidate.proposal.header.view != self.view() {
            return Progress::Finished;
        }

        if !candidate.accepted {
            match self.validate(candidate) {
                Validation::Accept => {
                    candidate.accepted = true;
                    self.accepted_authors.insert(author);
                    let block = block_of(&candidate.proposal);
                    self.insert(candidate.id, block, candidate.from);
                }
                Validation::Wait => return Progress::Waiting,
                Validation::Refuse(reason) => {
                    self.push(Effect::Misbehaved(author, reason));
                    return Progress::Finished;
                }
            }
        }
        self.vote_for(candidate)
    }

    /// R2: checks the parent, certificates, anchor, leader and timestamp of a candidate.
    fn validate(&mut self, candidate: &Candidate) -> Validation {
        let proposal = &candidate.proposal;
        let header = &proposal.header;
        let Some(parent) = self.tree.info(header.parent) else {
            // The proposal's QC certifies the parent, so the parent is worth fetching.
            self.want(header.parent, proposal.qc.height, candidate.from);
            return Validation::Wait;
        };

        // R2: the block must be the child of the block that its QC certifies.
        let is_next_height = header.height == parent.height.next();
        if !invariants::extends(header, &proposal.qc) || !is_next_height {
            return Validation::Refuse(Misbehaviour::Parent);
        }

        // R2: the QC must be of the previous view, or as new as every claim in that view's TC.
        if !invariants::follows(header, &proposal.qc, proposal.tc.as_ref()) {
            return Validation::Refuse(Misbehaviour::Claim);
        }

        // R14 is checked before R12, because the leader schedule depends on the results up to the
        // anchor.
        match self.validate_anchor(candidate, &parent) {
            Validation::Accept => {}
            other => return other,
        }

        if let Some(reason) = self.validate_leader(header, &parent) {
            return Validation::Refuse(reason);
        }

        // R9: a block is dated after its parent.
        if header.time_us <= parent.time {
            reached(9);
            return Validation::Refuse(Misbehaviour::Time);
        }

        // R9: a block from the future is deferred, not refused, until the clock has caught up.
        let early_us =
            invariants::early_by(header, parent.time, self.clock, micros(self.config.drift));
        if early_us > 0 {
            reached(9);
            self.push(Effect::Schedule(
                Timer::EarlyProposal,
                Duration::from_micros(early_us),
            ));
            return Validation::Wait;
        }
        Validation::Accept
    }

    /// R14: checks the anchor and the ordering bound.
    fn validate_anchor(&mut self, candidate: &Candidate, parent: &BlockInfo) -> Validation {
        let header = &candidate.proposal.header;
        // Anchors never fall along a chain, so a node may forget its older decisions.
        if header.anchor_height < parent.anchor.height {
            return Validation::Refuse(Misbehaviour::Anchor);
        }

        match self.ledger.check(header.anchor()) {
            AnchorCheck::Same => {}
            AnchorCheck::Foreign => return Validation::Refuse(Misbehaviour::Anchor),
            AnchorCheck::Behind => {
                // An honest leader may be ahead of this node, so an unknown anchor is no offense.
                reached(14);
                if let Some(from) = candidate.from {
                    self.request_catch_up(from);
                }
                return Validation::Wait;
            }
        }

        // R14: leaders order payload up to anchor + K, and voters accept it up to anchor + 2K.
        // Empty blocks have no such bound.
        let lag = self.config.anchor_lag.saturating_mul(2);
        let fits = invariants::payload_fits(header.height, header.anchor_height, lag);
        if candidate.has_payload() && !fits {
            reached(14);
            return Validation::Refuse(Misbehaviour::Ordering);
        }
        Validation::Accept
    }

    /// R2: votes for an accepted candidate once the block and its batches are on disk.
    fn vote_for(&mut self, candidate: &Candidate) -> Progress {
        // The block has left the tree if it, or a competing block, was decided meanwhile.
        let Some(node) = self.tree.get(candidate.id) else {
            return Progress::Finished;
        };

        // R2: a vote promises that this node can serve the block and its batches, also after a
        // crash.
        if !node.is_available() || !self.may_sign() {
            return Progress::Waiting;
        }

        let Header {
            chain,
            epoch,
            view,
            height,
            ..
        } = candidate.proposal.header;
        let statement = VoteStatement {
            chain,
            epoch,
            view,
            height,
            block: candidate.id,
        };
        if let Some(sign) = self.safety.vote(statement, &candidate.proposal.qc) {
            self.out.push(sign);
        }
        self.voted_for = Some(Arc::clone(&candidate.proposal));
        Progress::Finished
    }

    /// Handles a peer's vote.
    pub(super) fn on_vote(&mut self, from: Peer, vote: Vote) {
        if self.handle_other_epoch(vote.statement.epoch, from) {
            return;
        }

        self.check_own_vote(&vote);

        // A vote of the previous view still counts, because it may complete a late QC (R6). An
        // older vote is kept only in case its author asks for it after a restart (R15).
        let view = vote.statement.view;
        if view.next() < self.view() {
            self.tally.remember_vote(&vote);
            return self.answer_old_view(from, view);
        }

        // R16: message latency explains a vote of the next view, but not of a later one.
        if view > self.view().next() {
            self.request_catch_up(from);
        }

        if !self.is_too_far_ahead(view) {
            self.count_vote(vote);
        }
    }

    /// Counts a vote, and forms a QC from q equal votes.
    pub(super) fn count_vote(&mut self, vote: Vote) {
        let statement = vote.statement.clone();
        let author = vote.author;
        match self.tally.vote(vote) {
            Counted::New => self.show_conflict(author, &statement),
            Counted::Known => return,
            Counted::Equivocation(evidence) => return self.report_equivocation(*evidence),
        }

        let high_qc = &self.safety.record().high_qc;
        let view_has_qc = high_qc.view == statement.view && high_qc.epoch == statement.epoch;
        if view_has_qc {
            return;
        }

        if let Some(qc) = self.tally.qc(&statement, &self.committee) {
            self.adopt_qc(&qc, None);
        }
    }

    /// R11: sends this node's proposal to a validator that has voted for another block of the same
    /// view. Proposals normally travel only on direct links, so no honest node would otherwise see
    /// both proposals of an equivocating leader.
    fn show_conflict(&mut self, voter: ValidatorIndex, vote: &VoteStatement) {
        let Some(proposal) = &self.voted_for else {
            return;
        };
        let is_same_view = proposal.header.epoch == vote.epoch && proposal.header.view == vote.view;
        if is_same_view && proposal.header.id() != vote.block && Some(voter) != self.me {
            let proposal = Outbound::ConflictingProposal(Arc::clone(proposal));
            self.send(Recipient::Validator(voter), proposal);
        }
    }

    /// Broadcasts and counts this node's persisted vote.
    pub(super) fn release_vote(&mut self, vote: Vote) {
        self.broadcast(Outbound::Vote(vote.clone()));
        self.count_vote(vote);
    }

    /// Adopts a verified QC, received or built locally.
    pub(super) fn adopt_qc(&mut self, qc: &Qc, from: Option<Peer>) {
        if qc.epoch != self.epoch() {
            return;
        }

        self.check_own_vote_in_qc(qc);

        // R6: a late QC of a timed-out view still raises `high_qc`.
        let is_newest = self.safety.raise_qc(qc);
        if self.tree.get(qc.block).is_some() {
            self.certify(qc.block);
        } else if is_newest {
            self.want(qc.block, qc.height, from);
        }

        // R6: the QC alone ends its view, even while its block is missing.
        self.enter_view(qc.view.next());
    }

    /// Inserts a block into the tree, and asks the driver to store it and fetch its batches.
    /// Returns whether the block was inserted.
    pub(super) fn insert(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) -> bool {
        if !self.tree.insert(id, block.clone()) {
            return false;
        }

        self.fetch.found(id);
        self.push(Effect::Store(block.clone()));
        if !block.batches.is_empty() {
            self.push(Effect::Fetch(block.clone(), from));
            if self.needs_gossip() {
                self.links.last_payload = self.clock;
            }
        }

        self.adopt_qc(&block.qc, from);
        // The QC of the block may have arrived before the block.
        if self.safety.record().high_qc.block == id {
            self.certify(id);
        }

        // R18: the block was decided before a restart, and the validator attests nothing until it
        // has the result again.
        if self
            .watermark()
            .is_some_and(|watermark| watermark.block == id)
        {
            self.decide(id);
        }

        // A decision certificate may have waited for this block, too.
        self.decide_target();
        true
    }

    /// Inserts a certified block without checking its leader or timestamp, because those rules
    /// apply only to voting. Returns false if the block is of another epoch, does not extend a
    /// known parent, or execution lags too far.
    pub(super) fn insert_certified(
        &mut self,
        id: BlockId,
        block: Arc<Block>,
        from: Option<Peer>,
    ) -> bool {
        let header = &block.header;
        let Some(parent) = self.tree.info(header.parent) else {
            self.fetch.keep_orphan(id, block, from);
            return false;
        };

        let extends_parent =
            invariants::extends(header, &block.qc) && header.height == parent.height.next();
        if !extends_parent || header.epoch != self.epoch() {
            return false;
        }
        // The extra capacity lets the response to an earlier request fit.
        if !self.has_execution_capacity(RESPONSE_BLOCKS_MAX) {
            return false;
        }

        self.insert(id, block, from);
        true
    }

    pub(super) fn on_stored(&mut self, id: BlockId) {
        if let Some(node) = self.tree.get_mut(id) {
            node.stored = true;
        }
    }

    pub(super) fn on_batches_available(&mut self, id: BlockId) {
        if let Some(node) = self.tree.get_mut(id) {
            node.has_batches = true;
        }
    }
}

fn block_of(proposal: &Proposal) -> Arc<Block> {
    let Proposal {
        header,
        qc,
        batches,
        ..
    } = proposal;
    Arc::new(Block {
        header: header.clone(),
        qc: qc.clone(),
        batches: batches.clone(),
    })
}
