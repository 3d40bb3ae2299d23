//! The leader's side: determines the leader (R12), chooses the moment (R13) and proposes (R1).
//!
//! ```text
//!   leader of this view ─▶ payload available ─▶ pace ─▶ build ─▶ sign ─▶ persist ─▶ send
//!                             └ no payload: pause, then propose an empty block
//! ```

use core::time::Duration;
use std::sync::Arc;

use cybermesh_proto::consensus::{Anchor, BatchRef, Header, IndexSet, Proposal};
use cybermesh_proto::keys::ValidatorSignature;
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{BlockId, Count, Epoch, TimeUs, View};

use super::Core;
use super::vote::Age;
use crate::coverage::reached;
use crate::effect::{Build, Effect, Misbehaviour, Outbound, Recipient};
use crate::input::Timer;
use crate::tree::BlockInfo;
use crate::{invariants, rotation};

/// The resend interval doubles at most 6 times, to 16 s, which is close to the longest view
/// timeout.
const BACKOFF_STEPS_MAX: u32 = 6;
/// A leader adds payload on top of at most 2 undecided blocks. The steady state has at most one,
/// and a failed view adds another.
///
/// The limit cannot starve payload. Two successful views in a row leave one undecided block (R7),
/// so each failed view empties at most one proposal. Honest leaders have more than half of the
/// turns (R12).
const UNDECIDED_MAX: u64 = 2;

/// The progress of this node's proposal in the current view.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Proposing {
    /// The parent block for which `leads` was computed.
    parent: Option<BlockId>,
    /// This node leads the current view on that parent.
    leads: bool,
    /// An [`Effect::Build`] is outstanding.
    building: bool,
    /// The last build found no batch that is not already in the chain.
    nothing_to_order: bool,
    wait: Wait,
    /// The timer of the idle block is running.
    idle_timer: bool,
    /// The length of the running pause before an empty block, while something waits for a block.
    pause: Option<Duration>,
    /// The pause is over.
    pause_over: bool,
    /// This node has proposed in the current view.
    done: bool,
    /// The number of resends of the proposal.
    repeats: u32,
}

/// The wait of a leader that has payload.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Wait {
    #[default]
    NotStarted,
    /// The timer runs for the ordinary pace from this time on. A critical event may still shorten
    /// the wait.
    Steady(TimeUs),
    /// The timer runs for the shortest pace that the load allows.
    Running,
    Over,
}

impl Proposing {
    pub(super) fn is_pausing(&self) -> bool {
        self.pause.is_some()
    }
}

impl Core {
    /// R1: proposes if this node is the leader and a block is needed.
    pub(super) fn try_propose(&mut self) {
        if self.proposing.done || self.proposing.building || !self.may_sign() {
            return;
        }

        // R12: the leader depends on the chain being extended, and a late QC can change the parent
        // within a view.
        let parent = self.safety.record().high_qc.block;
        if self.proposing.parent != Some(parent) {
            let Some(leads) = self.leads_on(parent) else {
                return;
            };
            self.proposing.parent = Some(parent);
            self.proposing.leads = leads;
            self.proposing.nothing_to_order = false;
        }

        // R1: only the leader proposes, once, and after a QC or TC of the previous view.
        if !self.proposing.leads || !invariants::may_propose(self.safety.record(), self.view()) {
            return;
        }

        let Some(parent) = self.tree.info(parent) else {
            return;
        };
        // If only some leaders get QCs, voters may be refusing the payload of the others, as on
        // nearly full disks. An empty block then decides the blocks that wait.
        let undecided = parent
            .height
            .get()
            .saturating_sub(self.tree.root().height.get());
        let wants_payload =
            self.has_payload && self.payload_is_allowed(&parent) && undecided <= UNDECIDED_MAX;
        if wants_payload && !self.proposing.nothing_to_order {
            return self.pace_payload(&parent);
        }

        if self.proposing.pause_over || self.must_propose(&parent) {
            return self.propose(&parent, Vec::new());
        }
        self.pause();
    }

