//! Fills the spool from peers, so that nodes can be replaced during an outage of Kafka.
//!
//! A node asks its peers while it is new, and while it lacks records that its bridge has not seen on Kafka. Each peer
//! sends the heights that it keeps for Kafka, newest first. The node asks a peer until that peer has nothing older.
//!
//! **Lying peers.** A peer cannot hide records, because one honest peer suffices. A false claim costs space up to the
//! limits below, and the bridge reads the claimed heights back from Kafka. A new node is *settled* once all validators
//! but f have answered, and the other peers have had a bounded time. No peer can then hold its pruning up.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_engine::{DiskProbe, Peers};
use cybermesh_keys::Fast;
use cybermesh_proto::commits::RecordsRequest;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Code, Count, DecisionHash};
use cybermesh_service::time::now_ms;
use cybermesh_verify::LightClient;
use tokio::sync::watch;

use super::kept::{Kept, Published};
use super::positions::Positions;
use super::spool::Collector;
use crate::chain::{ReadError, decode_stored};

/// The spool stops growing at 16 GiB, which bounds its index and the time to verify it at a start.
const SPOOL_BYTES_MAX: u64 = 16 << 30;
/// The spool grows only while 3 times the reserve is free. It is deleted at twice the reserve.
const RESERVES_FREE_MIN: u64 = 3;
/// A peer has 5 s for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// After 10 s the next peer has its turn, so a slow peer cannot hold the fetch up.
const TURN: Duration = Duration::from_secs(10);
/// An unfinished fetch extends the duty once a minute, because each extension restarts the bridge.
const EXTEND_EVERY: Duration = Duration::from_secs(60);
/// After enough validators have answered, a new node asks silent peers for another 30 s.
const SILENT_WAIT: Duration = Duration::from_secs(30);
/// A peer that goes on sending gets 15 minutes, because it may be the only one with the records.
const SENDING_WAIT: Duration = Duration::from_secs(900);
/// A claim that fewer than f + 1 validators share moves the duty back to at most 24 hours ago.
const LONE_CLAIM_MS: u64 = 86_400_000;

/// The peers that keep nothing older than this node, each with the commits record after which it keeps heights.
#[derive(Default)]
struct Answers(BTreeMap<Fixed<32>, u64>);

impl Answers {
    /// Returns whether all validators but f have answered.
    fn are_enough(&self, peers: &Peers) -> bool {
        peers.validators.iter().filter(|peer| !self.0.contains_key(*peer)).count() <= peers.faults
    }

    /// Returns the oldest claim that f + 1 validators share.
    fn shared_claim(&self, peers: &Peers) -> Option<u64> {
        let mut claims: Vec<_> =
            peers.validators.iter().filter_map(|peer| self.0.get(peer).copied()).collect();
        claims.sort_unstable();
        claims.get(peers.faults).copied()
    }

    /// Returns whether a new node stops asking, `waited` after enough validators have answered.
    fn settle(&self, peers: &Peers, left: Option<u64>, waited: Duration) -> bool {
        let are_all = peers.all.iter().all(|peer| self.0.contains_key(peer));
        waited >= SENDING_WAIT || (left == Some(0) && (are_all || waited >= SILENT_WAIT))
    }
}

/// The state of the thread that writes the spool.
pub(super) struct Fetcher {
    disk: Arc<DiskProbe>,
    stopped: watch::Receiver<bool>,
    /// The hash of the newest decision with records that precedes the stores.
    link: Option<DecisionHash>,
    collector: Option<Collector>,
    answers: Answers,
    /// The time at which enough validators had first answered.
    enough_since: Option<Instant>,
    extended: Instant,
}

/// Returns whether the node has to ask its peers.
pub(super) fn needs_peers(kept: &Kept<'_>, positions: &Positions) -> Result<bool, ReadError> {
    Ok(!positions.is_settled || !kept.published(positions)?.covers(&kept.start()?))
}

impl Fetcher {
    pub(super) fn new(disk: Arc<DiskProbe>, stopped: watch::Receiver<bool>) -> Self {
        Self {
            disk,
            stopped,
            link: None,
            collector: None,
            answers: Answers::default(),
            enough_since: None,
            extended: Instant::now(),
        }
    }

