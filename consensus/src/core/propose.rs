//! A leader's turn (R1), and when there is reason to take it (R13).
//!
//! ```text
//!   leads this view? ─▶ reason to propose at once? ─▶ ask for payload ─▶ built ─▶ sign
//!                          └ none: wait `idle_block`, or `settling_block` while something waits, then an empty block
//! ```

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::agree::{BatchRef, Header, IndexSet, Proposal};
use cybermesh_proto::keys::ValidatorSignature;
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{BlockId, Count, Epoch, TimeUs, ValidatorIndex, View};

use super::Core;
use crate::effect::{Build, Effect, Misbehaviour, Outbound, Recipient};
use crate::input::Timer;
use crate::tree::BlockInfo;
use crate::{invariants, rotation};

/// 6 times twice as long, 16 s: nearly as long as any view may take.
const BACKOFF_STEPS_MAX: u32 = 6;

/// How far the proposal of the present view has come.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Proposing {
    /// The parent for which it was found out whether this node leads.
    parent: Option<BlockId>,
    leads: bool,
    /// Payload was asked for and has not come.
    building: bool,
    /// Payload was asked for, and there was none that is not in the chain already.
    nothing_to_order: bool,
    /// The pause is running that ends in an empty block: this one.
    pause: Option<Duration>,
    /// Something has waited for a block since this view began.
    hurried: bool,
    /// The pause is over.
    pause_over: bool,
    done: bool,
    /// How often the proposal was sent again.
    repeats: u32,
}

impl Core {
    /// R1: proposes, if it is this node's turn and there is reason to.
    pub(super) fn try_propose(&mut self) {
        if self.proposing.done || self.proposing.building || !self.may_sign() {
            return;
        }
        let parent = self.safety.record().high_qc.block;
        if self.proposing.parent != Some(parent) {
            let Some(leads) = self.leads_on(parent) else { return };
            self.proposing.parent = Some(parent);
            self.proposing.leads = leads;
            self.proposing.nothing_to_order = false;
        }
        // R1
        if !self.proposing.leads || !invariants::may_propose(self.safety.record(), self.view()) {
            return;
        }
        let Some(parent) = self.tree.info(parent) else { return };
        let wants_payload = self.has_payload && self.payload_is_allowed(&parent);
        if wants_payload && !self.proposing.nothing_to_order {
            return self.request_payload(&parent);
        }
        if self.proposing.pause_over || self.must_propose(&parent) {
            return self.propose(&parent, Vec::new());
        }
        self.pause();
    }

    /// R13: waits for a reason to propose, and not for ever.
    fn pause(&mut self) {
        let has_payload = self.pacemaker.demand_is_shared() || self.demand().is_some();
        self.proposing.hurried |= has_payload || self.unsettled;
        let pause = if has_payload {
            self.config.busy_block
        } else if self.is_settled() {
            self.config.idle_block
        } else {
            self.config.settling_block
        };
        // The certificate of the last block comes after the view has begun: then the pause gets longer. It does so only once,
        // or a client that submits again and again could delay this leader's block until its view is over.
        let running = self.proposing.pause;
        let replaces = |running| pause < running || (pause > running && !self.proposing.hurried);
        if !running.is_none_or(replaces) {
            return;
        }
        self.proposing.pause = Some(pause);
        self.push(Effect::Schedule(Timer::Propose(self.epoch(), self.view()), pause));
    }

    /// R13: whether nothing waits for a further block: all that is decided is certified, and the shell knows of nothing. An
    /// epoch without a decided block has yet to show that it gets on.
    fn is_settled(&self) -> bool {
        let root = self.tree.root();
        let begun = root.view > View::ZERO && self.epoch_end.is_none();
        begun && !self.unsettled && self.ledger.certified() >= root.height
    }

    pub(super) fn on_propose_timer(&mut self, epoch: Epoch, view: View) {
        if (epoch, view) == (self.epoch(), self.view()) {
            self.proposing.pause_over = true;
            self.proposing.nothing_to_order = false;
        }
    }

    /// Something new to order: payload is asked for again.
    pub(super) fn on_payload_available(&mut self, has_payload: bool) {
        self.has_payload = has_payload;
        self.proposing.nothing_to_order = false;
    }

