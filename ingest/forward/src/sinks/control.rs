//! The sink of a bridge, which writes the proven records to `control.*` and reads nothing back.
//!
//! A batch goes out in *rounds*. Each round waits until the broker has acknowledged the one before
//! (ADR 0063):
//!
//! - The commits records precede the records that they prove.
//! - An epoch change follows all records of its epoch, and precedes all later records.
//! - A producer's first record of each partition goes alone, because a broker checks the order only
//!   after that record.
//!
//! After a failure, a new producer writes the whole batch again. Records may thus repeat, but none
//! is skipped.

use std::collections::BTreeSet;

use cybermesh_client::{Client, Cluster, Detail, ProvenHeight, ReadHeights as _, SourceError};
use cybermesh_kafka::source::Record as KafkaRecord;
use cybermesh_kafka::{Committed, Connection, KafkaError, Sender, TopicPartition};
use cybermesh_proto::commits::{encode_value, type_of};
use cybermesh_proto::consensus::EpochChange;
use cybermesh_proto::{Digest, Height};
use cybermesh_service::process::blocking;
use cybermesh_service::traces::{self, Sampler, SpanStage, TRACEPARENT};

use crate::render::{RecordOrigin, outbox_tree};
use crate::sink::{Record, Sink, SinkBatch, SinkPosition, SinkResult, unavailable};

/// The sink's name in logs, metrics and commands.
pub const CONTROL: &str = "control";
/// The topic of the commits records, whose only partition also decides which bridge writes.
pub const COMMITS: &str = "control.commits.v1";
/// The topic of the epoch changes. A consumer that misses one cannot verify any later record.
pub const EPOCHS: &str = "control.epochs.v1";

/// At most 2,048 records wait for their acknowledgements, so that a large height meets the timeout
/// in parts.
const UNACKNOWLEDGED_MAX: usize = 2048;

/// Records that may be in flight together.
type SendRound = Vec<(TopicPartition, KafkaRecord)>;

/// Reads the position in the metadata of a group's offset.
#[must_use]
pub fn position_in(place: &Committed) -> Option<SinkPosition> {
    let (height, block) = place
        .metadata
        .strip_prefix("height ")?
        .split_once(" block ")?;
    Some(SinkPosition {
        height: Height::new(height.parse().ok()?),
        block: Digest::from_hex(block)?,
    })
}

/// The writer of `control.*`. Its heights need [`Detail::Commits`].
pub struct ControlSink {
    connection: Connection,
    cluster: Cluster,
    /// The offset after the newest commits record, with the position as its metadata.
    place: Committed,
    on_progress: Box<dyn Fn(&Committed) + Send>,
    /// The only topics to write beside the epoch changes. An empty list means all topics.
    topics: Vec<String>,
    producer: Option<KafkaProducer>,
    sampler: Option<Sampler>,
}

impl ControlSink {
    /// Creates a sink that continues at `place`, and tells each new place to `on_progress`.
    pub fn new(
        connection: Connection,
        cluster: Cluster,
        place: Committed,
        on_progress: impl Fn(&Committed) + Send + 'static,
    ) -> Self {
        let on_progress = Box::new(on_progress);
        Self {
            connection,
            cluster,
            place,
            on_progress,
            topics: Vec::new(),
            producer: None,
            sampler: traces::sampler(),
        }
    }

    /// Writes all epoch changes, and the records of `topics` from a height on, or else from the
    /// oldest kept one. Returns the first and the last height.
    ///
    /// The call ends only when no newer height is decided. A running bridge then continues each
    /// partition without a gap.
    pub async fn resend(
        mut self,
        from: Option<Height>,
        topics: Vec<String>,
    ) -> SinkResult<[Height; 2]> {
        self.topics = topics;
        let mut source = self.cluster.follow(CONTROL, Detail::Commits);
        let mut newest = source.newest().await.map_err(unavailable)?.height;
        let mut first = from.unwrap_or(Height::ZERO).max(Height::new(1)).min(newest);

        loop {
            let after = position_in(&self.place);
            let next = after.map_or(first, |after| after.height.next());
            if next > newest {
                newest = source.newest().await.map_err(unavailable)?.height;
            }
            if let Some(last) = after.filter(|_| next > newest) {
                return Ok([first, last.height]);
            }

            match source.read(next).await {
                Ok(heights) => {
                    self.deliver(SinkBatch {
                        after,
                        heights: &heights,
                        records: &[],
                    })
                    .await?
                }
                Err(SourceError::Pruned { oldest }) if from.is_none() && after.is_none() => {
                    first = oldest
                }
                Err(error) => return Err(unavailable(error)),
            }
        }
    }

    /// Returns the changes that end epochs in a batch. A batch that continues no position needs all
    /// earlier ones too.
    async fn epoch_changes(cluster: &Cluster, batch: SinkBatch<'_>) -> Vec<EpochChange> {
        let (Some(first), Some(last)) = (batch.heights.first(), batch.heights.last()) else {
            return Vec::new();
        };
        let continues = batch
            .after
            .is_some_and(|after| after.height.next() == first.decision.height);
        let written = if continues {
            first.decision.epoch.get()
        } else {
            0
        };
        let ended = last.decision.epoch.get() + u64::from(last.decision.ends_epoch());
        if written == ended {
            return Vec::new();
        }

        let query = |client: Client| async move { Ok(client.epoch_changes(ended).await?) };
        let mut changes = cluster.retry(|| cluster.read(query)).await;
        changes.retain(|change| change.decision.epoch.get() >= written);
        changes
    }
}

impl Sink for ControlSink {
    async fn position(&mut self) -> SinkResult<Option<SinkPosition>> {
        Ok(position_in(&self.place))
    }

