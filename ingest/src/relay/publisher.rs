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

/// 4 MiB of records in a transaction, or one height: several heights share the cost of a commit under load.
const TRANSACTION_BYTES: usize = 4 * 1024 * 1024;
/// 16 heights in the first transaction, then twice as many in each: who takes long to gather a backlog would lose his term over it, and so
/// would the next one.
const INITIAL_HEIGHTS: usize = 16;
/// 5 s: whose newest certified block is older than that may have slept through its term.
const FRESH_MS: u64 = 5000;
/// 8 times fenced in one term without having published anything: sleepers wake up once each.
const FENCED_MAX: u32 = 8;
/// 100 ms before the first new try, twice as long before each further one, up to 3 s.
const BACKOFF_MS: u64 = 100;
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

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
pub enum PublishError {
    /// Somebody else has fenced this node off.
    Fenced,
    /// Anything else: the broker is away, the transaction was aborted.
    Other,
}

/// What a publisher hears.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A block was certified, or time has passed.
    Term(Term),
    /// All others are fenced off.
    FenceAcquired,
    /// Everything that stood in the topics after that was read: the newest number of each partition.
    Scanned(BTreeMap<Partition, u64>),
    /// What was to be published stands.
    Published,
    /// It does not, or perhaps not: everything begins anew.
    Failed(PublishError),
}

/// What it does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Fence all others off.
    Fence,
    /// Read all topics up to the ends that they have now.
    Scan,
    /// Write these in one transaction, or without one.
    Publish {
        /// In this order.
        records: Vec<OutboundRecord>,
        /// False against a liar who fences without end.
        transaction: bool,
    },
    /// Let the producer go.
    Release,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Idle,
    /// Until then nothing is tried.
    BackingOff(u64),
    Fencing,
    Scanning,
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
    last_seqs: BTreeMap<Partition, u64>,
    next: Height,
    /// Heights in the next transaction.
    heights: usize,
}

impl Default for Publisher {
    fn default() -> Self {
        let term = Term::default();
        let last_seqs = BTreeMap::new();
        Self {
            stage: Stage::Idle,
            term,
            failed: 0,
            fenced: 0,
            last_seqs,
            next: Height::ZERO,
            heights: INITIAL_HEIGHTS,
        }
    }
}

impl Publisher {
    /// Takes note of what it heard, and says what to do next. `now_ms` is this node's clock.
    pub fn step(
        &mut self,
        now_ms: u64,
        input: Input,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        match input {
            Input::Term(term) => return self.on_term(now_ms, term, outbox),
            Input::FenceAcquired if self.stage == Stage::Fencing && planted(Fault::ScanBeforeFence) => {
                self.stage = Stage::Waiting;
            }
            Input::FenceAcquired if self.stage == Stage::Fencing => return Ok(Some(self.start_scan())),
            Input::Scanned(last_seqs) if self.stage == Stage::Scanning => {
                self.last_seqs = last_seqs;
                self.next = self.first_unpublished(outbox)?;
                self.stage = Stage::Waiting;
                self.heights = INITIAL_HEIGHTS;
                if planted(Fault::ScanBeforeFence) {
                    self.stage = Stage::Fencing;
                    return Ok(Some(Effect::Fence));
                }
            }
            Input::Published => {
                if let Stage::Publishing(reached) = self.stage {
                    self.next = reached.next();
                    self.stage = Stage::Waiting;
                    self.failed = 0;
                    self.heights = self.heights.saturating_mul(2);
                    if self.fenced <= FENCED_MAX {
                        self.fenced = 0;
                    }
                }
            }
            Input::Failed(why) if self.stage != Stage::Idle => {
                let pause = BACKOFF_MS << self.failed.min(BACKOFF_DOUBLINGS_MAX);
                self.failed = self.failed.saturating_add(1);
                self.fenced = self.fenced.saturating_add((why == PublishError::Fenced).into());
                self.stage = Stage::BackingOff(now_ms.saturating_add(pause));
            }
            _ => {}
        }
        self.publish(outbox)
    }

    fn on_term(
        &mut self,
        now_ms: u64,
        term: Term,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        let newer = term.number > self.term.number;
        self.term = term;
        if newer {
            self.failed = 0;
            self.fenced = 0;
        }
        let was_idle = self.stage == Stage::Idle;
        if !term.ours {
            self.stage = Stage::Idle;
            return Ok(if was_idle { None } else { Some(Effect::Release) });
        }
        let due = match self.stage {
            Stage::Idle => true,
            // An end further ahead than any pause lasts is of a clock that was set back since.
            Stage::BackingOff(until) => {
                until <= now_ms || until > now_ms.saturating_add(BACKOFF_MS << BACKOFF_DOUBLINGS_MAX)
            }
            _ => false,
        };
        // Who slept would fence off the one whose turn it is by now.
        let fresh = now_ms.saturating_sub(term.certified_ms) <= FRESH_MS;
        if due && fresh {
            if self.fenced > FENCED_MAX || planted(Fault::ScanBeforeFence) {
                return Ok(Some(self.start_scan()));
            }
            self.stage = Stage::Fencing;
            return Ok(Some(Effect::Fence));
        }
        self.publish(outbox)
    }

    fn start_scan(&mut self) -> Effect {
        self.stage = Stage::Scanning;
        Effect::Scan
    }

    /// The first height of which something does not stand yet, or the one after the newest that stands: a chain may be long,
    /// and its first heights pruned.
    fn first_unpublished(&self, outbox: &dyn OutboxReader) -> Result<Height, StoreReadError> {
        let mut missing = None;
        let mut after = self.next;
        for (partition, end) in &self.last_seqs {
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

    fn publish(&mut self, outbox: &dyn OutboxReader) -> Result<Option<Effect>, StoreReadError> {
        if self.stage != Stage::Waiting {
            return Ok(None);
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut reached = None;
        for _ in 0..self.heights {
            let Some(height) = outbox.next_height(reached.map_or(self.next, Height::next))? else { break };
            let missing: Vec<_> =
                outbox.records(height)?.into_iter().filter(|record| self.is_unpublished(record)).collect();
            let lengths = missing.iter().flat_map(|record| [record.key.len(), record.value.len()]);
            bytes = lengths.fold(bytes, usize::saturating_add);
            if bytes > TRANSACTION_BYTES && reached.is_some() {
                break;
            }
            records.extend(missing);
            reached = Some(height);
        }
        let Some(reached) = reached else { return Ok(None) };
        if records.is_empty() {
            self.next = reached.next();
            self.heights = self.heights.saturating_mul(2);
            return Ok(None);
        }
        self.stage = Stage::Publishing(reached);
        Ok(Some(Effect::Publish { records, transaction: self.fenced <= FENCED_MAX }))
    }

    fn is_unpublished(&self, record: &OutboundRecord) -> bool {
        self.last_seqs.get(&record.partition).is_none_or(|end| record.seq > *end)
    }
}

/// The chain could not be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the outbox cannot be read: {0}")]
pub struct StoreReadError(pub String);

/// A record to be written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutboundRecord {
    /// Where to.
    pub partition: Partition,
    /// Its number there.
    pub seq: u64,
    /// Its key; commits and epochs have none.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
}

/// The outbound records of certified heights. What is not confirmed is there.
pub trait OutboxReader {
    /// The first certified height from this one on that sends something.
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError>;

    /// All that a height sends: the epoch change, if it ends an epoch; its commits record; the others in order of their numbers.
    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError>;

    /// The certified height that sends this record; none if there is none yet.
    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError>;
}
