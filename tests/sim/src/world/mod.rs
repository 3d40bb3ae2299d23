//! The event loop of a run: nodes, network, clients and faults on one virtual clock.
//!
//! A plan and a seed determine the run. Events run sequentially, ordered by time and then by
//! insertion. No result depends on the wall clock, threads or hash-map order.

mod agents;
mod bad_build;
mod clients;
mod disk_space;
mod faults;
mod upgrades;

use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;

use cybermesh_consensus::Config;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Committee;
use cybermesh_proto::protocol::support_in_this_thread;

use self::agents::Fleet;
use self::clients::Clients;
use crate::committees::Interner;
use crate::env::{Env, Event, Queue, Trace};
use crate::keys::Keys;
use crate::ledger::Ledger;
use crate::net::{Network, PacketCache};
use crate::node::Node;
use crate::node::behaviour::Context;
use crate::plan::Plan;
use crate::properties::{Checker, Honesty, RunStatus};
use crate::random_faults::generate;
use crate::setup::{Shape, setup};

/// The number of events after which a run of a small cluster counts as stuck.
const EVENTS_MAX: u64 = 5_000_000;
/// The event limit per pair of nodes, for large clusters. Each decision needs two all-to-all
/// rounds.
const EVENTS_OF_PAIR_MAX: u64 = 2_500;

/// The checker and the shared caches verify all test versions. Cores and executors have the ranges
/// of their nodes.
const VERSION_MAX: u32 = 3;

/// The complete state of a run.
pub struct World {
    /// The nodes, indexed by node number.
    pub nodes: Vec<Node>,
    /// The shared environment.
    pub env: Env,
    /// The state of the clients.
    clients: Clients,
    /// The state of the agents.
    fleet: Fleet,
    /// The number of processed events.
    pub events: u64,
    /// The height that every honest node has to certify in the end.
    goal: Option<Height>,
}

impl World {
    /// Builds the cluster, and schedules its start, faults and load.
    #[must_use]
    pub fn new(plan: &Plan, seed: u64, options: Options) -> Self {
        support_in_this_thread(VERSION_MAX);
        let mut plan = plan.clone();
        let mut rng = Rng::chacha(seed);
        let n = *rng.pick(&plan.nodes);
        if plan.generate {
            generate(&mut plan, n, &mut rng);
        }
        let anchor_lag = plan.core.anchor_lag.unwrap_or(32);
        let setup = setup(Shape {
            n,
            spares: plan.spares,
            anchor_lag,
            keys: options.keys,
        });
        let keys: Vec<[u8; 32]> = setup
            .members
            .iter()
            .map(|member| member.entry.ed25519.0)
            .collect();
        let nodes: Vec<Node> = setup
            .members
            .iter()
            .enumerate()
            .map(|(number, member)| {
                Node::new(number as u32, keys[number], Rc::clone(&member.signer))
            })
            .collect();
        let running: BTreeMap<_, _> = nodes
            .iter()
            .map(|node| (node.key, vec![node.number]))
            .collect();
        let committee = setup.genesis.committee();
        let mut interner = Interner::default();
        let config = config(&plan, u64::from(setup.genesis.genesis().limits.anchor_lag));
        let mut checker = Checker::new(keys.clone(), n, plan.bounds.clone(), &setup);
        checker.begin(config.anchor_lag, interner.intern(&committee));
        let twins = 8;
        let net = Network::new(plan.links.clone(), keys.len() as u32 + twins, &mut rng);
        let ledger = Ledger::new(&setup.genesis, &setup.first);
        let env = Env {
            now: 0,
            queue: Queue::default(),
            rng,
            net,
            qc_hider: None,
            packets: PacketCache::default(),
            checker,
            trace: Trace::new(options.readable),
            plan,
            seed,
            config,
            setup,
            n,
            interner,
            keys,
            running,
            ledger,
            healed: false,
            injected: BTreeMap::new(),
            meter: None,
        };
        let clients = Clients::new(n, seed);
        let mut world = Self {
            nodes,
            env,
            clients,
            fleet: Fleet::default(),
            events: 0,
            goal: None,
        };
        world.prepare();
        world
    }

