//! The outbound thread, which verifies `control.*` and writes the records that are missing there.
//!
//! The thread wakes at each certificate of its node. Its bookmarks go to the node with the reports, so the next bridge
//! resumes there. The thread neither reads nor writes while the topics are unsafe, but goes on counting late records.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use cybermesh_api::pb;
use cybermesh_keys::Fast;
use cybermesh_proto::{Count, Digest};
use cybermesh_service::time::now_us;
use cybermesh_verify::Partition;
use tokio::time::timeout;
use tonic::Status;

use super::deadlines::Deadlines;
use super::link::{BridgeError, Link, RETRY_INTERVAL};
use super::outbox::RemoteOutbox;
use crate::kafka::{Bookmark, PollError, RelayDriver};
use crate::relay::{Position, Standing, Start, StoreReadError};
use crate::source;

/// The interval between updates of the next report, which is also the precision of the deadlines.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the outbound loop until the bridge stops.
pub fn run(link: Link) -> Result<(), BridgeError> {
    let saved = link.welcome.positions.iter().flat_map(|positions| &positions.records);
    let mut bookmarks = saved.filter_map(decode).collect();
    // A node that catches up does not know the newest heads and epochs.
    let may_start = |standing: &pb::Standing| {
        standing.ready && reaches(link.topics.partitions().zip(standing.heads.iter().copied()), &bookmarks)
    };
    link.until_stopped(async { link.standing.clone().wait_for(may_start).await.is_ok() });
    while !link.is_stopped() {
        match relay(&link, &mut bookmarks) {
            Ok(()) => break,
            Err(PollError::Kafka(error)) => link.back_off(&error),
            // Pruning has overtaken a read.
            Err(PollError::Store(StoreReadError::Pruned)) => {
                tracing::info!(event = "bus_read_pruned");
                link.wait(RETRY_INTERVAL);
            }
            Err(PollError::Store(StoreReadError::TooNew(refusal))) => return Err(refusal.into()),
            Err(PollError::Store(StoreReadError::Fault(cause))) => {
                return Err(Status::unavailable(cause).into());
            }
        }
    }
    Ok(())
}

/// Returns whether no bookmark is above its head. A node that was killed has to fetch its newest certificates again.
fn reaches(
    mut heads: impl Iterator<Item = (Partition, u64)>,
    bookmarks: &BTreeMap<Partition, Bookmark>,
) -> bool {
    heads.all(|(partition, head)| bookmarks.get(&partition).is_none_or(|saved| saved.position.seq <= head))
}

/// Polls a driver that resumes at the bookmarks, and updates them.
fn relay(link: &Link, bookmarks: &mut BTreeMap<Partition, Bookmark>) -> Result<(), PollError> {
    let outbox = RemoteOutbox::new(link);
    let mut standings = link.standing.clone();
    let mut standing = convert(&standings.borrow_and_update());
    let start = Start {
        genesis: (*link.genesis).clone(),
        standing: standing.clone(),
        saved: bookmarks.iter().map(|(partition, bookmark)| (*partition, bookmark.position)).collect(),
        recreated: BTreeSet::new(),
        duty_since_ms: link.welcome.duty_since_ms,
        seed: RandomState::new().hash_one(()),
    };
    let anchors =
        bookmarks.iter().filter_map(|(partition, bookmark)| Some((*partition, bookmark.anchor?))).collect();
    let mut driver =
        RelayDriver::new((&link.connection, &link.group), start, &anchors, now_us() / 1000, &outbox, &Fast)?;
    let mut deadlines = Deadlines::default();
    deadlines.on_certified(Instant::now(), standing.heads.clone());
    let mut reported = Instant::now();
    while !link.is_stopped() {
        let newest = convert(&standings.borrow_and_update());
        if newest != standing {
            deadlines.on_certified(Instant::now(), newest.heads.clone());
            standing = newest;
        }
        let mut pause = REPORT_INTERVAL;
        if link.topics_are_safe() {
            match driver.poll(now_us() / 1000, &standing, &outbox) {
                Ok(()) => pause = driver.pause(),
                Err(PollError::Kafka(error)) => link.back_off(&error),
                Err(error) => return Err(error),
            }
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            *bookmarks = driver.bookmarks();
            report(link, &mut driver, bookmarks, &mut deadlines);
        }
        // The channel closes with the session.
        if !pause.is_zero()
            && matches!(link.block_on(async { timeout(pause, standings.changed()).await }), Ok(Err(_)))
        {
            break;
        }
    }
    Ok(())
}

