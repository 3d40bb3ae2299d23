//! The `mempool` thread, which drives the [`BatchMachine`].
//!
//! The machine makes every decision about batches. This thread reads the clock and the stores for
//! it, signs its batches, and passes its other effects to the threads that perform them. The thread
//! never writes to disk itself.

mod recovery;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_consensus::Input as ConsensusInput;
use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_keys::sign_statement;
use cybermesh_mempool::{
    Admission, BatchDraft, BatchMachine, BlockSummary, CheckedItem, DroppedItem, Effect, Input,
    ItemOutcome, Provider, Rechecked,
};
use cybermesh_metrics::clamped;
use cybermesh_model::rows::keys;
use cybermesh_model::view::View as _;
use cybermesh_proto::consensus::{BatchHeader, Block, Evidence, ItemKind, Signed, SyncRequest};
use cybermesh_proto::network::Destination;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BatchId, BatchSeq, ItemId, TimeUs};
use cybermesh_state::{StateError, is_final};

use self::recovery::recover;
use crate::admission::refuse;
use crate::clock;
use crate::finality::{Finality, seconds_between};
use crate::handle::{AdmissionReply, Admitted, BlockOutcomes, Dropped};
use crate::locks::lock;
use crate::mailbox::Taken;
use crate::messages::{ApplyMsg, MempoolMsg, PayloadWrite, WorkerTask};
use crate::registry::StateRegistry;
use crate::shared::Shared;
use crate::timed::TimedBlock;

/// The thread handles waiting messages for at most 10 ms before it packs batches again.
const BURST: Duration = Duration::from_millis(10);
/// The thread updates the metrics of the pool and the queues about every 100 ms.
const METRICS_INTERVAL: Duration = Duration::from_millis(100);
/// The search for the oldest item visits every item, so the thread repeats it only once a second.
const OLDEST_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the `mempool` thread.
pub(crate) struct MempoolTask {
    shared: Arc<Shared>,
    machine: BatchMachine,
    /// The submitters of the items that the machine is admitting, in the order of the items.
    submitters: Vec<WaitingSubmitter>,
    /// The last value of `Input::Unsettled` that consensus received.
    unsettled: bool,
    finality: Finality,
    /// The time of the last applied block.
    block_time: TimeUs,
}

/// A submitter that waits for the machine's answer to its item.
struct WaitingSubmitter {
    /// The ids of the item's transactions.
    ids: Vec<ItemId>,
    reply: AdmissionReply,
}

