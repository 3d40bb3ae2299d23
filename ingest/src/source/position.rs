//! How far a partition is done: what the state keeps of a source, in the write of a block.

use cybermesh_proto::wire::Wire;
use cybermesh_proto::{Count, Digest};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// The end of what is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Position {
    /// Offset of the last record that is final, with all before it.
    pub offset: Count,
    /// Its mark. It is read again at each beginning: another record there means another log.
    pub hash: Digest,
}

impl Wire for Position {
    const NAME: &'static str = "position of a source";
    /// 64 bytes: a number and a hash.
    const BYTES_MAX: usize = 64;
}

/// Something about a log that a person should know.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogAnomaly {
    /// Records went before this node had read them.
    Expired {
        /// The first offset that is missing.
        from: u64,
        /// The first one that is there.
        to: u64,
    },
    /// This is another log than the one that was read: the topic was made anew, or cut off.
    Replaced,
}

/// The beginning of reading.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResumePoint {
    /// The offset.
    pub offset: u64,
    /// The mark of the record there, which was read before: another one means another log.
    pub expected_hash: Option<Digest>,
    /// What is strange about it.
    pub anomaly: Option<LogAnomaly>,
}

/// Where to begin in a log of the offsets from `low` on, below `high`. Without a position: with the oldest record there is.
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
            let resume_point = resume_point(Some(&position), low, high);
            (resume_point.offset, resume_point.expected_hash.is_some(), resume_point.anomaly)
        };
        assert_eq!(at(0, 8), (7, true, None));
        assert_eq!(at(7, 9), (7, true, None));
        assert_eq!(at(8, 9), (8, false, None), "it went, and nothing else");
        assert_eq!(at(10, 12), (10, false, Some(LogAnomaly::Expired { from: 8, to: 10 })));
        assert_eq!(at(0, 7), (0, false, Some(LogAnomaly::Replaced)));
        assert_eq!(resume_point(None, 3, 9), ResumePoint { offset: 3, expected_hash: None, anomaly: None });
    }
}
