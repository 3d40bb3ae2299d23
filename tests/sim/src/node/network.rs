//! The network side of a node, which verifies and dispatches packets, serves requests from the stores, and
//! sends messages.

use std::collections::BTreeSet;
use std::rc::Rc;

use cybermesh_consensus::codec::{Inbound, encode};
use cybermesh_consensus::{Input, Message, Outbound, Peer, Recipient, Timer};
use cybermesh_join::Input as JoinInput;
use cybermesh_mempool::Input as BatchInput;
use cybermesh_proto::consensus::{Block, BlocksResponse, Branch, CatchUpResponse, Item, VoteStatement};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::wire::{List, encode_canonical};
use cybermesh_proto::{BatchId, BlockId, Digest, Epoch, ValidatorIndex, View};

use super::Node;
use super::behaviour::{Context, Incoming, Outgoing};
use crate::net::{Kind, Packet, VerifyContext};
use crate::properties::ClockReading;
use crate::world::Env;

impl Node {
    /// Verifies an arriving packet and dispatches it.
    pub fn receive(&mut self, env: &mut Env, from: u32, packet: &Rc<Packet>) {
        if self.core.is_none() {
            return;
        }
        if let Some(mut behaviour) = self.behaviour.take() {
            let mut context = Context::new(self, env);
            let incoming = behaviour.inbound(&mut context, from, packet);
            self.behaviour = Some(behaviour);
            if incoming == Incoming::Drop {
                return;
            }
        }
        match packet.kind {
            Kind::SnapshotRequest => self.serve_snapshot(env, from, packet),
            Kind::SnapshotResponse => {
                self.feed_join(env, JoinInput::Response(Peer(from), packet.bytes.to_vec()))
            }
            Kind::BlocksResponse if self.process.joining.as_ref().is_some_and(|join| join.skips_replay) => {}
            _ => self.verify(env, from, packet),
        }
    }

    fn verify(&mut self, env: &mut Env, from: u32, packet: &Packet) {
        let setup = Rc::clone(&env.setup);
        let context = VerifyContext { committees: &self.process.committees, check: setup.scheme.check() };
        match packet.decode_and_verify(&context) {
            Inbound::Message(message) => self.message(env, from, message),
            Inbound::OwnStatements(own) => {
                let key = env.key_of(from);
                let index = self.process.committees.current().index(&key);
                if let Some(index) = index {
                    self.message(env, from, Message::OwnStatements(index, own));
                }
            }
            Inbound::RecoveryRequest(ask) => {
                let key = env.key_of(from);
                if let Some(index) = self.process.committees.current().index(&key) {
                    self.message(env, from, Message::RecoveryRequest(index, ask));
                }
            }
            Inbound::BlocksRequest(branch) => self.serve_blocks(env, from, &branch),
            Inbound::BatchRequest(id) => self.serve_batch(env, from, id),
            Inbound::Batch(batch) => {
                let stored = self.disks.payload.batch(&batch.get().header.id()).is_some();
                self.feed_mempool(env, BatchInput::Received { batch, stored });
            }
            Inbound::TimeoutAck(epoch, view) => {
                let key = env.key_of(from);
                let index = self.process.committees.get(epoch).and_then(|one| one.index(&key));
                if let Some(index) = index {
                    self.feed(env, Input::TimeoutAck(index, epoch, view));
                }
            }
            Inbound::Pruned(floor) => self.feed(env, Input::PeerPruned(env.network_key_of(from), floor)),
            Inbound::FutureEpoch => self.feed(env, Input::FutureEpoch(Peer(from))),
            Inbound::UnknownEpoch(reason) | Inbound::Refused(reason) => {
                env.trace.line(env.now, Some(self.number), || {
                    format!("refuses {:?} of n{from}: {reason}", packet.kind)
                });
                env.checker.refused(self.number, from, packet.kind, &reason.to_string());
            }
        }
    }

