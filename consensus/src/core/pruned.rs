//! Decides when a lagging node gives up replay and needs a snapshot (R16).
//!
//! A node serves the blocks and batches of all heights above its *floor*. The node reports the
//! floor to each peer that asks for certificates from below it.
//!
//! ```text
//!   f+1 validators report a floor above the applied height ─▶ speed test ─ replay is too slow ─▶ NeedSnapshot
//! ```
//!
//! A snapshot costs the node its history, so the speed test gives a peer with a longer window time
//! to serve the blocks. The test measures applied blocks, and therefore covers missing batches too.
//!
//! # Why f liars can neither force nor prevent a snapshot
//!
//! Any f + 1 reports include one of an honest validator, so the next block has left an honest
//! window. Silence counts for nothing, so a partition never causes a snapshot.
//!
//! A node that has missed the end of its epoch cannot know the current validators. All peers
//! therefore count while the node holds the certificate of that end, which proves that the node
//! lags.
//!
//! At least f + 1 honest validators have applied the newest certified height. Each of them either
//! serves the next block or reports its floor. If all of them report, a liar can extend the speed
//! test only by serving the chain [`SPEED_MIN`] times as fast as it grows. The node then catches
//! up.

use std::collections::BTreeMap;

use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Height, TimeUs};

use super::Core;
use super::catch_up::PEERS_MAX;
use crate::config::micros;
use crate::effect::{Effect, Outbound, Recipient};
use crate::input::Peer;

/// A speed test lasts 10 heartbeats. Within the first three, the node asks every peer that is ahead
/// for the blocks.
const SPEED_TEST_HEARTBEATS: u64 = 10;
/// Replay must apply 2 s of block time per second. At real time, the node would lag for ever.
const SPEED_MIN: u64 = 2;

/// The floors of this node and its peers.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ReportedFloors {
    /// The last value of [`crate::Input::Pruned`].
    pub(super) own: Height,
    /// The reported floors, by network key. A peer cannot count twice by opening another link.
    reported: BTreeMap<Fixed<32>, Report>,
    speed_test: Option<SpeedTest>,
}

/// The newest report of one peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Report {
    floor: Height,
    /// The number of heartbeats since the report arrived.
    age: u64,
}

/// A measurement of the speed of replay.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct SpeedTest {
    /// The timestamp of the newest applied block when the speed test began.
    from: TimeUs,
    heartbeats: u64,
}

impl Core {
    /// Reports this node's floor to a peer whose height is below it.
    pub(super) fn report_floor(&mut self, to: Peer, height: Height) {
        if height < self.floors.own {
            self.send(Recipient::Peer(to), Outbound::Pruned(self.floors.own));
        }
    }

    /// Keeps the newest floor of a peer. A full table takes no further peer.
    pub(super) fn on_peer_pruned(&mut self, key: Fixed<32>, floor: Height) {
        let reported = &mut self.floors.reported;
        if reported.len() < PEERS_MAX || reported.contains_key(&key) {
            reported.insert(key, Report { floor, age: 0 });
        }
    }

    /// Ages the reports by one heartbeat, and drops those that do not count.
    fn expire_reports(&mut self) {
        for report in self.floors.reported.values_mut() {
            report.age = report.age.saturating_add(1);
        }

        // An observer polls one validator per heartbeat, so a report must outlast two such rounds
        // and a speed test.
        let age_max = (self.n() as u64)
            .saturating_mul(2)
            .saturating_add(SPEED_TEST_HEARTBEATS);
        // A node that has missed the end of its epoch cannot know the current validators, so the
        // reports of all peers count.
        let epoch_is_over = self
            .certificates
            .target()
            .is_some_and(|target| target.decision.ends_epoch());
        let applied = self.ledger.applied();

        self.floors.reported.retain(|key, report| {
            let is_validator = self
                .committee
                .set
                .iter()
                .any(|validator| validator.libp2p == *key);
            let has_pruned_next_block = report.floor > applied;
            (is_validator || epoch_is_over) && has_pruned_next_block && report.age <= age_max
        });
    }

    /// R16: advances the speed test by one heartbeat, and asks for a snapshot if replay has failed
    /// the test.
    pub(super) fn assess_replay(&mut self) {
        self.expire_reports();

        // R16: only more than f reports include that of an honest validator.
        if self.floors.reported.len() <= self.committee.set.f() {
            self.floors.speed_test = None;
            return;
        }

        // A snapshot costs the node its history, so a peer that still has the blocks gets time to
        // serve them.
        let applied_time = self.ledger.applied_time();
        let speed_test = self.floors.speed_test.get_or_insert(SpeedTest {
            from: applied_time,
            heartbeats: 0,
        });
        if speed_test.heartbeats < SPEED_TEST_HEARTBEATS {
            speed_test.heartbeats = speed_test.heartbeats.saturating_add(1);
            return;
        }

        let replayed_us = applied_time.get().saturating_sub(speed_test.from.get());
        self.floors.speed_test = None;

        // Mere progress is not enough, or a liar could prevent the snapshot by trickling blocks.
        let elapsed_us = micros(self.config.heartbeat).saturating_mul(SPEED_TEST_HEARTBEATS);
        let required_us = elapsed_us.saturating_mul(SPEED_MIN);
        if replayed_us < required_us {
            self.push(Effect::NeedSnapshot(self.ledger.applied()));
        }
    }
}
