//! What a bridge knows about one partition: which records are present, where its own copies are, and how far it sees.
//!
//! A bridge writes only to a partition that is current or blind. The partition is *current* if the bridge has verified it
//! up to a high watermark since its last doubt, and reads its own copies back within a second. The partition is *blind*
//! if it has not been current for 5 s although the broker answers, and the reader finds mostly junk. An acknowledgement
//! then stands for presence, except in the position.
//!
//! All times are on the relay's own clock, which stands still while the process does not run.

use std::collections::VecDeque;

use cybermesh_verify::{CheckedRecord, RecordStatus};

use super::messages::{End, Position};
use super::outbox::OutboundRecord;

/// A bridge that reads a copy back later than this could miss another writer for too long.
const READ_BACK_MS: u64 = 1000;
/// The time after which a partition that is not current can be blind.
const BLIND_MS: u64 = 5000;
/// A partition is blind if the junk is at least 7 times the accepted records. Four honest writers stay below this.
const JUNK_FACTOR: u64 = 7;
/// The cost of reading an offset, in addition to its bytes. A flood may consist of many records or of large ones.
const OFFSET_BYTES: u64 = 512;
/// The acknowledged copies that are remembered, at 24 bytes each. Only a blind partition gathers so many.
const UNREAD_MAX: usize = 65_536;
/// The pause after a failure doubles from 100 ms to 30 s.
const PAUSE_MIN_MS: u64 = 100;
const PAUSE_MAX_MS: u64 = 30_000;
/// A producer that has not reported for 30 s is stuck, or cut off.
const REPORT_MS: u64 = 30_000;
/// An own copy is reported about when it can be read. If a record is present much earlier, its copy is foreign.
const OVERTAKEN_MS: u64 = 500;
/// The time for which a bridge leaves the records that it lacks to the others.
const LACKING_MS: u64 = 60_000;
/// Another minute begins if the last one brought a sixteenth of the lacking records, so a trickle cannot prolong the wait.
const LACKING_SHARE: u64 = 16;

/// The writer of the copy that became present.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    Own,
    Foreign,
}

/// The progress of reading to the end of the log, after others may have written to it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Doubt {
    /// The bridge needs the high watermark.
    Open,
    /// The bridge must verify the records below this offset.
    Until(u64),
    Cleared,
}

/// A copy that waits for its delivery report.
struct Sent {
    seq: u64,
    bytes: usize,
    /// The offset and time of the accepted copy, if the reader was faster than the report.
    accepted_at: Option<(u64, u64)>,
}

/// An acknowledged copy of a missing record.
struct Stored {
    seq: u64,
    offset: u64,
    since_ms: u64,
}

/// The cost of the reading in a partition that is not current, in bytes.
#[derive(Clone, Copy)]
struct Sample {
    since_ms: u64,
    accepted: u64,
    junk: u64,
}

/// The current minute of waiting for records that the node lacks.
#[derive(Clone, Copy)]
struct Lack {
    waited_ms: u64,
    present: u64,
}

/// The state of one partition.
pub(super) struct Track {
    /// The newest certified number.
    pub(super) head: u64,
    /// The node lacks the records up to this number.
    pub(super) floor: u64,
    /// The heads at the last look for lag, and at the look before it.
    looked: u64,
    due: u64,
    present: u64,
    /// The offset after the last verified record.
    verified: Option<u64>,
    /// The offset after the last record that the verifier has got.
    pushed: u64,
    /// The newest position that is not above the head.
    position: Position,
    /// A position above the head, which becomes valid once the node has caught up.
    ahead: Option<Position>,
    doubt: Doubt,
    sample: Option<Sample>,
    is_blind: bool,
    unreported: VecDeque<Sent>,
    unreported_bytes: usize,
    /// The time of the last report, or of the first unreported copy.
    heard_ms: u64,
    unread: VecDeque<Stored>,
    /// Whether the broker has acknowledged a copy of this producer. A broker checks the order only from then on.
    is_ordered: bool,
    pause_ms: u64,
    paused_until_ms: u64,
    lack: Option<Lack>,
}