fn convert(standing: &pb::Standing) -> Standing {
    Standing { rank: standing.index, validators: standing.validators, heads: standing.heads.clone() }
}

/// Puts the positions and the counters into the next report.
fn report(
    link: &Link,
    driver: &mut RelayDriver,
    bookmarks: &BTreeMap<Partition, Bookmark>,
    deadlines: &mut Deadlines,
) {
    let present: Vec<_> = driver.relay().present().into_values().collect();
    let (due, late) = deadlines.judge(Instant::now(), &present);
    let counts = driver.take_counts();
    let records = bookmarks.iter().map(|(partition, bookmark)| encode(*partition, bookmark)).collect();
    link.report(|report| {
        report.positions.get_or_insert_default().records = records;
        let outbound = report.outbound.get_or_insert_default();
        outbound.leads = driver.relay().leads();
        outbound.written = outbound.written.saturating_add(counts.written);
        outbound.takeovers = outbound.takeovers.saturating_add(counts.takeovers);
        outbound.passed = outbound.passed.saturating_add(counts.passed);
        outbound.due = outbound.due.saturating_add(due);
        outbound.late = outbound.late.saturating_add(late);
    });
}

/// Encodes a bookmark as the offset, the anchor's offset and the anchor's hash. The bytes end at the first absent part.
fn encode(partition: Partition, Bookmark { position, anchor }: &Bookmark) -> pb::RecordPosition {
    let mut bookmark = Vec::new();
    if let Some(offset) = position.offset {
        bookmark.extend(offset.to_be_bytes());
        if let Some(anchor) = anchor {
            bookmark.extend(anchor.offset.get().to_be_bytes());
            bookmark.extend(anchor.hash.as_bytes());
        }
    }
    pb::RecordPosition {
        topic: partition.topic.into(),
        partition: partition.number,
        seq: position.seq,
        bookmark,
    }
}

fn decode(saved: &pb::RecordPosition) -> Option<(Partition, Bookmark)> {
    let partition = Partition { topic: saved.topic.try_into().ok()?, number: saved.partition };
    let parts = saved.bookmark.split_first_chunk();
    let position = Position { seq: saved.seq, offset: parts.map(|(offset, _)| u64::from_be_bytes(*offset)) };
    let anchor = parts.and_then(|(_, anchor)| {
        let (offset, hash) = anchor.split_first_chunk()?;
        Some(source::Position {
            offset: Count::new(u64::from_be_bytes(*offset)),
            hash: Digest::from_slice(hash)?,
        })
    });
    Some((partition, Bookmark { position, anchor }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_waits_until_the_heads_reach_its_bookmarks() {
        let [saved, other] = [0, 1].map(|number| Partition { topic: 3, number });
        let bookmark = Bookmark { position: Position { seq: 4, offset: None }, anchor: None };
        let bookmarks = BTreeMap::from([(saved, bookmark)]);
        let reached = [3, 4].map(|head| reaches([(saved, head), (other, 0)].into_iter(), &bookmarks));
        assert_eq!(reached, [false, true]);
    }

    #[test]
    fn bookmark_survives_its_encoding_with_and_without_offset_and_anchor() {
        let partition = Partition { topic: 3, number: 7 };
        let anchor = source::Position { offset: Count::new(5), hash: Digest::from_slice(&[9; 32]).unwrap() };
        for (offset, anchor) in [(None, None), (Some(0), None), (Some(8), Some(anchor))] {
            let bookmark = Bookmark { position: Position { seq: 4, offset }, anchor };
            assert_eq!(decode(&encode(partition, &bookmark)), Some((partition, bookmark)));
        }
    }
}
