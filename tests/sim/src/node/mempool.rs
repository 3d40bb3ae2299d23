//! The simulator's driver of the production [`BatchMachine`].
//!
//! The driver performs the machine's effects on the simulated disk and network, and reports them to
//! the property checker. Messages to consensus and to the executor pass through the event queue,
//! like messages between threads.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_consensus::Input as ConsensusInput;
use cybermesh_consensus::codec::Inbound;
use cybermesh_mempool::{
    Admission, BatchData, BatchDraft, BatchMachine, BlockSummary, CheckError, CheckedItem, Checker,
    DiskSpace, Effect, Input, PoolSettings, Provider, Rechecked, Start,
};
use cybermesh_proto::consensus::{Batch, BatchHeader, Evidence, Item, ItemKind, SyncRequest};
use cybermesh_proto::snapshot::PastBlock;
use cybermesh_proto::wire::{Fixed, Verified, encode_canonical};
use cybermesh_proto::{BatchId, BatchSeq, Code, Epoch, Height, ItemId, TimeUs, ValidatorIndex};

use super::{Node, describe};
use crate::disk::{Applied, PayloadWrite};
use crate::env::{Env, Work};
use crate::ledger::{CheckContext, State, StateRegistry};
use crate::net::{Kind, Packet, VerifyContext};

/// The mempool of a running process.
pub(crate) struct Mempool {
    machine: BatchMachine,
    /// The machine's clock minus the virtual time. As in a real node, the offset is fixed when the
    /// process starts.
    clock_offset: u64,
    /// The virtual times of the polls that are in the event queue.
    polls: BTreeSet<u64>,
    /// The pace that the machine knows.
    pace: Duration,
    /// The items that this process has accepted and not dropped.
    pub(crate) accepted: BTreeSet<ItemId>,
}

impl Node {
    fn mempool(&mut self) -> &mut Mempool {
        self.process
            .mempool
            .as_mut()
            .expect("a running process has a mempool")
    }

    /// Starts the machine from the disks.
    pub(super) fn start_mempool(&mut self, env: &mut Env) {
        let mut settings = PoolSettings::new(env.setup.rules.limits);
        if env.plan.load.pool_bytes > 0 {
            settings.bytes_max = env.plan.load.pool_bytes;
        }
        let applied: Vec<_> = self.disks.state.past().values().map(summary).collect();
        // The node cannot tell whether a pruned block has ordered an older batch.
        let pruned = applied.first().map_or(0, |oldest| oldest.height.get() - 1);
        let outdated = self.disks.payload.batches_below(Height::new(pruned));
        for id in &outdated {
            self.end_promises(id);
        }
        let ordered: BTreeSet<_> = applied
            .iter()
            .flat_map(|block| &block.batches)
            .map(|batch| batch.id)
            .collect();
        let unordered = self
            .disks
            .payload
            .batches()
            .filter(|(id, _)| !ordered.contains(id) && !outdated.contains(id));
        let unordered: Vec<_> = unordered.filter_map(|(_, packet)| packet.batch()).collect();
        let mut final_items = Vec::new();
        for batch in unordered
            .iter()
            .filter(|batch| self.is_author(&batch.header))
        {
            let items = batch
                .items
                .iter()
                .filter(|item| self.has_final_outcome(env, item));
            final_items.extend(items.filter_map(|item| item.identity().ok()));
            if batch.header.reg <= self.process.applied {
                env.checker.owns_batch(self.number, self.incarnation, batch);
            }
        }
        let committees = (0..).map_while(|epoch| self.process.committees.get(Epoch::new(epoch)));
        let now = self.clock(env.now);
        let (machine, effects) = BatchMachine::start(Start {
            settings,
            key: Fixed(self.key),
            now,
            committees: committees
                .map(|known| Arc::clone(&known.committee))
                .collect(),
            certified: self.process.certified,
            applied,
            unordered: unordered.into_iter().map(|batch| batch.header).collect(),
            final_items,
        });
        let clock_offset = now.get() - env.now;
        self.process.mempool = Some(Mempool {
            machine,
            clock_offset,
            polls: BTreeSet::new(),
            pace: env.config.pace_min,
            accepted: BTreeSet::new(),
        });
        self.perform_batch_effects(env, effects);
        self.feed_mempool(env, Input::Disk(self.disk_space));
    }

    /// Changes the free space of the disks.
    pub(crate) fn set_disk_space(&mut self, env: &mut Env, space: DiskSpace) {
        if [self.disk_space, space].contains(&DiskSpace::Full) {
            env.checker.disk_filled(self.number);
        }
        self.disk_space = space;
        if self.process.mempool.is_some() {
            self.feed_mempool(env, Input::Disk(space));
        }
    }

