//! Assigns sequence numbers to the events of one partition, and resumes the numbering after a restart.
//!
//! Nodes also read the events of aborted transactions, so a sequence number is used as soon as its event is
//! sent. Reread records must therefore get the same numbers again. If the gateway cannot guarantee this, it
//! skips all numbers that it may have used.

use std::fmt;

use cybermesh_client::{DenyClauses, UnsignedEvent};
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::{Digest, Kid, Refusal};
use serde::Deserialize;

use crate::encryption::BatchKeys;
use crate::mapping::{Fields, Mapping};

/// The stream of a partition.
#[derive(Clone, Debug)]
pub struct Stream {
    number: u32,
    checkpoint: Checkpoint,
    /// The lowest number that no earlier gateway can have used.
    untouched_seq: u64,
}

impl Stream {
    /// Creates a stream whose next event gets `next_seq`.
    #[must_use]
    pub const fn new(number: u32, origin: Origin, next_seq: u64) -> Self {
        let untouched_seq = next_seq.saturating_add(TRANSACTION_RECORDS_MAX);
        Self { number, checkpoint: Checkpoint { origin, next_seq }, untouched_seq }
    }

    /// Returns the checkpoint to commit with the offset after the last processed record.
    #[must_use]
    pub const fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns the Kafka key for this stream's events. A shared key puts them into one partition, so they are
    /// decided in order.
    #[must_use]
    pub fn record_key(&self) -> String {
        format!("{}/{}", self.checkpoint.origin.producer, self.number)
    }

    /// Continues with other `deny` rules or keys. Returns `true` if the origin has changed: the caller must then commit the
    /// checkpoint before it sends another event.
    pub fn adopt(&mut self, origin: Origin) -> bool {
        if origin == self.checkpoint.origin {
            return false;
        }
        // A crashed gateway may have given the next numbers to events that the new rules do not reproduce.
        self.checkpoint = Checkpoint { origin, next_seq: self.checkpoint.next_seq.max(self.untouched_seq) };
        true
    }

    /// Turns the next mapped record into unsigned events, and into the reason for its dead letter. Only the returned events
    /// use sequence numbers.
    pub fn next_events(
        &mut self,
        mapped: Result<Vec<Fields>, Refusal>,
        mapping: &Mapping,
        rules: &DenyClauses,
        keys: &BatchKeys,
    ) -> (Vec<UnsignedEvent>, Option<Refusal>) {
        let (mut events, mut refused) = (Vec::new(), None);
        let mapped = match mapped {
            Ok(mapped) => mapped,
            Err(refusal) => return (events, Some(refusal)),
        };
        let Checkpoint { origin, next_seq } = &mut self.checkpoint;
        for fields in mapped {
            match keys.number(fields, (origin.producer, self.number, *next_seq), |event| check(rules, event))
            {
                Ok(event) => {
                    *next_seq = next_seq.saturating_add(1);
                    events.push(event);
                }
                Err(refusal) => {
                    mapping.tally().refuse_event();
                    refused.get_or_insert(refusal);
                }
            }
        }
        (events, refused)
    }
}

/// Applies the `deny` rules to an event as the nodes will see it. The event is decoded only if there are rules.
fn check(rules: &DenyClauses, event: &UnsignedEvent) -> Result<(), Refusal> {
    if rules.fingerprint().is_empty() {
        Ok(())
    } else {
        rules.check(BareEvent::decode(event.bytes.clone())?.event())
    }
}

/// The maximum number of records that one transaction reads, and of events that it writes, and thus the most sequence numbers in use beyond the
/// last checkpoint. The chain's window still advances immediately with four gaps of this size in one chunk
/// (docs/reference/effects.md, §3).
pub const TRANSACTION_RECORDS_MAX: u64 = 128;
/// The prefix that identifies a checkpoint in the metadata of a committed offset.
const PREFIX: &str = "cybermesh-gateway/1";

/// The key and the mapping that produce a stream's events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The ID of the signing key.
    pub producer: Kid,
    /// The fingerprint of the mapping.
    pub mapping: String,
}

impl Origin {
    /// Returns the origin of a partition's events. The `deny` rules belong to it, because a denied event uses no number.
    /// So do the reader's keys, because other keys give other bytes.
    #[must_use]
    pub fn of_partition(producer: Kid, mapping: &Mapping, rules: &DenyClauses, keys: &BatchKeys) -> Self {
        Self { producer, mapping: mapping.fingerprint() + rules.fingerprint() + &keys.fingerprint() }
    }
}