    /// Fetches, extends the duty, and deletes published heights. Returns the number of heights that are left to fetch, or
    /// `None` until enough peers have answered.
    pub(super) fn round(
        &mut self,
        kept: &Kept<'_>,
        shared: &Mutex<Positions>,
    ) -> Result<Option<u64>, ReadError> {
        let lock = || shared.lock().unwrap_or_else(PoisonError::into_inner);
        self.follow_stores(kept)?;
        let positions = lock().clone();
        let peers = kept.view.engine.publishing.peers();
        let left = if needs_peers(kept, &positions)? { self.ask(kept, &peers, &positions)? } else { Some(0) };
        if *self.stopped.borrow() || (left != Some(0) && self.extended.elapsed() < EXTEND_EVERY) {
            return Ok(left);
        }
        self.extended = Instant::now();
        let since_ms = self.oldest_wanted_ms(kept, &peers, &positions)?;
        let settles =
            self.enough_since.is_some_and(|since| self.answers.settle(&peers, left, since.elapsed()));
        let positions = {
            let mut positions = lock();
            positions.extend_duty(since_ms.unwrap_or(u64::MAX));
            positions.is_settled |= settles;
            positions.clone()
        };
        // Before that, a peer could send the deleted heights again.
        if positions.is_settled {
            let published = kept.published(&positions)?;
            kept.spool.release(|heads| published.covers(heads))?;
        }
        Ok(left)
    }

    /// Ties the spool to the oldest block of the stores, and gives the spool up if the disk is near its reserve.
    fn follow_stores(&mut self, kept: &Kept<'_>) -> Result<(), ReadError> {
        let state = &kept.view.engine.state;
        let link = match state.decision(state.oldest())? {
            Some(decision) if decision.outbox.count == Count::ZERO => decision.outbox.previous,
            Some(decision) => decision.hash(),
            None => DecisionHash(kept.view.engine.genesis.chain().0),
        };
        if self.link != Some(link) {
            kept.spool.load(link, || light_client(kept), || *self.stopped.borrow())?;
            self.link = Some(link);
            self.answers.0.clear();
        }
        if (self.disk)().is_ok_and(|disk| disk.is_near_reserve()) {
            kept.spool.release(|_| true)?;
            self.answers.0.clear();
        }
        Ok(())
    }

    /// Returns the time of the oldest height that the node has and a peer keeps for Kafka.
    fn oldest_wanted_ms(
        &self,
        kept: &Kept<'_>,
        peers: &Peers,
        positions: &Positions,
    ) -> Result<Option<u64>, ReadError> {
        if let Some((commit, _)) = kept.spool.start() {
            return Ok(Some(commit.decision.time_us.get() / 1000));
        }
        if positions.is_settled {
            return Ok(None);
        }
        let time_ms = |claim: Option<u64>| -> Result<Option<u64>, ReadError> {
            let Some(after) = claim else { return Ok(None) };
            Ok(kept.stored_height(after.saturating_add(1))?.map(|height| kept.time_ms(height)).transpose()?)
        };
        let lone = time_ms(self.answers.0.values().min().copied())?;
        let lone = lone.map(|ms| ms.max(now_ms().saturating_sub(LONE_CLAIM_MS)));
        Ok(lone.into_iter().chain(time_ms(self.answers.shared_claim(peers))?).min())
    }

    fn ask(
        &mut self,
        kept: &Kept<'_>,
        peers: &Peers,
        positions: &Positions,
    ) -> Result<Option<u64>, ReadError> {
        // A node that catches up may still replace its stores.
        if !kept.view.engine.status.borrow().has_caught_up {
            return Ok(None);
        }
        // The positions of a new bridge say nothing about the records before its duty.
        let published = if positions.is_settled { Some(kept.published(positions)?) } else { None };
        let mut left = 0;
        for peer in &peers.all {
            if !self.answers.0.contains_key(peer) {
                left = self.fetch(kept, *peer, published.as_ref())?.max(left);
            }
        }
        let are_enough = self.answers.are_enough(peers);
        if are_enough {
            self.enough_since.get_or_insert_with(Instant::now);
        }
        Ok((left > 0 || are_enough).then_some(left))
    }