    fn prepare(&mut self) {
        for node in 0..self.nodes.len() as u32 {
            let at = self.env.rng.between(1, 20_000);
            self.env.after(at, Event::Start(node));
        }
        self.plan_faults();
        self.env.after(self.env.plan.heal_ms * 1_000, Event::Heal);
        self.env
            .after(self.env.plan.load.from_ms * 1_000, Event::FirstClient);
    }

    /// Runs until the cluster is quiescent, a property is violated, or the deadline passes.
    pub fn run(&mut self) {
        let deadline = (self.env.plan.heal_ms + self.env.plan.patience_ms) * 1_000;
        let events_max = EVENTS_MAX.max(EVENTS_OF_PAIR_MAX * (self.nodes.len() as u64).pow(2));
        while let Some((at, event)) = self.env.queue.take() {
            self.env.now = at;
            self.events += 1;
            if at > deadline || self.events > events_max {
                let why = if at > deadline {
                    "the deadline passed"
                } else {
                    "too many events"
                };
                let what = format!("{why}; {}", self.stuck());
                return self
                    .env
                    .checker
                    .report(RunStatus::NoProgress, "run-completes", None, what);
            }
            let applied = self.env.checker.height();
            self.handle(event);
            if self.env.checker.first_violation().is_some() {
                return;
            }
            if self.env.healed && self.may_be_quiescent(applied) && self.is_quiescent() {
                return self.env.checker.finish();
            }
        }
        self.env.checker.report(
            RunStatus::NoProgress,
            "run-completes",
            None,
            "the event queue is empty".into(),
        );
    }

    /// Processes one event. The function returns false if the queue is empty.
    pub fn step(&mut self) -> bool {
        let Some((at, event)) = self.env.queue.take() else {
            return false;
        };
        self.env.now = at;
        self.events += 1;
        self.handle(event);
        true
    }

    fn handle(&mut self, event: Event) {
        let Some(event) = self.unless_disk_is_full(event) else {
            return;
        };
        let Self { nodes, env, .. } = self;
        match event {
            Event::Start(node) => {
                env.trace.note([1, env.now, u64::from(node)]);
                nodes[node as usize].start(env);
            }
            Event::Deliver(from, to, packet) => {
                let ends = (u64::from(from) << 32) | u64::from(to);
                env.trace
                    .note([2, env.now, ends, packet.kind as u64, packet.fingerprint]);
                nodes[to as usize].receive(env, from, &packet);
            }
            Event::Timer(node, incarnation, timer, number) => {
                let node = &mut nodes[node as usize];
                if node.incarnation == incarnation && node.is_up() {
                    env.trace.note([3, env.now, u64::from(node.number), number]);
                    node.timer(env, timer, number);
                }
            }
            Event::Work(node, incarnation, work) => {
                let node = &mut nodes[node as usize];
                if node.incarnation == incarnation && node.is_up() {
                    env.trace
                        .note([4, env.now, u64::from(node.number), work.tag()]);
                    node.finish(env, work);
                    env.checker.check_halted(node.number, node.is_up());
                }
            }
            Event::Connected(node, peer) => nodes[node as usize].connected(env, peer),
            Event::Behaviour(node, incarnation, token) => {
                let node = &mut nodes[node as usize];
                if node.incarnation == incarnation
                    && let Some(mut behaviour) = node.behaviour.take()
                {
                    if node.is_up() {
                        behaviour.timer(&mut Context::new(node, env), token);
                    }
                    node.behaviour = Some(behaviour);
                }
            }
            Event::FirstClient => self.first_client(),
            Event::Flood => self.flood(),
            Event::AgentsRound => self.agents_round(),
            Event::NextClient => self.next_client(),
            Event::Submit(submission, attempt) => self.submit(submission, attempt),
            Event::Injection(injection) => self.apply_injection(injection),
            Event::Heal => self.heal(),
        }
    }

