//! Decides at which record and offset a bridge begins in each partition.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::Height;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_verify::{Partition, Topics};

use super::messages::{Position, Standing};
use super::outbox::{OutboxReader, StoreReadError, if_kept};

/// A recreated log gets the records of the last ten minutes, and younger records never count as expired.
const RECENT_MS: u64 = 600_000;
/// Bridges round the recent time down to a minute. With different times, each would write a recreated log once more.
const MINUTE_MS: u64 = 60_000;
/// A reader without an offset begins 2 minutes early, which covers skewed clocks.
const LOOK_BACK_MS: u64 = 120_000;

/// The state from which a [`Relay`](super::Relay) begins.
#[derive(Clone)]
pub struct Start {
    /// The genesis.
    pub genesis: TrustedGenesis,
    /// The node's place in the chain.
    pub standing: Standing,
    /// The saved positions. A position above the certified head is a lie, and is ignored.
    pub saved: BTreeMap<Partition, Position>,
    /// The partitions whose log was replaced after the positions were saved.
    pub recreated: BTreeSet<Partition>,
    /// Without a position, the bridge answers for the records that were decided from this time on, in ms since 1970.
    pub duty_since_ms: u64,
    /// A random number. A lying bridge must not know when the others look for lag.
    pub seed: u64,
}

impl Start {
    /// Returns the first position of each partition, and the time from which a reader without an offset reads.
    pub(super) fn positions(
        &self,
        topics: &Topics,
        now_ms: u64,
        outbox: &dyn OutboxReader,
    ) -> Result<(BTreeMap<Partition, Position>, u64), StoreReadError> {
        let (_, duty) = outbox.heads_at(self.duty_since_ms)?;
        let (_, recent) = outbox.heads_at(recent_since_ms(now_ms))?;
        let mut positions = BTreeMap::new();
        for (partition, &head) in topics.partitions().zip(&self.standing.heads) {
            let saved = self.saved.get(&partition).copied().filter(|saved| saved.seq <= head);
            let is_recreated = self.recreated.contains(&partition);
            let seq = saved.map_or(partition.head(&duty).min(head), |saved| saved.seq);
            let position = match saved {
                Some(saved) if !is_recreated => saved,
                _ if partition == topics.epochs() => Position { seq: 0, offset: Some(0) },
                _ if is_recreated => Position { seq: seq.min(partition.head(&recent)), offset: Some(0) },
                _ => Position { seq, offset: None },
            };
            positions.insert(partition, position);
        }
        let mut since_ms = self.duty_since_ms;
        let commits = topics.commits();
        // A new commits log must prove every record that is still missing.
        if let Some(mut position) = positions.get(&commits).copied()
            && Some(&position) != self.saved.get(&commits).filter(|_| !self.recreated.contains(&commits))
            && let Some(height) = oldest_missing(topics, &positions, outbox)?
            && let Some((seq, decision)) = if_kept(outbox.decision(height))?
        {
            position.seq = position.seq.min(seq.saturating_sub(1));
            positions.insert(commits, position);
            since_ms = since_ms.min(decision.time_us.get() / 1000);
        }
        Ok((positions, since_ms.saturating_sub(LOOK_BACK_MS)))
    }
}

/// Returns the time from which records are recent.
pub(super) const fn recent_since_ms(now_ms: u64) -> u64 {
    (now_ms.saturating_sub(RECENT_MS) / MINUTE_MS).saturating_mul(MINUTE_MS)
}

/// Returns the lowest height with a record that the node keeps and that follows its partition's position.
fn oldest_missing(
    topics: &Topics,
    positions: &BTreeMap<Partition, Position>,
    outbox: &dyn OutboxReader,
) -> Result<Option<Height>, StoreReadError> {
    let (_, floors) = outbox.heads_at(0)?;
    let mut heights = Vec::new();
    for (&partition, position) in positions.iter().filter(|(partition, _)| **partition != topics.epochs()) {
        let seq = position.seq.max(partition.head(&floors)).saturating_add(1);
        heights.extend(if_kept(outbox.height_of(partition, seq))?);
    }
    Ok(heights.into_iter().min())
}
