//! The publisher's part of one node.
//!
//! ```text
//!                 our term, and we are up to date
//!   idle ─────────────────────────────────────────▶ fencing ─▶ reading on ─▶ publishing ─▶ …
//!    ▲                                                 ▲                         │
//!    └── somebody else's term ──                       └──── lost: after a pause ┘
//! ```
//!
//! **Promise**: every transaction begins where the topics ended when nobody else could write any more, so that a crash at any
//! moment leaves neither a gap nor a repetition. A height goes out as a whole: what proves a record is never missing where the
//! record stands.
//!
//! **Against a liar** who fences without end, the holder writes without transactions after [`FENCED_MAX`] times in one term.
//! Numbers and proofs carry it then.

use std::collections::BTreeMap;

use cybermesh_proto::Height;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_verify::Partition;

use super::{Outbox, Outgoing, Unreadable};

/// 4 MiB of records in a transaction, or one height: several heights share the cost of a commit under load.
const TRANSACTION_BYTES: usize = 4 * 1024 * 1024;
/// 16 heights in the first transaction, then twice as many in each: who takes long to gather a backlog would lose his term over it, and so
/// would the next one.
const FIRST: usize = 16;
/// 5 s: whose newest certified block is older than that may have slept through its term.
const FRESH_MS: u64 = 5000;
/// 8 times fenced in one term without having published anything: sleepers wake up once each.
const FENCED_MAX: u32 = 8;
/// 100 ms before the first new try, twice as long before each further one, up to 3 s.
const PAUSE_MS: u64 = 100;
const PAUSES_MAX: u32 = 5;

/// Whose turn it is, by the newest certified state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Term {
    /// Its number; 0 before the first.
    pub number: u64,
    /// Whether this node holds it.
    pub ours: bool,
    /// The time of the newest certified block, in ms.
    pub certified_ms: u64,
}

/// Why something was not written, or nobody can say whether it was.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// Somebody else has fenced this node off.
    Fenced,
    /// Anything else: the broker is away, the transaction was aborted.
    Other,
}

/// What a publisher hears.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Heard {
    /// A block was certified, or time has passed.
    Term(Term),
    /// All others are fenced off.
    Fenced,
    /// Everything that stood in the topics after that was read: the newest number of each partition.
    ReadOn(BTreeMap<Partition, u64>),
    /// What was to be published stands.
    Done,
    /// It does not, or perhaps not: everything begins anew.
    Failed(Failure),
}

/// What it does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Act {
    /// Fence all others off.
    Fence,
    /// Read all topics up to the ends that they have now.
    ReadOn,
    /// Write these in one transaction, or without one.
    Publish {
        /// In this order.
        records: Vec<Outgoing>,
        /// False against a liar who fences without end.
        transaction: bool,
    },
    /// Let the producer go.
    Rest,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Idle,
    /// Until then nothing is tried.
    Pausing(u64),
    Fencing,
    Reading,
    /// Everything certified stands.
    Waiting,
    /// Up to this height, once it is done.
    Publishing(Height),
}

/// The publisher's part of a node.
#[derive(Clone, Debug)]
pub struct Publisher {
    stage: Stage,
    term: Term,
    failed: u32,
    fenced: u32,
    ends: BTreeMap<Partition, u64>,
    next: Height,
    /// Heights in the next transaction.
    heights: usize,
}

impl Default for Publisher {
    fn default() -> Self {
        let (term, ends) = (Term::default(), BTreeMap::new());
        Self { stage: Stage::Idle, term, failed: 0, fenced: 0, ends, next: Height::ZERO, heights: FIRST }
    }
}

