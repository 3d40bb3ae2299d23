//! Clients: they submit at a node and rely on it, until it stops or hands the item back. A few are impatient: the same item may
//! so be ordered twice, and has its effect once.

use std::cell::Cell;
use std::rc::Rc;

use cybermesh_proto::ItemId;
use cybermesh_proto::agree::Item;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;

use super::World;
use super::env::{Event, Submission};
use crate::accounts::{PRODUCERS, change_parameter, change_validators};
use crate::node::Node;
use crate::plan::Change;
use crate::setup::START_US;

/// After two attempts at any node a client goes through all of them: bad luck alone must not keep it from a validator.
const RANDOM_ATTEMPTS: u32 = 2;

/// Whoever floods comes after the producers and the operator.
const FLOODER: usize = PRODUCERS + 1;
/// 250 ms between two bursts of a flood.
const FLOOD_US: u64 = 250_000;
/// 1 client in 4 sends its item to another node after a while although the first one has it.
const IMPATIENT: u64 = 4;

/// What clients have made so far.
pub struct Clients {
    items: Vec<ItemId>,
    /// The next places of the streams: the producers', the operator's, the flooder's.
    seqs: [u64; FLOODER + 1],
    /// The member that joins next.
    spare: usize,
}

impl Clients {
    /// Nothing yet, among n validators.
    #[must_use]
    pub const fn new(n: usize) -> Self {
        Self { items: Vec::new(), seqs: [1; FLOODER + 1], spare: n }
    }

    /// All items so far.
    pub fn items(&self) -> impl Iterator<Item = ItemId> {
        self.items.iter().copied()
    }

    fn seq(&mut self, account: usize) -> u64 {
        let seq = self.seqs[account];
        self.seqs[account] += 1;
        seq
    }

    fn submission(&mut self, item: Item, change: Option<Change>) -> Rc<Submission> {
        let id = item.identity().expect("a sound item");
        self.items.push(id);
        Rc::new(Submission { number: self.items.len() as u64, id, item, change, given: Cell::new(None) })
    }
}

impl World {
    /// Clients begin; first the administrator sets the numbers of the run.
    pub(super) fn first_client(&mut self) {
        if self.env.plan.load.every_ms > 0 {
            let heights = self.env.plan.executor.quarantine_heights;
            self.govern(change_parameter("quarantine_heights", heights), None);
            self.next_client();
        }
        if self.env.plan.load.flood > 0 {
            self.flood();
        }
    }

    /// One producer sends much more than its part, to everybody, and waits for no outcome.
    pub(super) fn flood(&mut self) {
        if self.env.healed {
            return;
        }
        self.env.inject("flood");
        for _ in 0..self.env.plan.load.flood {
            let now_ms = (START_US + self.env.now) / 1_000;
            let item = self.env.setup.accounts.flood(self.clients.seq(FLOODER), now_ms);
            let Self { nodes, env, .. } = self;
            nodes.iter_mut().filter(|node| node.is_up()).for_each(|node| node.submit(env, item.clone()));
        }
        self.env.after(FLOOD_US, Event::Flood);
    }

    /// A client comes with an event, and the next one is on its way.
    pub(super) fn next_client(&mut self) {
        let env = &mut self.env;
        if env.now >= env.plan.load_until_ms() * 1_000 {
            return;
        }
        let load = env.plan.load.clone();
        let ttl_ms = (env.rng.below(100) < load.due_percent).then(|| env.rng.range(load.due_ms));
        let pause = env.rng.between(1, 2 * load.every_ms * 1_000);
        env.after(pause, Event::NextClient);
        let item = self.event(ttl_ms);
        let submission = self.clients.submission(item, None);
        self.submit(submission, 0);
    }

    /// The next event of a producer, or a request for a rule that ends so many ms later.
    pub fn event(&mut self, ttl_ms: Option<u64>) -> Item {
        let (accounts, now_ms) = (&self.env.setup.accounts, (START_US + self.env.now) / 1_000);
        match ttl_ms {
            Some(ttl_ms) => accounts.rule(self.clients.seq(PRODUCERS), now_ms, ttl_ms),
            None => {
                let producer = self.clients.items.len() % PRODUCERS;
                let seq = self.clients.seq(producer);
                let payload = if seq.is_multiple_of(3) { self.env.plan.load.payload_bytes } else { 0 };
                accounts.finding(producer, seq, now_ms, payload)
            }
        }
    }

