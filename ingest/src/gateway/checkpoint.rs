//! Where a partition goes on, and with which number.
//!
//! Nodes read events of transactions that were aborted, too: a number is spent as soon as its event was sent. So what is read
//! again has to come to the same numbers, and where that is not certain, numbers are left out.

use std::fmt;

use cybermesh_proto::{Digest, Kid};
use serde::Deserialize;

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
        let (mapping, next_seq) = (words.next()?.to_owned(), words.next()?.parse().ok()?);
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