    fn message(&mut self, env: &mut Env, from: u32, message: Message) {
        env.checker.delivered(
            self.number,
            self.incarnation,
            self.process.view,
            &message,
            &self.process.committees,
        );
        self.feed(env, Input::Message { from: Peer(from), message });
    }

    /// Delivers an expired timer to the core, unless a newer timer has replaced it.
    pub fn timer(&mut self, env: &mut Env, timer: Timer, number: u64) {
        if self.core.is_some() && self.is_current_timer(timer, number) {
            self.feed(env, Input::Timer(timer));
        }
    }

    /// Tells the core that a peer has reconnected.
    pub fn connected(&mut self, env: &mut Env, peer: u32) {
        if self.core.is_none() {
            return;
        }
        if let Some(index) = self.process.committees.current().index(&env.key_of(peer)) {
            self.feed(env, Input::Reconnected(index));
        }
    }
}

impl Node {
    pub(crate) fn serve_batch(&mut self, env: &mut Env, to: u32, id: BatchId) {
        if let Some(packet) = self.process.unwritten.get(&id).cloned() {
            env.inject("unwritten-batch-served");
            self.transmit(env, to, &packet);
        } else if let Some(packet) = self.disks.payload.batch(&id).cloned() {
            self.transmit(env, to, &packet);
        }
    }

    /// Sends up to 64 blocks of one epoch from the requested branch, lowest first. The answer is empty if the
    /// tip is unknown or the lowest block is pruned.
    pub(crate) fn serve_blocks(&mut self, env: &mut Env, to: u32, branch: &Branch) {
        let mut chain: Vec<Block> = Vec::new();
        let mut next = self.disks.payload.block(&branch.tip);
        while let Some(block) = next.filter(|block| block.header.height > branch.above) {
            chain.push(Block::clone(block));
            next = self.disks.payload.block(&block.header.parent);
        }
        chain.reverse();
        if chain.first().is_some_and(|lowest| lowest.header.height > branch.above.next()) {
            chain.clear();
        }
        chain.truncate(RESPONSE_BLOCKS_MAX);
        let epoch = chain.first().map(|block| block.header.epoch);
        chain.retain(|block| Some(block.header.epoch) == epoch);
        let name = chain.last().map_or(Digest::ZERO, |tip| tip.header.id().0);
        let answer = BlocksResponse(List::new(chain).unwrap_or_default());
        let packet = env.packets.get(name, Kind::BlocksResponse, &encode_canonical(&answer));
        self.transmit(env, to, &packet);
    }

    pub(crate) fn serve_epoch_change(&mut self, env: &mut Env, to: Peer, epoch: Epoch) {
        let epoch_change = self.disks.state.epoch_change(epoch).cloned();
        if epoch_change.is_some() {
            let newer = CatchUpResponse { epoch_change, ..CatchUpResponse::default() };
            self.release(
                env,
                cybermesh_consensus::Recipient::Peer(to),
                &Outbound::CatchUpResponse(Box::new(newer)),
            );
        }
    }
}

impl Node {
    /// Shows a message of the core to the property checker, and sends it.
    pub(crate) fn release(&mut self, env: &mut Env, to: Recipient, outbound: &Outbound) {
        let clock = ClockReading {
            clock: self.clock(env.now),
            patience_us: self.process.view_timeouts_us.into_iter().max().unwrap_or_default(),
        };
        env.checker.released(self.number, outbound, &self.disks, &self.process.committees, clock);
        match (outbound, to) {
            (Outbound::Vote(vote), _) => self.hide_qc(env, &vote.statement),
            (Outbound::OwnStatements(own), Recipient::Peer(peer)) => {
                env.checker.shows_own_statements(self.number, peer.0, own, &self.process.committees);
            }
            _ => {}
        }
        let packet = packet(outbound);
        match to {
            Recipient::All => self.broadcast(env, &packet),
            Recipient::Validator(index) => self.send_to_validator(env, index, &packet),
            Recipient::Peer(peer) => self.transmit(env, peer.0, &packet),
        }
    }

