//! The state machine that verifies `control.*`, and decides when this bridge probes, leads and yields.

mod lead;
mod write;

use std::collections::BTreeMap;
use std::mem::take;

use cybermesh_proto::keys::SignatureCheck;
use cybermesh_verify::{Partition, RecordStatus, RecordVerifier, Topics};

use super::follower::{Follower, is_suspicious};
use super::lag::Lag;
use super::messages::{Delivery, Effect, End, Input, Loss, Position, Resume, Standing, Takeover};
use super::outbox::{OutboxReader, StoreReadError};
use super::pipeline::{Pipeline, Tracks};
use super::stall::Stall;
use super::start::{Start, recent_since_ms};
use super::track::Track;

/// The interval between requests for the log ends. A bridge asks only while it has a reason.
const ASK_MS: u64 = 250;
/// One step advances the relay's clock by at most 100 ms. A starved bridge thus waits longer before it blames the leader.
const STEP_MAX_MS: u64 = 100;
/// Another bridge may have taken over during a longer pause of this process.
const PAUSE_MS: u64 = 400;
/// The interval between questions for the oldest record that the node keeps.
const FLOOR_MS: u64 = 1000;

/// The copies with which a bridge tries whether it should lead.
#[derive(Clone, Copy)]
struct Probe {
    partition: Partition,
    /// The number of the last copy.
    seq: u64,
    reason: Takeover,
}

/// The outbound state machine of one bridge.
pub struct Relay {
    follower: Follower,
    tracks: Tracks,
    pipeline: Pipeline,
    stall: Stall,
    lag: Lag,
    standing: Standing,
    /// The time from which a partition without an offset is read.
    since_ms: u64,
    leads: bool,
    probe: Option<Probe>,
    /// The wall clock at the last step. All other times are on the relay's clock.
    wall_ms: u64,
    clock_ms: u64,
    grace_until_ms: u64,
    /// The time of the unanswered request for the log ends.
    asked_ms: Option<u64>,
    answered_ms: u64,
    next_ask_ms: u64,
    next_floor_ms: u64,
    effects: Vec<Effect>,
}

impl Relay {
    /// Creates a relay that does not lead. `now_ms` is the wall clock.
    pub fn new(
        start: Start,
        now_ms: u64,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Self, StoreReadError> {
        let topics = Topics::new(&start.genesis);
        let (positions, since_ms) = start.positions(&topics, now_ms, outbox)?;
        let mut relay = Self {
            follower: Follower::new(start.genesis, &topics, &positions, outbox, signatures)?,
            tracks: positions.into_iter().map(|(partition, at)| (partition, Track::new(at))).collect(),
            pipeline: Pipeline::new(&topics),
            stall: Stall::new(start.standing.rank),
            lag: Lag::new(start.seed),
            standing: start.standing.clone(),
            since_ms,
            leads: false,
            probe: None,
            wall_ms: now_ms,
            clock_ms: 0,
            grace_until_ms: 0,
            asked_ms: None,
            answered_ms: 0,
            next_ask_ms: 0,
            next_floor_ms: 0,
            effects: Vec::new(),
        };
        relay.on_certified(start.standing, outbox)?;
        relay.read_floors(outbox)?;
        Ok(relay)
    }

    /// Returns the place at which the caller begins to read a partition.
    #[must_use]
    pub fn resume(&self, partition: Partition) -> Resume {
        let offset = self.tracks.get(&partition).and_then(|track| track.position().offset);
        offset.map_or(Resume::Since(self.since_ms), Resume::Offset)
    }

    /// Returns the verifier, so that the caller can pause full partitions and expire unproven records.
    pub const fn records(&mut self) -> &mut RecordVerifier {
        &mut self.follower.records
    }

    /// Returns the position of each partition. No position is above the node's head.
    #[must_use]
    pub fn positions(&self) -> BTreeMap<Partition, Position> {
        self.tracks.iter().map(|(partition, track)| (*partition, track.position())).collect()
    }

    /// Returns the last present number of each partition.
    #[must_use]
    pub fn present(&self) -> BTreeMap<Partition, u64> {
        self.tracks.iter().map(|(partition, track)| (*partition, track.present())).collect()
    }

    /// Returns whether this bridge writes every missing record at once.
    #[must_use]
    pub const fn leads(&self) -> bool {
        self.leads
    }

    /// Returns whether loaded records wait for an answer of the broker, so that the caller should pass it on soon.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        !self.pipeline.is_empty()
    }

