//! Messages that leave: encoded once, judged, and sent to whom they are for.

use std::collections::BTreeSet;
use std::rc::Rc;

use cybermesh_consensus::codec::encode;
use cybermesh_consensus::{Outbound, Recipient};
use cybermesh_proto::{Epoch, View};

use super::Node;
use super::behaviour::{Context, Outgoing};
use crate::net::Packet;
use crate::properties::ClockReading;
use crate::world::Env;

impl Node {
    /// A message of the core leaves.
    pub(crate) fn release(&mut self, env: &mut Env, to: Recipient, outbound: &Outbound) {
        let clock = ClockReading {
            clock: self.clock(env.now),
            patience_us: self.process.view_timeouts_us.into_iter().max().unwrap_or_default(),
        };
        env.checker.released(self.number, self.key, outbound, &self.disks, clock);
        let packet = packet(outbound);
        match to {
            Recipient::All => self.broadcast(env, &packet),
            Recipient::Validator(index) => {
                let Some(key) = self.process.committees.current().key(index) else {
                    return;
                };
                let nodes = env.running.get(&key).cloned().unwrap_or_default();
                for node in nodes {
                    if node != self.number {
                        self.transmit(env, node, &packet);
                    }
                }
            }
            Recipient::Peer(peer) => self.transmit(env, peer.0, &packet),
        }
    }

    /// To every other validator of this epoch, and of the one before while its members are still talked to.
    pub(crate) fn broadcast(&mut self, env: &mut Env, packet: &Rc<Packet>) {
        let present = Rc::clone(self.process.committees.current());
        if self.process.certified > present.committee.root.height {
            self.process.previous_committee = None;
        }
        let lingering = self.process.previous_committee.clone();
        let keys = present.keys().chain(lingering.iter().flat_map(|old| old.keys()));
        let others = keys.filter(|key| *key != self.key);
        let nodes: BTreeSet<u32> =
            others.filter_map(|key| env.running.get(&key)).flatten().copied().collect();
        nodes.into_iter().for_each(|node| self.transmit(env, node, packet));
    }

    /// To one node; a lying one may send something else, or nothing.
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

/// A message as a packet.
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