impl MempoolTask {
    /// Starts the machine from the stores.
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let (machine, effects) = BatchMachine::start(recover(&shared));
        let finality = Finality::default();
        let block_time = shared.state.time_of(machine.applied_height());
        let mut task = Self {
            block_time: block_time.unwrap_or(TimeUs::ZERO),
            shared,
            machine,
            submitters: Vec::new(),
            unsettled: false,
            finality,
        };
        task.perform_all(effects);
        task
    }

    /// Runs until the mailbox is closed.
    pub(crate) fn run(mut self) {
        let mut next_metrics = Instant::now();
        let mut next_oldest = Instant::now();
        loop {
            let wait_us = self
                .machine
                .next_poll()
                .get()
                .saturating_sub(clock::monotonic().get());
            let deadline = next_metrics.min(Instant::now() + Duration::from_micros(wait_us));
            match self.shared.mempool.take(Some(deadline)) {
                Taken::Item(message) => self.handle(message),
                Taken::TimedOut => {}
                Taken::Closed => return,
            }

            // The poll follows the waiting messages, so items that arrive together share a batch.
            let shared = Arc::clone(&self.shared);
            for message in shared.mempool.burst(BURST) {
                self.handle(message);
            }
            self.step(Input::Poll);

            let now = clock::monotonic();
            self.finality
                .on_certified(shared.certified_height(), now, &shared.metrics.finality);

            if Instant::now() >= next_oldest {
                next_oldest = Instant::now() + OLDEST_INTERVAL;
                let oldest = self.machine.oldest_admission().unwrap_or(now);
                shared
                    .metrics
                    .oldest_waiting
                    .set(seconds_between(oldest, now));
            }
            if Instant::now() >= next_metrics {
                next_metrics = Instant::now() + METRICS_INTERVAL;
                self.update_metrics();
            }
        }
    }

    fn handle(&mut self, message: MempoolMsg) {
        match message {
            MempoolMsg::Input(input) => self.step(input),
            // `_done` is dropped after the call, which lets admission send the next group.
            MempoolMsg::Admit(submissions, _done) => self.admit(submissions),
            MempoolMsg::Received(batch) => {
                if let Some(stored) = self.is_stored(&batch.get().header.id()) {
                    self.step(Input::Received { batch, stored });
                }
            }
            MempoolMsg::Requested(id, peer) => {
                // The batch may have arrived since the worker looked for it.
                let is_unwritten = lock(&self.shared.unwritten).contains_key(&id);
                if is_unwritten || self.is_stored(&id) == Some(true) {
                    self.shared
                        .offer_task(peer, WorkerTask::SendBatch(peer, id));
                } else {
                    self.step(Input::Requested(id, peer));
                }
            }
            MempoolMsg::Applied(block, timed) => self.on_applied(&block, *timed),
        }
    }

    /// Applies the quotas of policies to a group of submissions, and gives them to the machine.
    fn admit(&mut self, submissions: Vec<(CheckedItem, AdmissionReply)>) {
        let mut submitters = Vec::with_capacity(submissions.len());
        let mut items = Vec::with_capacity(submissions.len());
        for (item, reply) in submissions {
            submitters.push(WaitingSubmitter {
                ids: item.ids(),
                reply,
            });
            items.push(item);
        }

        // The quotas are read at the pool's height, if the store still has that version. The store
        // may be ahead of the pool, whose undecided events would then count twice.
        let state = &self.shared.state;
        let rows = state
            .at(self.machine.applied_height())
            .unwrap_or_else(|_| state.current());
        // The chain charges at block time, which may be ahead of this node's clock.
        let now = clock::now().max(self.block_time);
        let limited = self.machine.limit(&rows, now.ms(), &mut items);
        if self
            .shared
            .or_halt(limited.map_err(StateError::from))
            .is_none()
        {
            return;
        }

        self.submitters = submitters;
        self.step(Input::Submit(items));
    }

    fn on_applied(&mut self, block: &Block, mut timed: TimedBlock) {
        self.block_time = timed.proposed;

        // The executor takes its batches out of the cache, unless it read a batch from disk just
        // before that batch entered the cache.
        for batch in block.batches.iter() {
            self.shared.batch_cache.take(&batch.id);
        }

        // The admission times are read first, because the step removes the items from the pool.
        let outcomes = ItemOutcome::of_block(&timed.batches, &timed.items);
        timed.admitted = self.admission_times(&outcomes, &timed.items);
        self.finality.on_applied(
            block.header.height,
            timed.admitted.iter().flatten().copied(),
        );
        self.step(Input::Applied(BlockSummary::new(block), outcomes));

        // This thread also answers the submitters, so no outcome overtakes the admission of its
        // item.
        if self.shared.handle.outcomes.receiver_count() > 0 {
            let outcomes = first_final_outcomes(&timed.items);
            let outcomes = BlockOutcomes {
                height: block.header.height,
                outcomes,
            };
            // The last subscriber may have left meanwhile.
            drop(self.shared.handle.outcomes.send(Arc::new(outcomes)));
        }

        clock::to_wall(timed.admitted.iter_mut().flatten());
        self.shared.timed.offer(timed);
    }

    /// Returns one entry for each transaction of a block: the time at which this node admitted it,
    /// if it is an event that has got its first final outcome.
    fn admission_times(
        &self,
        items: &[ItemOutcome],
        transactions: &[DecidedItem],
    ) -> Vec<Option<TimeUs>> {
        let mut times = Vec::with_capacity(transactions.len());
        let mut transactions = transactions.iter();
        for item in items {
            let admitted_at = self.machine.admitted_at(item.id);
            for transaction in transactions.by_ref().take(item.codes.len()) {
                // Only such events have search keys.
                times.push(if transaction.search_keys.is_some() {
                    admitted_at
                } else {
                    None
                });
            }
        }
        times
    }

    /// Gives the machine the time and an input, and performs the effects.
    fn step(&mut self, input: Input) {
        let mut effects = self.machine.step(Input::Clock(clock::monotonic()));
        effects.extend(self.machine.step(input));
        self.perform_all(effects);
    }

    fn perform_all(&mut self, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            // The machine must get the answer to a query before any other input.
            if let Some(answer) = self.perform(effect) {
                effects.extend(self.machine.step(answer));
            }
        }
    }

    /// Performs an effect, and returns the answer if the effect is a query.
    fn perform(&mut self, effect: Effect) -> Option<Input> {
        let shared = &self.shared;
        match effect {
            Effect::Lookup(id) => {
                return Some(Input::LookedUp {
                    id,
                    stored: self.is_stored(&id)?,
                });
            }
            Effect::Sign(draft, number) => return Some(self.sign(&draft, number)),
            Effect::CheckEvidence(evidence) => return self.check_evidence(&evidence),
            Effect::Admitted(admissions) => self.answer_submitters(admissions),
            Effect::Dropped(DroppedItem { id, ids, reason }) => {
                tracing::debug!(event = "item_dropped", id = %id, refusal = %reason);
                // The channel may have no subscriber.
                drop(self.shared.handle.dropped.send(Dropped { id, ids, reason }));
            }
            Effect::Check(batch) => shared.workers.send(WorkerTask::CheckBatch(batch)),
            Effect::Reload(id) => shared.workers.send(WorkerTask::Reload(id)),
            Effect::Write(id, batch) => {
                // The write may wait for the next block, so peers are served from memory meanwhile.
                lock(&shared.unwritten).insert(id, batch.clone());
                shared
                    .payload_writer
                    .send_quietly(PayloadWrite::Batch(id, batch));
            }
            Effect::Flush(id) => shared.payload_writer.send(PayloadWrite::Flush(id)),
            Effect::Delete(batches) => shared
                .payload_writer
                .send(PayloadWrite::DeleteBatches(batches)),
            Effect::Cache(id, batch) => shared.batch_cache.put(id, batch),
            Effect::Broadcast(batch) => {
                shared
                    .network
                    .send(Destination::All, Kind::Batch, batch.bytes().into());
            }
            Effect::Resend(id) => {
                if let Some(bytes) = shared.or_halt(shared.payload.signed_batch(&id)).flatten() {
                    shared
                        .network
                        .send(Destination::All, Kind::Batch, bytes.into());
                }
            }
            Effect::Request(id, provider) => {
                let request = encode_canonical(&SyncRequest::Batch(id));
                if let Some(destination) = self.destination(provider) {
                    shared
                        .network
                        .send(destination, Kind::SyncRequest, request.into());
                }
            }
            Effect::Serve(id, peer) => shared.offer_task(peer, WorkerTask::SendBatch(peer, id)),
            Effect::BatchesAvailable(block) => shared
                .consensus
                .send(ConsensusInput::BatchesAvailable(block)),
            Effect::BlockRefused(block, refusal) => {
                shared
                    .metrics
                    .refused
                    .with_label_values(&["block", refusal.code.name()])
                    .inc();
                tracing::warn!(event = "block_refused", height = %block.header.height, refusal = %refusal);
            }
            Effect::Built(epoch, view, batches) => {
                shared
                    .consensus
                    .send(ConsensusInput::Built(epoch, view, batches));
            }
            Effect::PayloadAvailable(any) => {
                shared.consensus.send(ConsensusInput::PayloadAvailable(any))
            }
            Effect::Urgent(is_urgent) => shared.consensus.send(ConsensusInput::Urgent(is_urgent)),
            Effect::WakeExecutor => shared.apply.send(ApplyMsg::PayloadStored),
        }
        None
    }

    /// Returns whether a batch is on disk, or `None` if the read has halted the engine.
    fn is_stored(&self, id: &BatchId) -> Option<bool> {
        self.shared.or_halt(self.shared.payload.contains_batch(id))
    }

    fn destination(&self, provider: Provider) -> Option<Destination> {
        let committees = &self.shared.committees;
        match provider {
            Provider::Peer(peer) => Some(Destination::Peer(peer)),
            Provider::Validator { index, rotation } => {
                let key = committees.current()?.set.get(index).ok()?.libp2p;
                Some(committees.destination_for(key, rotation))
            }
        }
    }

    fn answer_submitters(&mut self, admissions: Vec<(ItemId, Admission)>) {
        for ((id, admission), WaitingSubmitter { ids, reply }) in
            admissions.into_iter().zip(self.submitters.drain(..))
        {
            if let Admission::Refused(refusal) = admission {
                refuse(&self.shared, reply, refusal);
            } else {
                // The item stays admitted even if its submitter has disconnected.
                drop(reply.send(Ok(Admitted {
                    id,
                    ids,
                    known: admission == Admission::Known,
                })));
            }
        }
    }

    /// Checks the items of a draft again, and signs a batch of those that pass.
    fn sign(&self, draft: &BatchDraft, number: BatchSeq) -> Input {
        // A binary that is too old for the chain signs nothing.
        if self.shared.needed_protocol.get().is_some() {
            return Input::Signed {
                batch: None,
                refused: Vec::new(),
            };
        }

        let now = clock::monotonic();
        for item in &draft.items {
            let waited = seconds_between(self.machine.admitted_at(item.id()).unwrap_or(now), now);
            self.shared
                .metrics
                .lane_wait
                .with_label_values(&[item.lane().name()])
                .observe(waited);
        }

        let registry = StateRegistry::new(&self.shared);
        match registry.checker().recheck(draft, number) {
            Ok(Rechecked { unsigned, refused }) => {
                let batch =
                    unsigned.and_then(|batch| batch.sign(|header| self.sign_header(header)));
                Input::Signed {
                    batch: batch.map(Arc::new),
                    refused,
                }
            }
            Err(error) => {
                tracing::warn!(event = "draft_check_failed", error = ?error);
                Input::Signed {
                    batch: None,
                    refused: Vec::new(),
                }
            }
        }
    }

    fn sign_header(&self, header: BatchHeader) -> Option<Signed<BatchHeader>> {
        let scheme = self.shared.committees.of(header.epoch)?.scheme;
        let author = header.author;
        match sign_statement(header, author, scheme, &*self.shared.signer) {
            Ok(signed) => Some(signed),
            // A token may be away for a while. The machine packs the items again after a pause,
            // under a new number.
            Err(_) if self.shared.signer.token_uri().is_some() => None,
            Err(error) => {
                self.shared.halt(error);
                None
            }
        }
    }

    fn check_evidence(&self, evidence: &Evidence) -> Option<Input> {
        // Further evidence against a quarantined validator would only fill blocks.
        if self.is_offender_quarantined(evidence) {
            return None;
        }

        let item = ItemKind::Evidence.item(encode_canonical(evidence))?;
        let registry = StateRegistry::new(&self.shared);
        match registry
            .checker()
            .check_items(vec![item], self.shared.certified_height())
            .pop()?
        {
            Ok(item) => Some(Input::EvidenceChecked(item)),
            Err(error) => {
                tracing::warn!(event = "evidence_check_failed", error = ?error);
                None
            }
        }
    }

    fn is_offender_quarantined(&self, evidence: &Evidence) -> bool {
        let (index, epoch) = evidence.offender();
        let Some(committee) = self.shared.committees.of(epoch) else {
            return false;
        };
        let Ok(offender) = committee.set.get(index) else {
            return false;
        };

        let state = &self.shared.state;
        let (from, below) =
            keys::quarantines_after(&offender.ed25519.0, state.newest().height.next());
        // If the state is unreadable, the apply thread halts the engine.
        state.first(&from, &below).is_ok_and(|row| row.is_some())
    }

    /// Reports the load of the queues and the pool to the metrics, to consensus and in the status.
    fn update_metrics(&mut self) {
        let shared = &self.shared;
        let depths = [
            ("admission", shared.submissions.depth()),
            ("consensus", shared.consensus.depth()),
            ("workers", shared.workers.depth()),
            ("mempool", shared.mempool.depth()),
            ("payload_writer", shared.payload_writer.depth()),
            ("apply", shared.apply.depth()),
        ];
        for (queue, depth) in depths {
            shared
                .metrics
                .depth
                .with_label_values(&[queue])
                .set(clamped(depth));
        }

        let load = self.machine.load();
        for (lane, lane_load) in &load.lanes {
            let depth = shared.metrics.lane_depth.with_label_values(&[lane.name()]);
            depth.set(clamped(lane_load.transactions));
        }

        let items = load.lanes.values().map(|lane| lane.transactions).sum();
        let contents = [
            ("items", items),
            ("bytes", load.lanes.values().map(|lane| lane.bytes).sum()),
            ("own_batches", load.own_batches as u64),
            ("open_batches", load.open_batches as u64),
        ];
        for (label, value) in contents {
            shared
                .metrics
                .pool
                .with_label_values(&[label])
                .set(clamped(value));
        }

        // Consensus keeps up the fast pace of blocks while items are in flight.
        if self.unsettled != (items > 0) {
            self.unsettled = items > 0;
            shared
                .consensus
                .send(ConsensusInput::Unsettled(self.unsettled));
        }

        // Returning `false` stores the number without waking the subscribers.
        shared.status.send_if_modified(|status| {
            status.waiting = items;
            false
        });
    }
}

/// Returns the first final outcome of each transaction of a block.
fn first_final_outcomes(transactions: &[DecidedItem]) -> BTreeMap<ItemId, u16> {
    let finals = transactions
        .iter()
        .filter(|transaction| is_final(transaction.outcome));
    let mut outcomes: Vec<_> = finals
        .map(|transaction| (transaction.id, transaction.outcome))
        .collect();
    // The sort is stable, so the first outcome of a duplicate is the one that stays.
    outcomes.sort_by_key(|(id, _)| *id);
    outcomes.dedup_by_key(|(id, _)| *id);
    outcomes.into_iter().collect()
}

#[cfg(test)]
mod tests;
