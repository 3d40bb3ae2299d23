//! An honest validator: the real core with a disk, signer and executor that reply at once.
//!
//! A transition depends only on the local state and the input, so each transition is computed once
//! for all schedules.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_consensus::{
    Core, Effect, Execution, Input, Message, Outbound, Peer, SignedStatement, Timer, ToSign,
};
use cybermesh_fixtures::fake::{decision, sign};
use cybermesh_proto::consensus::{Block, Committee, Proposal, Tc};
use cybermesh_proto::{BlockId, DecisionHash, Epoch, View};

use crate::blocks::{BlockNo, Blocks, TcSummary};
use crate::messages::{MessageBuilder, first_decision, start};

/// The sender of all messages. The model drops responses, so the sender's identity is irrelevant.
const PEER: Peer = Peer(0);
/// The number of retries for a block that cannot be fetched.
const RETRIES: usize = 2;

/// An input to an honest validator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Event {
    /// The validator receives a QC.
    Certificate(BlockNo),
    /// The validator receives a TC.
    Tc(TcSummary),
    /// The validator receives a proposal.
    Proposal(BlockNo, Option<TcSummary>),
    /// The validator receives the vote of this author.
    Vote(u8, BlockNo),
    /// The validator receives the timeout of this author.
    Timeout(u8, Timeout),
    /// The validator receives the attestation of this author.
    Attestation(u8, BlockNo),
    /// The validator receives q equal attestations.
    Attestations(BlockNo),
    /// The view timer fires.
    ViewTimer,
    /// The leader's pause ends.
    ProposeTimer,
}

/// The fields of a timeout that affect voting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Timeout {
    /// The view that timed out.
    pub view: u8,
    /// The block of the claimed QC.
    pub claim: BlockNo,
    /// The TC with which the author entered the view, or `None` if it entered with a QC.
    pub entry: Option<TcSummary>,
}

/// A statement that an honest validator sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Sent {
    /// A proposal.
    Proposed(BlockNo, Option<TcSummary>),
    /// A vote.
    Voted(BlockNo),
    /// A timeout.
    TimedOut(Timeout),
    /// An early attestation: the validator had not decided the block. Other attestations decide
    /// nothing new.
    Attested(BlockNo),
}

/// An honest validator.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Local {
    /// The validator's index.
    pub me: usize,
    /// The validator's core.
    pub core: Core,
    /// The sent statements, in order.
    pub sent: Vec<Sent>,
    /// The block of the newest QC that the validator has persisted, or received in a certificate
    /// since.
    pub newest: BlockNo,
    /// The decided blocks, in order.
    pub decided: Vec<BlockNo>,
    /// The core halted or raised an alarm.
    pub stopped: bool,
    /// The newest committed result.
    last: DecisionHash,
    /// The newest result, which may be early.
    executed: DecisionHash,
    /// The block of each result.
    results: BTreeMap<DecisionHash, BlockNo>,
}

/// The shared data that a transition needs.
pub struct StepContext<'a> {
    /// The committee.
    pub committee: &'a Arc<Committee>,
    /// The table of all blocks.
    pub blocks: &'a mut Blocks,
}

impl Local {
    /// Starts a validator and completes its startup check (R15).
    #[must_use]
    pub fn first(me: usize, context: &mut StepContext<'_>) -> Self {
        let (core, effects) = Core::start(start(context.committee, me));
        let (sent, newest, decided) = (Vec::new(), BlockNo::ROOT, Vec::new());
        let mut local = Self {
            me,
            core,
            sent,
            newest,
            decided,
            stopped: false,
            last: first_decision(),
            executed: first_decision(),
            results: BTreeMap::new(),
        };
        local.perform(effects, context);
        for other in (0..context.committee.set.n()).filter(|other| *other != me) {
            let nothing = local.builder(context).empty_own_statements(other);
            local.receive(nothing, context);
        }
        local.step(Input::Timer(Timer::Retry), context);
        assert!(local.core.is_ready(), "a validator that started is ready");
        local
    }

    /// Returns the validator's current view.
    #[must_use]
    pub fn view(&self) -> u8 {
        u8::try_from(self.core.view().get()).unwrap_or(u8::MAX)
    }

