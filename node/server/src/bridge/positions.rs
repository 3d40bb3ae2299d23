//! The positions of the bridge, which the node keeps in `data/positions`.
//!
//! The file lies beside the stores, so a snapshot does not replace it. The positions belong to one chain. A lost or
//! foreign file costs only repeated work: the bridge reads `ai.*` from the start, and the peers say which records Kafka
//! may lack.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use cybermesh_api::pb;
use cybermesh_model::chain::SOURCES;
use cybermesh_proto::limits::PARTITIONS_MAX;
use cybermesh_proto::{ChainId, Digest};
use cybermesh_service::SetupError;
use cybermesh_service::files::{PRIVATE, replace_with_mode};
use cybermesh_service::time::now_ms;
use cybermesh_verify::Partition;
use prost::Message as _;

use crate::home::{Home, POSITIONS};

/// A new bridge answers for the records of the last 10 minutes.
pub(super) const LOOK_BACK_MS: u64 = 600_000;
/// A bookmark has at most 128 bytes, so the file has a few megabytes at most.
pub(super) const NOTE_BYTES_MAX: usize = 128;

/// The format of the file.
#[derive(prost::Message)]
struct Saved {
    #[prost(bytes = "vec", tag = "1")]
    chain: Vec<u8>,
    #[prost(uint64, tag = "2")]
    duty_since_ms: u64,
    #[prost(bool, tag = "3")]
    is_settled: bool,
    #[prost(message, optional, tag = "4")]
    positions: Option<pb::Positions>,
}

/// The progress of a node's bridge.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Positions {
    /// Without a position, the bridge answers for the records that were decided from this time on.
    pub(super) duty_since_ms: u64,
    /// Whether enough peers have said which earlier records Kafka may lack.
    pub(super) is_settled: bool,
    sources: BTreeMap<(u32, u32), pb::SourcePosition>,
    pub(super) records: BTreeMap<Partition, pb::RecordPosition>,
}

/// Returns the name of an inbound topic, if the numbers can name a partition.
pub(super) fn source_name(topic: u32, partition: u32) -> Option<&'static str> {
    if partition >= PARTITIONS_MAX {
        return None;
    }
    SOURCES.get(usize::try_from(topic).ok()?).copied()
}

impl Positions {
    pub(super) fn since(duty_since_ms: u64) -> Self {
        Self { duty_since_ms, ..Self::default() }
    }

    /// Reads the file. The result is `None` if the file is missing, damaged, or of another chain.
    pub(super) fn load(path: &Path, chain: ChainId) -> io::Result<Option<Self>> {
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let saved = Saved::decode(bytes.as_slice()).unwrap_or_default();
        if saved.chain != chain.0.as_bytes() {
            tracing::warn!(event = "positions_ignored", problem = "the file is damaged or of another chain");
            return Ok(None);
        }
        let mut loaded = Self { is_settled: saved.is_settled, ..Self::since(saved.duty_since_ms) };
        let pb::Positions { sources, records } = saved.positions.unwrap_or_default();
        loaded.take_sources(sources);
        loaded.take_records(records, |_| Some(u64::MAX));
        Ok(Some(loaded))
    }

    pub(super) fn save(&self, path: &Path, chain: ChainId) -> io::Result<()> {
        let saved = Saved {
            chain: chain.0.as_bytes().to_vec(),
            duty_since_ms: self.duty_since_ms,
            is_settled: self.is_settled,
            positions: self.message(),
        };
        replace_with_mode(path, &saved.encode_to_vec(), PRIVATE)
    }

    /// Returns the positions for a bridge, if there are any.
    pub(super) fn message(&self) -> Option<pb::Positions> {
        let positions = pb::Positions {
            sources: self.sources.values().cloned().collect(),
            records: self.records.values().cloned().collect(),
        };
        (positions != pb::Positions::default()).then_some(positions)
    }

    /// Takes the valid positions. A partition that the bridge does not name keeps its position.
    pub(super) fn take_sources(&mut self, reported: Vec<pb::SourcePosition>) {
        for position in reported {
            if source_name(position.topic, position.partition).is_some()
                && (position.hash.is_empty() || Digest::from_slice(&position.hash).is_some())
            {
                self.sources.insert((position.topic, position.partition), position);
            }
        }
    }