    /// R13: requests the payload once enough time has passed since the parent's timestamp.
    fn pace_payload(&mut self, parent: &BlockInfo) {
        match self.proposing.wait {
            // A parent that is dated ahead of this clock delays the block by one pace at most.
            Wait::NotStarted => self.wait_one_pace(parent.time.min(self.clock)),
            // A critical event shortens the running wait, which keeps its beginning.
            Wait::Steady(since) if self.pace.is_urgent => self.wait_one_pace(since),
            Wait::Steady(_) | Wait::Running | Wait::Over => {}
        }

        if self.proposing.wait == Wait::Over {
            self.request_payload(parent);
        }
    }

    /// Starts the timer for the rest of the pace that began at `since`, or ends the wait.
    fn wait_one_pace(&mut self, since: TimeUs) {
        let shortest = self.pace.urgent(&self.config);
        let pace = if self.pace.is_urgent {
            shortest
        } else {
            self.pace()
        };

        // R13: the pace counts from the parent, so a block after a quiet time does not wait.
        let elapsed = Duration::from_micros(self.clock.get().saturating_sub(since.get()));
        let rest = pace.saturating_sub(elapsed);
        if rest.is_zero() {
            self.proposing.wait = Wait::Over;
            return;
        }

        self.proposing.wait = if pace > shortest {
            Wait::Steady(since)
        } else {
            Wait::Running
        };
        self.push(Effect::Schedule(
            Timer::Pace(self.epoch(), self.view()),
            rest,
        ));
    }

    pub(super) fn on_pace_timer(&mut self, epoch: Epoch, view: View) {
        if self.is_current(epoch, view) {
            self.proposing.wait = Wait::Over;
        }
    }

    /// R13: starts, changes or stops the pause before an empty block.
    fn pause(&mut self) {
        // R13: the idle timer starts once per view, so repeated submissions cannot delay the
        // proposal until the view times out.
        if !self.proposing.idle_timer {
            self.proposing.idle_timer = true;
            self.push(Effect::Schedule(
                Timer::IdleBlock(self.epoch(), self.view()),
                self.config.idle_block,
            ));
        }

        // A pausing leader gets here after every input, and must not restart a running timer.
        let pause = self.short_pause();
        if pause == self.proposing.pause {
            return;
        }

        self.proposing.pause = pause;
        if let Some(pause) = pause {
            self.push(Effect::Schedule(
                Timer::Propose(self.epoch(), self.view()),
                pause,
            ));
        }
    }

    /// R13: returns the pause before an empty block, or `None` if only the idle timer applies.
    fn short_pause(&self) -> Option<Duration> {
        if self.demand().is_some() || self.may_miss_payload() || self.due_time_has_passed() {
            return Some(self.config.busy_block);
        }
        // R18: above a contradicted result, more blocks would only lengthen the uncertified tail.
        if self.is_settled() || self.contradicted().is_some() {
            return None;
        }
        Some(self.config.settling_block)
    }

    /// R13: returns whether all decided blocks are certified and no item of this node waits. An
    /// epoch is not settled before its first decision.
    fn is_settled(&self) -> bool {
        let root = self.tree.root();
        let epoch_is_running = root.view > View::ZERO && self.epoch_end.is_none();
        epoch_is_running && !self.unsettled && self.ledger.certified() >= root.height
    }

    pub(super) fn on_propose_timer(&mut self, epoch: Epoch, view: View) {
        if self.is_current(epoch, view) {
            self.proposing.pause_over = true;
            self.proposing.nothing_to_order = false;
        }
    }

    /// Records whether the mempool has payload, and allows another build.
    pub(super) fn on_payload_available(&mut self, has_payload: bool) {
        self.has_payload = has_payload;
        self.proposing.nothing_to_order = false;
    }

    /// Allows another build, because a block can order only the batches that were checked at its
    /// anchor or before.
    pub(super) fn on_anchor_raised(&mut self) {
        self.proposing.nothing_to_order = false;
    }

    /// R14, R18: leaders put no payload above anchor + K, after the epoch's last block, or above a
    /// contradicted result.
    pub(super) fn payload_is_allowed(&self, parent: &BlockInfo) -> bool {
        let anchor = self.anchor_on(parent).height;
        let fits = invariants::payload_fits(parent.height.next(), anchor, self.config.anchor_lag);
        if !fits {
            reached(14);
        }
        fits && self.epoch_end.is_none() && self.contradicted().is_none()
    }

