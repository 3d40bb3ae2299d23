//! Compares one voter with an independent reference model, over all short histories in views 1 to 3.
//!
//! The blocks form a main chain, forks that a TC allows, and one fork that its TC forbids. A history is any
//! sequence of proposals and timer expiries. After each step, the voter and the reference must have signed
//! the same statements.

use std::collections::BTreeSet;

use cybermesh_proto::consensus::{Proposal, Qc};
use cybermesh_proto::{TimeUs, View};

use crate::common::forge::{Forge, Replica};

/// The length of a history. Five steps cover votes, timeouts and forks in two views, and give 37,449
/// histories.
const DEPTH: usize = 5;

/// A block of the reference model.
#[derive(Clone, Copy)]
struct ModelBlock {
    name: usize,
    parent: Option<usize>,
    view: u64,
    qc: u64,
    /// The TC's view, its highest claim and the view of its QC.
    tc: Option<(u64, u64, u64)>,
}

/// A direct implementation of R2 to R6 for one voter.
#[derive(Default, Clone)]
struct Reference {
    high_qc: u64,
    /// The certified blocks that have not arrived.
    wanted: BTreeSet<usize>,
    /// The certified blocks that have arrived, and wait for their parents.
    orphans: BTreeSet<usize>,
    high_tc: u64,
    voted: u64,
    timed_out: u64,
    lock: u64,
    known: BTreeSet<usize>,
    candidate: Option<usize>,
    view: u64,
    signed: Vec<(char, u64, u64)>,
}

impl Reference {
    fn enter(&mut self) {
        let view = self.high_qc.max(self.high_tc) + 1;
        if view > self.view {
            (self.view, self.candidate) = (view, None);
        }
    }

    fn adopt(&mut self, view: u64, block: Option<usize>) {
        if view > self.high_qc {
            self.high_qc = view;
            self.wanted.extend(block.filter(|block| !self.known.contains(block)));
            self.orphans.extend(self.candidate.filter(|candidate| Some(*candidate) == block));
        }
        self.enter();
    }

    fn receive(&mut self, block: &ModelBlock, blocks: &[ModelBlock]) {
        self.adopt(block.qc, block.parent);
        if let Some((view, _, high)) = block.tc {
            self.adopt(
                high,
                blocks.iter().find(|other| other.view == high && other.tc.is_none()).map(|b| b.name),
            );
            self.high_tc = self.high_tc.max(view);
            self.enter();
        }
        if block.view == self.view {
            self.candidate.get_or_insert(block.name);
        } else if self.wanted.contains(&block.name) {
            self.orphans.insert(block.name);
        }
        self.settle(blocks);
    }

    fn know(&mut self, block: usize) {
        self.known.insert(block);
        self.wanted.remove(&block);
        self.orphans.remove(&block);
    }

    fn parent_is_known(&self, block: &ModelBlock) -> bool {
        block.parent.is_none_or(|parent| self.known.contains(&parent))
    }

    fn settle(&mut self, blocks: &[ModelBlock]) {
        while let Some(orphan) = self.orphans.iter().find(|name| self.parent_is_known(&blocks[**name])) {
            self.know(*orphan);
        }
        let Some(block) = self.candidate.map(|name| blocks[name]) else { return };
        if !self.parent_is_known(&block) {
            self.wanted.extend(block.parent);
            return;
        }
        self.candidate = None;
        let follows = match block.tc {
            None => block.qc + 1 == block.view,
            Some((view, claim, _)) => view + 1 == block.view && block.qc >= claim,
        };
        if !follows {
            return;
        }
        self.know(block.name);
        if block.view > self.voted {
            self.voted = block.view;
            self.lock = self.lock.max(block.qc);
            self.signed.push(('v', block.view, block.name as u64));
        }
    }

