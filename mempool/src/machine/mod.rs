//! The batch state machine, which the node and the simulator both drive.
//!
//! This file dispatches the inputs, packs own batches and follows the chain. `pipeline` moves each
//! batch through its stages until it is on disk.
//!
//! **Promises**
//! - The machine pushes or proposes only checked batches, and lets the node vote only for batches
//!   on disk.
//! - The numbers of own batches rise above all numbers of their epoch on disk. Two batches with one
//!   number would be evidence against this node. A number that a crash has erased recurs only if
//!   the clock is set back, and the node then packs a batch in the same microsecond of a second.
//! - The machine never deletes a batch that an applied block has ordered.
//!
//! **After a crash** only the stored batches remain. [`BatchMachine::start`] reloads the unordered
//! ones.

mod io;
mod pipeline;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_model::view::{View, ViewError};
use cybermesh_proto::consensus::{Block, Committee, Evidence};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{
    BatchId, BatchSeq, BlockId, Epoch, Height, ItemId, Refusal, TimeUs, ValidatorIndex,
};

use crate::block::{BlockParams, ItemOutcome};
use crate::checked::{CheckedBatch, CheckedItem, Lane};
use crate::disk::DiskSpace;
use crate::own::later;
use crate::pool::{Pool, PoolLoad};
use crate::quota::{UnorderedBatches, micros};
pub use io::{BatchData, BlockSummary, Effect, Input, Provider, Start};
use pipeline::{Pending, Pushes};

/// The machine looks for overdue requests and resends every 100 ms.
const TICK_US: u64 = 100_000;
/// The machine remembers this node's index in 64 epochs. A node cannot verify batches of older
/// epochs.
const EPOCHS_KEPT: usize = 64;
/// The batches of one poll get consecutive numbers, which exceed the clock by less than 64 µs.
const SAME_POLL_US: u64 = 64;
const SECOND_US: u64 = 1_000_000;

/// All batch logic of a node, without clock, disk, network or keys.
///
/// # Example
///
/// This driver takes submitted items as far as a broadcast batch. A node performs the slow effects
/// on other threads.
///
/// ```
/// use std::collections::{BTreeMap, VecDeque};
/// use std::sync::Arc;
///
/// use cybermesh_mempool::{BatchMachine, CheckError, CheckedItem, Checker, Effect, Input};
/// use cybermesh_proto::BatchId;
/// use cybermesh_proto::consensus::{BatchHeader, Signed};
///
/// fn submit(
///     machine: &mut BatchMachine,
///     items: Vec<CheckedItem>,
///     checker: Checker<'_>,
///     disk: &mut BTreeMap<BatchId, Vec<u8>>,
///     sign: impl Fn(BatchHeader) -> Option<Signed<BatchHeader>>,
///     broadcast: impl Fn(&[u8]),
/// ) -> Result<(), CheckError> {
///     let mut inputs = VecDeque::from([Input::Submit(items), Input::Poll]);
///     while let Some(input) = inputs.pop_front() {
///         for effect in machine.step(input) {
///             match effect {
///                 Effect::Sign(draft, number) => {
///                     let checked = checker.recheck(&draft, number)?;
///                     let batch = checked.unsigned.and_then(|batch| batch.sign(&sign)).map(Arc::new);
///                     // The answer to a query goes before all other inputs.
///                     inputs.push_front(Input::Signed { batch, refused: checked.refused });
///                 }
///                 Effect::Write(id, batch) => {
///                     disk.insert(id, batch.bytes().to_vec());
///                     inputs.push_back(Input::Written(id));
///                 }
///                 Effect::Broadcast(batch) => broadcast(batch.bytes()),
///                 _ => {} // A real driver performs every effect.
///             }
///         }
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct BatchMachine {
    /// The stage of every batch that is on its way to the disk.
    pending: BTreeMap<BatchId, Pending>,
    /// The live blocks whose votes wait only for disk space. Consensus bounds their number.
    withheld: BTreeMap<BlockId, Arc<Block>>,
    /// The validators whose pushes are worth a wait, and the peers that wait for this node.
    pushes: Pushes,
    /// The submitted items, and the checked batches.
    pool: Pool,
    /// The disk usage of other validators' unordered batches.
    unordered: UnorderedBatches,
    /// The disk usage of this node's unordered batches.
    own_unordered: UnorderedBatches,

    key: Fixed<32>,
    /// The index of this node in each recent epoch in which it was a validator.
    own_index: BTreeMap<Epoch, ValidatorIndex>,

    /// The highest number that this node has given to a batch.
    last_number: BatchSeq,
    /// The highest number of each author that was on disk at the start. The node may start before
    /// the epoch of a batch, and then learns only later whether it is the author.
    stored_numbers: BTreeMap<(Epoch, ValidatorIndex), BatchSeq>,
    /// The items of the draft that the driver is signing.
    signing: Vec<ItemId>,
    /// The validators against which the machine has seen evidence since the last tick.
    accused: BTreeSet<(ValidatorIndex, Epoch)>,
    /// The last value of [`Effect::PayloadAvailable`].
    payload_announced: bool,
    /// The last value of [`Effect::Urgent`].
    urgent_announced: bool,
    /// Whether a batch has entered the pool since the last poll. Consensus is then notified again.
    has_new_batch: bool,

    now: TimeUs,
    next_tick: TimeUs,
    /// After a draft has yielded no batch, the machine packs nothing before this time.
    paused_until: TimeUs,
    /// Whether own batches from before the start are still being reloaded. The machine packs
    /// nothing meanwhile, because it cannot tell yet which items are already in a batch.
    recovering: bool,
    effects: Vec<Effect>,
}