impl Track {
    pub(super) fn new(position: Position) -> Self {
        Self {
            head: position.seq,
            floor: 0,
            looked: 0,
            due: 0,
            present: position.seq,
            verified: position.offset,
            pushed: position.offset.unwrap_or(0),
            position,
            ahead: None,
            doubt: Doubt::Open,
            sample: None,
            is_blind: false,
            unreported: VecDeque::new(),
            unreported_bytes: 0,
            heard_ms: 0,
            unread: VecDeque::new(),
            is_ordered: false,
            pause_ms: 0,
            paused_until_ms: 0,
            lack: None,
        }
    }

    pub(super) const fn position(&self) -> Position {
        self.position
    }

    pub(super) const fn present(&self) -> u64 {
        self.present
    }

    /// Returns the last number that is present or acknowledged.
    pub(super) fn acknowledged(&self) -> u64 {
        self.unread.back().map_or(self.present, |copy| copy.seq)
    }

    /// Returns the last number that is present, acknowledged or on its way.
    pub(super) fn sent(&self) -> u64 {
        self.unreported.back().map_or(0, |copy| copy.seq).max(self.acknowledged())
    }

    /// Returns the last number that counts as present.
    pub(super) fn done(&self) -> u64 {
        if self.is_blind { self.acknowledged() } else { self.present }
    }

    /// Counts the own copies that do not count as present yet.
    pub(super) fn outstanding(&self) -> u64 {
        self.sent().saturating_sub(self.done())
    }

    pub(super) const fn unreported_bytes(&self) -> usize {
        self.unreported_bytes
    }

    pub(super) fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    pub(super) const fn is_blind(&self) -> bool {
        self.is_blind
    }

    pub(super) fn is_current(&self, now_ms: u64) -> bool {
        let is_late = |copy: &Stored| now_ms.saturating_sub(copy.since_ms) > READ_BACK_MS;
        self.doubt == Doubt::Cleared && !self.unread.front().is_some_and(is_late)
    }

    /// Returns whether the node lacks the next record to be sent.
    pub(super) fn lacks(&self) -> bool {
        self.sent() < self.floor
    }

    /// Returns whether a record is missing that the node keeps.
    pub(super) fn is_missing(&self) -> bool {
        self.done() < self.head && !self.lacks()
    }

    pub(super) const fn on_look(&mut self) {
        (self.due, self.looked) = (self.looked, self.head);
    }

    /// Returns whether the next record to be sent is overdue.
    pub(super) fn is_next_overdue(&self) -> bool {
        self.sent() < self.due
    }

    /// Returns whether a record that the node keeps was missing at the last two looks for lag, and still is.
    pub(super) fn is_overdue(&self) -> bool {
        self.done() < self.due && !self.lacks()
    }

    pub(super) const fn is_paused(&self, now_ms: u64) -> bool {
        now_ms < self.paused_until_ms
    }

    /// Returns whether the bridge may send another record.
    pub(super) fn is_open(&self, now_ms: u64) -> bool {
        (self.is_blind || self.is_current(now_ms))
            && !self.is_paused(now_ms)
            && (self.is_ordered || self.unreported.is_empty())
    }

    /// Notes where the reader begins. Returns the number of offsets that have expired unread.
    pub(super) fn on_opened(&mut self, offset: u64) -> u64 {
        // The offsets before a start by time may hold anything, so they excuse no missing record.
        let expired = if self.verified.is_some() { offset.saturating_sub(self.pushed) } else { 0 };
        (self.verified, self.pushed) = (Some(offset), offset);
        expired
    }

    pub(super) const fn on_read(&mut self, offset: u64) {
        self.pushed = offset.saturating_add(1);
    }