    fn expire(&mut self, blocks: &[ModelBlock]) {
        let view = self.view;
        if view > self.timed_out && view >= self.voted && self.high_qc >= self.lock {
            self.timed_out = view;
            self.voted = self.voted.max(view);
            self.signed.push(('t', view, self.high_qc));
        }
        self.settle(blocks);
    }
}

struct World {
    plain: Vec<ModelBlock>,
    proposals: Vec<Proposal>,
}

fn world() -> World {
    let forge = Forge::new(4);
    let root = forge.root_qc();
    let (mut plain, mut proposals): (Vec<ModelBlock>, Vec<Proposal>) = (Vec::new(), Vec::new());
    let mut add = |view: u64, parent: Option<usize>, tc: Option<(u64, &[Option<usize>])>| {
        let name = plain.len();
        let qc_of = |block: Option<usize>| -> Qc {
            block.map_or_else(|| root.clone(), |block| forge.qc(&proposals[block].header))
        };
        let qc = qc_of(parent);
        let carried_tc = tc
            .map(|(view, claims)| forge.tc(view, &claims.iter().map(|one| qc_of(*one)).collect::<Vec<_>>()));
        let view_of = |block: Option<usize>| block.map_or(0, |block| plain[block].view);
        let numbers = tc.map(|(view, claims)| {
            let highest = claims.iter().map(|one| view_of(*one)).max().unwrap();
            (view, highest, highest)
        });
        plain.push(ModelBlock { name, parent, view, qc: view_of(parent), tc: numbers });
        let mut header = forge.header(view, &qc);
        header.time_us = TimeUs::new(header.time_us.get() + 10 * name as u64);
        proposals.push(forge.propose(header, &qc, carried_tc));
        name
    };
    let first = add(1, None, None);
    let second = add(2, Some(first), None);
    add(3, Some(second), None);
    add(2, None, Some((1, &[None, None, None])));
    add(3, Some(first), Some((2, &[Some(first), None, None])));
    add(3, None, Some((2, &[None, None, None])));
    // The TC claims the first block's QC, but this block extends the root.
    add(3, None, Some((2, &[None, Some(first), None])));
    World { plain, proposals }
}

fn signed(replica: &Replica, world: &World) -> Vec<(char, u64, u64)> {
    let mut signed = Vec::new();
    for message in &replica.sent {
        match message {
            cybermesh_consensus::Outbound::Vote(vote) => {
                let name = world.proposals.iter().position(|one| one.header.id() == vote.statement.block);
                signed.push(('v', vote.statement.view.get(), name.unwrap() as u64));
            }
            cybermesh_consensus::Outbound::Timeout(change) => {
                let statement = &change.timeout.statement;
                signed.push(('t', statement.view.get(), statement.hqc_view.get()));
            }
            _ => {}
        }
    }
    signed
}

/// Explores all extensions of `history`.
fn explore(
    world: &World,
    replica: &Replica,
    reference: &Reference,
    history: &mut Vec<usize>,
    histories: &mut usize,
) {
    *histories += 1;
    assert_eq!(signed(replica, world), reference.signed, "after {history:?}");
    if history.len() == DEPTH {
        return;
    }
    for block in 0..=world.plain.len() {
        let (mut replica, mut reference) = (replica.clone(), reference.clone());
        if let Some(proposal) = world.proposals.get(block) {
            replica.receive_proposal(proposal);
            reference.receive(&world.plain[block], &world.plain);
        } else {
            replica.expire();
            reference.expire(&world.plain);
        }
        assert_eq!(replica.core.view(), View::new(reference.view), "after {block}");
        history.push(block);
        explore(world, &replica, &reference, history, histories);
        history.pop();
    }
}

#[test]
fn every_short_history_matches_the_reference() {
    let world = world();
    let mut replica = Replica::ready(4, 0);
    replica.now += 100;
    let reference = Reference { view: 1, ..Reference::default() };
    let mut histories = 0;
    explore(&world, &replica, &reference, &mut Vec::new(), &mut histories);
    println!("{histories} histories");
    assert!(histories > 30_000);
}
