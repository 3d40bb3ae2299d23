//! What must hold in every run, checked as it happens and once more at the end.
//!
//! The judge sees what nodes do (effects, disks, messages), never what they think. A node is *honest* when its disks
//! keep what was synced and its code is ours; one that lost its safety record *forgot*, which it must notice; one that
//! lies, was rolled back, runs twice or computes wrongly is *faulty* and bound by nothing.

mod accusations;
mod batches;
mod chain;
mod evidence;
mod payload;
mod progress;
mod retention;
mod statements;
mod uniqueness;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use cybermesh_proto::TimeUs;

use crate::keys::SignScheme;
use crate::plan::Bounds;
use crate::setup::Setup;

use batches::Batches;
use chain::Chain;
use evidence::Equivocations;
use payload::Payload;
use progress::Progress;
use retention::ReceivedQcs;
pub use statements::ClockReading;
use statements::Slots;
use uniqueness::Uniqueness;

/// How a run ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RunStatus {
    /// Every property held.
    Pass,
    /// A safety property was broken.
    Diverged,
    /// The cluster did not get on although it should have.
    NoProgress,
}

/// A broken property.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Safety or progress.
    pub status: RunStatus,
    /// The property's name.
    pub property: &'static str,
    /// Who broke it.
    pub node: Option<u32>,
    /// What was seen.
    pub detail: String,
}

/// What a node is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Honesty {
    /// Its disks keep what was synced, and its code is ours.
    Honest,
    /// The same, but it lost its safety record.
    LostRecord,
    /// Anything may come from it.
    Faulty,
}

/// The judge of a run.
#[derive(Debug)]
pub struct Checker {
    honesty: Vec<Honesty>,
    keys: Vec<[u8; 32]>,
    bounds: Bounds,
    scheme: Rc<dyn SignScheme>,
    first_violation: Option<Violation>,
    /// Whose storage was made to fail.
    failed_storage: BTreeSet<u32>,
    /// Whose clock jumped.
    jumped: BTreeSet<u32>,
    /// The readings of the clocks right after all of them had jumped together.
    leapt: Option<TimeUs>,
    chain: Chain,
    slots: Slots,
    equivocations: Equivocations,
    shown: ReceivedQcs,
    uniqueness: Uniqueness,
    payload: Payload,
    batches: Batches,
    progress: Progress,
    /// Alarms and blames by name, for the table.
    pub noted: BTreeMap<String, u64>,
}

impl Checker {
    /// A judge of nodes with these keys, of which the first `n` are validators.
    #[must_use]
    pub fn new(keys: Vec<[u8; 32]>, n: usize, bounds: Bounds, setup: &Setup) -> Self {
        Self {
            honesty: vec![Honesty::Honest; keys.len()],
            keys,
            bounds,
            scheme: Rc::clone(&setup.scheme),
            first_violation: None,
            failed_storage: BTreeSet::new(),
            jumped: BTreeSet::new(),
            leapt: None,
            chain: Chain::default(),
            slots: Slots::default(),
            equivocations: Equivocations::default(),
            shown: ReceivedQcs::default(),
            uniqueness: Uniqueness::default(),
            payload: Payload::new(setup.genesis.genesis().limits),
            batches: Batches::new(setup.rules.limits),
            progress: Progress::new(n),
            noted: BTreeMap::new(),
        }
    }

    /// A further node, with the key of another one: a twin.
    pub fn add_node(&mut self, key: [u8; 32]) {
        self.keys.push(key);
        self.honesty.push(Honesty::Faulty);
    }

    /// Says what a node is; it never gets better.
    pub fn set_honesty(&mut self, node: u32, honesty: Honesty) {
        let place = &mut self.honesty[node as usize];
        *place = (*place).max(honesty);
    }

    /// What a node is.
    #[must_use]
    pub fn honesty(&self, node: u32) -> Honesty {
        self.honesty[node as usize]
    }

    pub(crate) fn is_faulty(&self, node: u32) -> bool {
        self.honesty(node) == Honesty::Faulty
    }

    /// Whether every node with this key is honest, or forgot at most.
    pub(crate) fn key_is_honest(&self, key: &[u8; 32]) -> bool {
        let mut nodes = self.keys.iter().zip(&self.honesty).filter(|(one, _)| *one == key);
        nodes.all(|(_, honesty)| *honesty != Honesty::Faulty)
    }

    /// The first broken property.
    #[must_use]
    pub fn first_violation(&self) -> Option<&Violation> {
        self.first_violation.as_ref()
    }

    /// A node broke a safety property; the faulty may.
    pub fn violation(&mut self, node: u32, property: &'static str, what: &str) {
        if !self.is_faulty(node) {
            self.report(RunStatus::Diverged, property, Some(node), what.to_owned());
        }
    }

    /// A property is broken.
    pub fn report(&mut self, status: RunStatus, property: &'static str, node: Option<u32>, what: String) {
        if self.first_violation.is_none() {
            self.first_violation = Some(Violation { status, property, node, detail: what });
        }
    }

    fn note(&mut self, what: String) {
        *self.noted.entry(what).or_default() += 1;
    }
}
