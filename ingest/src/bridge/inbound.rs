//! The inbound thread, which submits the bundles of `ai.*` to the node and feeds their results back to the consumer.
//!
//! Only certified outcomes count as decided. The positions reach the node with the next report.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use cybermesh_api::OUTCOMES_MAX;
use cybermesh_api::pb::{self, Finality};
use cybermesh_model::chain::SOURCES;
use cybermesh_proto::{Code, Digest, Epoch, Height, ItemId, Refusal, TimeUs};
use tokio::sync::mpsc;
use tonic::Status;

use super::inbox::{Inbox, Replies};
use super::link::{BridgeError, Link};
use super::positions::{Positions, topic_index};
use crate::kafka::{
    InboundConsumer, InboundError, Notification, SourceHandler, TopicPartition, decided_events,
    look_up_bundles,
};
use crate::source::{BundleMeta, EventMeta, Input, Limits, LogAnomaly, Position, TakeoverClock, rank};

/// A request ends with the bundle that reaches 1 MiB, which is far below the node's limit.
const REQUEST_BYTES: usize = 1024 * 1024;
/// A request has at most 1,024 bundles.
const REQUEST_BUNDLES_MAX: usize = 1024;
/// The interval between updates of the report.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the inbound loop until the bridge stops.
pub(super) fn run(
    link: &Link,
    inbox: &Inbox,
    requests: &mpsc::Sender<pb::AttachRequest>,
) -> Result<(), BridgeError> {
    link.await_topics();
    let new = || InboundConsumer::new(&link.connection, &link.group, &SOURCES, Limits::default());
    let Some(mut consumer) = link.retry(new) else { return Ok(()) };
    let mut node = RemoteNode::new(link);
    tracing::info!(event = "inbound_started", topics = ?SOURCES);
    let mut last_update = Instant::now();
    while !link.is_stopped() {
        let notifications = node.notifications(inbox.take())?;
        consumer.notify(&notifications, &mut node);
        node.send(requests);
        let polled = consumer.poll(&mut node);
        node.send(requests);
        match polled {
            Ok(()) => {}
            Err(InboundError::Kafka(error)) => link.back_off(&error),
            Err(InboundError::Lookup(failed)) => return Err(failed.into()),
        }
        if last_update.elapsed() >= UPDATE_INTERVAL {
            last_update = Instant::now();
            node.update_report(&mut consumer);
        }
        link.await_topics();
    }
    Ok(())
}

/// A bundle that waits for admission.
struct Submitted {
    tp: TopicPartition,
    offset: u64,
    meta: BundleMeta,
}

/// The [`SourceHandler`] that connects the consumer to the node.
struct RemoteNode<'a> {
    link: &'a Link,
    takeover: TakeoverClock,
    started: Instant,
    /// The bundles that are not sent yet.
    unsent: VecDeque<Vec<u8>>,
    /// The bundles without an answer, in the order of their numbers.
    submitted: VecDeque<Submitted>,
    /// The number of the first bundle in `submitted`.
    answered: u64,
    positions: Positions,
}

impl<'a> RemoteNode<'a> {
    fn new(link: &'a Link) -> Self {
        let saved =
            link.welcome.positions.as_ref().map(|positions| Positions::from_saved(&positions.sources));
        Self {
            link,
            takeover: TakeoverClock::default(),
            started: Instant::now(),
            unsent: VecDeque::new(),
            submitted: VecDeque::new(),
            answered: 0,
            positions: saved.unwrap_or_default(),
        }
    }

    /// Sends the submitted bundles. A failed send means that the call has ended, which stops the bridge.
    fn send(&mut self, requests: &mpsc::Sender<pb::AttachRequest>) {
        while !self.unsent.is_empty() {
            let (mut bundles, mut bytes) = (Vec::new(), 0_usize);
            while bytes < REQUEST_BYTES
                && bundles.len() < REQUEST_BUNDLES_MAX
                && let Some(bundle) = self.unsent.pop_front()
            {
                bytes = bytes.saturating_add(bundle.len());
                bundles.push(bundle);
            }
            self.link.until_stopped(requests.send(pb::AttachRequest { bundles, report: None }));
        }
    }