impl Publisher {
    /// Takes note of what it heard, and says what to do next. `now_ms` is this node's clock.
    pub fn step(
        &mut self,
        now_ms: u64,
        heard: Heard,
        outbox: &dyn Outbox,
    ) -> Result<Option<Act>, Unreadable> {
        match heard {
            Heard::Term(term) => return self.turn(now_ms, term, outbox),
            Heard::Fenced if self.stage == Stage::Fencing && planted(Fault::ScanBeforeFence) => {
                self.stage = Stage::Waiting;
            }
            Heard::Fenced if self.stage == Stage::Fencing => return Ok(Some(self.read_on())),
            Heard::ReadOn(ends) if self.stage == Stage::Reading => {
                self.ends = ends;
                self.next = self.first(outbox)?;
                (self.stage, self.heights) = (Stage::Waiting, FIRST);
                if planted(Fault::ScanBeforeFence) {
                    self.stage = Stage::Fencing;
                    return Ok(Some(Act::Fence));
                }
            }
            Heard::Done => {
                if let Stage::Publishing(reached) = self.stage {
                    (self.next, self.stage) = (reached.next(), Stage::Waiting);
                    (self.failed, self.heights) = (0, self.heights.saturating_mul(2));
                    if self.fenced <= FENCED_MAX {
                        self.fenced = 0;
                    }
                }
            }
            Heard::Failed(why) if self.stage != Stage::Idle => {
                let pause = PAUSE_MS << self.failed.min(PAUSES_MAX);
                self.failed = self.failed.saturating_add(1);
                self.fenced = self.fenced.saturating_add((why == Failure::Fenced).into());
                self.stage = Stage::Pausing(now_ms.saturating_add(pause));
            }
            _ => {}
        }
        self.publish(outbox)
    }

    fn turn(&mut self, now_ms: u64, term: Term, outbox: &dyn Outbox) -> Result<Option<Act>, Unreadable> {
        let newer = term.number > self.term.number;
        self.term = term;
        if newer {
            (self.failed, self.fenced) = (0, 0);
        }
        let rests = self.stage == Stage::Idle;
        if !term.ours {
            self.stage = Stage::Idle;
            return Ok((!rests).then_some(Act::Rest));
        }
        let due = match self.stage {
            Stage::Idle => true,
            // An end further ahead than any pause lasts is of a clock that was set back since.
            Stage::Pausing(until) => until <= now_ms || until > now_ms.saturating_add(PAUSE_MS << PAUSES_MAX),
            _ => false,
        };
        // Who slept would fence off the one whose turn it is by now.
        let fresh = now_ms.saturating_sub(term.certified_ms) <= FRESH_MS;
        if due && fresh {
            if self.fenced > FENCED_MAX || planted(Fault::ScanBeforeFence) {
                return Ok(Some(self.read_on()));
            }
            self.stage = Stage::Fencing;
            return Ok(Some(Act::Fence));
        }
        self.publish(outbox)
    }

    fn read_on(&mut self) -> Act {
        self.stage = Stage::Reading;
        Act::ReadOn
    }

    /// The first height of which something does not stand yet, or the one after the newest that stands: a chain may be long,
    /// and its first heights pruned.
    fn first(&self, outbox: &dyn Outbox) -> Result<Height, Unreadable> {
        let (mut missing, mut after) = (None, self.next);
        for (partition, end) in &self.ends {
            if let Some(height) = outbox.height_of(*partition, end.saturating_add(1))? {
                missing = Some(missing.map_or(height, |first: Height| first.min(height)));
            } else if *end > 0
                && let Some(height) = outbox.height_of(*partition, *end)?
            {
                after = after.max(height.next());
            }
        }
        Ok(missing.unwrap_or(after))
    }

    fn publish(&mut self, outbox: &dyn Outbox) -> Result<Option<Act>, Unreadable> {
        if self.stage != Stage::Waiting {
            return Ok(None);
        }
        let (mut records, mut bytes) = (Vec::new(), 0);
        let mut reached = None;
        for _ in 0..self.heights {
            let Some(height) = outbox.next(reached.map_or(self.next, Height::next))? else { break };
            let missing: Vec<_> = outbox.records(height)?.into_iter().filter(|one| self.lacks(one)).collect();
            let lengths = missing.iter().flat_map(|one| [one.key.len(), one.value.len()]);
            bytes = lengths.fold(bytes, usize::saturating_add);
            if bytes > TRANSACTION_BYTES && reached.is_some() {
                break;
            }
            records.extend(missing);
            reached = Some(height);
        }
        let Some(reached) = reached else { return Ok(None) };
        if records.is_empty() {
            (self.next, self.heights) = (reached.next(), self.heights.saturating_mul(2));
            return Ok(None);
        }
        self.stage = Stage::Publishing(reached);
        Ok(Some(Act::Publish { records, transaction: self.fenced <= FENCED_MAX }))
    }

    fn lacks(&self, record: &Outgoing) -> bool {
        self.ends.get(&record.partition).is_none_or(|end| record.seq > *end)
    }
}