impl BatchMachine {
    /// Creates the machine from the stored state and returns it with its first effects.
    #[must_use]
    pub fn start(start: Start) -> (Self, Vec<Effect>) {
        let limits = start.settings.limits;
        let mut machine = Self {
            pending: BTreeMap::new(),
            withheld: BTreeMap::new(),
            pushes: Pushes::default(),
            pool: Pool::new(start.settings),
            unordered: UnorderedBatches::new(limits),
            own_unordered: UnorderedBatches::new(limits),
            key: start.key,
            own_index: BTreeMap::new(),
            last_number: BatchSeq::ZERO,
            stored_numbers: BTreeMap::new(),
            signing: Vec::new(),
            accused: BTreeSet::new(),
            payload_announced: false,
            urgent_announced: false,
            has_new_batch: false,
            now: start.now,
            next_tick: later(start.now, TICK_US),
            paused_until: start.now,
            recovering: true,
            effects: Vec::new(),
        };

        for committee in &start.committees {
            machine.on_epoch_started(committee);
        }

        // New batches must get higher numbers than all own batches on disk, ordered or not.
        let mut own_highest = BatchSeq::ZERO;
        for block in &start.applied {
            machine.on_applied(block, &[]);
            for batch in &block.batches {
                if machine.is_own(block.epoch, batch.author) {
                    own_highest = own_highest.max(batch.batch_seq);
                }
            }
        }

        machine.pool.certified(start.certified);
        machine.pool.add_final_items(&start.final_items);
        for header in &start.unordered {
            if machine.is_own(header.epoch, header.author) {
                own_highest = own_highest.max(header.batch_seq);
                machine.own_unordered.insert(header);
            } else {
                let highest = machine
                    .stored_numbers
                    .entry((header.epoch, header.author))
                    .or_default();
                *highest = header.batch_seq.max(*highest);
                machine.unordered.insert(header);
            }
            machine.reload(header.id());
        }

        machine.last_number = own_highest;
        let effects = std::mem::take(&mut machine.effects);
        (machine, effects)
    }