    /// Tells the machine the core's pace if that pace has changed.
    pub(super) fn tell_pace(&mut self, env: &mut Env, pace: Duration) {
        if let Some(mempool) = &mut self.process.mempool
            && std::mem::replace(&mut mempool.pace, pace) != pace
        {
            if pace > Duration::from_millis(60) {
                env.inject("pace above 60 ms");
            }
            self.feed_mempool(env, Input::Pace(pace));
        }
    }

    /// Gives the machine an input, and polls it after all other inputs of this instant.
    pub(super) fn feed_mempool(&mut self, env: &mut Env, input: Input) {
        if self.process.needs_upgrade {
            return;
        }
        self.step_mempool(env, input);
        self.schedule_poll(env, env.now);
    }

    pub(super) fn poll_mempool(&mut self, env: &mut Env) {
        if self.process.needs_upgrade {
            return;
        }
        self.step_mempool(env, Input::Poll);
        let mempool = self.mempool();
        mempool.polls.remove(&env.now);
        let next = mempool.machine.next_poll().get() - mempool.clock_offset;
        self.schedule_poll(env, next);
    }

    fn schedule_poll(&mut self, env: &mut Env, at: u64) {
        let at = at.max(env.now + 1);
        let polls = &mut self.mempool().polls;
        if polls.first().is_none_or(|next| *next > at) {
            polls.insert(at);
            self.later(env, at - env.now, Work::Poll);
        }
    }

    fn step_mempool(&mut self, env: &mut Env, input: Input) {
        let Mempool {
            machine,
            clock_offset,
            ..
        } = self.mempool();
        let mut effects = machine.step(Input::Clock(TimeUs::new(env.now + *clock_offset)));
        effects.extend(machine.step(input));
        self.perform_batch_effects(env, effects);
    }