    /// Takes the positions that do not exceed the `head` of their partition. A position beyond its head is not
    /// lowered, because its bookmark would let the bridge skip future records.
    pub(super) fn take_records(
        &mut self,
        reported: Vec<pb::RecordPosition>,
        head: impl Fn(Partition) -> Option<u64>,
    ) {
        for position in reported {
            let Ok(topic) = u16::try_from(position.topic) else { continue };
            let partition = Partition { topic, number: position.partition };
            if Some(position.seq) <= head(partition) && position.bookmark.len() <= NOTE_BYTES_MAX {
                self.records.insert(partition, position);
            }
        }
    }

    /// Moves the duty back to `since_ms`. The outbound positions say nothing about the earlier records, so they go.
    pub(super) fn extend_duty(&mut self, since_ms: u64) {
        if since_ms < self.duty_since_ms {
            tracing::info!(event = "duty_extended", since_ms);
            self.duty_since_ms = since_ms;
            self.records.clear();
        }
    }
}

/// Forgets the positions of a stopped node. Its bridge then reads `ai.*` from the start, and checks the outbound records
/// of the last `hours` against Kafka.
pub fn reset_positions(home: &Home, hours: u32) -> Result<(), SetupError> {
    let _locked = home.lock_data()?;
    let path = home.folder.join(POSITIONS);
    let positions = Positions::since(now_ms().saturating_sub(u64::from(hours) * 3_600_000));
    positions.save(&path, home.genesis.chain()).map_err(|error| SetupError::file(&path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(topic: u32, seq: u64, bookmark_bytes: usize) -> pb::RecordPosition {
        pb::RecordPosition { topic, partition: 0, seq, bookmark: vec![7; bookmark_bytes] }
    }

    fn source(topic: u32, partition: u32, hash_bytes: usize) -> pb::SourcePosition {
        pb::SourcePosition { topic, partition, offset: 5, hash: vec![7; hash_bytes] }
    }

    fn reported() -> Positions {
        let mut positions = Positions { is_settled: true, ..Positions::since(1000) };
        positions.take_sources(vec![source(1, 0, 0), source(2, 11, 32)]);
        positions.take_records(vec![record(0, 9, 40)], |_| Some(9));
        positions
    }

    #[test]
    fn positions_of_a_lying_bridge_leave_the_true_ones() {
        let mut positions = reported();
        positions.take_sources(vec![
            source(3, 0, 32),
            source(0, PARTITIONS_MAX, 32),
            source(2, 11, 33),
            source(2, 12, 31),
        ]);
        let lies = vec![record(0, 10, 41), record(0, 9, 129), record(1, 0, 0), record(1 << 16, 1, 0)];
        positions.take_records(lies, |partition| (partition.topic == 0).then_some(9));
        assert_eq!(positions, reported());
    }

    #[test]
    fn file_serves_only_its_own_chain() {
        let folder = tempfile::TempDir::new().unwrap();
        let path = folder.path().join("positions");
        let [own, other] = [1, 2].map(|byte| ChainId(Digest::new([byte; 32])));
        assert_eq!(Positions::load(&path, own).unwrap(), None);
        reported().save(&path, own).unwrap();
        assert_eq!(
            [own, other].map(|chain| Positions::load(&path, chain).unwrap()),
            [Some(reported()), None]
        );
        std::fs::write(&path, "damaged").unwrap();
        assert_eq!(Positions::load(&path, own).unwrap(), None);
    }

    #[test]
    fn only_an_earlier_duty_drops_the_outbound_positions() {
        let mut positions = reported();
        positions.extend_duty(1000);
        assert_eq!(positions, reported());
        positions.extend_duty(999);
        let kept = pb::Positions { sources: vec![source(1, 0, 0), source(2, 11, 32)], records: Vec::new() };
        assert_eq!((positions.duty_since_ms, positions.message()), (999, Some(kept)));
    }
}