    /// Handles an input, and returns the effects in their order. `now_ms` is the wall clock, which may jump. After an
    /// error the caller must drop the relay.
    pub fn step(
        &mut self,
        now_ms: u64,
        input: Input,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<Effect>, StoreReadError> {
        self.advance(now_ms);
        match input {
            Input::Certified(standing) => self.on_certified(standing, outbox)?,
            Input::Opened(partition, offset) => {
                self.verify(outbox, signatures)?;
                self.on_opened(partition, offset, outbox)?;
            }
            Input::Read(partition, offset, value) => {
                self.tracks.entry(partition).and_modify(|track| track.on_read(offset));
                self.follower.records.push(partition, offset, value);
            }
            Input::Delivered(reports) => self.on_delivered(&reports),
            Input::Ends(ends) => self.on_ends(&ends),
            Input::Tick => {
                self.verify(outbox, signatures)?;
                self.settle(outbox)?;
                self.watch_for_stall();
                self.watch_for_lag(outbox)?;
                self.write(outbox)?;
                self.ask();
            }
        }
        Ok(take(&mut self.effects))
    }

    fn advance(&mut self, now_ms: u64) {
        let elapsed_ms = now_ms.saturating_sub(self.wall_ms);
        self.wall_ms = now_ms;
        if elapsed_ms > PAUSE_MS {
            self.doubt();
        }
        let step_ms = elapsed_ms.min(STEP_MAX_MS);
        self.clock_ms = self.clock_ms.saturating_add(step_ms);
        // A broker that keeps this bridge waiting also keeps the leader waiting.
        if self.asked_ms.is_none() {
            self.stall.advance(step_ms);
        }
    }

    fn on_certified(&mut self, standing: Standing, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        for (track, head) in self.tracks.values_mut().zip(&standing.heads) {
            track.head = track.head.max(*head);
        }
        self.standing = standing;
        let epochs = self.tracks.get(&self.follower.records.topics().epochs()).map_or(0, |track| track.head);
        self.follower.trust_ends(epochs, outbox)
    }

    /// Asks the node which records it keeps.
    fn read_floors(&mut self, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        let (height, heads) = outbox.heads_at(0)?;
        let epochs = self.follower.records.topics().epochs();
        for (partition, track) in self.tracks.iter_mut().filter(|(partition, _)| **partition != epochs) {
            track.floor = partition.head(&heads);
            if height < self.pipeline.floor {
                track.on_fetched();
            }
        }
        self.pipeline.floor = height;
        self.follower.records.trust_heads(height, heads);
        self.next_floor_ms = self.clock_ms.saturating_add(FLOOR_MS);
        Ok(())
    }

    /// Passes at most one record for each expired offset. A flood can expire anything, so recent records and epoch
    /// changes stay missing.
    fn on_opened(
        &mut self,
        partition: Partition,
        offset: u64,
        outbox: &dyn OutboxReader,
    ) -> Result<(), StoreReadError> {
        let Some(track) = self.tracks.get_mut(&partition) else { return Ok(()) };
        let expired = track.on_opened(offset);
        if expired > 0 && partition != self.follower.records.topics().epochs() {
            let (_, old) = outbox.heads_at(recent_since_ms(self.wall_ms))?;
            let until = track.present().saturating_add(expired).min(partition.head(&old));
            self.pass(partition, until, Loss::Expired);
        }
        Ok(())
    }

    fn pass(&mut self, partition: Partition, until: u64, loss: Loss) {
        if let Some(track) = self.tracks.get_mut(&partition).filter(|track| track.present() < until) {
            self.effects.push(Effect::Passed { partition, after: track.present(), until, loss });
            track.pass(until);
            self.follower.records.skip_to(partition, until);
            self.lag.reset();
            self.stall.restart();
        }
    }

    fn on_delivered(&mut self, reports: &[(Partition, Delivery)]) {
        let mut writers = Vec::new();
        let mut is_intact = true;
        let mut is_offset_unknown = false;
        for &(partition, delivery) in reports {
            let Some(track) = self.tracks.get_mut(&partition) else { continue };
            match delivery {
                Delivery::Stored(Some(offset)) if is_intact => {
                    writers.extend(track.on_stored(offset, self.clock_ms).map(|writer| (partition, writer)));
                }
                Delivery::Stored(Some(_)) => {}
                Delivery::Stored(None) => (is_intact, is_offset_unknown) = (false, true),
                Delivery::Failed => {
                    track.on_failed(self.clock_ms);
                    is_intact = false;
                }
            }
        }
        writers.into_iter().for_each(|(partition, writer)| self.on_judged(partition, writer));
        // Without an offset the bridge cannot tell its copy from a foreign one.
        if is_offset_unknown {
            self.step_down();
        } else if !is_intact {
            self.start_over();
        }
    }

    fn on_ends(&mut self, ends: &BTreeMap<Partition, End>) {
        let Some(asked_ms) = self.asked_ms.take() else { return };
        // The time before a series of requests is no part of a wait.
        let elapsed_ms = self.clock_ms.saturating_sub(self.answered_ms).min(2 * ASK_MS);
        self.answered_ms = self.clock_ms;
        self.next_ask_ms = self.clock_ms.saturating_add(ASK_MS);
        if ends.len() < self.tracks.len() {
            self.lag.reset();
        }
        if ends.is_empty() {
            self.stall.on_outage();
        }
        for (&partition, &end) in ends {
            let Some(track) = self.tracks.get_mut(&partition) else { continue };
            let (is_over, floor) = (track.await_lacking(end, elapsed_ms), track.floor);
            if track.on_end(end, asked_ms, self.clock_ms) {
                track.on_lost(self.clock_ms);
                self.start_over();
            }
            if is_over {
                self.pass(partition, floor, Loss::Lacking);
            }
        }
    }

    fn verify(
        &mut self,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<(), StoreReadError> {
        for record in self.follower.verify(outbox, signatures)? {
            let is_judged = !self.leads || self.may_yield(record.partition);
            let Some(track) = self.tracks.get_mut(&record.partition) else { continue };
            let writer = track.on_checked(&record, is_judged.then_some(self.clock_ms));
            let present = track.present();
            // In a blind partition the reader sees the distant past.
            if record.status == RecordStatus::Next && !track.is_blind() {
                self.stall.restart();
                self.lag.arrivals = self.lag.arrivals.saturating_add(1);
            }
            if let Some(writer) = writer {
                self.on_judged(record.partition, writer);
            }
            if is_suspicious(&record, present) {
                self.effects.push(Effect::Suspicious(record));
            }
        }
        Ok(())
    }

    /// Updates the partitions after the verification, and ends a probe whose result is known.
    fn settle(&mut self, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        if self.clock_ms >= self.next_floor_ms
            && self.tracks.values().any(|track| track.present() < track.head)
        {
            self.read_floors(outbox)?;
        }
        let mut has_lost = false;
        for track in self.tracks.values_mut() {
            if track.has_refused_copy() {
                track.on_lost(self.clock_ms);
                has_lost = true;
            }
            track.settle(self.clock_ms);
            if track.update_lack() {
                // The loads so far have left this partition out.
                self.pipeline.clear();
            }
        }
        if self.tracks.values().any(|track| track.is_producer_late(self.clock_ms)) {
            self.step_down();
        } else if has_lost {
            self.start_over();
        }
        if let Some(probe) = self.probe
            && let Some(track) = self.tracks.get(&probe.partition)
        {
            if track.is_blind() && track.acknowledged() >= probe.seq {
                self.on_probe_won(probe);
            } else if track.present() >= probe.seq && !track.has_unreported() {
                self.probe = None;
            }
        }
        Ok(())
    }
}