    /// R14: leaders put no payload above anchor + K, and none after the epoch's last block.
    pub(super) fn payload_is_allowed(&self, parent: &BlockInfo) -> bool {
        // R14
        let anchor = self.anchor_on(parent).height;
        let fits = invariants::payload_fits(parent.height.next(), anchor, self.config.anchor_lag);
        if !fits {
            reached(14);
        }
        fits && self.epoch_end.is_none()
    }

    fn request_payload(&mut self, parent: &BlockInfo) {
        let Some(branch) = self.tree.branch(parent.id) else { return };
        let below = branch.iter().flat_map(|node| node.block.batches.iter().map(|batch| batch.id));
        let decided = self.decided.values().flat_map(|block| block.batches.iter().map(|batch| batch.id));
        let exclude = below.chain(decided).collect();
        self.proposing.building = true;
        let (height, anchor) = (parent.height.next(), self.anchor_on(parent).height);
        self.push(Effect::Build(Build { epoch: self.epoch(), view: self.view(), height, anchor, exclude }));
    }

    /// The payload chosen; if there is none, only a reason of the chain's own makes a block before the pause is over.
    pub(super) fn on_built(&mut self, epoch: Epoch, view: View, batches: Vec<BatchRef>) {
        let expected = (epoch, view) == (self.epoch(), self.view()) && self.proposing.building;
        if !expected {
            return;
        }
        self.proposing.building = false;
        let Some(parent) = self.tree.info(self.safety.record().high_qc.block) else { return };
        // The newest QC may have changed meanwhile: what was excluded would be for another parent.
        if self.proposing.parent != Some(parent.id) || !self.may_sign() {
            return;
        }
        if !batches.is_empty() || self.proposing.pause_over || self.must_propose(&parent) {
            return self.propose(&parent, batches);
        }
        self.proposing.nothing_to_order = true;
        self.pause();
    }

    /// R13: an empty block is due at once when it decides payload, or when something falls due.
    fn must_propose(&self, parent: &BlockInfo) -> bool {
        // R13
        let Some(branch) = self.tree.branch(parent.id) else { return false };
        if self.epoch_end.is_none() && branch.iter().any(|node| node.has_payload()) {
            return true;
        }
        let Some(due) = self.due.filter(|due| *due <= self.clock && self.epoch_end.is_none()) else {
            return false;
        };
        if planted(Fault::DueUnbounded) {
            return true;
        }
        let covered = self.tree.root().time >= due;
        // Either nothing of the chain covers it yet, or the first block that does is still undecided.
        !covered
    }

    /// R1: makes the proposal and asks for its signature.
    fn propose(&mut self, parent: &BlockInfo, batches: Vec<BatchRef>) {
        let view = self.view();
        let record = self.safety.record();
        let qc = (*record.high_qc).clone();
        let needs_tc = qc.view.next() != view;
        let tc = record.high_tc.as_deref().filter(|tc| needs_tc && tc.view.next() == view).cloned();
        let left_out = self.left_out_on(parent.id, view);
        let (Some(left_out), Some(me), Some(batches)) = (left_out, self.me, List::new(batches)) else {
            return;
        };
        // R1: the TC goes along exactly when the QC is not of the view before.
        if needs_tc && tc.is_none() {
            return;
        }
        let anchor = self.anchor_on(parent);
        let header = Header {
            version: Header::VERSION,
            chain: self.committee.chain,
            epoch: self.epoch(),
            height: parent.height.next(),
            view,
            parent: parent.id,
            qc_hash: qc.hash(self.committee.chain),
            proposer: me,
            time_us: TimeUs::new(self.clock.get().max(parent.time.next().get())),
            payload_root: Proposal::payload_root(&batches),
            batch_count: Count::new(u64::try_from(batches.len()).unwrap_or(u64::MAX)),
            anchor_height: anchor.height,
            anchor_hash: anchor.decision,
            left_out,
        };
        let signature = ValidatorSignature(Blob::default());
        self.proposing.done = true;
        let asked = self.safety.propose(Proposal { header, qc, tc, batches, signature });
        self.out.extend(asked);
    }

    /// R14: the newest certified decision that this node has applied; a node behind its parent's copies that.
    fn anchor_on(&self, parent: &BlockInfo) -> cybermesh_proto::agree::Anchor {
        // R14
        self.ledger.newest().filter(|own| own.height >= parent.anchor.height).unwrap_or(parent.anchor)
    }