    /// Translates the answers of admission, the dropped bundles, the certified blocks and the ticks.
    fn notifications(&mut self, replies: Replies) -> Result<Vec<Notification>, Status> {
        let mut notifications = self.on_answers(replies.answered, replies.refused, replies.known)?;
        let mut inputs = Vec::new();
        for pb::DroppedBundle { id, code, note } in replies.dropped {
            inputs
                .extend(Digest::from_slice(&id).map(|id| Input::Dropped(ItemId(id), refusal(code, note, 0))));
        }
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        for block in replies.blocks {
            let (ids, _) = block.final_ids.as_chunks();
            inputs.push(Input::Decided(ids.iter().map(|id| ItemId(Digest::new(*id))).collect()));
            let now = self.takeover.on_block(TimeUs::new(block.time_us), block.had_capacity, now_ms);
            inputs.push(Input::Block(now));
        }
        if replies.idle {
            inputs.push(Input::Block(self.takeover.on_idle(now_ms)));
        }
        notifications.extend(inputs.into_iter().map(Notification::Broadcast));
        Ok(notifications)
    }

    /// Handles the answers below the number `answered`. A known or refused bundle may have been decided earlier, or
    /// the bridge may have missed its block, so the node is asked for its outcomes.
    fn on_answers(
        &mut self,
        answered: u64,
        refused: Vec<pb::Refused>,
        known: Vec<u64>,
    ) -> Result<Vec<Notification>, Status> {
        let mut refused: BTreeMap<_, _> = refused.into_iter().map(|answer| (answer.number, answer)).collect();
        let known = BTreeSet::from_iter(known);
        let (mut notifications, mut doubtful) = (Vec::new(), Vec::new());
        while self.answered < answered
            && let Some(bundle) = self.submitted.pop_front()
        {
            notifications.push(Notification::Answered(bundle.tp.clone()));
            let answer = refused.remove(&self.answered);
            if answer.is_some() || known.contains(&self.answered) {
                doubtful.push((bundle, answer));
            }
            self.answered = self.answered.saturating_add(1);
        }
        let bundles: Vec<_> = doubtful.iter().map(|(bundle, _)| &bundle.meta).collect();
        let found = look_up_bundles(self, &bundles)?;
        for ((Submitted { tp, offset, meta }, answer), found) in doubtful.into_iter().zip(found) {
            let decided = decided_events(&meta, &found);
            if !decided.is_empty() {
                notifications.push(Notification::Broadcast(Input::Decided(decided.into())));
            }
            // The partition ignores the refusal of a record that has just become final.
            let refused = answer.map(|answer| refusal(answer.code, answer.note, answer.retry_after_ms));
            if let Some(refused) = left_without_effect(&found).or(refused) {
                notifications.push(Notification::Refused(tp, offset, meta.id, refused));
            }
        }
        Ok(notifications)
    }

    fn update_report(&self, consumer: &mut InboundConsumer) {
        let stats = consumer.take_stats();
        let partitions = consumer.progress().map(|(tp, offset, lag)| pb::SourceLag {
            topic: topic_index(tp),
            partition: tp.partition,
            offset,
            lag,
        });
        self.link.report(|report| {
            report.positions.get_or_insert_default().sources = self.positions.to_report();
            let inbound = report.inbound.get_or_insert_default();
            inbound.partitions = partitions.collect();
            inbound.pending = stats.pending;
            inbound.read = inbound.read.saturating_add(stats.read);
            inbound.dead_letters = inbound.dead_letters.saturating_add(stats.dead_letters);
        });
    }
}

