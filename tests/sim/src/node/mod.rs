//! A simulated node, which drives the production consensus core and batch state machine.
//!
//! The node confirms a write only after the simulated disk has synced it. A crash may occur between
//! any two effects of the core. A restarted process sees only the disks.

pub mod behaviour;
mod describe;
mod effects;
mod execute;
mod lifecycle;
mod mempool;
mod network;
mod prune;
mod snapshot;
mod upgrade;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::{Core, GossipLimiter, Input};
use cybermesh_mempool::DiskSpace;
use cybermesh_proto::consensus::{BatchRef, Block};
use cybermesh_proto::{BatchId, Epoch, Height, ItemId, PROTOCOL_VERSION, Supported, TimeUs, View};

use self::behaviour::{Behaviour, step_without_signer_recovery};
use crate::committees::Committees;
use crate::disk::Disks;
use crate::env::{Binary, Env};
use crate::keys::Signer;
use crate::ledger::{Executed, State};
use crate::setup::START_US;

use mempool::Mempool;
use snapshot::Joining;

/// A node of a run.
pub struct Node {
    /// The number of the node, which is also its peer number.
    pub number: u32,
    /// The public key of the node.
    pub key: [u8; 32],
    /// The signer for that key.
    pub signer: Rc<dyn Signer>,
    /// A counter that makes every signature unique.
    pub signatures: Cell<u64>,
    /// The number of times that the node has started.
    pub incarnation: u32,
    /// The core, while the process runs.
    pub core: Option<Core>,
    /// The volatile state.
    pub process: Process,
    /// The persistent state.
    pub disks: Disks,
    /// The free space of the disks.
    pub disk_space: DiskSpace,
    /// An older copy of the disks.
    pub backup: Option<Disks>,
    /// The items in this node's stored batches, except dropped items. A restart must not lose these
    /// items.
    pub promised: BTreeSet<ItemId>,
    /// The error of the clock: an offset in µs, and a drift in µs per second.
    pub clock_us: (i64, i64),
    /// The slowdown factors of the disk and the executor.
    pub slow: (u64, u64),
    /// The height from which the node computes wrong results.
    pub diverges_from: Option<u64>,
    /// The installed build.
    pub binary: Binary,
    /// The protocol versions of the installed release.
    pub supported: Supported,
    /// The range that the node reports, if it lies.
    pub claims: Option<Supported>,
    /// The newest version that the node has ever reported.
    pub reported_max: u32,
    /// The downtime in µs after an injected failure of the next sync, if that failure is scheduled.
    pub fail_next_sync: Option<u64>,
    /// The duration in µs of a power cut that is scheduled for the next write of the safety record.
    pub cut_at_write: Option<u64>,
    /// The number of core effects that the node has performed in all incarnations.
    pub effects: u64,
    /// The effect counts at which the power fails, each with the downtime in µs.
    pub crash_points: BTreeMap<u64, u64>,
    /// Whether the node has halted permanently, because it diverged or broke an invariant.
    pub stopped: bool,
    /// The Byzantine behaviour of the node, if any.
    pub behaviour: Option<Box<dyn Behaviour>>,
}

/// The state that a node loses when its process stops.
#[derive(Default)]
pub struct Process {
    pub(crate) committees: Committees,
    /// Whether the binary is too old for the current epoch.
    pub(crate) needs_upgrade: bool,
    /// The fingerprints of the gossip that the node has seen, as in gossipsub's cache of
    /// duplicates.
    pub(crate) seen: BTreeSet<u64>,
    pub(crate) gossip_limiter: GossipLimiter,
    pub(crate) timers: BTreeMap<usize, u64>,
    pub(crate) timer_number: u64,
    /// The newest view entered.
    pub(crate) view: (Epoch, View),
    /// The timeouts of the previous and the current view, in µs.
    pub(crate) view_timeouts_us: [u64; 2],
    pub(crate) clock: Option<TimeUs>,
    /// The mempool, while the process runs.
    pub(crate) mempool: Option<Mempool>,
    /// The join, while the node fetches a snapshot.
    pub(crate) joining: Option<Joining>,
    /// The batches for which the executor waits.
    pub(crate) awaited: Vec<BatchRef>,
    /// The block whose execution waits for these batches.
    pub(crate) next: Option<Arc<Block>>,
    /// The state after the newest committed result, which may not be synced yet.
    pub(crate) head: Option<Rc<State>>,
    /// The result that is not committed yet.
    pub(crate) result: Option<(Arc<Block>, Rc<Executed>)>,
    pub(crate) decided: Height,
    /// Epoch and view of the newest block committed in this incarnation.
    pub(crate) executed: Option<(Epoch, View)>,
    pub(crate) applied: Height,
    pub(crate) certified: Height,
    /// The times at which the last writes to the payload store and the state store will be synced.
    pub(crate) busy_until: (u64, u64),
    /// The payload that waits for the next block, and the time at which it is written without one.
    pub(crate) deferred: Vec<crate::disk::PayloadWrite>,
    pub(crate) deferred_until: u64,
    /// The batches that are held back or being written.
    pub(crate) unwritten: BTreeMap<BatchId, Rc<crate::net::Packet>>,
}

impl Node {
    /// Creates a node without starting it.
    #[must_use]
    pub fn new(number: u32, key: [u8; 32], signer: Rc<dyn Signer>) -> Self {
        Self {
            number,
            key,
            signer,
            signatures: Cell::new(u64::from(number) << 32),
            incarnation: 0,
            core: None,
            process: Process::default(),
            disks: Disks::default(),
            disk_space: DiskSpace::Ample,
            backup: None,
            promised: BTreeSet::new(),
            clock_us: (0, 0),
            slow: (1, 1),
            diverges_from: None,
            binary: Binary::Right,
            supported: Supported::up_to(PROTOCOL_VERSION),
            claims: None,
            reported_max: 0,
            fail_next_sync: None,
            cut_at_write: None,
            effects: 0,
            crash_points: BTreeMap::new(),
            stopped: false,
            behaviour: None,
        }
    }

    /// Returns whether the process runs.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.core.is_some()
    }

    /// Returns the reading of the node's wall clock.
    #[must_use]
    pub fn clock(&self, now: u64) -> TimeUs {
        let (offset, rate) = self.clock_us;
        let wrong = offset + (i128::from(rate) * i128::from(now) / 1_000_000) as i64;
        TimeUs::new((START_US + now).saturating_add_signed(wrong))
    }

    /// Returns the state after the last committed block.
    #[must_use]
    pub fn head(&self) -> &Rc<State> {
        self.process
            .head
            .as_ref()
            .expect("a running node has a state")
    }

    /// Gives the core the current time and an input, and performs the effects.
    pub fn feed(&mut self, env: &mut Env, input: Input) {
        self.read_clock(env);
        self.step(env, input);
    }

    fn read_clock(&mut self, env: &mut Env) {
        let clock = self.clock(env.now);
        if self.process.clock != Some(clock) {
            self.process.clock = Some(clock);
            self.step(env, Input::Clock(clock));
        }
    }

    fn step(&mut self, env: &mut Env, input: Input) {
        let Some(core) = &mut self.core else {
            return;
        };
        env.trace
            .line(env.now, Some(self.number), || describe::input(&input));
        let effects = match &self.behaviour {
            Some(_) => step_without_signer_recovery(core, input),
            None => core.step(input),
        };
        env.checker
            .loaded(self.number, core.committee().set.n(), core.load());
        let pace = core.pace();
        self.tell_pace(env, pace);
        self.perform_all(env, effects);
    }
}