    /// Handles one input and returns the effects that the driver must perform.
    #[must_use]
    pub fn step(&mut self, input: Input) -> Vec<Effect> {
        match input {
            Input::Clock(now) => self.now = now,
            Input::Poll => self.poll(),
            Input::Disk(space) => self.on_disk(space),
            Input::Submit(items) => self.on_submit(items),
            // A full disk stores nothing. A needed batch is requested again when there is space.
            Input::Received { .. } if self.pool.disk == DiskSpace::Full => {}
            Input::Received { batch, stored } => self.on_received(batch, stored),
            Input::Requested(id, peer) => self.pushes.defer_request(self.now, id, peer),
            Input::Unlinked(validators) => self.on_unlinked(validators),
            Input::Pace(pace) => self.pool.pace_us = micros(pace),
            Input::Fetch(block, peer) => {
                self.pool.last_block = self.now;
                self.validate_block(block, peer);
            }
            Input::Forget(blocks) => self.forget(&blocks),
            Input::Build {
                epoch,
                view,
                height,
                anchor,
                exclude,
            } => {
                let batches = self.pool.choose(
                    &BlockParams {
                        epoch,
                        height,
                        anchor,
                    },
                    &exclude,
                );
                self.effects.push(Effect::Built(epoch, view, batches));
            }
            Input::Decided(block) => {
                self.pool
                    .decided
                    .extend(block.batches.iter().map(|batch| batch.id));
                self.on_decided(&block);
            }
            Input::Void(blocks) => self.on_void(&blocks),
            Input::Certified(height) => self.pool.certified(height),
            Input::EpochStarted(committee) => self.on_epoch_started(&committee),
            Input::Evidence(evidence) => self.on_evidence(*evidence),
            Input::ExecutorNeeds(batches) => {
                for batch in batches {
                    self.need(batch, None).by_executor = true;
                }
            }
            Input::Applied(block, outcomes) => self.on_applied(&block, &outcomes),
            Input::LookedUp { id, stored } => self.on_looked_up(id, stored),
            Input::Signed { batch, refused } => self.on_signed(batch, refused),
            // No submitter waits for an answer, and the pool counts its refusals.
            Input::EvidenceChecked(item) => drop(self.pool.admit(self.now, item)),
            Input::CheckPassed(batch) => self.on_check_passed(batch),
            Input::CheckDeferred(batch) => self.on_check_deferred(batch),
            Input::CheckFailed(id) => self.discard(id),
            Input::Written(id) => self.on_written(id),
        }
        std::mem::take(&mut self.effects)
    }

    /// Prepares items for [`Input::Submit`], as [`Pool::limit`] describes. No block may be applied
    /// in between.
    pub fn limit(
        &mut self,
        view: &dyn View,
        now_ms: u64,
        items: &mut [CheckedItem],
    ) -> Result<(), ViewError> {
        self.pool.limit(view, now_ms, items)
    }

    /// Returns the height of the last [`Input::Applied`].
    #[must_use]
    pub const fn applied_height(&self) -> Height {
        self.pool.applied_height()
    }

    /// Returns the time at which the driver must send [`Input::Poll`] if no other input arrives.
    #[must_use]
    pub fn next_poll(&self) -> TimeUs {
        match self.pool.pack_at() {
            Some(due) if !self.recovering => due.max(self.paused_until).min(self.next_tick),
            _ => self.next_tick,
        }
    }

    /// Returns the contents of the pool, for metrics.
    #[must_use]
    pub fn load(&self) -> PoolLoad {
        self.pool.load()
    }

    /// Returns the time at which this node admitted an item that is still in the pool.
    #[must_use]
    pub fn admitted_at(&self, id: ItemId) -> Option<TimeUs> {
        self.pool.own.accepted_at(id)
    }

    /// Returns the admission time of the oldest item in the pool. The call visits every item.
    #[must_use]
    pub fn oldest_admission(&self) -> Option<TimeUs> {
        self.pool.own.oldest_accepted_at()
    }

    fn on_disk(&mut self, space: DiskSpace) {
        self.pool.set_disk(space);
        // The withheld votes may be possible now. If not, the validation withholds them again.
        for block in std::mem::take(&mut self.withheld).into_values() {
            self.validate_block(block, None);
        }
    }

    fn on_submit(&mut self, items: Vec<CheckedItem>) {
        let has_critical = items.iter().any(|item| item.lane() == Lane::Critical);
        let mut answers = Vec::with_capacity(items.len());
        for item in items {
            let id = item.id();
            answers.push((id, self.pool.admit(self.now, item)));
        }

        // A critical event is packed at once, because the next poll comes only after all waiting
        // inputs. The answers follow, because they wake threads that may take the processor.
        if has_critical {
            self.pack();
        }
        self.effects.push(Effect::Admitted(answers));
    }

    /// Asks for the signature of the next batch if one is due, and returns whether it has asked.
    fn pack(&mut self) -> bool {
        if self.recovering && !self.is_reloading_own_batch() {
            self.recovering = false;
        }
        if self.recovering || self.now < self.paused_until {
            return false;
        }

        let Some(draft) = self.pool.pack(self.now) else {
            return false;
        };
        self.last_number = self.next_number();
        self.signing = draft.items.iter().map(CheckedItem::id).collect();
        self.effects.push(Effect::Sign(draft, self.last_number));
        true
    }

    /// Packs the next batch if one is due, and otherwise does the periodic work.
    fn poll(&mut self) {
        if self.pack() {
            // `on_signed` continues the poll.
            return;
        }

        if self.now >= self.next_tick {
            self.tick();
        }
        self.effects
            .extend(self.pool.take_dropped().into_iter().map(Effect::Dropped));
        self.announce_payload();
    }

