//! From a proposal to a vote (R2, R9, R14), and from votes to a QC.
//!
//! ```text
//!   proposal ─▶ certificates adopted ─▶ candidate ─▶ judged ─▶ in the tree, stored, batches fetched ─▶ held ─▶ vote
//!                                          ▲            │ parent unknown, dated ahead, anchor above ours
//!                                          └── later ───┘
//! ```
//!
//! **Promise**: the whole of R2 holds at the moment in which the record is changed, not at some moment before.

use core::time::Duration;
use std::sync::Arc;

use cybermesh_proto::agree::{Block, Proposal, Qc, Vote, VoteStatement};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::{BlockId, ValidatorIndex};

use super::Core;
use super::decide::AnchorCheck;
use crate::config::micros;
use crate::effect::{Effect, Misbehaviour, Outbound, Recipient};
use crate::input::{Peer, Timer};
use crate::invariants;
use crate::invariants::extends;
use crate::tally::Counted;
use crate::tree::BlockInfo;

/// A proposal of the present view that may still be voted for.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Candidate {
    proposal: Arc<Proposal>,
    id: BlockId,
    from: Option<Peer>,
    accepted: bool,
}

impl Candidate {
    pub(super) fn has_payload(&self) -> bool {
        !self.proposal.batches.is_empty()
    }
}

/// What is to be done with a candidate.
enum Validation {
    Accept,
    Wait,
    Refuse(Misbehaviour),
}

impl Core {
    /// A leader's proposal.
    pub(super) fn on_proposal(&mut self, from: Peer, proposal: Proposal) {
        if self.handle_other_epoch(proposal.header.epoch, from) {
            return;
        }
        let signed = proposal.signed();
        self.check_own_proposal(&signed);
        let view = proposal.header.view;
        if view.next() < self.view() {
            self.answer_old_view(from, view);
        } else if !self.is_too_far_ahead(view)
            && let Counted::Equivocation(evidence) = self.tally.proposal(signed)
        {
            self.report_equivocation(*evidence);
        }
        // R9: judged once, at arrival, by the timeout in force before its certificates are adopted.
        let tolerance = self.config.drift.max(self.pacemaker.current_timeout(&self.config));
        let recent = invariants::is_recent(&proposal.header, self.clock, micros(tolerance));
        if !recent {
            reached(9);
        }
        self.add_candidate(Arc::new(proposal), Some(from), recent);
    }

    /// Adopts what a proposal carries, then takes it as a candidate of its view.
    pub(super) fn add_candidate(&mut self, proposal: Arc<Proposal>, from: Option<Peer>, recent: bool) {
        self.adopt_qc(&proposal.qc, from);
        if let Some(tc) = &proposal.tc {
            self.adopt_tc(tc, from);
        }
        let (view, author, id) = (proposal.header.view, proposal.header.proposer, proposal.header.id());
        if view != self.view() || !recent {
            if self.is_wanted(id) {
                self.insert_certified(id, block_of(&proposal), from);
            }
            return;
        }
        self.candidates.entry(author).or_insert(Candidate { proposal, id, from, accepted: false });
    }

    /// Judges candidates again, and votes for one that is held.
    pub(super) fn try_vote(&mut self) {
        let view = self.view();
        if self.candidates.is_empty() {
            return;
        }
        let mut candidates = core::mem::take(&mut self.candidates);
        candidates.retain(|author, candidate| self.advance_candidate(*author, candidate));
        // Judging may have entered another view: what was for the old one is gone.
        if self.view() == view {
            self.candidates = candidates;
        }
    }

    /// A candidate that this node could not judge yet, and that others have certified: nobody need send its block again.
    pub(super) fn take_candidate(&mut self, id: BlockId) -> bool {
        let Some(candidate) = self.candidates.values().find(|one| one.id == id) else { return false };
        let (block, from) = (block_of(&candidate.proposal), candidate.from);
        self.insert_certified(id, block, from)
    }

    /// One candidate's next step; false when it is done with.
    fn advance_candidate(&mut self, author: ValidatorIndex, candidate: &mut Candidate) -> bool {
        if candidate.proposal.header.view != self.view() {
            return false;
        }
        if !candidate.accepted {
            match self.validate(candidate) {
                Validation::Accept => {
                    candidate.accepted = true;
                    let block = block_of(&candidate.proposal);
                    self.insert(candidate.id, block, candidate.from);
                }
                Validation::Wait => return true,
                Validation::Refuse(reason) => {
                    self.push(Effect::Misbehaved(author, reason));
                    return false;
                }
            }
        }
        !self.vote_for(candidate)
    }

    /// R2 but for what takes time: signature and certificates were verified before.
    fn validate(&mut self, candidate: &Candidate) -> Validation {
        let (proposal, from) = (&candidate.proposal, candidate.from);
        let header = &proposal.header;
        let Some(parent) = self.tree.info(header.parent) else {
            self.want(header.parent, proposal.qc.height, from);
            return Validation::Wait;
        };
        // R2
        if !invariants::extends(header, &proposal.qc)
            || (header.height != parent.height.next() && !planted(Fault::ParentUntied))
        {
            return Validation::Refuse(Misbehaviour::Parent);
        }
        if !invariants::follows(header, &proposal.qc, proposal.tc.as_ref()) {
            return Validation::Refuse(Misbehaviour::Claim);
        }
        // R14 before R12: leaders depend on results up to the anchor, which must be known here.
        match self.validate_anchor(candidate, &parent) {
            Validation::Accept => {}
            other => return other,
        }
        if let Some(reason) = self.validate_leader(header.view, header.proposer, header.left_out, &parent) {
            return Validation::Refuse(reason);
        }
        // R9
        if header.time_us <= parent.time {
            reached(9);
            return Validation::Refuse(Misbehaviour::Time);
        }
        let early = invariants::early_by(header, parent.time, self.clock, micros(self.config.drift));
        if early > 0 {
            reached(9);
            self.push(Effect::Schedule(Timer::EarlyProposal, Duration::from_micros(early)));
            return Validation::Wait;
        }
        Validation::Accept
    }