    /// This node's proposal is covered by the record on disk.
    pub(super) fn release_proposal(&mut self, proposal: Arc<Proposal>) {
        self.push(Effect::Send(Recipient::All, Outbound::Proposal(proposal.clone())));
        // R8: after a slow write this node may lead a later view, whose proposal is not on disk yet.
        if proposal.header.view == self.view() {
            self.schedule_proposal_resend();
        }
        self.add_candidate(proposal, None, true);
    }

    /// Twice as long each time: a proposal may be large, and a validator that is down has no use for it.
    fn schedule_proposal_resend(&mut self) {
        let longer = 2_u32.saturating_pow(self.proposing.repeats.min(BACKOFF_STEPS_MAX));
        let pause = self.config.resend.saturating_mul(longer);
        self.push(Effect::Schedule(Timer::ResendProposal(self.epoch(), self.view()), pause));
    }

    /// R1: gossip may have lost the proposal on its way, or a liar kept it from a validator. So it goes to each validator that has
    /// not voted, directly: no other peer relays such a message.
    pub(super) fn on_resend_proposal_timer(&mut self, epoch: Epoch, view: View) {
        // A leader that has given its view up cannot vote for its block any more.
        if (epoch, view) != (self.epoch(), self.view()) || self.pacemaker.expired() {
            return;
        }
        let Some(proposal) = self.stored_proposal() else { return };
        for member in (0..self.n()).filter_map(ValidatorIndex::new) {
            // R1
            if Some(member) != self.me && !self.tally.has_voted(member, view) {
                self.push(Effect::Send(Recipient::Validator(member), Outbound::Proposal(proposal.clone())));
            }
        }
        self.proposing.repeats = self.proposing.repeats.saturating_add(1);
        self.schedule_proposal_resend();
    }

    /// The proposal of this view, if it was signed.
    fn stored_proposal(&self) -> Option<Arc<Proposal>> {
        let stored = self.safety.record().last_proposal.as_ref()?;
        let header = &stored.header;
        ((header.epoch, header.view) == (self.epoch(), self.view())).then(|| stored.clone())
    }

    /// R1: asked again, the same bytes.
    pub(super) fn resend_proposal(&mut self) {
        // R1
        if let Some(proposal) = self.stored_proposal() {
            self.proposing.done = true;
            self.release_proposal(proposal);
        }
    }

    /// R12: the leader that the block's own chain names, and the set that it leaves out.
    pub(super) fn validate_leader(
        &self,
        view: View,
        proposer: ValidatorIndex,
        left_out: IndexSet,
        parent: &BlockInfo,
    ) -> Option<Misbehaviour> {
        let expected = self.left_out_on(parent.id, view)?;
        if left_out != expected {
            return Some(Misbehaviour::LeftOut);
        }
        let leads = rotation::leader(self.n(), view, left_out) == Some(proposer);
        (!leads).then_some(Misbehaviour::NotLeader)
    }

    /// R12: whether this node leads the present view on top of a block; not known without the block.
    pub(super) fn leads_on(&self, parent: BlockId) -> Option<bool> {
        if self.tree.info(parent)?.anchor.height > self.ledger.applied() {
            return None;
        }
        let left_out = self.left_out_on(parent, self.view())?;
        let leader = rotation::leader(self.n(), self.view(), left_out);
        Some(leader.is_some() && leader == self.me)
    }

    /// R12: who leads in no view of the window of `view`, on top of a block.
    pub(super) fn left_out_on(&self, parent: BlockId, view: View) -> Option<IndexSet> {
        let n = self.n();
        let window = rotation::window(n, view);
        if planted(Fault::LeaderFromLocal) {
            return Some(self.left_out_locally());
        }
        if let Some(newest) = self.tree.newest_leader_record(parent)
            && rotation::window(n, newest.view) == window
        {
            return Some(newest.left_out);
        }
        let chain = self.tree.leader_history(parent)?;
        // R12
        Some(rotation::left_out(n, window, &chain, self.tree.epoch_root(), &self.quarantines))
    }

    /// The planted mistake: whoever this node has not heard of in the last view is taken for dead.
    fn left_out_locally(&self) -> IndexSet {
        let mut voted = BTreeMap::new();
        for member in (0..self.n()).filter_map(ValidatorIndex::new) {
            voted.insert(member, self.tally.newest_of(member).1.is_some());
        }
        let silent = voted.iter().filter(|(member, voted)| !**voted && Some(**member) != self.me);
        silent.map(|(member, _)| *member).take(self.committee.set.f()).collect()
    }
}