    /// Does the work that is due every [`TICK_US`].
    fn tick(&mut self) {
        self.next_tick = later(self.now, TICK_US);
        self.accused.clear();
        self.pushes.expire_requests(self.now);

        // On a full disk, the machine would drop the answers.
        if self.pool.disk != DiskSpace::Full {
            self.retry_requests();
        }
        self.effects.extend(
            self.pool
                .due_resends(self.now)
                .into_iter()
                .map(Effect::Resend),
        );
    }

    /// Tells consensus about changes in what a block could order.
    fn announce_payload(&mut self) {
        let is_urgent = self.pool.is_urgent();
        if is_urgent != self.urgent_announced {
            self.urgent_announced = is_urgent;
            self.effects.push(Effect::Urgent(is_urgent));
        }

        // Items count as payload before they are in a batch, when a leader cannot propose them yet.
        // A new batch is therefore announced even if the value has not changed.
        let has_payload = self.pool.has_payload(&self.pool.next_block());
        if has_payload != self.payload_announced || (has_payload && self.has_new_batch) {
            self.payload_announced = has_payload;
            self.effects.push(Effect::PayloadAvailable(has_payload));
        }
        self.has_new_batch = false;
    }

    /// Returns the number of the next own batch, which normally is the reading of the clock.
    fn next_number(&self) -> BatchSeq {
        let lowest_unused = self.last_number.get().saturating_add(1);

        // If the clock was set back, the reading is raised by whole seconds. Counting on from the
        // last number instead would repeat the numbers that a crash has erased.
        let clock_lag_us = lowest_unused.saturating_sub(later(self.now, SAME_POLL_US).get());
        let correction_us = clock_lag_us.div_ceil(SECOND_US).saturating_mul(SECOND_US);
        let corrected_clock = later(self.now, correction_us);

        BatchSeq::new(corrected_clock.get().max(lowest_unused))
    }

    fn on_signed(&mut self, batch: Option<Arc<CheckedBatch>>, refused: Vec<(ItemId, Refusal)>) {
        let items = std::mem::take(&mut self.signing);
        self.pool.refused(refused);

        if let Some(batch) = batch {
            // Expired own batches stay on disk until a newer one is written, so that a restart
            // finds the highest number.
            let mut expired = self.own_unordered.take_expired(self.pool.applied_height());
            // A batch that is still being reloaded stays until pruning.
            expired.retain(|id| !self.is_in_progress(id));

            self.own_unordered.insert(&batch.batch().header);
            self.write(batch.id(), BatchData::Checked(batch));
            self.delete(expired);
        } else {
            // Without a pause, the poll below would pack the same items again at once.
            self.paused_until = later(self.now, TICK_US);
            self.pool.requeue(&items);
        }
        self.poll();
    }

    /// Accepts one piece of evidence per offender and tick. An offender can equivocate without
    /// limit, and each piece costs two signature checks.
    fn on_evidence(&mut self, evidence: Evidence) {
        let is_first = self.accused.insert(evidence.offender());
        if is_first {
            self.effects.push(Effect::CheckEvidence(Box::new(evidence)));
        }
    }

    fn on_epoch_started(&mut self, committee: &Committee) {
        let position = committee
            .set
            .iter()
            .position(|member| member.ed25519 == self.key);
        let index = position.and_then(ValidatorIndex::new);
        if let Some(index) = index {
            self.own_index.insert(committee.epoch, index);
            // Stored batches of this epoch may only now turn out to be this node's own.
            if let Some(stored) = self.stored_numbers.remove(&(committee.epoch, index)) {
                self.last_number = self.last_number.max(stored);
            }
        }
        if self.own_index.len() > EPOCHS_KEPT {
            self.own_index.pop_first();
        }

        self.pool
            .enter_epoch(committee.epoch, index, committee.set.n());
    }

    fn on_applied(&mut self, block: &BlockSummary, outcomes: &[ItemOutcome]) {
        self.pool
            .applied(self.now, block.height, &block.batches, outcomes);

        // An ordered batch must stay on disk, so it leaves the batches that can expire.
        for batch in &block.batches {
            self.unordered.remove(&batch.id);
            self.own_unordered.remove(&batch.id);
        }
        let expired = self.unordered.take_expired(block.height);
        self.delete(expired);

        self.forget_applied(block);
        self.resume_deferred(block.height);
    }

    fn is_own(&self, epoch: Epoch, author: ValidatorIndex) -> bool {
        self.own_index.get(&epoch) == Some(&author)
    }
}
