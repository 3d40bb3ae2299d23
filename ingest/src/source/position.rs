//! The stored position of a source partition, and the offset at which reading resumes.
//!
//! The bridge reports its positions to the node, which stores them.

use cybermesh_proto::{Count, Digest};

use super::Record;

/// The last record of a partition's final prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// The record's offset. This record and all earlier ones are final.
    pub offset: Count,
    /// The record's hash. The bridge rereads the record on resuming, to detect a replaced log.
    pub hash: Digest,
}

impl Position {
    /// Returns the offset and the hash of a record.
    #[must_use]
    pub fn of(record: &Record) -> Self {
        Self { offset: Count::new(record.offset), hash: record.hash() }
    }
}

/// An unexpected change of a partition's log, which is reported to the operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogAnomaly {
    /// Records were deleted before this node read them.
    Expired {
        /// The first offset that is missing.
        from: u64,
        /// The first offset that still exists.
        to: u64,
    },
    /// The log differs from the log read earlier: the topic was recreated or truncated.
    Replaced,
}

/// The point at which reading resumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResumePoint {
    /// The first offset to read.
    pub offset: u64,
    /// The hash of the record at `offset`, if it was read before. A mismatch means that the log was replaced.
    pub expected_hash: Option<Digest>,
    /// The anomaly that the offsets alone reveal, if any.
    pub anomaly: Option<LogAnomaly>,
}

/// Computes the resume point in a log with the offsets `low..high`. Without a position, reading starts at the
/// oldest record.
#[must_use]
pub fn resume_point(position: Option<&Position>, low: u64, high: u64) -> ResumePoint {
    let oldest = |anomaly| ResumePoint { offset: low, expected_hash: None, anomaly };
    let Some(position) = position else { return oldest(None) };
    let done = position.offset.get();
    if done >= high {
        return oldest(Some(LogAnomaly::Replaced));
    }
    if done < low {
        let from = done.saturating_add(1);
        return oldest((from < low).then_some(LogAnomaly::Expired { from, to: low }));
    }
    ResumePoint { offset: done, expected_hash: Some(position.hash), anomaly: None }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::Count;

    use super::*;

    #[test]
    fn resume_rereads_last_record_and_reports_anomalies() {
        let position = Position { offset: Count::new(7), hash: Digest::ZERO };
        let at = |low, high| {
            let resume = resume_point(Some(&position), low, high);
            (resume.offset, resume.expected_hash.is_some(), resume.anomaly)
        };
        assert_eq!(at(0, 8), (7, true, None));
        assert_eq!(at(7, 9), (7, true, None));
        assert_eq!(at(8, 9), (8, false, None), "only final records expired");
        assert_eq!(at(10, 12), (10, false, Some(LogAnomaly::Expired { from: 8, to: 10 })));
        assert_eq!(at(0, 7), (0, false, Some(LogAnomaly::Replaced)));
        assert_eq!(resume_point(None, 3, 9), ResumePoint { offset: 3, expected_hash: None, anomaly: None });
    }
}
