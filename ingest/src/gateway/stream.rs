//! One partition as a stream of events: each record that is one has the next number.

use std::fmt;

use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Digest, Kid, Refusal};
use prost::Message as _;
use serde::Deserialize;

use super::Mapping;
use crate::source::Record;

/// The stream of a partition.
#[derive(Clone, Debug)]
pub struct Stream {
    number: u32,
    checkpoint: Checkpoint,
}

impl Stream {
    /// A stream whose next event has the number `next`.
    #[must_use]
    pub const fn new(number: u32, origin: Origin, next_seq: u64) -> Self {
        Self { number, checkpoint: Checkpoint { origin, next_seq } }
    }

    /// What is to be kept with the offset behind the last record.
    #[must_use]
    pub const fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// The key of its records: they stand in one partition, so that its events are decided in their order.
    #[must_use]
    pub fn record_key(&self) -> String {
        format!("{}/{}", self.checkpoint.origin.producer, self.number)
    }

    /// The event of the next record, to be signed; or why it is none, and then no number is used.
    pub fn next_event(&mut self, record: &Record, mapping: &Mapping) -> Result<Vec<u8>, Refusal> {
        let mut event = mapping.event(record)?;
        event.producer = self.checkpoint.origin.producer.0.as_bytes().to_vec();
        event.stream = self.number;
        event.seq = self.checkpoint.next_seq;
        let bytes = event.encode_to_vec();
        SignedEvent::decode_unsigned(&bytes)?;
        self.checkpoint.next_seq = self.checkpoint.next_seq.saturating_add(1);
        Ok(bytes)
    }
}

/// 128 records in a transaction: so many numbers may be spent behind the last mark. Four gaps of them in one chunk of the chain's
/// window still let it move at once (docs/effects.md, §3).
pub const TRANSACTION_RECORDS_MAX: u64 = 128;
/// What a mark begins with, for whoever finds it among the offsets of a group.
const PREFIX: &str = "cybermesh-gateway/1";

/// Whose numbers they are, and what events are made by.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The key that signs.
    pub producer: Kid,
    /// The mark of the mapping.
    pub mapping: String,
}

/// What is kept with the offset of a partition, in the same transaction as the events before it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// By whom.
    pub origin: Origin,
    /// The number of the next event.
    pub next_seq: u64,
}

impl Checkpoint {
    /// The mark of a text, if it is one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let is_ours = words.next() == Some(PREFIX);
        let producer = Digest::from_hex(words.next()?).map(Kid)?;
        let mapping = words.next()?.to_owned();
        let next_seq = words.next()?.parse().ok()?;
        (is_ours && words.next().is_none()).then_some(Self { origin: Origin { producer, mapping }, next_seq })
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{PREFIX} {} {} {}", self.origin.producer, self.origin.mapping, self.next_seq)
    }
}

/// Where a topic is begun that was never read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StartAt {
    /// At its oldest record.
    Oldest,
    /// At what comes from now on.
    #[default]
    Newest,
}

/// What a partition's log has: the offset of its first record, and the one behind its last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// The first one.
    pub low: u64,
    /// Behind the last one.
    pub high: u64,
}

/// Where a partition goes on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResumePoint {
    /// With which record.
    pub offset: u64,
    /// With which number.
    pub next_seq: u64,
    /// Whether just that is kept already. If not, it has to be before anything is sent.
    pub is_committed: bool,
}

/// Where a partition goes on, given the offset that is kept and what stands beside it. `top` asks the chain for the highest
/// number that the stream has used: only where nobody else knows.
pub fn resume_point<E>(
    committed: Option<(u64, Option<Checkpoint>)>,
    log: Watermarks,
    start_at: StartAt,
    origin: &Origin,
    highest_seq: impl FnOnce() -> Result<u64, E>,
) -> Result<ResumePoint, E> {
    let (committed, checkpoint) =
        committed.map_or((None, None), |(offset, checkpoint)| (Some(offset), checkpoint));
    let offset = match (committed, start_at) {
        (Some(offset), _) if (log.low..=log.high).contains(&offset) => offset,
        (None, StartAt::Newest) => log.high,
        // Never read; or records have expired, or another log has taken the place of this one.
        _ => log.low,
    };
    // Another key has streams of its own.
    let checkpoint = checkpoint.filter(|checkpoint| checkpoint.origin.producer == origin.producer);
    let next_seq = match checkpoint {
        Some(checkpoint) if committed == Some(offset) && checkpoint.origin == *origin => {
            return Ok(ResumePoint { offset, next_seq: checkpoint.next_seq, is_committed: true });
        }
        // What was sent behind the mark would not come again as it was.
        Some(checkpoint) => checkpoint.next_seq.saturating_add(TRANSACTION_RECORDS_MAX),
        None => match highest_seq()? {
            0 => 1,
            // What was sent last may not be decided yet.
            highest_seq => highest_seq.saturating_add(TRANSACTION_RECORDS_MAX).saturating_add(1),
        },
    };
    Ok(ResumePoint { offset, next_seq, is_committed: false })
}
