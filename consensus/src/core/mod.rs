//! The state machine, and the dispatch of each input to its handler.
//!
//! Each submodule handles one part of the protocol. After every input, `make_progress` checks
//! whether the core can now execute, attest, time out, vote or propose. A handler therefore does
//! not need to know which actions it has enabled.

mod attest;
mod catch_up;
mod certificates;
mod decide;
mod epoch;
mod execute;
mod fetch;
mod gossip;
mod links;
mod own_signatures;
mod propose;
mod pruned;
mod signer_recovery;
mod start;
mod timers;
mod view_change;
mod vote;

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::consensus::{
    AttestationStatement, Block, Committee, Evidence, IndexSet, Proposal, VoteStatement,
};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{BlockId, Epoch, Height, TimeUs, ValidatorIndex, View};

use self::attest::Attestations;
use self::catch_up::CatchUp;
use self::certificates::Certificates;
use self::decide::OwnDecisions;
use self::epoch::EpochEnd;
use self::execute::Executor;
use self::fetch::Fetch;
use self::links::Links;
use self::propose::Proposing;
use self::pruned::ReportedFloors;
use self::signer_recovery::SignerRecovery;
use self::vote::Candidate;
use crate::config::Config;
use crate::coverage::reached;
use crate::effect::{Effect, Halt, Misbehaviour, Outbound, Recipient};
use crate::input::{Input, Message, Peer, SignedStatement, Timer};
use crate::pace::Pace;
use crate::pacemaker::Pacemaker;
use crate::record::{Generation, RecordState, SafetyRecord};
use crate::rotation::Quarantine;
use crate::safety::{Released, Safety};
use crate::tally::{ReportedEvidence, Tally};
use crate::tree::Tree;

pub use self::gossip::GossipLimiter;
pub use self::start::{Start, StoredRecord};

/// The consensus state machine of one validator or observer. The [crate documentation](crate) shows
/// how to drive it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Core {
    config: Config,
    /// The public key by which this node finds its index in each epoch's validator set.
    key: Option<Fixed<32>>,
    /// The last value of [`Input::Clock`].
    clock: TimeUs,
    committee: Arc<Committee>,
    /// This node's index in the committee, or `None` for an observer.
    me: Option<ValidatorIndex>,
    safety: Safety,
    pacemaker: Pacemaker,
    tally: Tally,
    tree: Tree,
    /// The proposals of the current view, one per author, until this node votes for them or refuses
    /// them.
    candidates: BTreeMap<ValidatorIndex, Candidate>,
    /// The authors of the blocks that this node has accepted in the current view.
    accepted_authors: IndexSet,
    /// The proposal of this node's newest vote. A node that had timed out keeps the one it
    /// accepted.
    voted_for: Option<Arc<Proposal>>,
    proposing: Proposing,
    /// The decided blocks whose results are not on disk yet.
    decided: BTreeMap<Height, Arc<Block>>,
    executor: Executor,
    pace: Pace,
    /// The hashes of the applied results, with which the core compares anchors and certificates.
    ledger: OwnDecisions,
    attestations: Attestations,
    certificates: Certificates,
    /// The end of the epoch, once this node has executed it.
    epoch_end: Option<EpochEnd>,
    quarantines: Vec<Quarantine>,
    /// The earliest time at which the executor has scheduled work, such as the expiry of a rule.
    due: Option<TimeUs>,
    /// The last value of [`Input::PayloadAvailable`].
    has_payload: bool,
    /// The last value of [`Input::Unsettled`].
    unsettled: bool,
    /// The certified height when the resend timer started, or `None` if the timer is not running.
    resends: Option<Height>,
    recovery: SignerRecovery,
    catch_up: CatchUp,
    fetch: Fetch,
    floors: ReportedFloors,
    links: Links,
    evidence: ReportedEvidence,
    halted: bool,
    /// The effects of the current step.
    out: Vec<Effect>,
}

/// The sizes of the core's collections, for testing its memory bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CollectionSizes {
    /// Proposals, votes and timeouts in the tally.
    pub statements: usize,
    /// Undecided blocks.
    pub blocks: usize,
    /// Decided blocks whose results are not on disk.
    pub decided: usize,
    /// Hashes of decisions.
    pub decisions: usize,
    /// Attestations collected.
    pub attestations: usize,
    /// Proposals of the current view.
    pub candidates: usize,
    /// Open requests, rate-limit entries and missing blocks.
    pub requests: usize,
    /// Statements that wait for the record to be on disk.
    pub waiting: usize,
}