    /// R14
    fn validate_anchor(&mut self, candidate: &Candidate, parent: &BlockInfo) -> Validation {
        let header = &candidate.proposal.header;
        if header.anchor_height < parent.anchor.height {
            return Validation::Refuse(Misbehaviour::Anchor);
        }
        match self.ledger.check(header.anchor()) {
            AnchorCheck::Same => {}
            AnchorCheck::Foreign => return Validation::Refuse(Misbehaviour::Anchor),
            AnchorCheck::Behind => {
                reached(14);
                candidate.from.into_iter().for_each(|from| self.request_catch_up(from));
                return Validation::Wait;
            }
        }
        let lag = self.config.anchor_lag.saturating_mul(2);
        // R14
        let fits = invariants::payload_fits(header.height, header.anchor_height, lag);
        if !candidate.proposal.batches.is_empty() && !fits {
            reached(14);
            return Validation::Refuse(Misbehaviour::Ordering);
        }
        Validation::Accept
    }

    /// R2, the last condition: everything of it is on disk. True when nothing is left to do for it.
    fn vote_for(&mut self, candidate: &Candidate) -> bool {
        let header = &candidate.proposal.header;
        let Some(node) = self.tree.get(candidate.id) else { return true };
        // R2
        let available = node.is_available() || planted(Fault::PayloadNotDurable);
        if !available || !self.may_sign() {
            return false;
        }
        let statement = VoteStatement {
            chain: header.chain,
            epoch: header.epoch,
            view: header.view,
            height: header.height,
            block: candidate.id,
        };
        let asked = self.safety.vote(statement, &candidate.proposal.qc);
        self.out.extend(asked);
        true
    }

    /// A peer's vote.
    pub(super) fn on_vote(&mut self, from: Peer, vote: Vote) {
        if self.handle_other_epoch(vote.statement.epoch, from) {
            return;
        }
        self.check_own_vote(&vote);
        let view = vote.statement.view;
        if view.next() < self.view() {
            return self.answer_old_view(from, view);
        }
        if view > self.view().next() {
            self.request_catch_up(from);
        }
        if !self.is_too_far_ahead(view) {
            self.count_vote(vote);
        }
    }

    /// Counts a vote; q of them make a QC.
    pub(super) fn count_vote(&mut self, vote: Vote) {
        let statement = vote.statement.clone();
        match self.tally.vote(vote) {
            Counted::New => {}
            Counted::Known => return,
            Counted::Equivocation(evidence) => return self.report_equivocation(*evidence),
        }
        let record = self.safety.record();
        let known = record.high_qc.view == statement.view && record.high_qc.epoch == statement.epoch;
        if known {
            return;
        }
        if let Some(qc) = self.tally.qc(&statement, &self.committee) {
            self.adopt_qc(&qc, None);
        }
    }

    /// This node's vote is covered by the record on disk.
    pub(super) fn release_vote(&mut self, vote: Vote) {
        self.push(Effect::Send(Recipient::All, Outbound::Vote(vote.clone())));
        self.count_vote(vote);
    }

    /// Takes a verified QC, from a peer or made here.
    pub(super) fn adopt_qc(&mut self, qc: &Qc, from: Option<Peer>) {
        if qc.epoch != self.epoch() {
            return;
        }
        self.check_own_vote_in_qc(qc);
        if planted(Fault::IgnoreLateQc) && qc.view.next() < self.view() {
            return;
        }
        // R6: a QC of a view already given up still counts as the newest.
        let raised = self.safety.raise_qc(qc);
        if self.tree.get(qc.block).is_some() {
            self.certify(qc.block);
        } else if raised {
            self.want(qc.block, qc.height, from);
        }
        self.enter_view(qc.view.next());
    }

    /// Takes a block into the tree and sees to it that this node holds it.
    pub(super) fn insert(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) -> bool {
        if !self.tree.insert(id, block.clone()) {
            return false;
        }
        self.catch_up.found(id);
        self.push(Effect::Store(block.clone()));
        if !block.batches.is_empty() {
            self.push(Effect::Fetch(block.clone(), from));
        }
        self.adopt_qc(&block.qc, from);
        if self.safety.record().high_qc.block == id {
            self.certify(id);
        }
        self.decide_target();
        true
    }

    /// A block that others have certified. Leaders and times bind live votes only. False if it is none of this epoch's, its
    /// parent is not here, or too many wait for execution.
    pub(super) fn insert_certified(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) -> bool {
        let header = &block.header;
        let Some(parent) = self.tree.info(header.parent) else { return false };
        let fits = extends(header, &block.qc) && header.height == parent.height.next();
        // What was asked for fits beside the limit.
        let taken = fits && header.epoch == self.epoch() && self.has_execution_capacity(RESPONSE_BLOCKS_MAX);
        if taken {
            self.insert(id, block, from);
        }
        taken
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
    let (header, qc) = (proposal.header.clone(), proposal.qc.clone());
    Arc::new(Block { header, qc, batches: proposal.batches.clone() })
}