impl SourceHandler for RemoteNode<'_> {
    fn submit(&mut self, tp: &TopicPartition, offset: u64, meta: BundleMeta, bundle: Vec<u8>) {
        self.unsent.push_back(bundle);
        self.submitted.push_back(Submitted { tp: tp.clone(), offset, meta });
    }

    fn look_up(&mut self, events: &[&EventMeta]) -> Result<Vec<Finality>, Status> {
        let mut found = Vec::with_capacity(events.len());
        for chunk in events.chunks(OUTCOMES_MAX) {
            let request = pb::OutcomesRequest { events: chunk.iter().copied().map(event_name).collect() };
            let reply = self.link.call(self.link.client().outcomes(request))?;
            if reply.events.len() != chunk.len() {
                return Err(Status::internal("the node has not answered for each event"));
            }
            found.extend(
                reply.events.iter().map(|number| Finality::try_from(*number).unwrap_or(Finality::Open)),
            );
        }
        Ok(found)
    }

    fn rank(&self, partition: u32) -> usize {
        let standing = self.link.standing.borrow();
        let (index, validators) = (standing.index as usize, standing.validators as usize);
        // A node that is not a validator ranks last.
        if index >= validators {
            return validators;
        }
        rank(partition, Epoch::new(standing.epoch), Height::new(standing.certified), index, validators)
    }

    fn position(&self, tp: &TopicPartition) -> Option<Position> {
        self.positions.get(tp)
    }

    fn on_position(&mut self, tp: &TopicPartition, position: Position) {
        self.positions.set(tp, position);
    }

    fn on_oldest(&mut self, tp: &TopicPartition, offset: u64) {
        if let Some(expired) = self.positions.begin_at(tp, offset) {
            self.on_anomaly(tp, expired);
        }
    }

    fn on_anomaly(&mut self, tp: &TopicPartition, anomaly: LogAnomaly) {
        tracing::error!(event = "source_gap", topic = tp.topic, partition = tp.partition, problem = ?anomaly);
        if let LogAnomaly::Expired { from, to } = anomaly {
            let gap = pb::SourceGap { topic: topic_index(tp), partition: tp.partition, from, until: to };
            self.link.report(|report| report.inbound.get_or_insert_default().gaps.push(gap));
        }
    }
}

/// Refuses a bundle that has no open event, but an event whose sequence number was used or closed. Such an event has no
/// record, so only the bundle's dead letter keeps it for a redrive.
fn left_without_effect(found: &[Finality]) -> Option<Refusal> {
    let count = found.iter().filter(|found| **found == Finality::SeqUsed).count();
    if count == 0 || found.contains(&Finality::Open) {
        return None;
    }
    let note =
        format!("{count} of {} events had no effect, because their seq is used or closed", found.len());
    Some(Refusal::new(Code::EventSeqUsed, note))
}

fn event_name(meta: &EventMeta) -> pb::EventName {
    pb::EventName {
        id: meta.id.0.as_bytes().to_vec(),
        producer: meta.producer.0.as_bytes().to_vec(),
        stream: meta.stream,
        seq: meta.seq,
        created_at_ms: meta.created_at_ms,
    }
}

/// Restores a refusal. The code of a newer node must not make a dead letter, so it counts as temporary.
fn refusal(code: u32, note: String, retry_after_ms: u64) -> Refusal {
    let code = u16::try_from(code).ok().and_then(Code::from_number).unwrap_or(Code::NodeNotReady);
    Refusal { retry_after_ms: (retry_after_ms > 0).then_some(retry_after_ms), ..Refusal::new(code, note) }
}

#[cfg(test)]
mod tests {
    use super::Finality::{Decided, Open, SeqUsed};
    use super::*;

    #[test]
    fn closed_number_refuses_its_bundle_once_no_event_is_open() {
        let refused = left_without_effect(&[SeqUsed, SeqUsed, Decided]).unwrap();
        assert_eq!(refused.code, Code::EventSeqUsed);
        assert!(refused.note.starts_with("2 of 3 events"), "{refused}");
        assert!(left_without_effect(&[SeqUsed, Open]).is_none());
        assert!(left_without_effect(&[Decided, Decided]).is_none());
    }
}