    /// Gives one peer its turn. Returns the number of heights that it still offers, if it has proven a new one.
    fn fetch(
        &mut self,
        kept: &Kept<'_>,
        peer: Fixed<32>,
        published: Option<&Published>,
    ) -> Result<u64, ReadError> {
        let began = Instant::now();
        let mut left = 0;
        while !*self.stopped.borrow() && began.elapsed() < TURN {
            let start = kept.start()?;
            let commit = kept.commits(&start);
            let link = kept.spool.start().map(|(oldest, _)| oldest.decision.outbox.previous).or(self.link);
            let Some(link) = link else { break };
            self.collector.take_if(|collector| collector.link != link);
            let skip = self.collector.as_ref().map_or(Count::ZERO, Collector::received);
            let request = RecordsRequest { commit: Count::new(commit), skip };
            let Some(response) = kept.view.engine.publishing.ask(peer, request, RESPONSE_TIMEOUT) else {
                break;
            };
            let after = response.kept_after.map_or(u64::MAX, Count::get);
            if after >= commit || published.is_some_and(|published| published.covers(&start)) {
                self.answers.0.insert(peer, after);
                return Ok(0);
            }
            if response.records.is_empty() {
                break;
            }
            if !self.has_space(kept) {
                // The node cannot check the offer, so it must not say that it has everything.
                return Ok(1);
            }
            let records = response.records.iter().map(|record| record.as_slice().to_vec());
            if !self.store(kept, peer, link, records)? {
                break;
            }
            let reached = kept.commits(&kept.start()?);
            if reached < commit {
                left = reached.saturating_sub(after).max(1);
            }
        }
        Ok(left)
    }

    /// Verifies and stores the records of one response, and returns whether all were true.
    fn store(
        &mut self,
        kept: &Kept<'_>,
        peer: Fixed<32>,
        link: DecisionHash,
        records: impl Iterator<Item = Vec<u8>>,
    ) -> Result<bool, ReadError> {
        let collector = self.collector.get_or_insert_with(|| Collector::new(link));
        let mut client = light_client(kept)?;
        let mut is_true = true;
        for record in records {
            match collector.push(record, &mut client) {
                Ok(Some(height)) => kept.spool.append(&height)?,
                Ok(None) => {}
                Err(refusal) => {
                    tracing::warn!(event = "spool_record_refused", %peer, %refusal);
                    // An honest peer can be an epoch ahead.
                    if refusal.code != Code::ReceiptEpochUnknown {
                        self.answers.0.insert(peer, u64::MAX);
                    }
                    is_true = false;
                    break;
                }
            }
        }
        kept.spool.sync().map(|()| is_true)
    }

    fn has_space(&self, kept: &Kept<'_>) -> bool {
        let is_ample = (self.disk)().is_ok_and(|disk| disk.free / RESERVES_FREE_MIN >= disk.reserve);
        is_ample && kept.spool.bytes() < SPOOL_BYTES_MAX
    }
}

/// Returns a client that knows all epochs of the stores.
fn light_client(kept: &Kept<'_>) -> Result<LightClient, ReadError> {
    let engine = &kept.view.engine;
    let mut client = LightClient::new((*engine.genesis).clone());
    while let Some(bytes) = engine.payload.epoch_change(client.epoch())? {
        client.enter(&decode_stored(&bytes)?, &Fast)?;
    }
    Ok(client)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the three other validators of four, and the observer 4.
    fn peers() -> Peers {
        let keys = |last: u8| (1..=last).map(|byte| Fixed([byte; 32])).collect();
        Peers { all: keys(4), validators: keys(3), faults: 1 }
    }

    fn answers(claims: &[(u8, u64)]) -> Answers {
        Answers(claims.iter().map(|&(byte, after)| (Fixed([byte; 32]), after)).collect())
    }

    #[test]
    fn silent_or_slow_peer_delays_a_new_node_only_for_a_bounded_time() {
        assert!(!answers(&[(1, 9), (4, 9)]).are_enough(&peers()));
        let enough = answers(&[(1, 9), (2, 9)]);
        assert!(enough.are_enough(&peers()));
        let cases = [(0, Duration::ZERO), (0, SILENT_WAIT), (5, SILENT_WAIT), (5, SENDING_WAIT)];
        let settled = cases.map(|(left, waited)| enough.settle(&peers(), Some(left), waited));
        assert_eq!(settled, [false, true, false, true]);
        assert!(answers(&[(1, 9), (2, 9), (3, 9), (4, 9)]).settle(&peers(), Some(0), Duration::ZERO));
    }

    #[test]
    fn claim_of_an_observer_and_one_validator_is_not_shared() {
        assert_eq!(answers(&[(1, 0), (4, 0)]).shared_claim(&peers()), None);
        assert_eq!(answers(&[(1, 0), (2, 9), (3, 7), (4, 0)]).shared_claim(&peers()), Some(7));
    }
}
