//! What all nodes of a run share: time, chance, the queue, the network, the judge and the trace.

use core::time::Duration;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use cybermesh_consensus::{Config, Timer};
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::ItemId;
use cybermesh_proto::agree::Item;

use super::committees::Interner;
use super::queue::Queue;
use super::trace::Trace;
use crate::costs::Meter;
use crate::ledger::Ledger;
use crate::net::{Network, Packet, PacketCache, Route};
use crate::node::Work;
use crate::plan::{Change, Plan, Storage};
use crate::properties::Checker;
use crate::setup::Setup;

/// What can happen in the world.
pub enum Event {
    /// A node is started.
    Start(u32),
    /// A packet arrives.
    Deliver(u32, u32, Rc<Packet>),
    /// A timer of a core runs out: node, incarnation, timer, its number.
    Timer(u32, u32, Timer, u64),
    /// The shell of a node has finished something: node, incarnation, what.
    Work(u32, u32, Work),
    /// A new connection: who notices, who is new.
    Connected(u32, u32),
    /// The timer of a behaviour: node, incarnation, token.
    Behaviour(u32, u32, u64),
    /// Clients begin to come.
    FirstClient,
    /// A producer floods.
    Flood,
    /// The next client comes.
    NextClient,
    /// A client submits, for the n-th time.
    Submit(Rc<Submission>, u32),
    /// Something goes wrong, or is put right.
    Injection(Injection),
    /// Everything heals.
    Heal,
}

/// Something that is done to the cluster.
#[derive(Clone, Debug)]
pub enum Injection {
    /// A power cut of these nodes, for so many µs.
    Crash(Vec<u32>, u64),
    /// A power cut of one of the nodes that are up, if few enough are down; and the next one.
    CrashOften(u64, [u64; 2]),
    /// A direction dies.
    Kill(u32, u32),
    /// It lives again.
    Revive(u32, u32),
    /// A partition begins, for so many µs.
    Partition(u64, Vec<u32>, u64),
    /// It ends.
    EndPartition(u64),
    /// A partition that is drawn anew after a while.
    Flap([u64; 2]),
    /// A node goes down and loses something.
    Lose(u32, Storage, u64),
    /// A copy of the disks is made.
    Copy(u32),
    /// A node goes down and gets the copy back.
    Restore(u32, Storage, u64),
    /// A second process of a node starts as this other node.
    Twin(u32, u32),
    /// A process is killed as soon as it writes its record, then its power is cut for so many µs.
    KillThenCut(u32, u64),
    /// A clock jumps by so many µs.
    Jump(u32, i64),
    /// All clocks jump together by so many µs.
    Leap(i64),
    /// The next sync of a node fails; it starts again later.
    StorageError(u32, u64),
    /// The administrator asks for other validators; the number chooses who leaves.
    Reconfigure(Change, u64),
}

/// What nodes share.
pub struct Env {
    /// Virtual time in µs.
    pub now: u64,
    /// What comes.
    pub queue: Queue<Event>,
    /// Chance.
    pub rng: Rng,
    /// The network.
    pub net: Network,
    /// What nodes send from their disks.
    pub packets: PacketCache,
    /// The judge.
    pub checker: Checker,
    /// The trace.
    pub trace: Trace,
    /// The plan.
    pub plan: Plan,
    /// The seed.
    pub seed: u64,
    /// The settings of every core.
    pub config: Config,
    /// Genesis and keys.
    pub setup: Rc<Setup>,
    /// How many validators there are at first.
    pub n: usize,
    /// Committees.
    pub interner: Interner,
    /// The key of each node.
    pub keys: Vec<[u8; 32]>,
    /// Which nodes run with a key.
    pub running: BTreeMap<[u8; 32], Vec<u32>>,
    /// Results of honest executors, and the states they lead to.
    pub ledger: Ledger,
    /// Whether everything has healed.
    pub healed: bool,
    /// Injections by kind.
    pub injected: BTreeMap<&'static str, u64>,
    /// Counts what agreement costs, if somebody asks.
    pub meter: Option<Meter>,
}

impl Env {
    /// Puts an event in, so many µs from now.
    pub fn after(&mut self, us: u64, event: Event) {
        self.queue.put(self.now + us, event);
    }

    /// The key that a node runs with: the connection to it proves it.
    #[must_use]
    pub fn key_of(&self, node: u32) -> [u8; 32] {
        self.keys[node as usize]
    }

    /// Counts an injection.
    pub fn inject(&mut self, kind: &'static str) {
        *self.injected.entry(kind).or_default() += 1;
    }

    /// Sends a packet to one node.
    pub fn send(&mut self, from: u32, to: u32, packet: &Rc<Packet>) {
        if let Some(meter) = &mut self.meter {
            meter.sent(self.now, to, packet, self.setup.scheme.check());
        }
        match self.net.route(self.now, (from, to), packet.bytes.len(), packet.view, &mut self.rng) {
            Route::Arrives(first, second) => {
                self.queue.put(first, Event::Deliver(from, to, Rc::clone(packet)));
                if let Some(second) = second {
                    self.inject("duplicate");
                    self.queue.put(second, Event::Deliver(from, to, Rc::clone(packet)));
                }
            }
            Route::Lost => self.inject("loss"),
            Route::Cut => self.inject("cut"),
        }
    }
}

/// A duration in µs.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// An item on its way to an outcome.
pub struct Submission {
    /// Its number among those of the run.
    pub number: u64,
    /// Its identity.
    pub id: ItemId,
    /// The item.
    pub item: Item,
    pub(super) change: Option<Change>,
    /// The node that has it, and in which of its lives it got it.
    pub(super) given: Cell<Option<(u32, u32)>>,
}