    /// Returns the highest view that the validator has timed out, or 0.
    #[must_use]
    pub fn timed_out(&self) -> u8 {
        let views = self.sent.iter().filter_map(|sent| match sent {
            Sent::TimedOut(timeout) => Some(timeout.view),
            _ => None,
        });
        views.max().unwrap_or_default()
    }

    /// Returns whether the validator has sent an early attestation of the block.
    #[must_use]
    pub fn has_attested(&self, block: BlockNo) -> bool {
        self.sent.contains(&Sent::Attested(block))
    }

    /// Returns whether an early attestation followed a timeout of its block's view or of a later
    /// view.
    #[must_use]
    pub fn attested_after_timeout(&self, blocks: &Blocks) -> bool {
        let mut timed_out = 0;
        self.sent.iter().any(|sent| match sent {
            Sent::Attested(block) => blocks.view(*block) <= timed_out,
            Sent::TimedOut(timeout) => {
                timed_out = timed_out.max(timeout.view);
                false
            }
            Sent::Proposed(..) | Sent::Voted(_) => false,
        })
    }

    /// The local state after an event.
    #[must_use]
    pub fn after(&self, event: Event, context: &mut StepContext<'_>) -> Self {
        let mut local = self.clone();
        let make = local.builder(context);
        let view = local.core.view();
        let inputs = match event {
            Event::Certificate(block) => vec![message(make.certificate(block))],
            Event::Tc(tc) => vec![message(make.timeout_certificate(tc))],
            Event::Proposal(block, tc) => vec![message(make.proposal(block, tc))],
            Event::Vote(author, block) => vec![message(make.vote(author.into(), block))],
            Event::Timeout(author, sent) => {
                vec![message(make.timeout(
                    author.into(),
                    sent.view,
                    sent.claim,
                    sent.entry,
                ))]
            }
            Event::Attestation(author, block) => {
                vec![message(make.attestation(author.into(), block))]
            }
            Event::Attestations(block) => {
                make.attestations(block).into_iter().map(message).collect()
            }
            Event::ViewTimer => vec![Input::Timer(Timer::View(Epoch::ZERO, view))],
            Event::ProposeTimer => vec![Input::Timer(Timer::IdleBlock(Epoch::ZERO, view))],
        };
        if let Event::Certificate(block) | Event::Tc(TcSummary { claim: block, .. }) = event
            && context.blocks.view(block) > context.blocks.view(local.newest)
        {
            local.newest = block;
        }
        for input in inputs {
            local.step(input, context);
        }
        local
    }

    fn builder<'a>(&self, context: &'a StepContext<'_>) -> MessageBuilder<'a> {
        MessageBuilder {
            committee: context.committee,
            blocks: context.blocks,
            to: self.me,
        }
    }

    fn receive(&mut self, received: Message, context: &mut StepContext<'_>) {
        self.step(message(received), context);
    }

    fn step(&mut self, input: Input, context: &mut StepContext<'_>) {
        let effects = self.core.step(input);
        // The retry timer fires at once, so that open requests do not distinguish two states.
        let mut asking = self.perform(effects, context);
        for _ in 0..RETRIES {
            if !asking {
                return;
            }
            let effects = self.core.step(Input::Timer(Timer::Retry));
            asking = self.perform(effects, context);
        }
    }

    /// Performs effects until none remain. Returns whether the core scheduled a retry.
    fn perform(&mut self, effects: Vec<Effect>, context: &mut StepContext<'_>) -> bool {
        let mut queue = VecDeque::from(effects);
        let mut asking = false;
        while let Some(effect) = queue.pop_front() {
            asking |= matches!(effect, Effect::Schedule(Timer::Retry, _));
            if let Some(input) = self.carry_out(effect, context) {
                queue.extend(self.core.step(input));
            }
        }
        asking
    }

