//! Hand-built peer messages, and a single replica that receives them.

use std::collections::VecDeque;
use std::time::Duration;

use cybermesh_consensus::{Core, Effect, Execution, Input, Message, Outbound, Peer, Start};
use cybermesh_proto::consensus::{
    Attestation, AttestationStatement, BatchRef, Block, CatchUpResponse, Claim, Committee, Decision,
    DecisionCertificate, Header, IndexSet, OwnStatements, Proposal, Qc, QuorumSignatures, Signed, Tc,
    Timeout, TimeoutStatement, ValidatorSet, Vote, VoteStatement,
};
use cybermesh_proto::keys::ValidatorSignature;
use cybermesh_proto::wire::List;
use cybermesh_proto::{Count, DecisionHash, Height, TimeUs, View};

use super::{CHAIN, GENESIS, START_US, committee, first_start, index, result, sign, signature, verified};

/// Builds messages in the name of any validator of a committee.
pub struct Forge {
    pub committee: Committee,
}

impl Forge {
    pub fn new(n: usize) -> Self {
        Self { committee: committee(n) }
    }

    pub fn n(&self) -> usize {
        self.committee.set.n()
    }

    pub fn root_qc(&self) -> Qc {
        Qc::of_root(&self.committee)
    }

    /// Builds a header that extends `qc`, proposed by the round-robin leader of `view`.
    pub fn header(&self, view: u64, qc: &Qc) -> Header {
        Header {
            version: 1,
            chain: CHAIN,
            epoch: self.committee.epoch,
            height: qc.height.next(),
            view: View::new(view),
            parent: qc.block,
            qc_hash: qc.hash(CHAIN),
            proposer: index(usize::try_from(view).unwrap() % self.n()),
            time_us: TimeUs::new(START_US + view),
            payload_root: Proposal::payload_root(&[]),
            batch_count: Count::ZERO,
            anchor_height: Height::ZERO,
            anchor_hash: DecisionHash(CHAIN.0),
            left_out: IndexSet::default(),
        }
    }

    pub fn propose(&self, header: Header, qc: &Qc, tc: Option<Tc>) -> Proposal {
        Proposal { header, qc: qc.clone(), tc, batches: List::default(), signature: signature() }
    }

    pub fn proposal(&self, view: u64, qc: &Qc, tc: Option<Tc>) -> Proposal {
        self.propose(self.header(view, qc), qc, tc)
    }

    /// Builds a proposal that orders one batch.
    pub fn ordering(&self, view: u64, qc: &Qc, tc: Option<Tc>, batch: BatchRef) -> Proposal {
        let mut header = self.header(view, qc);
        header.payload_root = Proposal::payload_root(&[batch]);
        header.batch_count = Count::new(1);
        Proposal { batches: List::new(vec![batch]).unwrap(), ..self.propose(header, qc, tc) }
    }

    /// Returns the result of a block of height 1 that changes nothing.
    pub fn first_execution(&self, header: &Header) -> Execution {
        let set = &self.committee.set;
        let decision = result(header, GENESIS, set, set);
        Execution { decision, next: None, quarantines: Vec::new(), due: None }
    }

    pub fn certificate(&self, decision: &Decision, signers: &[usize]) -> DecisionCertificate {
        let signed = signers.iter().map(|author| (index(*author), signature())).collect();
        let attestations = QuorumSignatures::new(signed).unwrap();
        let Decision { epoch, view, height, .. } = *decision;
        DecisionCertificate { epoch, view, height, decision: decision.hash(), attestations }
    }

    /// Builds a chain with one block in each view from 1 to `views`.
    pub fn chain(&self, views: u64) -> Vec<Block> {
        let mut qc = self.root_qc();
        let mut chain = Vec::new();
        for view in 1..=views {
            let header = self.header(view, &qc);
            let above = self.qc(&header);
            chain.push(self.block(&header, &qc));
            qc = above;
        }
        chain
    }

