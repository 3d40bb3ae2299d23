//! Packets that arrive: opened, verified, and brought to whom they are for.

use std::rc::Rc;

use cybermesh_consensus::codec::Inbound;
use cybermesh_consensus::{Input, Message, Peer, Timer};

use super::Node;
use super::behaviour::{Context, Incoming};
use crate::net::{Packet, VerifyContext};
use crate::world::Env;

impl Node {
    /// A packet arrives.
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
        let setup = Rc::clone(&env.setup);
        let known = VerifyContext { committees: &self.process.committees, check: setup.scheme.check() };
        match packet.decode_and_verify(&known) {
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
            Inbound::Batch(batch) => self.pushed(env, batch),
            Inbound::TimeoutAck(epoch, view) => {
                let key = env.key_of(from);
                let index = self.process.committees.get(epoch).and_then(|one| one.index(&key));
                if let Some(index) = index {
                    self.feed(env, Input::TimeoutAck(index, epoch, view));
                }
            }
            Inbound::FutureEpoch => self.feed(env, Input::FutureEpoch(Peer(from))),
            Inbound::UnknownEpoch(why) | Inbound::Refused(why) => {
                env.trace.line(env.now, Some(self.number), || {
                    format!("refuses {:?} of n{from}: {why}", packet.kind)
                });
                env.checker.refused(self.number, from, packet.kind, &why.to_string());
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

    /// A timer of the core ran out.
    pub fn timer(&mut self, env: &mut Env, timer: Timer, number: u64) {
        if self.core.is_some() && self.is_current_timer(timer, number) {
            self.feed(env, Input::Timer(timer));
        }
    }

    /// Somebody has a new connection to this node.
    pub fn connected(&mut self, env: &mut Env, peer: u32) {
        if self.core.is_none() {
            return;
        }
        if let Some(index) = self.process.committees.current().index(&env.key_of(peer)) {
            self.feed(env, Input::Reconnected(index));
        }
    }
}