    /// The administrator asks for other validators: a spare joins, and whom the number chooses leaves.
    pub(super) fn reconfigure(&mut self, change: Change, number: u64) {
        let members = &self.env.setup.members;
        let joins = members.get(self.clients.spare).map(|member| &member.entry);
        let present = self.newest_committee().map(|committee| committee.set.clone());
        let seats: Vec<_> = present.iter().flat_map(|set| set.iter()).collect();
        let leaves = seats.get(number as usize % seats.len().max(1)).copied();
        let actions = match change {
            Change::Add => vec![change_validators(None, joins)],
            Change::Remove => vec![change_validators(leaves, None)],
            Change::Rotate => vec![change_validators(leaves, joins)],
            Change::Cancel => vec![change_validators(None, joins), change_validators(joins, None)],
        };
        self.clients.spare += usize::from(change != Change::Remove);
        if change == Change::Cancel {
            return self.govern_at_once(actions);
        }
        actions.into_iter().for_each(|action| self.govern(action, Some(change)));
    }

    fn govern(&mut self, action: Action, change: Option<Change>) {
        let submission = self.transaction(action, change);
        self.submit(submission, 0);
    }

    /// One node gets all of them in this order, so that one batch holds them.
    fn govern_at_once(&mut self, actions: Vec<Action>) {
        self.env.inject("cancel");
        let up = self.nodes.iter().position(Node::is_up);
        for action in actions {
            let submission = self.transaction(action, None);
            if let Some(node) = up.and_then(|place| self.nodes.get_mut(place)) {
                submission.given.set(Some((node.number, node.incarnation)));
                node.admit(&mut self.env, submission.item.clone());
            }
            self.submit(submission, 0);
        }
    }

    fn transaction(&mut self, action: Action, change: Option<Change>) -> Rc<Submission> {
        let (setup, nonce) = (&self.env.setup, self.clients.items.len() as u64);
        let item = setup.accounts.governance(setup.genesis.chain(), nonce, action);
        self.clients.submission(item, change)
    }

    /// A client submits an item, for the n-th time.
    pub(super) fn submit(&mut self, submission: Rc<Submission>, attempt: u32) {
        if self.env.checker.is_final(submission.id) {
            return;
        }
        let retry = self.env.plan.load.retry_ms * 1_000;
        if !submission.number.is_multiple_of(IMPATIENT) && self.is_answered_for(&submission) {
            return self.env.after(retry, Event::Submit(submission, attempt));
        }
        if let Some(change) = submission.change {
            self.env.inject(match change {
                Change::Add => "add",
                Change::Remove => "remove",
                Change::Rotate => "rotate",
                Change::Cancel => "cancel",
            });
        }
        let drawn = self.env.rng.index(self.nodes.len());
        let turn = submission.number.wrapping_add(attempt.into()) as usize % self.nodes.len();
        let node = if attempt < RANDOM_ATTEMPTS { drawn } else { turn };
        self.env.trace.note([5, self.env.now, submission.number, node as u64]);
        let node = &mut self.nodes[node];
        if node.is_up() {
            submission.given.set(Some((node.number, node.incarnation)));
            node.submit(&mut self.env, submission.item.clone());
        }
        let pause = if node.is_up() { retry * u64::from(attempt + 1).min(4) } else { 50_000 };
        self.env.after(pause, Event::Submit(submission, attempt + 1));
    }

    /// Whether an honest node must see to an item: it took it, has neither stopped since nor handed it back; or it has it in a
    /// batch on its disk.
    fn is_answered_for(&self, submission: &Submission) -> bool {
        let Some((number, incarnation)) = submission.given.get() else { return false };
        let node = &self.nodes[number as usize];
        let mempool = node.process.mempool.as_ref().filter(|_| node.incarnation == incarnation);
        let has = mempool.is_some_and(|mempool| mempool.accepted.contains(&submission.id));
        !self.env.checker.is_faulty(number) && (has || node.promised.contains(&submission.id))
    }
}