    pub fn block(&self, header: &Header, qc: &Qc) -> Block {
        Block { header: header.clone(), qc: qc.clone(), batches: List::default() }
    }

    pub fn vote(&self, author: usize, header: &Header) -> Vote {
        let statement = VoteStatement {
            chain: CHAIN,
            epoch: header.epoch,
            view: header.view,
            height: header.height,
            block: header.id(),
        };
        sign(statement, author)
    }

    /// Builds a QC signed by the last q validators.
    pub fn qc(&self, header: &Header) -> Qc {
        let vote = self.vote(0, header).statement;
        let votes = QuorumSignatures::new(self.quorum().map(|author| (index(author), signature())).collect());
        Qc {
            epoch: vote.epoch,
            view: vote.view,
            height: vote.height,
            block: vote.block,
            votes: votes.unwrap(),
        }
    }

    pub fn quorum(&self) -> impl Iterator<Item = usize> + use<> {
        self.n() - self.committee.quorum()..self.n()
    }

    pub fn timeout(&self, author: usize, view: u64, qc: &Qc) -> Signed<TimeoutStatement> {
        let statement = TimeoutStatement {
            chain: CHAIN,
            epoch: self.committee.epoch,
            view: View::new(view),
            hqc_view: qc.view,
            hqc_block: qc.block,
        };
        sign(statement, author)
    }

    pub fn timeout_message(&self, author: usize, view: u64, qc: &Qc, entry: Option<Tc>) -> Timeout {
        Timeout { timeout: self.timeout(author, view, qc), high_qc: qc.clone(), entry }
    }

    /// Builds a TC whose authors claim the given QCs. The TC carries the newest of these QCs.
    pub fn tc(&self, view: u64, claims: &[Qc]) -> Tc {
        let newest = claims.iter().max_by_key(|qc| qc.view).unwrap().clone();
        let quorum: Vec<_> = self.quorum().collect();
        let claim = |(nth, author): (usize, &usize)| {
            let qc = claims.get(nth).unwrap_or(&claims[0]);
            Claim {
                author: index(*author),
                hqc_view: qc.view,
                hqc_block: qc.block,
                signature: ValidatorSignature::new(vec![1; 64]).unwrap(),
            }
        };
        let claims = List::new(quorum.iter().enumerate().map(claim).collect()).unwrap();
        Tc { epoch: self.committee.epoch, view: View::new(view), claims, high_qc: newest }
    }
}

#[derive(Clone)]
/// A single core whose disk and signer reply at once. Sent messages are collected in `sent`. An execution ends
/// only when the test calls `execute`.
pub struct Replica {
    pub core: Core,
    pub me: usize,
    pub sent: Vec<Outbound>,
    pub other: Vec<Effect>,
    pub record: Option<Box<cybermesh_consensus::SafetyRecord>>,
    /// Selects the effects that are collected in `other` instead of being performed.
    pub stuck: Option<fn(&Effect) -> bool>,
    pub now: u64,
    /// The block whose execution the core has ordered.
    pub executing: Option<Header>,
    /// The height of the newest result.
    executed: Height,
}

impl Replica {
    /// Returns validator `me` of `n`, ready to sign.
    pub fn ready(n: usize, me: usize) -> Self {
        Self::of(first_start(n, me), me)
    }

    pub fn of(start: Start, me: usize) -> Self {
        let mut replica = Self::asking(start, me);
        replica.answer_start();
        replica
    }

    /// Starts a replica that still waits for its peers' `OwnStatements`.
    pub fn asking(start: Start, me: usize) -> Self {
        let now = start.clock.get();
        let (core, effects) = Core::start(start);
        let mut replica = Self {
            core,
            me,
            sent: Vec::new(),
            other: Vec::new(),
            record: None,
            stuck: None,
            now,
            executing: None,
            executed: Height::ZERO,
        };
        replica.perform(effects);
        replica
    }

