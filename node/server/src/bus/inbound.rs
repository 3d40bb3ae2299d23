//! The inbound thread, which submits events from `ai.*` to the engine and feeds their results back to the
//! consumer.
//!
//! Only certified outcomes count as decided. Positions go to the engine, which stores them with the next
//! block.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};
use std::time::Instant;

use cybermesh_engine::{Admitted, Dropped, NodeState, PendingAdmission, Submitter};
use cybermesh_executor::chain::{SOURCES, SOURCES_FROM};
use cybermesh_executor::is_used_by;
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{KeyRow, ProducerId, Space, keys, read};
use cybermesh_executor::window::is_used;
use cybermesh_ingest::kafka::{InboundConsumer, Notification, PollError, SourceHandler, TopicPartition};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_ingest::source::{EventMeta, Input, Limits, LogAnomaly, Position, TakeoverClock, rank};
use cybermesh_keys::Signer as _;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Height, ItemId, Refusal};
use cybermesh_state::{StateError, is_final};
use cybermesh_verify::Partition;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::oneshot;

use super::membership::Membership;
use super::{Bus, SourceGaps, inbound_topics, position_key, store_error};
use crate::chain::{CertifiedView, ReadError};
use crate::health::PartitionLag;
use crate::health::sampler::SAMPLE_INTERVAL;

/// Runs the inbound loop until the node stops.
pub(super) fn run(bus: Bus) -> Result<(), StoreReadError> {
    let own = bus.keys.bundle().key(Algorithm::Ed25519).unwrap_or_default().to_vec();
    let mut node = EngineSource::new(&bus, Membership::new(&bus.engine, &own));
    bus.await_topics(&inbound_topics(&bus.engine.genesis));
    let new = || InboundConsumer::new(&bus.connection, &bus.group, &SOURCES, Limits::default());
    let Some(mut consumer) = bus.retry(new) else { return Ok(()) };
    let position = |tp: &TopicPartition| {
        let stored = bus.engine.state.source_position(&position_key(tp)).map_err(store_error)?;
        stored.map(|bytes| decode_canonical(&bytes).map_err(store_error)).transpose()
    };
    tracing::info!(event = "inbound_started", topics = ?SOURCES);
    let mut last_sample = Instant::now();
    while !bus.is_stopped() {
        match consumer.poll(&node.notifications()?, &position, &mut node) {
            Ok(()) => {
                let stats = consumer.stats();
                bus.engine.bus_feed.set_pending(stats.pending > 0);
                bus.metrics.set_inbound(&stats);
            }
            Err(PollError::Kafka(error)) => bus.back_off(&error),
            Err(PollError::Store(error)) => return Err(error),
        }
        if last_sample.elapsed() >= SAMPLE_INTERVAL {
            last_sample = Instant::now();
            let partitions = consumer.progress().map(|(tp, offset, lag)| PartitionLag {
                topic: tp.topic.clone(),
                partition: tp.partition,
                offset,
                lag: Some(lag),
            });
            bus.monitor.update_kafka(|kafka| kafka.inbound = partitions.collect());
        }
    }
    Ok(())
}

/// The [`SourceHandler`] that connects the consumer to the engine.
struct EngineSource {
    view: CertifiedView,
    membership: Membership,
    takeover: TakeoverClock,
    started: Instant,
    dropped: broadcast::Receiver<Dropped>,
    /// The events that wait for admission. The answers arrive in this order.
    submitted: VecDeque<(TopicPartition, u64, ItemId, PendingAdmission)>,
    /// Notifications for events that the engine refused to enqueue.
    refused: Vec<Notification>,
    source_gaps: SourceGaps,
}

impl EngineSource {
    fn new(bus: &Bus, membership: Membership) -> Self {
        bus.engine.bus_feed.subscribe();
        Self {
            view: CertifiedView::now(&bus.engine),
            membership,
            takeover: TakeoverClock::default(),
            started: Instant::now(),
            dropped: bus.engine.dropped(),
            submitted: VecDeque::new(),
            refused: Vec::new(),
            source_gaps: Arc::clone(&bus.source_gaps),
        }
    }