    /// Notes a verified record. Returns the writer if the record became present, unless a report must tell that. The
    /// report tells it only if the record has a time, because a leader ignores some foreign copies.
    pub(super) fn on_checked(&mut self, record: &CheckedRecord, now_ms: Option<u64>) -> Option<Writer> {
        let is_next = record.status == RecordStatus::Next;
        if let Some(sample) = &mut self.sample {
            let skipped = record.offset.saturating_sub(self.verified.unwrap_or(record.offset));
            sample.junk = sample.junk.saturating_add(skipped.saturating_mul(OFFSET_BYTES));
            let sum = if is_next { &mut sample.accepted } else { &mut sample.junk };
            *sum = sum.saturating_add(OFFSET_BYTES).saturating_add(record.value.len() as u64);
        }
        self.verified = self.verified.max(Some(record.offset.saturating_add(1)));
        if !is_next {
            return None;
        }
        (self.present, self.pause_ms, self.paused_until_ms) = (record.seq, 0, 0);
        if let Ok(index) = self.unreported.binary_search_by_key(&record.seq, |copy| copy.seq) {
            self.unreported.get_mut(index)?.accepted_at = now_ms.map(|now_ms| (record.offset, now_ms));
            return None;
        }
        match self.unread.front() {
            // The bridge has forgotten its copy.
            Some(copy) if copy.seq > record.seq => None,
            Some(_) => self.unread.pop_front().map(|copy| writer(copy.offset, record.offset)),
            None => Some(Writer::Foreign),
        }
    }

    /// Gives up the records up to `seq`.
    pub(super) fn pass(&mut self, seq: u64) {
        self.present = seq;
        self.unread.retain(|copy| copy.seq > seq);
    }

    pub(super) fn on_sent(&mut self, record: &OutboundRecord, now_ms: u64) {
        if self.unreported.is_empty() {
            self.heard_ms = now_ms;
        }
        self.unreported.push_back(Sent { seq: record.seq, bytes: record.size(), accepted_at: None });
        self.unreported_bytes = self.unreported_bytes.saturating_add(record.size());
    }

    /// Notes the acknowledgement of the oldest unreported copy. Returns the writer if the record is already present.
    pub(super) fn on_stored(&mut self, offset: u64, now_ms: u64) -> Option<Writer> {
        let Sent { seq, bytes, accepted_at } = self.unreported.pop_front()?;
        self.unreported_bytes = self.unreported_bytes.saturating_sub(bytes);
        (self.is_ordered, self.heard_ms) = (true, now_ms);
        if seq > self.present {
            if self.unread.len() >= UNREAD_MAX {
                self.unread.pop_front();
            }
            self.unread.push_back(Stored { seq, offset, since_ms: now_ms });
        }
        accepted_at.map(|(accepted, _)| writer(offset, accepted))
    }