    /// Returns whether the expensive quiescence check can succeed: a height was applied, or the
    /// goal is set.
    fn may_be_quiescent(&self, applied_before: Height) -> bool {
        self.goal.is_some() || applied_before != self.env.checker.height()
    }

    /// Returns whether the load has ended, all items are final, snapshots have replaced the
    /// validators' lost and old stores, and every honest validator has certified the goal height.
    fn is_quiescent(&mut self) -> bool {
        let Some(goal) = self.goal else {
            let over = self.env.now >= self.env.plan.load_until_ms() * 1_000
                && self.env.checker.decided_after_healing()
                && !self.awaits_upgrade();
            if over
                && self
                    .clients
                    .items()
                    .all(|item| self.env.checker.is_final(item))
            {
                self.goal = Some(self.env.checker.height());
            }
            return false;
        };
        if self
            .nodes
            .iter()
            .any(|node| (node.disks.damaged || node.disks.outdated) && self.is_member(node))
        {
            return false;
        }
        let checker = &self.env.checker;
        let honest = self
            .nodes
            .iter()
            .filter(|node| checker.honesty(node.number) != Honesty::Faulty);
        honest.into_iter().all(|node| {
            let member = self.env.running.contains_key(&node.key) && self.is_member(node);
            !member
                || (node.is_up() && node.process.certified >= goal && node.process.applied >= goal)
        })
    }

    /// Returns whether a node is a validator of the newest epoch. Other nodes need not reach the
    /// goal.
    fn is_member(&self, node: &Node) -> bool {
        let newest = self
            .nodes
            .iter()
            .filter(|peer| peer.is_up() && !self.env.checker.is_faulty(peer.number));
        let newest = newest.max_by_key(|peer| peer.process.committees.newest());
        newest.is_some_and(|peer| peer.process.committees.current().index(&node.key).is_some())
    }

    fn stuck(&self) -> String {
        let open = self
            .clients
            .items()
            .filter(|item| !self.env.checker.is_final(*item))
            .count();
        let node = |node: &Node| {
            format!(
                "n{}{} e{} v{} applied {} certified {}",
                node.number,
                if node.is_up() { "" } else { " (down)" },
                node.process.view.0,
                node.process.view.1,
                node.process.applied,
                node.process.certified
            )
        };
        let nodes: Vec<_> = self.nodes.iter().map(node).collect();
        let goal = self
            .goal
            .map_or_else(|| "-".to_owned(), |goal| goal.to_string());
        format!(
            "{open} transactions not final, goal {goal}; {}",
            nodes.join("; ")
        )
    }

    /// The committee of the newest epoch that an honest node is in.
    #[must_use]
    pub fn newest_committee(&self) -> Option<&Committee> {
        let up = self
            .nodes
            .iter()
            .filter(|node| node.is_up() && !self.env.checker.is_faulty(node.number));
        let newest = up.max_by_key(|node| node.process.committees.newest())?;
        Some(&newest.process.committees.current().committee)
    }
}

fn config(plan: &Plan, anchor_lag: u64) -> Config {
    let mut config = Config {
        anchor_lag,
        ..Config::default()
    };
    let set = |setting: &mut Duration, ms: Option<u64>| {
        if let Some(ms) = ms {
            *setting = Duration::from_millis(ms);
        }
    };
    set(&mut config.base, plan.core.base_ms);
    set(&mut config.base_idle, plan.core.base_idle_ms);
    set(&mut config.timeout_max, plan.core.timeout_max_ms);
    set(&mut config.idle_block, plan.core.idle_block_ms);
    config
}

/// The options of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether to keep a readable trace.
    pub readable: bool,
    /// The kind of keys.
    pub keys: Keys,
}
