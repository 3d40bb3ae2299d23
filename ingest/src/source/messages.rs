//! What a refusal by the mempool, or an outcome without effect, means for a record.

use cybermesh_proto::{Code, Digest, ItemId, Refusal};

use super::{EventMeta, Position, Record};

/// What one partition may take of memory and time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Records that are not final.
    pub records: usize,
    /// Their bytes.
    pub bytes: usize,
    /// Events that are with the gate at once: it checks in the order in which they come, and what comes from elsewhere stands behind them.
    /// Those it has let in, the mempool shares out.
    pub in_flight: usize,
    /// After how many ms the next node takes over.
    pub takeover_ms: u64,
    /// For how many ms an event that is refused for now is handed in again.
    pub retry_ms: u64,
}

impl Default for Limits {
    /// 8,192 records and 4 MiB: some seconds of a busy partition. 256 at the gate: it checks so many together. Takeover after 2 s, several times what a decision takes.
    fn default() -> Self {
        Self { records: 8192, bytes: 4 * 1024 * 1024, in_flight: 256, takeover_ms: 2000, retry_ms: 30_000 }
    }
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Input {
    /// The next record was read. What is final of it already was looked up after the last [`Input::Decided`].
    Read {
        /// The record.
        record: Record,
        /// What it says of itself, or why it is no event.
        meta: Result<EventMeta, Refusal>,
        /// Whether it is decided, certified, or as good as that.
        decided: bool,
        /// How many nodes come before this one.
        rank: usize,
    },
    /// The gate has let something in, or refused it.
    Answered,
    /// An event has its final outcome in a certified block.
    Decided(ItemId),
    /// The record of this event at this offset was refused. Another one may be signed otherwise, and sound.
    Refused(u64, ItemId, Refusal),
    /// The mempool let an event go without a final outcome.
    Dropped(ItemId, Refusal),
    /// A block was decided; the time by which others take over.
    Block(u64),
    /// A letter about this offset stands committed, with this mark.
    DeadLetterSeen(u64, Digest),
    /// The broker has acknowledged this node's letter.
    DeadLetterWritten(u64),
    /// This node's letter could not be written.
    DeadLetterFailed(u64),
}

/// What is to be done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Hand the event of this record in.
    Submit(Record),
    /// Write a letter about this record.
    DeadLetter(Record, Refusal),
    /// Read no more, but keep polling.
    Pause,
    /// Read on.
    Resume,
    /// Everything up to here is final.
    Advanced(Position),
}

/// Whether it helps to hand the same event in again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retry {
    /// This node takes nothing now: with the next block, for as long as it takes.
    NodeBusy,
    /// Its producer has its share: with the next block, while there is patience.
    OverQuota,
    /// Something has to change first: after a while, while there is patience.
    AfterStateChange,
    /// Never as it stands.
    Never,
}

pub(super) const fn retry_policy(code: Code) -> Retry {
    match code {
        Code::MempoolFull | Code::NodeNotReady | Code::NodeStopping | Code::NodeHalted => Retry::NodeBusy,
        Code::MempoolShare => Retry::OverQuota,
        // The key may be registered and not certified here yet; the window of a stream may move.
        Code::AuthnDenyUnknownKey | Code::EventBeyondSpan => Retry::AfterStateChange,
        _ => Retry::Never,
    }
}
