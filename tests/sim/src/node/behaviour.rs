//! The hooks through which a Byzantine behaviour controls the messages of a node.

use std::rc::Rc;

use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::agree::{Committee, Signed, Statement};
use cybermesh_proto::planted::{Fault, plant, planted};
use cybermesh_proto::{Epoch, TimeUs, ValidatorIndex, View};

use super::Node;
use crate::net::Packet;
use crate::world::{Env, Event};

/// What becomes of a packet that leaves.
pub enum Outgoing {
    /// It leaves as it is.
    Pass,
    /// It does not leave.
    Drop,
    /// Another one leaves.
    Replace(Rc<Packet>),
}

/// What becomes of a packet that arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Incoming {
    /// The honest node inside gets it.
    Pass,
    /// It does not.
    Drop,
}

/// A way to lie.
pub trait Behaviour {
    /// The process has started.
    fn start(&mut self, _site: &mut Context<'_>) {}

    /// A packet has arrived.
    fn inbound(&mut self, _site: &mut Context<'_>, _from: u32, _packet: &Rc<Packet>) -> Incoming {
        Incoming::Pass
    }

    /// The honest node inside sends a packet to somebody; a broadcast comes here once for each.
    fn outbound(&mut self, _site: &mut Context<'_>, _to: u32, _packet: &Rc<Packet>) -> Outgoing {
        Outgoing::Pass
    }

    /// A timer of this behaviour ran out.
    fn timer(&mut self, _site: &mut Context<'_>, _token: u64) {}
}

/// A step of a liar's honest half, without the rule that a node stops over its own signatures (R15): what was signed
/// behind its back must not disarm it.
pub(crate) fn without_signer_recovery<T>(step: impl FnOnce() -> T) -> T {
    let chosen = Fault::ALL.into_iter().find(|fault| planted(*fault));
    plant(Some(Fault::RejoinVotesAtOnce));
    let done = step();
    plant(chosen);
    done
}

/// What a behaviour sees and can do.
pub struct Context<'a> {
    pub(crate) node: &'a mut Node,
    pub(crate) env: &'a mut Env,
}

impl<'a> Context<'a> {
    pub(crate) fn new(node: &'a mut Node, env: &'a mut Env) -> Self {
        Self { node, env }
    }

    /// The number of this node.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.node.number
    }

    /// Virtual time in µs.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.env.now
    }

    /// What the clock of this node says.
    #[must_use]
    pub fn clock(&self) -> TimeUs {
        self.node.clock(self.env.now)
    }

    /// Chance.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.env.rng
    }

    /// The newest view that the honest node inside has entered.
    #[must_use]
    pub fn view(&self) -> (Epoch, View) {
        self.node.process.view
    }

    /// The committee of the newest epoch that it knows.
    #[must_use]
    pub fn committee(&self) -> &Committee {
        &self.node.process.committees.current().committee
    }

    /// Its slot in the set of an epoch.
    #[must_use]
    pub fn index(&self, epoch: Epoch) -> Option<ValidatorIndex> {
        self.node.index_in(epoch)
    }

    /// The nodes that run with the keys of the present set, without this one.
    #[must_use]
    pub fn peers(&self) -> Vec<u32> {
        let keys = self.node.process.committees.current().keys();
        let nodes = keys.filter_map(|key| self.env.running.get(&key)).flatten().copied();
        nodes.filter(|node| *node != self.node.number).collect()
    }

    /// A block or batch that this node has on disk.
    #[must_use]
    pub fn payload(&self) -> &crate::disk::PayloadStore {
        &self.node.disks.payload
    }

    /// Results and certificates that this node has on disk.
    #[must_use]
    pub fn state(&self) -> &crate::disk::StateStore {
        &self.node.disks.state
    }

    /// Signs anything with the key of this node. `None` in an epoch that it is no part of.
    #[must_use]
    pub fn sign<S: Statement>(&self, statement: S) -> Option<Signed<S>> {
        self.node.signed(statement)
    }

    /// Sends anything to a node.
    pub fn send(&mut self, to: u32, packet: &Rc<Packet>) {
        self.env.inject("byzantine");
        self.env.send(self.node.number, to, packet);
    }

    /// Counts an injection of this kind, for plans that want to see that it really happened.
    pub fn inject(&mut self, kind: &'static str) {
        self.env.inject(kind);
    }

    /// Starts a timer.
    pub fn after(&mut self, us: u64, token: u64) {
        self.env.after(us.max(1), Event::Behaviour(self.node.number, self.node.incarnation, token));
    }
}