    fn perform_batch_effects(&mut self, env: &mut Env, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            env.trace.line(env.now, Some(self.number), || {
                describe::batch_effect(&effect)
            });
            self.observe(env, &effect);
            if let Some(answer) = self.perform_batch_effect(env, effect) {
                effects.extend(self.mempool().machine.step(answer));
            }
        }
    }

    /// Performs an effect, and returns the answer if the effect is a query.
    fn perform_batch_effect(&mut self, env: &mut Env, effect: Effect) -> Option<Input> {
        match effect {
            Effect::Lookup(id) => {
                return Some(Input::LookedUp { id, stored: self.disks.payload.batch(&id).is_some() });
            }
            Effect::Sign(draft, number) => return Some(self.sign_batch(env, &draft, number)),
            Effect::CheckEvidence(evidence) => return self.check_evidence(env, &evidence),
            Effect::Check(batch) => self.after_check_delay(env, Work::Check(batch)),
            Effect::Reload(id) => self.after_check_delay(env, Work::Reload(id)),
            Effect::Write(id, batch) => {
                let packet = env.packets.get(id.0, Kind::Batch, batch.bytes());
                self.process.unwritten.insert(id, Rc::clone(&packet));
                self.write_payload(env, PayloadWrite::Batch(id, packet));
            }
            Effect::Flush(id) => {
                if self.process.deferred.iter().any(
                    |deferred| matches!(deferred, PayloadWrite::Batch(deferred_id, _) if *deferred_id == id),
                ) {
                    self.flush_payload(env);
                }
            }
            Effect::Delete(batches) => self.write_payload(env, PayloadWrite::DeleteBatches(batches)),
            Effect::Broadcast(batch) => {
                let packet = env.packets.get(batch.id().0, Kind::Batch, batch.bytes());
                self.broadcast(env, &packet);
            }
            Effect::Resend(id) => {
                let packet = Rc::clone(self.disks.payload.batch(&id)?);
                self.broadcast(env, &packet);
            }
            Effect::Request(id, provider) => {
                let packet = Packet::new(Kind::SyncRequest, encode_canonical(&SyncRequest::Batch(id)), None);
                match provider {
                    Provider::Peer(peer) => self.transmit(env, peer.0, &packet),
                    Provider::Validator { index, .. } => self.send_to_validator(env, index, &packet),
                }
            }
            Effect::Serve(id, peer) => self.serve_batch(env, peer.0, id),
            Effect::BatchesAvailable(block) => self.notify_core(env, ConsensusInput::BatchesAvailable(block)),
            Effect::Built(epoch, view, batches) => {
                self.notify_core(env, ConsensusInput::Built(epoch, view, batches));
            }
            Effect::PayloadAvailable(any) => {
                self.notify_core(env, ConsensusInput::PayloadAvailable(any));
                if let Some(percent) = env.plan.core.unsettled_percent {
                    let unsettled = env.rng.between(1, 100) <= percent;
                    self.notify_core(env, ConsensusInput::Unsettled(unsettled));
                }
            }
            Effect::Urgent(is_urgent) => self.notify_core(env, ConsensusInput::Urgent(is_urgent)),
            Effect::WakeExecutor => self.later(env, 1, Work::WakeExecutor),
            Effect::Admitted(_) | Effect::Dropped(_) | Effect::Cache(..) | Effect::BlockRefused(..) => {}
        }
        None
    }

    /// Shows an effect to the property checker and to the simulated clients.
    fn observe(&mut self, env: &mut Env, effect: &Effect) {
        let node = self.number;
        match effect {
            Effect::Admitted(admissions) => {
                for (id, admission) in admissions {
                    if let Admission::Refused(refusal) = admission {
                        env.checker.item_refused(node, refusal);
                    } else {
                        self.mempool().accepted.insert(*id);
                    }
                }
            }
            Effect::Dropped(item) => {
                self.mempool().accepted.remove(&item.id);
                self.promised.remove(&item.id);
                env.checker.item_dropped(node, self.incarnation, item);
            }
            Effect::Cache(_, BatchData::Checked(batch))
                if self.is_author(&batch.batch().header) =>
            {
                // A removed validator may have dropped the items before the write has ended.
                let mut items: Vec<_> = batch.items().iter().map(CheckedItem::id).collect();
                items.retain(|id| self.mempool().accepted.contains(id));
                self.promised.extend(items);
                env.checker.own_batch_stored(node, &batch.batch().header);
            }
            Effect::Cache(id, batch) if !self.is_author(&batch.batch().header) => {
                env.checker
                    .batch_stored(node, *id, &batch.batch().header, &self.disks.payload);
            }
            Effect::Check(batch) => {
                env.checker
                    .batch_check_started(node, &batch.get().header, &self.process.awaited);
            }
            Effect::Delete(batches) => {
                for id in batches {
                    self.end_promises(id);
                }
                env.checker.batches_deleted(node, batches);
            }
            Effect::Request(id, _) => env.checker.batch_requested(node, id, self.process.applied),
            Effect::CheckEvidence(evidence) if matches!(**evidence, Evidence::Batches(_)) => {
                self.observe_evidence(env, evidence);
            }
            Effect::BlockRefused(block, refusal) => {
                let proposer = self.validator_key(block.header.epoch, block.header.proposer);
                env.checker
                    .block_refused(node, proposer, block.header.height, refusal);
            }
            _ => {}
        }
    }

    /// Lets clients retry the items of an expired own batch after a restart. Until the node packs
    /// these items again, they exist only in memory, like newly admitted items.
    pub(super) fn end_promises(&mut self, expired: &BatchId) {
        let Some(batch) = self
            .disks
            .payload
            .batch(expired)
            .and_then(|packet| packet.batch())
        else {
            return;
        };
        if self.is_author(&batch.header) {
            for id in batch.items.iter().filter_map(|item| item.identity().ok()) {
                self.promised.remove(&id);
            }
        }
    }

    pub(super) fn observe_evidence(&self, env: &mut Env, evidence: &Evidence) {
        let committee = self.process.committees.get(evidence.offender().1);
        env.checker
            .evidence(self.number, evidence, committee.map(Rc::as_ref));
    }

    /// Submits an item, which the node admits after the delay of its check.
    pub fn submit(&mut self, env: &mut Env, item: Item) {
        self.after_check_delay(env, Work::Submitted(Box::new(item)));
    }

    /// Checks an item and gives it to the machine, like the engine's `admission` thread.
    pub(crate) fn admit(&mut self, env: &mut Env, item: Item) {
        let Some(item) = self.check_item(env, item) else {
            return;
        };
        if !self.has_final_outcome(env, item.item()) {
            let (state, now_ms) = (Rc::clone(self.applied_state(env)), self.clock(env.now).ms());
            let mut items = vec![item];
            state.read(|view| self.mempool().machine.limit(view, now_ms, &mut items));
            self.feed_mempool(env, Input::Submit(items));
        }
    }

    /// Returns whether a real node would find a final outcome for each transaction of an item in
    /// its events window.
    fn has_final_outcome(&self, env: &Env, item: &Item) -> bool {
        env.checker.has_outcomes_between(
            item,
            self.disks.state.floors().events,
            self.process.applied,
        )
    }

    pub(super) fn mempool_applied(&mut self, env: &mut Env, applied: &Applied) {
        let outcomes = applied.executed.outcomes.clone();
        self.feed_mempool(
            env,
            Input::Applied(BlockSummary::new(&applied.block), outcomes),
        );
        env.checker
            .check_expired_batches(self.number, self.process.applied, &self.disks.payload);
    }

    pub(super) fn reload_batch(&mut self, env: &mut Env, id: BatchId) {
        let context = VerifyContext {
            committees: &self.process.committees,
            check: env.setup.scheme.check(),
        };
        match self
            .disks
            .payload
            .batch(&id)
            .map(|packet| packet.decode_and_verify(&context))
        {
            Some(Inbound::Batch(batch)) => self.check_batch(env, batch),
            _ => self.feed_mempool(env, Input::CheckFailed(id)),
        }
    }

    pub(super) fn check_batch(&mut self, env: &mut Env, batch: Arc<Verified<Batch>>) {
        let state = Rc::clone(self.applied_state(env));
        let context = CheckContext {
            rules: &env.setup.rules,
            committees: &self.process.committees,
            signatures: env.setup.scheme.check(),
        };
        let answer = match env.ledger.check_batch(&state, context, &batch) {
            Ok(checked) => Input::CheckPassed(checked),
            Err(CheckError::Wait(_)) => Input::CheckDeferred(batch),
            Err(CheckError::Refused(refusal)) => {
                let header = &batch.get().header;
                // A restart also reloads the batches that have expired on disk.
                let is_stored = self.disks.payload.batch(&header.id()).is_some();
                if is_stored && refusal.code == Code::BatchRegistryAge {
                    self.end_promises(&header.id());
                } else {
                    let author = self.validator_key(header.epoch, header.author);
                    env.checker
                        .batch_refused(self.number, author, header, &refusal);
                }
                Input::CheckFailed(header.id())
            }
            Err(CheckError::Unreadable(error)) => {
                return env.checker.violation(
                    self.number,
                    "the-registry-can-be-read",
                    &error.to_string(),
                );
            }
        };
        self.feed_mempool(env, answer);
    }

    fn check_item(&self, env: &mut Env, item: Item) -> Option<CheckedItem> {
        match self
            .with_checker(env, |checker| {
                checker.check_items(vec![item], self.process.certified)
            })
            .pop()?
        {
            Ok(item) => return Some(item),
            Err(CheckError::Refused(refusal)) => env.checker.item_refused(self.number, &refusal),
            Err(error) => {
                env.checker.violation(
                    self.number,
                    "submissions-can-be-checked",
                    &error.to_string(),
                );
            }
        }
        None
    }

    fn check_evidence(&self, env: &mut Env, evidence: &Evidence) -> Option<Input> {
        let (offender, epoch) = evidence.offender();
        if self
            .applied_state(env)
            .is_quarantined(&self.validator_key(epoch, offender)?)
        {
            return None;
        }
        let item = ItemKind::Evidence.item(encode_canonical(evidence))?;
        self.check_item(env, item).map(Input::EvidenceChecked)
    }

    fn sign_batch(&self, env: &mut Env, draft: &BatchDraft, number: BatchSeq) -> Input {
        match self.with_checker(env, |checker| checker.recheck(draft, number)) {
            Ok(Rechecked { unsigned, refused }) => {
                let batch = unsigned.and_then(|batch| batch.sign(|header| self.signed(header)));
                if let Some(batch) = &batch {
                    env.checker.packed(
                        self.number,
                        self.incarnation,
                        batch,
                        self.disks.state.floors().events,
                    );
                }
                Input::Signed {
                    batch: batch.map(Arc::new),
                    refused,
                }
            }
            Err(error) => {
                env.checker
                    .violation(self.number, "drafts-can-be-checked", &error.to_string());
                Input::Signed {
                    batch: None,
                    refused: Vec::new(),
                }
            }
        }
    }

    fn with_checker<T>(&self, env: &Env, check: impl FnOnce(Checker<'_>) -> T) -> T {
        let registry = StateRegistry::new(self.applied_state(env), &self.process.committees);
        check(Checker {
            rules: &env.setup.rules,
            registry: &registry,
            signatures: env.setup.scheme.check(),
        })
    }

    /// Returns the state on disk. Execution may be ahead of that state.
    pub(super) fn applied_state<'a>(&'a self, env: &'a Env) -> &'a Rc<State> {
        self.disks
            .state
            .head()
            .map_or_else(|| env.ledger.first(), |executed| &executed.state)
    }

    fn after_check_delay(&self, env: &mut Env, work: Work) {
        let us = env.rng.range(env.plan.executor.check_us);
        self.later(env, us, work);
    }

    fn notify_core(&self, env: &mut Env, input: ConsensusInput) {
        self.later(env, 1, Work::CoreInput(Box::new(input)));
    }

    fn is_author(&self, header: &BatchHeader) -> bool {
        self.index_in(header.epoch) == Some(header.author)
    }

    fn validator_key(&self, epoch: Epoch, index: ValidatorIndex) -> Option<[u8; 32]> {
        self.process.committees.get(epoch)?.key(index)
    }
}

/// Summarizes an applied block.
fn summary(
    PastBlock {
        header, batches, ..
    }: &PastBlock,
) -> BlockSummary {
    BlockSummary {
        epoch: header.epoch,
        height: header.height,
        batches: batches.to_vec(),
    }
}
