//! One block as it is executed: the state, what it says to the outside, and the boundary around each item.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cybermesh_proto::agree::Header;
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Code, Count, Epoch, Height, ItemId, Kid, TimeUs};

use crate::chain::{Chain, Topic};
use crate::parameters::Parameters;
use crate::rows::keys;
use crate::rows::{Administrators, Space};
use crate::state::State;
use crate::subject::Subject;
use crate::view::{View, ViewError};

/// How an item ended; an error is ours and ends the block.
pub(crate) type ItemResult = Result<Code, ViewError>;

/// `Ok(None)`: done; `Ok(Some)`: why not.
pub(crate) type ActionResult = Result<Option<Code>, ViewError>;

/// A leaf to be.
pub(crate) enum PendingRecord {
    /// With its content.
    Inline { topic: Topic, key: Vec<u8>, value: Vec<u8> },
    /// About the item at this place.
    Item { topic: Topic, index: u32 },
}

/// Who speaks: what the registry says of the producer at this height.
#[derive(Clone, Debug)]
pub(crate) struct Producer {
    pub(crate) kid: Kid,
    pub(crate) tenant: Text<64>,
    pub(crate) demand: Demand,
    pub(crate) standing_bp: u16,
    pub(crate) reach: Reach,
}

/// An event at work.
pub(crate) struct EventContext<'e> {
    pub(crate) signed: &'e SignedEvent,
    pub(crate) id: ItemId,
    pub(crate) subject: &'e Subject,
}

/// An entry of the event log to be.
pub(crate) struct EventLogEntry {
    pub(crate) id: ItemId,
    pub(crate) code: Code,
    pub(crate) index: Count,
}

/// A block in execution.
pub(crate) struct BlockContext<'a> {
    pub(crate) chain: &'a Chain,
    pub(crate) signatures: &'a dyn SignatureCheck,
    pub(crate) state: State<'a>,
    pub(crate) epoch: Epoch,
    pub(crate) height: Height,
    pub(crate) anchor: Height,
    pub(crate) time_us: TimeUs,
    pub(crate) now_ms: u64,
    pub(crate) parameters: Parameters,
    /// No rule is left that ended by this time.
    pub(crate) settled_ms: u64,
    /// The place in the block of the item at work.
    pub(crate) index: u32,
    pub(crate) records: Vec<PendingRecord>,
    pub(crate) audit: Vec<AuditEntry>,
    pub(crate) event_log: Vec<EventLogEntry>,
    /// Subjects whose score may have moved.
    pub(crate) touched: BTreeSet<Subject>,
    /// Topics and partitions whose confirmed cursor may have moved.
    pub(crate) reported: BTreeSet<(u16, u32)>,
}

std::thread_local! {
    static EXECUTING_ITEM: core::cell::Cell<bool> = const { core::cell::Cell::new(false) };
}

/// Whether a panic on this thread, now, would be that of one item, which ends as `executor_fault`: a hook that ends
/// the process on panics asks this first.
#[must_use]
pub fn is_executing_item() -> bool {
    EXECUTING_ITEM.get()
}

impl<'a> BlockContext<'a> {
    /// A block at its beginning.
    pub(crate) fn new(
        chain: &'a Chain,
        signatures: &'a dyn SignatureCheck,
        view: &'a dyn View,
        header: &Header,
    ) -> Result<Self, ViewError> {
        let mut state = State::new(view);
        let parameters = state.parameters()?;
        Ok(Self {
            chain,
            signatures,
            state,
            epoch: header.epoch,
            height: header.height,
            anchor: header.anchor_height,
            time_us: header.time_us,
            now_ms: header.time_us.get() / 1000,
            parameters,
            settled_ms: 0,
            index: 0,
            records: Vec::new(),
            audit: Vec::new(),
            event_log: Vec::new(),
            touched: BTreeSet::new(),
            reported: BTreeSet::new(),
        })
    }

    /// Runs the work of one item: all of it takes place, or, if it panics, nothing (`None`).
    pub(crate) fn run_atomically<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, ViewError>,
    ) -> Result<Option<T>, ViewError> {
        self.state.begin();
        let records = self.records.len();
        let audit = self.audit.len();
        let event_log = self.event_log.len();
        EXECUTING_ITEM.set(true);
        let done = catch_unwind(AssertUnwindSafe(|| work(self)));
        EXECUTING_ITEM.set(false);
        if let Ok(done) = done {
            return done.map(Some);
        }
        self.state.roll_back();
        self.records.truncate(records);
        self.audit.truncate(audit);
        self.event_log.truncate(event_log);
        self.parameters = self.state.parameters()?;
        Ok(None)
    }

    /// The administrators as of now, with the height from which they are.
    pub(crate) fn administrators(&mut self) -> Result<Administrators, ViewError> {
        let found = administrators_at(self.state.view, self.height)?;
        // Those of this very block stand in no view yet.
        let key = keys::administrators(self.height);
        let fresh = self.state.get::<Administrators>(&key)?.cloned();
        fresh.or(found).ok_or_else(|| ViewError("the state has no administrators".into()))
    }
}

/// The administrators as of the state after a height.
pub fn administrators_at(view: &dyn View, height: Height) -> Result<Option<Administrators>, ViewError> {
    // Few: each took a transaction of k people. Those too old to matter are gone.
    let (mut from, below) = keys::below(Space::Administrators, Some(height.next().get()));
    let mut newest = None;
    while let Some((key, value)) = view.first(&from, &below)? {
        newest = Some(crate::rows::decode(&key, &value)?);
        from = keys::successor(&key);
    }
    Ok(newest)
}