    fn carry_out(&mut self, effect: Effect, context: &mut StepContext<'_>) -> Option<Input> {
        match effect {
            Effect::Sign(what) => Some(Input::Signed(Box::new(signed(*what, self.me)))),
            Effect::Persist(record) => {
                self.newest = context.blocks.number(record.high_qc.block);
                Some(Input::Persisted(record.generation))
            }
            Effect::Store(block) => Some(Input::Stored(block.header.id())),
            Effect::Execute(block) => Some(self.execute(&block, context)),
            Effect::Commit(_) => {
                self.last = self.executed;
                None
            }
            Effect::Decide(block) => {
                self.decided.push(context.blocks.number(block.header.id()));
                None
            }
            Effect::Send(_, Outbound::BlocksRequest(branch)) => {
                let tip = context.blocks.number(branch.tip);
                Some(message(self.builder(context).branch(tip, branch.above)))
            }
            Effect::Send(_, sent) => {
                self.record_sent(&sent, context);
                None
            }
            Effect::Halt(_) | Effect::Alarm(_) => {
                self.stopped = true;
                None
            }
            _ => None,
        }
    }

    fn execute(&mut self, block: &Block, context: &StepContext<'_>) -> Input {
        let set = &context.committee.set;
        let decision = decision(&block.header, self.last, set, set);
        self.executed = decision.hash();
        self.results
            .insert(self.executed, context.blocks.number(decision.block));
        let execution = Execution {
            decision,
            next: None,
            quarantines: Vec::new(),
            due: None,
        };
        Input::Executed(Box::new(execution), Duration::ZERO)
    }

    fn record_sent(&mut self, sent: &Outbound, context: &mut StepContext<'_>) {
        let sent = match sent {
            Outbound::Proposal(proposal) => {
                let block = context.blocks.add(&proposal.header, 0);
                Sent::Proposed(block, tc_of(proposal, context.blocks))
            }
            Outbound::Vote(vote) => Sent::Voted(context.blocks.number(vote.statement.block)),
            Outbound::Timeout(change) => {
                let statement = &change.timeout.statement;
                let claim = claimed(statement.hqc_view, statement.hqc_block, context.blocks);
                let entry = change.entry.as_ref().map(|tc| name(tc, context.blocks));
                Sent::TimedOut(Timeout {
                    view: number(statement.view),
                    claim,
                    entry,
                })
            }
            Outbound::Attestation(attestation) => {
                let block = self.results[&attestation.statement.decision];
                if self.decided.contains(&block) {
                    return;
                }
                Sent::Attested(block)
            }
            // Decisions do not depend on requests, responses or evidence.
            _ => return,
        };
        self.sent.push(sent);
    }
}

fn message(message: Message) -> Input {
    Input::Message {
        from: PEER,
        message,
    }
}

fn number(view: View) -> u8 {
    u8::try_from(view.get()).unwrap()
}

fn tc_of(proposal: &Proposal, blocks: &Blocks) -> Option<TcSummary> {
    proposal.tc.as_ref().map(|tc| name(tc, blocks))
}

/// Summarizes a TC.
fn name(tc: &Tc, blocks: &Blocks) -> TcSummary {
    let highest = tc.claims.iter().max_by_key(|claim| claim.hqc_view).unwrap();
    let claim = claimed(highest.hqc_view, highest.hqc_block, blocks);
    TcSummary {
        view: number(tc.view),
        claim,
    }
}

/// Returns the claimed block. A claim of view 0 always means the root.
fn claimed(view: View, block: BlockId, blocks: &Blocks) -> BlockNo {
    if view == View::ZERO {
        BlockNo::ROOT
    } else {
        blocks.number(block)
    }
}

fn signed(what: ToSign, author: usize) -> SignedStatement {
    match what {
        ToSign::Proposal(statement) => SignedStatement::Proposal(sign(statement, author)),
        ToSign::Vote(statement) => SignedStatement::Vote(sign(statement, author)),
        ToSign::Timeout(statement) => SignedStatement::Timeout(sign(statement, author)),
        ToSign::Attestation(statement) => SignedStatement::Attestation(sign(statement, author)),
        ToSign::Heartbeat(statement) => SignedStatement::Heartbeat(sign(statement, author)),
        ToSign::RecoveryReport(statement) => {
            SignedStatement::RecoveryReport(sign(statement, author))
        }
    }
}