impl Core {
    /// Processes one input and returns the effects that the driver must perform, in order.
    ///
    /// After [`Effect::Halt`], the core ignores all inputs, except as [`Halt::UpgradeNeeded`]
    /// describes.
    #[must_use]
    pub fn step(&mut self, input: Input) -> Vec<Effect> {
        if self.halted {
            return Vec::new();
        }

        if self.needs_upgrade() {
            self.serve_old_epochs(input);
        } else {
            self.handle(input);
        }

        // The input may have halted the core, or ended the last epoch that this binary supports.
        if !self.halted && !self.needs_upgrade() {
            self.make_progress();
        }
        core::mem::take(&mut self.out)
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Clock(reading) => self.clock = reading,
            Input::Timer(timer) => self.on_timer(timer),
            Input::Message { from, message } => self.on_message(from, message),
            Input::Relayed { from, message } => self.on_relayed(from, message),
            Input::FutureEpoch(peer) => self.request_catch_up(peer),
            Input::TimeoutAck(validator, epoch, view) => {
                self.pacemaker.acknowledge(validator, epoch, view)
            }
            Input::Reconnected(validator) => {
                self.pacemaker.reconnected(validator);
                self.links.reconnected(validator);
            }
            Input::Pruned(floor) => self.floors.own = floor,
            Input::PeerPruned(key, floor) => self.on_peer_pruned(key, floor),
            Input::Stored(block) => self.on_stored(block),
            Input::BatchesAvailable(block) => self.on_batches_available(block),
            Input::Signed(signed) => self.on_signed(*signed),
            Input::Persisted(generation) => self.on_persisted(generation),
            Input::PayloadAvailable(has_payload) => self.on_payload_available(has_payload),
            Input::Urgent(is_urgent) => self.pace.is_urgent = is_urgent,
            Input::Unsettled(unsettled) => self.unsettled = unsettled,
            Input::Load(load) => self.pace.on_load(load),
            Input::Built(epoch, view, batches) => self.on_built(epoch, view, batches),
            Input::Executed(execution, duration) => self.on_executed(execution, duration),
            Input::Committed(height) => self.on_committed(height),
            Input::EpochChangeStored => self.on_epoch_change_stored(),
            Input::Failed(failure) => self.halt(Halt::Failed(failure)),
        }
    }

    fn on_message(&mut self, from: Peer, message: Message) {
        match message {
            Message::Proposal(proposal) => self.on_proposal(from, proposal.into_inner()),
            Message::Vote(vote) => self.on_vote(from, vote.into_inner()),
            Message::Timeout(timeout) => {
                if let Some(acknowledgement) = self.on_timeout(from, timeout.into_inner()) {
                    self.send(Recipient::Peer(from), acknowledgement);
                }
            }
            Message::Attestation(attestation) => {
                self.on_attestation(from, attestation.into_inner())
            }
            Message::Heartbeat(heartbeat) => self.on_heartbeat(from, heartbeat.get()),
            Message::Evidence(evidence) => self.on_evidence(evidence.into_inner()),
            Message::CatchUpRequest(position) => self.on_catch_up_request(from, position),
            Message::CatchUpResponse(response) => {
                self.on_catch_up_response(from, response.into_inner())
            }
            Message::BlocksResponse(blocks) => self.on_blocks_response(from, blocks),
            Message::OwnStatementsRequest(request) => {
                self.on_own_statements_request(from, &request)
            }
            Message::OwnStatements(sender, statements) => {
                self.on_own_statements(from, sender, statements.into_inner());
            }
            Message::RecoveryRequest(sender, request) => {
                self.on_recovery_request(from, sender, &request)
            }
            Message::RecoveryReport(report) => self.on_recovery_report(from, report.into_inner()),
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            // R13: the core cannot cancel a timer, so it ignores a short timer once nothing waits.
            Timer::BusyView(..) if !self.pacemaker.has_demand() => {}
            Timer::Propose(..) if !self.proposing.is_pausing() => {}
            Timer::View(epoch, view) | Timer::BusyView(epoch, view) => {
                self.on_view_timer(epoch, view)
            }
            Timer::Propose(epoch, view) | Timer::IdleBlock(epoch, view) => {
                self.on_propose_timer(epoch, view)
            }
            Timer::Pace(epoch, view) => self.on_pace_timer(epoch, view),
            Timer::ResendProposal(epoch, view) => self.on_resend_proposal_timer(epoch, view),
            Timer::Due => self.schedule_due(),
            // `make_progress` validates the deferred proposal again.
            Timer::EarlyProposal => {}
            Timer::Resend => self.on_resend_timer(),
            Timer::Heartbeat => self.on_heartbeat_timer(),
            Timer::Retry => self.on_retry_timer(),
        }
    }

    /// Takes every action whose conditions are now met.
    fn make_progress(&mut self) {
        self.advance_fetch();
        self.decide_attested();
        self.advance_execution();
        self.try_attest();

        // The commit of a result halts the core if a quorum has certified another result.
        if self.halted {
            return;
        }

        self.advance_recovery();
        self.try_timeout();
        self.try_vote();
        self.try_propose();
        self.arm_busy_timer();
    }

    /// Adds an effect to the output of this step, unless the core has halted.
    fn push(&mut self, effect: Effect) {
        if !self.halted {
            self.out.push(effect);
        }
    }

    fn send(&mut self, to: Recipient, message: Outbound) {
        self.push(Effect::Send(to, message));
    }

    fn halt(&mut self, halt: Halt) {
        self.push(Effect::Halt(halt));
        self.halted = true;
    }

    fn epoch(&self) -> Epoch {
        self.committee.epoch
    }

    fn is_current(&self, epoch: Epoch, view: View) -> bool {
        epoch == self.epoch() && view == self.view()
    }

    /// Returns the number of validators.
    fn n(&self) -> usize {
        self.committee.set.n()
    }

    /// Returns the validators except this node, in the order of their indexes.
    fn others(&self) -> impl Iterator<Item = ValidatorIndex> + use<> {
        let me = self.me;
        (0..self.n())
            .filter_map(ValidatorIndex::new)
            .filter(move |member| Some(*member) != me)
    }

    /// Returns the committee of the current epoch.
    #[must_use]
    pub fn committee(&self) -> &Arc<Committee> {
        &self.committee
    }

    /// Lets the simulator's Byzantine validators tamper with their own safety record.
    #[cfg(feature = "simulation")]
    pub fn record_mut(&mut self) -> &mut SafetyRecord {
        self.safety.record_mut()
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> View {
        self.pacemaker.view()
    }

    /// Returns the time that this node, as a leader with payload, waits after the parent's
    /// timestamp (R13).
    #[must_use]
    pub fn pace(&self) -> Duration {
        self.pace.get(&self.config)
    }

    /// The newest certified height whose result is on disk.
    #[must_use]
    pub fn certified(&self) -> Height {
        self.certificates.announced()
    }

    /// Returns the view, height and block of the newest QC.
    #[must_use]
    pub fn highest_qc(&self) -> (View, Height, BlockId) {
        let qc = &self.safety.record().high_qc;
        (qc.view, qc.height, qc.block)
    }

    /// Returns the view, height and block of the newest decided block's QC.
    #[must_use]
    pub fn decided_qc(&self) -> (View, Height, BlockId) {
        let root = self.tree.root();
        (root.view, root.height, root.id)
    }

    /// Returns the lowest uncertified height at which more than f validators attest another result
    /// than this node (R18).
    #[must_use]
    pub fn contradicted(&self) -> Option<Height> {
        self.attestations.contradicted.first().copied()
    }

    /// Returns the height at which this validator has attested another result than it has now. The
    /// validator attests nothing until a certificate covers its attestations, or an operator rolls
    /// the node back (R18).
    #[must_use]
    pub fn abstains(&self) -> Option<Height> {
        self.attestations.abstains
    }

    /// Returns whether a vote is surplus: its view has just ended with a QC.
    #[must_use]
    pub fn is_surplus_vote(&self, vote: &VoteStatement) -> bool {
        let qc = &self.safety.record().high_qc;
        let is_for_newest_qc =
            vote.epoch == self.epoch() && vote.view == qc.view && vote.block == qc.block;
        is_for_newest_qc && qc.view.next() == self.view()
    }

    /// Returns whether an attestation is surplus, because its height has a certificate.
    #[must_use]
    pub fn is_surplus_attestation(&self, attestation: &AttestationStatement) -> bool {
        attestation.epoch == self.epoch() && attestation.height <= self.ledger.certified()
    }

    /// Returns whether this node may sign proposals, votes and timeouts (R15).
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.may_sign()
    }

    /// Returns whether the current view is within the fence, so that the other validators must pass
    /// it alone (R15).
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        let record = self.safety.record();
        record.state == RecordState::Fenced && self.view() <= record.fence
    }

    /// Returns whether this node has the blocks and results needed to validate a proposal on its
    /// newest QC.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        let high_qc = &self.safety.record().high_qc;
        match self.tree.info(high_qc.block) {
            // R12: the next leader depends on the results up to the block's anchor.
            Some(block) => block.anchor.height <= self.ledger.applied(),
            // The tree keeps no block below its root, so such a block does not count as missing.
            None => high_qc.height <= self.tree.root().height,
        }
    }

    /// Returns the height at which catch-up is stalled because no peer serves the next blocks.
    #[must_use]
    pub fn missing_blocks_above(&self) -> Option<Height> {
        self.fetch.stalled_at()
    }

    /// Returns the sizes of the core's collections.
    #[must_use]
    pub fn load(&self) -> CollectionSizes {
        CollectionSizes {
            statements: self.tally.len(),
            blocks: self.tree.len(),
            decided: self.decided.len(),
            decisions: self.ledger.len(),
            attestations: self.attestations.len(),
            candidates: self.candidates.len(),
            requests: self.catch_up.len().saturating_add(self.fetch.len()),
            waiting: self.safety.waiting(),
        }
    }

    /// R11: reports an equivocation that this node detected.
    fn report_equivocation(&mut self, evidence: Evidence) {
        reached(11);
        // R11: a node reports each offense once, however often it sees the statements.
        let is_new = self.evidence.insert_own(&evidence);
        if !is_new {
            return;
        }

        let (offender, _epoch) = evidence.offender();
        self.push(Effect::Misbehaved(offender, Misbehaviour::Equivocation));
        self.send(
            Recipient::All,
            Outbound::Evidence(Box::new(evidence.clone())),
        );
        self.push(Effect::Evidence(Box::new(evidence)));
    }

    /// Passes verified evidence from a peer to the driver.
    fn on_evidence(&mut self, evidence: Evidence) {
        if self.evidence.insert_received(&evidence) {
            self.push(Effect::Evidence(Box::new(evidence)));
        }
    }

    fn on_signed(&mut self, signed: SignedStatement) {
        match signed {
            SignedStatement::Heartbeat(heartbeat) => {
                self.send(Recipient::All, Outbound::Heartbeat(heartbeat));
            }
            SignedStatement::RecoveryReport(report) => self.report_signed(report),
            // R8: these statements bind the validator, so they leave only after a write.
            SignedStatement::Proposal(_)
            | SignedStatement::Vote(_)
            | SignedStatement::Timeout(_)
            | SignedStatement::Attestation(_) => {
                if let Some(write) = self.safety.signed(signed) {
                    self.out.push(write);
                }
            }
        }
    }

    /// R8: sends and counts the statements that waited for this write of the record.
    fn on_persisted(&mut self, generation: Generation) {
        // R8: even counting waits for the write, because a counted statement could leave inside a
        // certificate.
        for released in self.safety.persisted(generation) {
            match released {
                Released::Proposal(proposal) => self.release_proposal(proposal),
                Released::Vote(vote) => self.release_vote(vote),
                Released::Timeout(timeout) => self.release_timeout(timeout),
                Released::Attestation(attestation) => self.release_attestation(attestation),
                Released::Record => {}
            }
        }
        self.fence_persisted(generation);
    }
}

/// Returns the view after the record's newest certificate, or view 1 if the record belongs to
/// another epoch.
fn view_of(record: &SafetyRecord, committee: &Committee) -> View {
    if record.epoch != committee.epoch {
        return View::ZERO.next();
    }
    // R6: a TC ends a view as a QC does, so the newer of the two says where the node continues.
    record.high_tc_view().max(record.high_qc.view).next()
}
