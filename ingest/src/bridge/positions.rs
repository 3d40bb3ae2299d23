//! The inbound positions, which the bridge takes from its node and reports back.

use std::collections::BTreeMap;

use cybermesh_api::pb;
use cybermesh_model::chain::SOURCES;
use cybermesh_proto::{Count, Digest};

use crate::kafka::TopicPartition;
use crate::source::{LogAnomaly, Position};

#[derive(Clone, Copy)]
enum Progress {
    /// No record is final yet, and reading began at this offset.
    Began(u64),
    /// This record ends the final prefix.
    Final(Position),
}

/// The progress in each partition that a bridge of this node has ever read.
#[derive(Default)]
pub(super) struct Positions(BTreeMap<TopicPartition, Progress>);

impl Positions {
    pub(super) fn from_saved(saved: &[pb::SourcePosition]) -> Self {
        let entries = saved.iter().filter_map(|saved| {
            let topic = (*SOURCES.get(saved.topic as usize)?).to_owned();
            let progress = Digest::from_slice(&saved.hash).map_or(Progress::Began(saved.offset), |hash| {
                Progress::Final(Position { offset: Count::new(saved.offset), hash })
            });
            Some((TopicPartition { topic, partition: saved.partition }, progress))
        });
        Self(entries.collect())
    }

    pub(super) fn to_report(&self) -> Vec<pb::SourcePosition> {
        let entries = self.0.iter().map(|(tp, progress)| {
            let (offset, hash) = match progress {
                Progress::Began(offset) => (*offset, Vec::new()),
                Progress::Final(position) => (position.offset.get(), position.hash.as_bytes().to_vec()),
            };
            pb::SourcePosition { topic: topic_index(tp), partition: tp.partition, offset, hash }
        });
        entries.collect()
    }

    pub(super) fn get(&self, tp: &TopicPartition) -> Option<Position> {
        match self.0.get(tp)? {
            Progress::Began(_) => None,
            Progress::Final(position) => Some(*position),
        }
    }

    pub(super) fn set(&mut self, tp: &TopicPartition, position: Position) {
        self.0.insert(tp.clone(), Progress::Final(position));
    }

    /// Notes the oldest offset of a partition without a final record. Returns the records that have expired since the
    /// previous note.
    pub(super) fn begin_at(&mut self, tp: &TopicPartition, offset: u64) -> Option<LogAnomaly> {
        let Progress::Began(began) = self.0.entry(tp.clone()).or_insert(Progress::Began(offset)) else {
            return None;
        };
        let from = std::mem::replace(began, offset);
        (from < offset).then_some(LogAnomaly::Expired { from, to: offset })
    }
}

/// Returns the index of a partition's topic among the inbound topics.
pub(super) fn topic_index(tp: &TopicPartition) -> u32 {
    SOURCES.iter().take_while(|topic| **topic != tp.topic).fold(0, |index: u32, _| index.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restart(positions: &Positions) -> Positions {
        Positions::from_saved(&positions.to_report())
    }

    #[test]
    fn records_that_came_and_expired_while_the_bridge_was_down_are_reported_once() {
        let tp = TopicPartition { topic: SOURCES[1].into(), partition: 3 };
        let mut positions = Positions::default();
        assert_eq!(positions.begin_at(&tp, 5), None, "a new bridge does not answer for the past");

        let mut positions = restart(&positions);
        assert_eq!(positions.get(&tp), None);
        assert_eq!(positions.begin_at(&tp, 9), Some(LogAnomaly::Expired { from: 5, to: 9 }));
        assert_eq!(restart(&positions).begin_at(&tp, 9), None);
    }

    #[test]
    fn final_record_outlives_a_restart_and_a_new_beginning() {
        let tp = TopicPartition { topic: SOURCES[0].into(), partition: 0 };
        let position = Position { offset: Count::new(7), hash: Digest::new([1; 32]) };
        let mut positions = Positions::default();
        positions.set(&tp, position);
        assert_eq!(positions.begin_at(&tp, 20), None);
        assert_eq!(restart(&positions).get(&tp), Some(position));
    }
}