    /// Lets the plan's adversary hide the QC of the block for which this node votes.
    fn hide_qc(&self, env: &mut Env, vote: &VoteStatement) {
        let Some(hider) = &mut env.qc_hider else { return };
        if !hider.is_ready(env.now, (vote.epoch, vote.view))
            || (hider.governance_only && !self.has_governance(&vote.block))
        {
            return;
        }
        let validators = self.process.committees.current().keys();
        let nodes: Vec<u32> = validators.filter_map(|key| env.running.get(&key)).flatten().copied().collect();
        let witness = *env.rng.pick(&nodes);
        hider.hide(env.now, witness, &mut env.rng);
        env.inject("qc-shown-to-one");
    }

    fn has_governance(&self, block: &BlockId) -> bool {
        let Some(block) = self.disks.payload.block(block) else { return false };
        let mut batches = block.batches.iter().filter_map(|one| self.disks.payload.batch(&one.id)?.batch());
        batches.any(|batch| batch.items.iter().any(|item| matches!(item, Item::Governance(_))))
    }

    /// Sends a packet to every other node that runs with the key of a validator.
    pub(crate) fn send_to_validator(&mut self, env: &mut Env, index: ValidatorIndex, packet: &Rc<Packet>) {
        let Some(key) = self.process.committees.current().key(index) else {
            return;
        };
        let nodes = env.running.get(&key).cloned().unwrap_or_default();
        for node in nodes {
            if node != self.number {
                self.transmit(env, node, packet);
            }
        }
    }

    /// Sends a packet to the other validators. The validators of the previous epoch get the packet until a
    /// height of the new epoch is certified.
    pub(crate) fn broadcast(&mut self, env: &mut Env, packet: &Rc<Packet>) {
        let current = Rc::clone(self.process.committees.current());
        if self.process.certified > current.committee.root.height {
            self.process.previous_committee = None;
        }
        let previous = self.process.previous_committee.clone();
        let keys = current.keys().chain(previous.iter().flat_map(|old| old.keys()));
        let others = keys.filter(|key| *key != self.key);
        let nodes: BTreeSet<u32> =
            others.filter_map(|key| env.running.get(&key)).flatten().copied().collect();
        nodes.into_iter().for_each(|node| self.transmit(env, node, packet));
    }

    /// Sends a packet to one node. A Byzantine behaviour may replace or drop it.
    pub(crate) fn transmit(&mut self, env: &mut Env, to: u32, packet: &Rc<Packet>) {
        let Some(mut behaviour) = self.behaviour.take() else {
            return env.send(self.number, to, packet);
        };
        let mut context = Context::new(self, env);
        let outgoing = behaviour.outbound(&mut context, to, packet);
        self.behaviour = Some(behaviour);
        match outgoing {
            Outgoing::Pass => env.send(self.number, to, packet),
            Outgoing::Drop => env.inject("byzantine"),
            Outgoing::Replace(packet) => {
                env.inject("byzantine");
                env.send(self.number, to, &packet);
            }
        }
    }
}

/// Encodes a message as a packet.
#[must_use]
pub fn packet(outbound: &Outbound) -> Rc<Packet> {
    let (kind, bytes) = encode(outbound);
    Packet::new(kind, bytes, epoch_and_view(outbound))
}

fn epoch_and_view(outbound: &Outbound) -> Option<(Epoch, View)> {
    match outbound {
        Outbound::Proposal(one) => Some((one.header.epoch, one.header.view)),
        Outbound::Vote(one) => Some((one.statement.epoch, one.statement.view)),
        Outbound::Timeout(one) => Some((one.timeout.statement.epoch, one.timeout.statement.view)),
        Outbound::TimeoutAck(epoch, view) => Some((*epoch, *view)),
        _ => None,
    }
}