    /// Asks the mempool for the batches of a block on `parent`.
    fn request_payload(&mut self, parent: &BlockInfo) {
        let Some(undecided) = self.tree.branch(parent.id) else {
            return;
        };

        // The mempool keeps a batch out of proposals only once its block's result is on disk. Until
        // then, the core must name the batch, or the leader would order it twice.
        let unwritten = undecided
            .iter()
            .map(|node| &node.block)
            .chain(self.decided.values());
        let exclude = unwritten
            .flat_map(|block| block.batches.iter())
            .map(|batch| batch.id)
            .collect();

        self.proposing.building = true;
        let height = parent.height.next();
        let anchor = self.anchor_on(parent).height;
        self.push(Effect::Build(Build {
            epoch: self.epoch(),
            view: self.view(),
            height,
            anchor,
            exclude,
        }));
    }

    /// Proposes the selected batches. Without batches, the leader waits for the end of the pause
    /// unless `must_propose` applies.
    pub(super) fn on_built(&mut self, epoch: Epoch, view: View, batches: Vec<BatchRef>) {
        if !self.is_current(epoch, view) || !self.proposing.building {
            return;
        }

        self.proposing.building = false;
        let Some(parent) = self.tree.info(self.safety.record().high_qc.block) else {
            return;
        };
        // The newest QC may have changed during the build. The exclusion list would then belong to
        // another parent.
        if self.proposing.parent != Some(parent.id) || !self.may_sign() {
            return;
        }
        if !batches.is_empty() || self.proposing.pause_over || self.must_propose(&parent) {
            return self.propose(&parent, batches);
        }

        self.proposing.nothing_to_order = true;
        self.pause();
    }

    /// R13: returns whether an empty block is needed at once, to decide payload that a timeout
    /// keeps from being attested.
    fn must_propose(&self, parent: &BlockInfo) -> bool {
        // R10: the undecided blocks after the epoch's last block are void.
        if self.epoch_end.is_some() {
            return false;
        }

        // R13: a validator attests no undecided block at or below a view that it has timed out
        // (R17), so such a block may need further QCs to be decided.
        let Some(undecided) = self.tree.branch(parent.id) else {
            return false;
        };
        let timed_out = self.safety.record().high_tc_view();
        undecided
            .iter()
            .any(|node| node.has_payload() && node.block.header.view <= timed_out)
    }

    /// R13: returns whether a due time needs an empty block. That block waits for a pause, because
    /// rules that expire a few ms apart would otherwise make blocks as fast as the nodes can.
    fn due_time_has_passed(&self) -> bool {
        let Some(due) = self.due else { return false };
        if due > self.clock || self.epoch_end.is_some() {
            return false;
        }
        // The leader keeps proposing until a block at or after the due time is decided.
        self.tree.root().time < due
    }

    /// R1: builds the proposal and requests its signature.
    fn propose(&mut self, parent: &BlockInfo, batches: Vec<BatchRef>) {
        let view = self.view();
        let Some(left_out) = self.left_out_on(parent.id, view) else {
            return;
        };
        let Some(me) = self.me else { return };
        let Some(batches) = List::new(batches) else {
            return;
        };

        // R1: the proposal carries the TC exactly when its QC is not of the previous view.
        let record = self.safety.record();
        let qc = (*record.high_qc).clone();
        let tc = if qc.view.next() == view {
            None
        } else {
            let Some(tc) = record.tc_before(view) else {
                return;
            };
            Some(tc.clone())
        };

        // R9: a block is dated after its parent, even if this node's clock is behind.
        let time_us = self.clock.max(parent.time.next());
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
            time_us,
            payload_root: Proposal::payload_root(&batches),
            batch_count: Count::new(u64::try_from(batches.len()).unwrap_or(u64::MAX)),
            anchor_height: anchor.height,
            anchor_hash: anchor.decision,
            left_out,
        };