    /// Delivers empty `OwnStatements` from all peers.
    pub fn answer_start(&mut self) {
        let me = self.me;
        (0..self.core.committee().set.n())
            .filter(|other| *other != me)
            .for_each(|other| self.answered(other));
    }

    /// Delivers empty `OwnStatements` from one peer.
    pub fn answered(&mut self, by: usize) {
        self.answered_with(by, None);
    }

    /// Delivers `OwnStatements` that contain at most an attestation.
    pub fn answered_with(&mut self, by: usize, attestation: Option<Attestation>) {
        let committee = self.core.committee().clone();
        let own = OwnStatements {
            proposal: None,
            vote: None,
            timeout: None,
            attestation,
            high_qc: Qc::of_root(&committee),
            high_tc: None,
        };
        self.receive(by, Message::OwnStatements(index(by), Box::new(verified(&own, &committee))));
    }

    pub fn receive(&mut self, from: usize, message: Message) {
        let from = Peer(u32::try_from(from).unwrap());
        self.input(Input::Message { from, message });
    }

    pub fn receive_proposal(&mut self, proposal: &Proposal) {
        let from = proposal.header.proposer.as_usize();
        let proposal = Box::new(verified(proposal, self.core.committee()));
        self.receive(from, Message::Proposal(proposal));
    }

    /// Delivers the proposal of each block.
    pub fn receive_chain(&mut self, forge: &Forge, chain: &[Block]) {
        for block in chain {
            self.receive_proposal(&forge.propose(block.header.clone(), &block.qc, None));
        }
    }

    pub fn receive_vote(&mut self, vote: &Vote) {
        self.receive(vote.author.as_usize(), Message::Vote(verified(vote, self.core.committee())));
    }

    pub fn receive_timeout(&mut self, change: &Timeout) {
        let from = change.timeout.author.as_usize();
        self.receive(from, Message::Timeout(Box::new(verified(change, self.core.committee()))));
    }

    pub fn receive_attestation(&mut self, author: usize, decision: &Decision) {
        let attestation = sign(AttestationStatement::of(decision), author);
        self.receive(author, Message::Attestation(verified(&attestation, self.core.committee())));
    }

    pub fn receive_qc(&mut self, qc: &Qc) {
        self.receive_response(&CatchUpResponse { qc: Some(qc.clone()), ..CatchUpResponse::default() });
    }

    pub fn receive_tc(&mut self, tc: Tc) {
        self.receive_response(&CatchUpResponse { tc: Some(tc), ..CatchUpResponse::default() });
    }

    pub fn receive_certificate(&mut self, decision: &Decision, certificate: DecisionCertificate) {
        let decision = Some((decision.clone(), certificate));
        self.receive_response(&CatchUpResponse { decision, ..CatchUpResponse::default() });
    }

    fn receive_response(&mut self, response: &CatchUpResponse) {
        self.receive(1, Message::CatchUpResponse(Box::new(verified(response, self.core.committee()))));
    }

    /// Delivers a proposal and its QC.
    pub fn receive_certified(&mut self, forge: &Forge, proposal: &Proposal) {
        self.receive_proposal(proposal);
        self.receive_qc(&forge.qc(&proposal.header));
    }

    pub fn receive_blocks(&mut self, from: usize, blocks: &[Block]) {
        let committee = self.core.committee().clone();
        let blocks = blocks.iter().map(|block| verified(block, &committee)).collect();
        self.receive(from, Message::BlocksResponse(blocks));
    }

    /// Ends the execution that the core has ordered. The result may name the validators of the next epoch.
    pub fn execute(
        &mut self,
        header: &Header,
        previous: DecisionHash,
        next: Option<ValidatorSet>,
    ) -> Decision {
        let set = self.core.committee().set.clone();
        let decision = result(header, previous, &set, next.as_ref().unwrap_or(&set));
        let execution = Execution { decision: decision.clone(), next, quarantines: Vec::new(), due: None };
        self.finish(execution, Duration::ZERO);
        decision
    }

