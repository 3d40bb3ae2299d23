//! The hooks through which a Byzantine behaviour controls the messages of a node.

use std::rc::Rc;

use cybermesh_consensus::{Core, Effect, Input, SafetyRecord};
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::consensus::{Committee, Signed, Statement};
use cybermesh_proto::{Epoch, TimeUs, ValidatorIndex, View};

use super::Node;
use crate::env::{Env, Event};
use crate::net::Packet;

/// The treatment of an outgoing packet.
pub enum Outgoing {
    /// The packet is sent unchanged.
    Pass,
    /// The packet is dropped.
    Drop,
    /// This packet is sent instead.
    Replace(Rc<Packet>),
}

/// The treatment of an incoming packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Incoming {
    /// The wrapped node receives the packet.
    Pass,
    /// The packet is dropped.
    Drop,
}

/// A Byzantine strategy that wraps an honest node.
pub trait Behaviour {
    /// Runs when the process starts.
    fn start(&mut self, _context: &mut Context<'_>) {}

    /// Intercepts an incoming packet.
    fn inbound(
        &mut self,
        _context: &mut Context<'_>,
        _from: u32,
        _packet: &Rc<Packet>,
    ) -> Incoming {
        Incoming::Pass
    }

    /// Intercepts an outgoing packet, once for each recipient.
    fn outbound(&mut self, _context: &mut Context<'_>, _to: u32, _packet: &Rc<Packet>) -> Outgoing {
        Outgoing::Pass
    }

    /// Runs when a timer of this behaviour fires.
    fn timer(&mut self, _context: &mut Context<'_>, _token: u64) {}
}

/// Runs a step of the wrapped core, which must not notice the statements that the behaviour signed.
/// It would take them for a lost record, and stop signing (R15).
///
/// A record covers every statement below its fence, so the fence is raised for this step.
pub(crate) fn step_without_signer_recovery(core: &mut Core, input: Input) -> Vec<Effect> {
    const ALL_VIEWS: View = View::new(u64::MAX);

    let fence = std::mem::replace(&mut core.record_mut().fence, ALL_VIEWS);
    let mut effects = core.step(input);

    // A new epoch or a recovery may have set another fence meanwhile.
    let restore = |record: &mut SafetyRecord| {
        if record.fence == ALL_VIEWS {
            record.fence = fence;
        }
    };
    restore(core.record_mut());
    for effect in &mut effects {
        if let Effect::Persist(record) = effect {
            restore(record);
        }
    }
    effects
}

/// A behaviour's access to its node and to the simulation.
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

    /// Returns this node's clock reading.
    #[must_use]
    pub fn clock(&self) -> TimeUs {
        self.node.clock(self.env.now)
    }

    /// Returns the run's random generator.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.env.rng
    }

    /// Returns the wrapped node's current epoch and view.
    #[must_use]
    pub fn view(&self) -> (Epoch, View) {
        self.node.process.view
    }

    /// Returns the newest committee that the node knows.
    #[must_use]
    pub fn committee(&self) -> &Committee {
        &self.node.process.committees.current().committee
    }

    /// Returns this node's validator index in an epoch.
    #[must_use]
    pub fn index(&self, epoch: Epoch) -> Option<ValidatorIndex> {
        self.node.index_in(epoch)
    }

    /// Returns the other nodes that run with a key of the current validator set.
    #[must_use]
    pub fn peers(&self) -> Vec<u32> {
        let keys = self.node.process.committees.current().keys();
        let nodes = keys
            .filter_map(|key| self.env.running.get(&key))
            .flatten()
            .copied();
        nodes.filter(|node| *node != self.node.number).collect()
    }

    /// Returns this node's payload store.
    #[must_use]
    pub fn payload(&self) -> &crate::disk::PayloadStore {
        &self.node.disks.payload
    }

    /// Results and certificates that this node has on disk.
    #[must_use]
    pub fn state(&self) -> &crate::disk::StateStore {
        &self.node.disks.state
    }

    /// Signs any statement with this node's key. The function returns `None` if the node is not a
    /// validator in that epoch.
    #[must_use]
    pub fn sign<S: Statement>(&self, statement: S) -> Option<Signed<S>> {
        self.node.signed(statement)
    }

    /// Sends a packet to a node.
    pub fn send(&mut self, to: u32, packet: &Rc<Packet>) {
        self.env.inject("byzantine");
        self.env.send(self.node.number, to, packet);
    }

    /// Counts an injection, so that a plan can require that the attack happened.
    pub fn inject(&mut self, kind: &'static str) {
        self.env.inject(kind);
    }

    /// Starts a timer.
    pub fn after(&mut self, us: u64, token: u64) {
        self.env.after(
            us.max(1),
            Event::Behaviour(self.node.number, self.node.incarnation, token),
        );
    }
}