    /// Pauses the partition after a failure. The other partitions go on, because the cause may be this topic alone.
    pub(super) fn on_failed(&mut self, now_ms: u64) {
        if !self.is_paused(now_ms) {
            self.pause_ms = self.pause_ms.saturating_mul(2).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS);
            self.paused_until_ms = now_ms.saturating_add(self.pause_ms);
        }
    }

    /// Forgets the unreported copies. The acknowledged copies stay, because they are in the log.
    pub(super) fn abandon(&mut self) {
        self.unreported.clear();
        (self.unreported_bytes, self.is_ordered) = (0, false);
    }

    /// Returns whether the producer is stuck, or another bridge has overtaken its queue.
    pub(super) fn is_producer_late(&self, now_ms: u64) -> bool {
        let Some(oldest) = self.unreported.front() else { return false };
        now_ms.saturating_sub(self.heard_ms) > REPORT_MS
            || oldest.accepted_at.is_some_and(|(_, at_ms)| now_ms.saturating_sub(at_ms) > OVERTAKEN_MS)
    }

    /// Makes the bridge read to the end of the log before it writes again. An earlier doubt keeps its progress, because a
    /// process that pauses all the time would otherwise never write.
    pub(super) fn doubt(&mut self) {
        if self.doubt == Doubt::Cleared {
            self.doubt = Doubt::Open;
        }
    }

    /// Notes the end of the log, for which the bridge asked at `asked_ms`. Returns whether the log has lost an
    /// acknowledged copy.
    pub(super) fn on_end(&mut self, end: End, asked_ms: u64, now_ms: u64) -> bool {
        if self.verified >= Some(self.pushed) {
            self.pushed = self.pushed.max(end.read);
            self.verified = Some(self.pushed);
        }
        self.doubt = match self.doubt {
            Doubt::Open => Doubt::Until(end.high),
            Doubt::Until(high) => Doubt::Until(high.min(end.high)),
            Doubt::Cleared => Doubt::Cleared,
        };
        match self.sample {
            Some(sample) if now_ms.saturating_sub(sample.since_ms) < BLIND_MS => {}
            sample => {
                self.is_blind =
                    sample.is_some_and(|read| read.junk >= read.accepted.saturating_mul(JUNK_FACTOR));
                self.sample = Some(Sample { since_ms: now_ms, accepted: 0, junk: 0 });
            }
        }
        self.unread.back().is_some_and(|copy| copy.since_ms < asked_ms && copy.offset >= end.high)
    }

    /// Returns whether the reader has passed an acknowledged copy without accepting the record.
    pub(super) fn has_refused_copy(&self) -> bool {
        self.unread.front().is_some_and(|copy| Some(copy.offset) < self.verified)
    }

    /// Forgets the acknowledged copies, so that the bridge writes them again after a pause.
    pub(super) fn on_lost(&mut self, now_ms: u64) {
        self.unread.clear();
        self.on_failed(now_ms);
    }

    /// Draws the conclusions from the verified records.
    pub(super) fn settle(&mut self, now_ms: u64) {
        if matches!(self.doubt, Doubt::Until(high) if self.verified >= Some(high)) {
            self.doubt = Doubt::Cleared;
        }
        if self.is_current(now_ms) {
            (self.sample, self.is_blind) = (None, false);
        }
        let newest = Position { seq: self.present, offset: self.verified };
        if newest.seq <= self.head {
            (self.position, self.ahead) = (newest, None);
        } else if self.ahead.is_none_or(|ahead| ahead.seq <= self.head) {
            self.position = self.ahead.replace(newest).unwrap_or(self.position);
        }
    }

    /// Begins the minute anew, because the node is still fetching older records.
    pub(super) const fn on_fetched(&mut self) {
        if let Some(lack) = &mut self.lack {
            lack.waited_ms = 0;
        }
    }

    /// Starts or ends the wait for lacking records. Returns whether a wait has ended.
    pub(super) fn update_lack(&mut self) -> bool {
        if self.lacks() {
            self.lack.get_or_insert(Lack { waited_ms: 0, present: self.present });
            return false;
        }
        self.lack.take().is_some()
    }

    /// Counts the time between two answers of the broker, if the reader has kept up. Returns whether the wait for
    /// lacking records is over.
    pub(super) fn await_lacking(&mut self, end: End, elapsed_ms: u64) -> bool {
        let Some(lack) = &mut self.lack else { return false };
        if self.doubt == Doubt::Cleared {
            self.doubt = Doubt::Until(end.high);
        } else if !self.is_blind {
            return false;
        }
        lack.waited_ms = lack.waited_ms.saturating_add(elapsed_ms);
        let arrived = self.present.saturating_sub(lack.present);
        if arrived.saturating_mul(LACKING_SHARE) >= self.floor.saturating_sub(lack.present) {
            *lack = Lack { waited_ms: 0, present: self.present };
        }
        lack.waited_ms >= LACKING_MS
    }
}

const fn writer(own_offset: u64, accepted_offset: u64) -> Writer {
    if own_offset == accepted_offset { Writer::Own } else { Writer::Foreign }
}