/// The metadata of a committed offset. The gateway commits it in one transaction with the preceding events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The key and mapping in use at the time of the commit.
    pub origin: Origin,
    /// The sequence number of the next event.
    pub next_seq: u64,
}

impl Checkpoint {
    /// Parses offset metadata. Returns `None` if the text is not a checkpoint.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<_> = text.split(' ').collect();
        let [PREFIX, producer, mapping, next_seq] = *words.as_slice() else { return None };
        let origin = Origin { producer: Kid(Digest::from_hex(producer)?), mapping: mapping.to_owned() };
        Some(Self { origin, next_seq: next_seq.parse().ok()? })
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{PREFIX} {} {} {}", self.origin.producer, self.origin.mapping, self.next_seq)
    }
}

/// The starting point for a partition that the gateway has never read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StartAt {
    /// The oldest retained record.
    Oldest,
    /// The end of the log, so that only new records are read.
    #[default]
    Newest,
}

/// The offset range of a partition's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// The offset of the first record.
    pub low: u64,
    /// The offset after the last record.
    pub high: u64,
}

/// The offset and sequence number at which a partition resumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResumePoint {
    /// The offset of the next record to read.
    pub offset: u64,
    /// The sequence number of the next event.
    pub next_seq: u64,
    /// Whether both values are already committed. If not, the caller must commit them before it sends an
    /// event.
    pub is_committed: bool,
}

/// Computes the resume point from the committed offset and its checkpoint.
///
/// `highest_seq` asks the chain for the stream's highest used sequence number, and is called only if this key
/// has no checkpoint. While that number is unknown, there is no resume point.
pub fn resume_point<E>(
    committed: Option<(u64, Option<Checkpoint>)>,
    log: Watermarks,
    start_at: StartAt,
    origin: &Origin,
    highest_seq: impl FnOnce() -> Result<Option<u64>, E>,
) -> Result<Option<ResumePoint>, E> {
    let (committed, checkpoint) = committed.unzip();
    let mut offset = match committed {
        Some(offset) if (log.low..=log.high).contains(&offset) => offset,
        // The partition was never read, its records have expired, or its log was replaced.
        _ => log.low,
    };
    // A different key has separate streams, so its checkpoint does not apply.
    let checkpoint = checkpoint.flatten().filter(|checkpoint| checkpoint.origin.producer == origin.producer);
    let next_seq = match checkpoint {
        Some(checkpoint) if committed == Some(offset) && checkpoint.origin == *origin => {
            return Ok(Some(ResumePoint { offset, next_seq: checkpoint.next_seq, is_committed: true }));
        }
        // Events sent after the checkpoint cannot be reproduced, so their numbers are skipped.
        Some(checkpoint) => checkpoint.next_seq.saturating_add(TRANSACTION_RECORDS_MAX),
        None => match highest_seq()? {
            None => return Ok(None),
            Some(0) => {
                // Kafka deletes a group's offsets with their topic, so only the chain can tell that a source is new.
                if committed.is_none() && start_at == StartAt::Newest {
                    offset = log.high;
                }
                1
            }
            // The most recently sent events may not be decided yet.
            Some(highest_seq) => highest_seq.saturating_add(TRANSACTION_RECORDS_MAX).saturating_add(1),
        },
    };
    Ok(Some(ResumePoint { offset, next_seq, is_committed: false }))
}

/// A stream has no waiting events once the chain has decided none of them for 5 s. In that time, a third node takes
/// over a partition from two failed ones.
const QUIET_MS: u64 = 5000;

/// A node's proven answer about a stream. Times are in ms since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamProgress {
    /// The highest used sequence number, or 0 for a new stream.
    pub highest_seq: u64,
    /// The time of the decision that proves the number.
    pub decided_at_ms: u64,
    /// The gateway's clock at the arrival of the answer.
    pub read_at_ms: u64,
}

/// Waits until the chain has decided the events that an earlier gateway has left in the event topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct BacklogWatch {
    /// The highest number so far, and the time since which the gateway knows it.
    highest: Option<(u64, u64)>,
}

impl BacklogWatch {
    /// Returns the stream's highest number once a late enough decision still shows it. A lagging node and a stalled
    /// chain have no such decision.
    pub fn observe(&mut self, progress: StreamProgress) -> Option<u64> {
        let (seq, since_ms) = match self.highest {
            Some((seq, since_ms)) if progress.highest_seq <= seq => (seq, since_ms),
            _ => (progress.highest_seq, progress.read_at_ms.max(progress.decided_at_ms)),
        };
        self.highest = Some((seq, since_ms));
        (progress.decided_at_ms >= since_ms.saturating_add(QUIET_MS)).then_some(seq)
    }
}
