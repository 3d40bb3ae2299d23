//! Detects that a partition's log was replaced while the consumer was reading it.
//!
//! A client that does not fetch while a topic is deleted and recreated sees no error. It continues at its old offset and
//! skips the first records of the new log, or it stalls on its old leader epoch. A second client therefore rereads an
//! *anchor*, a record that was read earlier. An unchanged anchor counts as the same log, and the newest record that was
//! read before the check becomes the next anchor.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::reader::{Polled, Reader};
use super::{Connection, KafkaError, TopicPartition};
use crate::source::{Position, Record};

/// The time after which a check is given up, a third of the interval between checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A check that waits for the broker.
struct Check {
    /// The newest record that was read before the check.
    successor: Position,
    started: Instant,
}

/// The anchor of each partition, and the client that rereads it.
pub(super) struct Anchors {
    reader: Reader,
    anchors: BTreeMap<TopicPartition, Position>,
    checks: BTreeMap<TopicPartition, Check>,
}

impl Anchors {
    pub(super) fn new(connection: &Connection, group: &str) -> Result<Self, KafkaError> {
        let reader = Reader::new(connection, group, false)?;
        Ok(Self { reader, anchors: BTreeMap::new(), checks: BTreeMap::new() })
    }

    /// Notes that reading resumes after `position`, or at the beginning of the log. An existing anchor stays,
    /// because the position may belong to a new log. Reading from the beginning drops the anchor.
    pub(super) fn on_resume(&mut self, tp: &TopicPartition, position: Option<Position>) {
        if let Some(position) = position {
            self.anchors.entry(tp.clone()).or_insert(position);
        } else {
            self.anchors.remove(tp);
            self.checks.remove(tp);
        }
    }

    /// Returns the anchor of a partition.
    pub(super) fn get(&self, tp: &TopicPartition) -> Option<Position> {
        self.anchors.get(tp).copied()
    }

    /// Takes a record as the anchor of a partition that has none.
    pub(super) fn on_read(&mut self, tp: &TopicPartition, record: &Record) {
        if !self.anchors.contains_key(tp) {
            self.anchors.insert(tp.clone(), Position::of(record));
        }
    }

    /// Starts rereading the anchor, unless a check is running. `log` spans the watermarks. `newest`, the newest record
    /// read, replaces an expired anchor. Returns the anchor if the log ends before it, which counts as a replaced log.
    pub(super) fn check(
        &mut self,
        tp: &TopicPartition,
        log: Range<u64>,
        newest: Option<Position>,
    ) -> Result<Option<Position>, KafkaError> {
        let Some(anchor) = self.anchors.get_mut(tp) else { return Ok(None) };
        let (offset, successor) = (anchor.offset.get(), newest.unwrap_or(*anchor));
        if offset >= log.end {
            return Ok(Some(*anchor));
        }
        if offset < log.start {
            // The anchor has expired.
            *anchor = successor;
            self.checks.remove(tp);
        } else if !self.checks.contains_key(tp) {
            self.reader.assign(tp, offset)?;
            self.checks.insert(tp.clone(), Check { successor, started: Instant::now() });
        }
        Ok(None)
    }

    /// Returns the next partition whose log no longer has its anchor, and that anchor.
    pub(super) fn next_replaced(&mut self) -> Result<Option<(TopicPartition, Position)>, KafkaError> {
        while let Polled::Record(tp, record) = self.reader.poll(Duration::ZERO)? {
            self.reader.unassign(&tp)?;
            let (Some(check), Some(anchor)) = (self.checks.remove(&tp), self.anchors.get_mut(&tp)) else {
                continue;
            };
            if Position::of(&record) != *anchor {
                return Ok(Some((tp, *anchor)));
            }
            *anchor = check.successor;
        }
        if self.checks.values().any(|check| check.started.elapsed() > CHECK_TIMEOUT) {
            // This client may have stalled, too. The next checks use a new one.
            self.checks.clear();
            self.reader.reconnect()?;
        }
        Ok(None)
    }
}