    /// Collects the admission results, dropped events and certified blocks since the last call.
    fn notifications(&mut self) -> Result<Vec<Notification>, StoreReadError> {
        // The certified height is fixed before any lookup, so the next call reports every block that is certified later.
        self.view = CertifiedView::now(&self.view.engine);
        self.membership.refresh(&self.view.engine)?;
        let mut notifications = std::mem::take(&mut self.refused);
        while let Some((.., answer)) = self.submitted.front_mut() {
            let answer = match answer.try_recv() {
                Ok(answer) => answer,
                Err(oneshot::error::TryRecvError::Empty) => break,
                Err(oneshot::error::TryRecvError::Closed) => {
                    Err(Refusal::new(Code::NodeStopping, "the engine has stopped"))
                }
            };
            let Some((tp, offset, id, _)) = self.submitted.pop_front() else { break };
            notifications.push(Notification::Answered(tp.clone()));
            match answer {
                Ok(Admitted { known: false, .. }) => {}
                // The event may have been decided earlier, or its notification may have been lost, so the
                // state is checked.
                _ if self.has_final_outcome(&id)? => {
                    notifications.push(Notification::Broadcast(Input::Decided(id)))
                }
                Ok(_) => {}
                Err(refusal) => notifications.push(Notification::Refused(
                    tp,
                    offset,
                    id,
                    self.make_retryable_if_behind(refusal),
                )),
            }
        }
        loop {
            match self.dropped.try_recv() {
                Ok(Dropped { id, reason }) => {
                    notifications.push(Notification::Broadcast(Input::Dropped(id, reason)))
                }
                // The partition's timer resubmits events whose notifications were lost.
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        for block in self.view.engine.bus_feed.take_certified(self.view.certified.height) {
            notifications
                .extend(block.finalized.into_iter().map(|id| Notification::Broadcast(Input::Decided(id))));
            let now = self.takeover.on_block(block.time_us, block.had_capacity, now_ms);
            notifications.push(Notification::Broadcast(Input::Block(now)));
        }
        Ok(notifications)
    }

    /// Replaces "unknown key" by "not ready" while this node is not ready, because it may lack the newest
    /// keys.
    fn make_retryable_if_behind(&self, refusal: Refusal) -> Refusal {
        let behind = self.view.engine.status.borrow().state != NodeState::Ready;
        if refusal.code == Code::AuthnDenyUnknownKey && behind {
            return Refusal::new(Code::NodeNotReady, "this node may not know that key yet");
        }
        refusal
    }

    fn has_final_outcome(&self, id: &ItemId) -> Result<bool, StoreReadError> {
        let outcome = despite_pruning(|| self.view.certified_outcome(id))?;
        Ok(outcome.is_some_and(|(_, outcome)| is_final(outcome)))
    }

    /// Returns whether the event may have an outcome that this node does not keep: a pruned outcome, or one
    /// from before a snapshot or from a continued chain. Such an event is not newer than the oldest outcome,
    /// and its sequence number is used although no applied block has an outcome for it.
    fn is_pruned(&self, meta: &EventMeta) -> Result<bool, ReadError> {
        let state = &self.view.engine.state;
        let genesis = self.view.engine.genesis.genesis();
        let kept_since = match state.oldest_journal() {
            oldest if oldest > Height::new(1) => state.time_of(oldest)?,
            _ if genesis.continues.is_some() => genesis.time_us,
            _ => return Ok(false),
        };
        let rows = state.current();
        let Some(key) = read::<KeyRow>(&rows, &keys::by_kid(Space::Keys, &meta.producer))? else {
            return Ok(false);
        };
        let producer = ProducerId { tenant: key.tenant.as_str(), kid: meta.producer };
        let parameters = read::<Parameters>(&rows, &keys::single(Space::Parameters))?.unwrap_or_default();
        let is_old = meta.created_at_ms <= (kept_since.get() / 1000).saturating_add(parameters.ahead_ms);
        let is_spent = if is_old {
            is_used(&rows, producer, meta.stream, meta.seq)?
        } else {
            // An event that ended as `event.dated_ahead` looks new, so only its mark identifies it.
            is_used_by(&rows, producer, meta.stream, meta.seq, meta.id)?
        };
        // An outcome that waits for its certificate is not pruned.
        Ok(is_spent && !state.has_final_outcome(&meta.id)?)
    }
}

impl SourceHandler for EngineSource {
    fn submit(&mut self, tp: &TopicPartition, offset: u64, id: ItemId, event: Vec<u8>) {
        match self.view.engine.enqueue(Submitter::Bus, ItemKind::Event, event) {
            Ok(answer) => self.submitted.push_back((tp.clone(), offset, id, answer)),
            Err(refusal) => {
                let answered = Notification::Answered(tp.clone());
                self.refused.extend([answered, Notification::Refused(tp.clone(), offset, id, refusal)]);
            }
        }
    }

    fn is_decided(&mut self, meta: &EventMeta) -> Result<bool, StoreReadError> {
        Ok(self.has_final_outcome(&meta.id)? || despite_pruning(|| self.is_pruned(meta))?)
    }

    fn rank(&self, partition: u32) -> usize {
        let committee = &self.membership.committee;
        let height = self.view.certified.height;
        let n = committee.set.n();
        // A node that is not a validator ranks last.
        self.membership
            .own_index()
            .map_or(n, |own| rank(partition, committee.epoch, height, own.as_usize(), n))
    }

    fn on_position(&mut self, tp: &TopicPartition, position: Position) {
        self.view.engine.bus_feed.set_position(position_key(tp), encode_canonical(&position));
    }

    fn on_anomaly(&mut self, tp: &TopicPartition, anomaly: LogAnomaly) {
        tracing::error!(event = "source_gap", topic = tp.topic, partition = tp.partition, problem = ?anomaly);
        let source = (SOURCES_FROM..).zip(SOURCES).find(|(_, name)| *name == tp.topic);
        if let (LogAnomaly::Expired { to, .. }, Some((topic, _))) = (anomaly, source) {
            let gone = (Partition { topic, number: tp.partition }, to);
            self.source_gaps.lock().unwrap_or_else(PoisonError::into_inner).push(gone);
        }
    }
}

/// Repeats a read of the oldest data until no step of pruning overtakes it. The error would restart the consumer.
fn despite_pruning<T>(mut read: impl FnMut() -> Result<T, ReadError>) -> Result<T, StoreReadError> {
    loop {
        match read() {
            Err(ReadError::State(StateError::Pruned { .. })) => {}
            result => return result.map_err(store_error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::missing_data;

    #[test]
    fn read_is_repeated_after_each_step_of_pruning_but_not_after_a_fault() {
        let overtaken = || Err(StateError::Pruned { height: Height::ZERO, oldest: Height::new(1) }.into());
        let mut reads =
            [overtaken(), overtaken(), overtaken(), Ok(7), Err(missing_data("a row"))].into_iter();
        assert_eq!(despite_pruning(|| reads.next().unwrap()), Ok(7));
        assert!(matches!(despite_pruning(|| reads.next().unwrap()), Err(StoreReadError::Fault(_))));
    }
}