    async fn deliver(&mut self, batch: SinkBatch<'_>) -> SinkResult {
        let Some(SinkPosition { height, block }) = batch.end() else {
            return Ok(());
        };
        let changes = Self::epoch_changes(&self.cluster, batch).await;
        let mut sampler = self.sampler.clone();
        let mut rounds = rounds(batch.heights, &changes, &mut sampler)?;
        for round in &mut rounds {
            round.retain(|(tp, _)| {
                self.topics.is_empty() || tp.topic == EPOCHS || self.topics.contains(&tp.topic)
            });
        }

        let mut producer = match self.producer.take() {
            Some(producer) => producer,
            None => KafkaProducer::new(&self.connection).map_err(unavailable)?,
        };
        let written = blocking(move || {
            for round in rounds {
                producer.write(round)?;
            }
            Ok::<_, KafkaError>(producer)
        });
        let producer = self
            .producer
            .insert(written.await.map_err(unavailable)?.map_err(unavailable)?);

        self.sampler = sampler;
        self.place.offset = producer.commits_end.unwrap_or(self.place.offset);
        self.place.metadata = format!("height {height} block {block}");
        (self.on_progress)(&self.place);
        Ok(())
    }

    async fn probe(&mut self, _: &[Record]) -> SinkResult {
        Err(unavailable("control.* takes only whole heights"))
    }
}

/// A producer that has not failed yet.
struct KafkaProducer {
    sender: Sender,
    /// The partitions in which the broker has accepted a record.
    opened: BTreeSet<TopicPartition>,
    /// The offset after the newest commits record.
    commits_end: Option<u64>,
}

impl KafkaProducer {
    fn new(connection: &Connection) -> Result<Self, KafkaError> {
        Ok(Self {
            sender: Sender::gapless(connection)?,
            opened: BTreeSet::new(),
            commits_end: None,
        })
    }

    fn write(&mut self, mut round: SendRound) -> Result<(), KafkaError> {
        // The client sends one request for each run of a partition's records, and the broker
        // answers these one by one.
        round.sort_by(|a, b| a.0.cmp(&b.0));
        let (first, later): (SendRound, SendRound) = round
            .into_iter()
            .partition(|(tp, _)| self.opened.insert(tp.clone()));

        for records in first
            .chunks(UNACKNOWLEDGED_MAX)
            .chain(later.chunks(UNACKNOWLEDGED_MAX))
        {
            let end = self.sender.write(records)?;
            if records.first().is_some_and(|(tp, _)| tp.topic == COMMITS) {
                self.commits_end = end;
            }
        }
        Ok(())
    }
}

fn rounds(
    heights: &[ProvenHeight],
    mut changes: &[EpochChange],
    sampler: &mut Option<Sampler>,
) -> SinkResult<Vec<SendRound>> {
    let announce = |changes: &[EpochChange]| {
        changes
            .iter()
            .map(|change| outbound(EPOCHS, 0, Vec::new(), encode_value(change)))
            .collect::<SendRound>()
    };

    let mut rounds = Vec::new();
    for epoch in heights.chunk_by(|a, b| a.decision.epoch == b.decision.epoch) {
        let due = changes.partition_point(|change| change.decision.epoch < epoch[0].decision.epoch);
        rounds.push(announce(&changes[..due]));
        changes = &changes[due..];

        let commits = epoch.iter().filter_map(|height| height.commit.as_ref());
        rounds.push(
            commits
                .map(|commit| outbound(COMMITS, 0, Vec::new(), encode_value(commit)))
                .collect(),
        );

        let mut records = SendRound::new();
        for height in epoch {
            records.extend(proven_records(height, sampler)?);
        }
        rounds.push(records);
    }

    rounds.push(announce(changes));
    Ok(rounds)
}

/// Gives each leaf of a height its Merkle path.
fn proven_records(height: &ProvenHeight, sampler: &mut Option<Sampler>) -> SinkResult<SendRound> {
    let ProvenHeight {
        decision, leaves, ..
    } = height;
    let tree = outbox_tree(leaves).ok_or_else(|| unavailable("a leaf has no hash"))?;
    let traces = sampler
        .as_mut()
        .map(|sampler| sampler.sample_records(decision, leaves.iter()))
        .unwrap_or_default();

    let mut records = SendRound::new();
    for (index, leaf) in (0_u32..).zip(leaves) {
        let origin = RecordOrigin {
            decision,
            index,
            leaf,
            path: tree.path(index as usize),
            attacks: None,
        };
        let proven = origin
            .proven()
            .ok_or_else(|| unavailable("a leaf is not in the tree of its height"))?;

        let (tp, mut record) = outbound(&leaf.topic, leaf.partition, leaf.key.clone(), proven);
        if let Some(Some(trace)) = traces.get(index as usize) {
            record.headers.push((
                TRACEPARENT.into(),
                Some(trace.traceparent(SpanStage::Record, "").into()),
            ));
        }
        records.push((tp, record));
    }
    Ok(records)
}

fn outbound(
    topic: &str,
    partition: u32,
    key: Vec<u8>,
    value: Vec<u8>,
) -> (TopicPartition, KafkaRecord) {
    let headers = vec![(
        "type".into(),
        Some(format!("cybermesh.control.v1.{}", type_of(topic)).into()),
    )];
    let record = KafkaRecord {
        key: Some(key),
        value: Some(value),
        headers,
        ..KafkaRecord::default()
    };
    (
        TopicPartition {
            topic: topic.to_owned(),
            partition,
        },
        record,
    )
}

#[cfg(test)]
mod tests;