        self.proposing.done = true;
        let unsigned = Proposal {
            header,
            qc,
            tc,
            batches,
            signature: ValidatorSignature(Blob::default()),
        };
        if let Some(sign) = self.safety.propose(unsigned) {
            self.out.push(sign);
        }
    }

    /// R14: returns the newest certified decision whose result is on disk, or the parent's anchor
    /// if that is newer. The mempool checks batches only against heights that are on disk.
    fn anchor_on(&self, parent: &BlockInfo) -> Anchor {
        match self.ledger.anchor(self.certificates.announced()) {
            Some(local) if local.height >= parent.anchor.height => local,
            // R14: voters refuse a block whose anchor is older than its parent's.
            _ => parent.anchor,
        }
    }

    /// Broadcasts this node's persisted proposal and makes it a local candidate.
    pub(super) fn release_proposal(&mut self, proposal: Arc<Proposal>) {
        self.broadcast(Outbound::Proposal(proposal.clone()));
        // R8: after a slow write this node may lead a later view, whose proposal is not on disk
        // yet.
        if proposal.header.view == self.view() {
            self.schedule_proposal_resend();
        }
        self.add_candidate(proposal, None, Age::Recent);
    }

    /// Schedules a resend with exponential backoff, because proposals can be large and the
    /// recipient may be down.
    fn schedule_proposal_resend(&mut self) {
        let factor = 2_u32.saturating_pow(self.proposing.repeats.min(BACKOFF_STEPS_MAX));
        let pause = self.config.resend.saturating_mul(factor);
        self.push(Effect::Schedule(
            Timer::ResendProposal(self.epoch(), self.view()),
            pause,
        ));
    }

    /// R1: resends the proposal to each validator that has not voted. A full queue or a broken
    /// link may have lost the proposal.
    pub(super) fn on_resend_proposal_timer(&mut self, epoch: Epoch, view: View) {
        // A leader that has timed out can no longer vote for its own block.
        if !self.is_current(epoch, view) || self.pacemaker.expired() {
            return;
        }

        let Some(proposal) = self.stored_proposal() else {
            return;
        };
        for member in self.others() {
            if !self.tally.has_voted(member, view) {
                self.send(
                    Recipient::Validator(member),
                    Outbound::Proposal(proposal.clone()),
                );
            }
        }

        self.gossip(Outbound::Proposal(proposal));
        self.proposing.repeats = self.proposing.repeats.saturating_add(1);
        self.schedule_proposal_resend();
    }

    /// The proposal of this view, if it was signed.
    fn stored_proposal(&self) -> Option<Arc<Proposal>> {
        let stored = self.safety.record().last_proposal.as_ref()?;
        if self.is_current(stored.header.epoch, stored.header.view) {
            Some(stored.clone())
        } else {
            None
        }
    }

    /// R1: sends the stored proposal of this view unchanged, for example after a restart.
    pub(super) fn resend_proposal(&mut self) {
        // R1: a new block for the same view would be an equivocation.
        if let Some(proposal) = self.stored_proposal() {
            self.proposing.done = true;
            self.release_proposal(proposal);
        }
    }

    /// R12: checks the proposer and the left-out set against the chain that the block extends.
    pub(super) fn validate_leader(
        &self,
        header: &Header,
        parent: &BlockInfo,
    ) -> Option<Misbehaviour> {
        // The caller has found the parent in the tree, so the left-out set is known.
        let left_out = self.left_out_on(parent.id, header.view)?;
        if header.left_out != left_out {
            return Some(Misbehaviour::LeftOut);
        }
        if rotation::leader(self.n(), header.view, left_out) != Some(header.proposer) {
            return Some(Misbehaviour::NotLeader);
        }
        None
    }

    /// R12: returns whether this node leads the current view on `parent`, or `None` until the
    /// parent is known and its anchor is applied.
    fn leads_on(&self, parent: BlockId) -> Option<bool> {
        // The rotation depends on the quarantines, which come from the results up to the anchor.
        if self.tree.info(parent)?.anchor.height > self.ledger.applied() {
            return None;
        }
        let left_out = self.left_out_on(parent, self.view())?;
        let leader = rotation::leader(self.n(), self.view(), left_out);
        Some(leader.is_some() && leader == self.me)
    }

    /// R12: returns the validators that are left out of the window of `view`, on the chain that
    /// ends at `parent`.
    pub(super) fn left_out_on(&self, parent: BlockId, view: View) -> Option<IndexSet> {
        let n = self.n();
        let window = rotation::window(n, view);

        // R12: the set is the same in all views of a window, so a block of the window has it.
        if let Some(newest) = self.tree.newest_leader_record(parent)
            && rotation::window(n, newest.view) == window
        {
            return Some(newest.left_out);
        }

        let chain = self.tree.leader_history(parent)?;
        Some(rotation::left_out(
            n,
            window,
            &chain,
            self.tree.epoch_root(),
            &self.quarantines,
        ))
    }
}
