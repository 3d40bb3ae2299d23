//! The interface between the inbound consumer and its node.

use std::iter::once;

use cybermesh_api::pb::Finality;
use cybermesh_proto::{ItemId, Refusal};
use tonic::Status;

use super::{KafkaError, TopicPartition};
use crate::source::{BundleMeta, EventMeta, Input, LogAnomaly, Position};

/// A message from the node to the inbound consumer.
#[derive(Clone, Debug)]
pub enum Notification {
    /// Admission has accepted or refused one bundle of this partition.
    Answered(TopicPartition),
    /// Admission refused the record at this offset.
    Refused(TopicPartition, u64, ItemId, Refusal),
    /// An input for all partitions.
    Broadcast(Input),
}

/// The node's side of the inbound path.
pub trait SourceHandler {
    /// Submits a record's bundle. Exactly one [`Notification::Answered`] follows.
    ///
    /// The result arrives as [`Input::Decided`], [`Input::Dropped`] or [`Notification::Refused`], even if the
    /// events were decided before this call.
    fn submit(&mut self, tp: &TopicPartition, offset: u64, meta: BundleMeta, bundle: Vec<u8>);

    /// Returns for each event whether it has a final outcome in a certified block. A pruned outcome counts, too.
    fn look_up(&mut self, events: &[&EventMeta]) -> Result<Vec<Finality>, Status>;

    /// Returns this node's current [rank](crate::source::rank) for a partition.
    fn rank(&self, partition: u32) -> usize;

    /// Returns a partition's newest position, at which reading resumes.
    fn position(&self, tp: &TopicPartition) -> Option<Position>;

    /// Receives a partition's new position.
    fn on_position(&mut self, tp: &TopicPartition, position: Position);

    /// Receives the offset of the oldest record, when a partition is read from its beginning. Without a position, only
    /// this offset reveals that records have expired.
    fn on_oldest(&mut self, tp: &TopicPartition, offset: u64);

    /// Receives an anomaly that an operator should know about.
    fn on_anomaly(&mut self, tp: &TopicPartition, anomaly: LogAnomaly);
}

/// Returns the finality of each bundle's events.
///
/// A lookup costs the node a read for each event, and a new bundle has no decided event. So if the first event is open,
/// the list ends with it. The bundle is then not final, and its next submission causes a new lookup.
pub(crate) fn look_up_bundles(
    handler: &mut dyn SourceHandler,
    bundles: &[&BundleMeta],
) -> Result<Vec<Vec<Finality>>, Status> {
    let firsts = handler.look_up(&Vec::from_iter(bundles.iter().filter_map(|meta| meta.events.first())))?;
    let rests = Vec::from_iter(bundles.iter().zip(&firsts).map(|(meta, first)| match first {
        Finality::Open => &[],
        Finality::Decided | Finality::SeqUsed => meta.events.get(1..).unwrap_or_default(),
    }));
    let mut answers = handler.look_up(&Vec::from_iter(rests.iter().copied().flatten()))?.into_iter();
    let lists = firsts.into_iter().zip(rests);
    Ok(lists.map(|(first, rest)| once(first).chain(answers.by_ref().take(rest.len())).collect()).collect())
}

/// Returns the events that a lookup has found decided.
pub(crate) fn decided_events(meta: &BundleMeta, found: &[Finality]) -> Vec<ItemId> {
    let events = meta.events.iter().zip(found);
    events.filter(|(_, found)| **found == Finality::Decided).map(|(event, _)| event.id).collect()
}

/// Statistics of the inbound consumer, summed over all partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InboundStats {
    /// Records after this node's positions.
    pub lag: u64,
    /// Records after the positions that this node has already read.
    pub pending: u64,
    /// Records read since the previous statistics.
    pub read: u64,
    /// Dead letters written since the previous statistics.
    pub dead_letters: u64,
}

/// An error from one poll of the inbound consumer.
#[derive(Debug, thiserror::Error)]
pub enum InboundError {
    /// The broker is unreachable or refused a request. The caller can poll again.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The node did not answer for the records that were read. The caller must drop the consumer.
    #[error("the lookup of outcomes failed: {}", .0.message())]
    Lookup(#[from] Status),
}