    /// Ends the execution that the core has ordered, with any result and duration.
    pub fn finish(&mut self, execution: Execution, took: Duration) {
        let ordered = self.executing.take().expect("the core has ordered an execution");
        assert_eq!(ordered.id(), execution.decision.block, "the core has ordered another block");
        self.executed = ordered.height;
        self.input(Input::Executed(Box::new(execution), took));
    }

    pub fn input(&mut self, input: Input) {
        let effects = self.step(input);
        self.perform(effects);
    }

    fn step(&mut self, input: Input) -> Vec<Effect> {
        let mut effects = self.core.step(Input::Clock(TimeUs::new(self.now)));
        effects.extend(self.core.step(input));
        effects
    }

    /// Performs effects in the order in which the core returned them, as a driver must.
    pub fn perform(&mut self, effects: Vec<Effect>) {
        let mut queue = VecDeque::from(effects);
        while let Some(effect) = queue.pop_front() {
            if self.stuck.is_some_and(|stuck| stuck(&effect)) {
                self.other.push(effect);
            } else if let Some(reply) = self.one(effect) {
                queue.extend(self.step(reply));
            }
        }
    }

    /// Performs an effect, and returns the reply to it.
    fn one(&mut self, effect: Effect) -> Option<Input> {
        match effect {
            Effect::Sign(what) => return Some(Input::Signed(Box::new(super::signed(*what, self.me)))),
            Effect::Persist(record) => return Some(Input::Persisted(self.record.insert(record).generation)),
            Effect::Store(block) => return Some(Input::Stored(block.header.id())),
            Effect::Fetch(block, _) => return Some(Input::BatchesAvailable(block.header.id())),
            Effect::Commit(_) => return Some(Input::Committed(self.executed)),
            Effect::StoreCertificate(_, Some(_)) => return Some(Input::EpochChangeStored),
            Effect::Build(build) => return Some(Input::Built(build.epoch, build.view, Vec::new())),
            Effect::Execute(block) => self.executing = Some(block.header.clone()),
            Effect::Send(_, message) => self.sent.push(message),
            other => self.other.push(other),
        }
        None
    }

    pub fn expire(&mut self) {
        let (epoch, view) = (self.core.committee().epoch, self.core.view());
        self.input(Input::Timer(cybermesh_consensus::Timer::View(epoch, view)));
    }

    pub fn votes(&self) -> Vec<Vote> {
        let votes = self.sent.iter().filter_map(|sent| match sent {
            Outbound::Vote(vote) => Some(vote.clone()),
            _ => None,
        });
        votes.collect()
    }

    pub fn timeouts(&self) -> Vec<Timeout> {
        let timeouts = self.sent.iter().filter_map(|sent| match sent {
            Outbound::Timeout(change) => Some((**change).clone()),
            _ => None,
        });
        timeouts.collect()
    }

    pub fn proposals(&self) -> Vec<Proposal> {
        let proposals = self.sent.iter().filter_map(|sent| match sent {
            Outbound::Proposal(proposal) => Some((**proposal).clone()),
            _ => None,
        });
        proposals.collect()
    }

    pub fn attestations(&self) -> Vec<Attestation> {
        let attestations = self.sent.iter().filter_map(|sent| match sent {
            Outbound::Attestation(attestation) => Some(attestation.clone()),
            _ => None,
        });
        attestations.collect()
    }

    /// The heights decided, in order.
    pub fn decided(&self) -> Vec<u64> {
        let decided = self.other.iter().filter_map(|effect| match effect {
            Effect::Decide(block) => Some(block.header.height.get()),
            _ => None,
        });
        decided.collect()
    }

    pub fn misbehaviours(&self) -> Vec<cybermesh_consensus::Misbehaviour> {
        let misbehaviours = self.other.iter().filter_map(|effect| match effect {
            Effect::Misbehaved(_, what) => Some(*what),
            _ => None,
        });
        misbehaviours.collect()
    }
}
