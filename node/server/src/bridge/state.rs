//! The node's memory of its bridge: reports become positions, metrics and the limit of pruning.
//!
//! ```text
//!   report ─▶ checks ─▶ positions ─▶ data/positions, the limit of pruning, metrics, /v1/kafka
//!                           ▲
//!   peers ─▶ spool ─▶ duty ─┘
//! ```
//!
//! **Lying bridges.** A report names topics and codes by number, and the node ignores unknown ones. A false position
//! can release certified records for pruning within the operator's windows, and nothing else.
//!
//! **Crashes.** The positions of the last seconds are lost, and the bridge repeats that work.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_api::pb;
use cybermesh_engine::{DiskProbe, EngineHandle, NodeState, Rebuild};
use cybermesh_proto::commits::{RecordsRequest, RecordsResponse};
use cybermesh_proto::{Code, Height};
use cybermesh_service::SetupError;
use cybermesh_service::time::now_ms;
use cybermesh_state::StateError;
use cybermesh_verify::{Partition, Topics};
use prometheus::Registry;
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::fetch::{Fetcher, needs_peers};
use super::kept::Kept;
use super::metrics::{Metrics, set};
use super::positions::{LOOK_BACK_MS, NOTE_BYTES_MAX, Positions, source_name};
use super::spool::Spool;
use crate::audit::Recorder;
use crate::chain::{CertifiedView, ReadError};
use crate::health::sampler::{SAMPLE_INTERVAL, repeat};
use crate::health::{DeadLetterCount, Monitor, PartitionLag};
use crate::home::{Home, POSITIONS, SPOOL};

/// A bridge counts as down after 10 s without a report.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The node saves positions at most every 500 ms, however often the bridge reports.
const SAVE_PAUSE: Duration = Duration::from_millis(500);
/// A large file is saved less often, so that invented positions cost the disk at most 64 KiB a second.
const SAVE_BYTES_PER_SECOND: u64 = 64 << 10;
/// The node logs at most 64 source gaps an hour, so false reports cannot fill the disk.
const GAPS_MAX: usize = 64;
const GAPS_PERIOD: Duration = Duration::from_secs(3600);

/// The state of a node's bridge. Clones share it.
#[derive(Clone)]
pub(crate) struct BridgeState(Arc<Shared>);

struct Shared {
    engine: EngineHandle,
    topics: Topics,
    path: PathBuf,
    spool: Spool,
    recorder: Recorder,
    monitor: Monitor,
    metrics: Metrics,
    /// Locked after `live`, if a thread needs both.
    positions: Mutex<Positions>,
    live: Mutex<Live>,
    reported: Notify,
    disk: Arc<DiskProbe>,
}

/// The state that a restart forgets.
#[derive(Default)]
struct Live {
    is_attached: bool,
    last_report: Option<Instant>,
    leads: bool,
    /// The duty that the bridge was told.
    welcomed_ms: u64,
    /// The outbound positions of the last report, not yet checked against the heads.
    unchecked: Vec<pb::RecordPosition>,
    gaps_logged: usize,
    /// The start of the period in which the gaps were logged.
    gaps_since: Option<Instant>,
    /// The earliest time of the next save.
    next_save: Option<Instant>,
    /// The offset of each source partition with lag, and the time since which it stands.
    standing: BTreeMap<(u32, u32), (u64, Instant)>,
    /// Whether the node has all the records that its peers keep for Kafka.
    is_complete: bool,
    /// The commits record after which the node keeps heights for Kafka.
    kept_after: Option<u64>,
}

impl Live {
    /// Counts a source gap, and returns whether it gets a line.
    fn may_log_gap(&mut self, now: Instant) -> bool {
        if self.gaps_since.is_none_or(|since| now.duration_since(since) >= GAPS_PERIOD) {
            (self.gaps_since, self.gaps_logged) = (Some(now), 0);
        }
        self.gaps_logged = self.gaps_logged.saturating_add(1);
        self.gaps_logged <= GAPS_MAX
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BridgeState {
    /// Reads the positions of a home, and begins to answer the peers.
    pub(crate) fn open(
        home: &Home,
        engine: &EngineHandle,
        recorder: &Recorder,
        registry: &Registry,
        monitor: &Monitor,
    ) -> Result<Self, SetupError> {
        let failed = |note: String| SetupError::new(Code::ConfigHome, "the node cannot serve a bridge", note);
        let path = home.folder.join(POSITIONS);
        let saved =
            Positions::load(&path, home.genesis.chain()).map_err(|error| SetupError::file(&path, &error))?;
        let mut positions = saved.unwrap_or_else(|| Positions::since(now_ms().saturating_sub(LOOK_BACK_MS)));
        let oldest = engine.state.oldest();
        if positions.records.is_empty() && oldest > Height::ZERO {
            // Older records join the duty only when the spool has them.
            let time = engine.state.time_of(oldest).map_err(|error| failed(error.to_string()))?;
            positions.duty_since_ms = positions.duty_since_ms.max(time.get() / 1000 + 1);
        }
        let topics = Topics::new(&home.genesis);
        let shared = Arc::new(Shared {
            engine: engine.clone(),
            spool: Spool::new(home.folder.join(SPOOL), topics.clone()),
            topics,
            path,
            recorder: recorder.clone(),
            monitor: monitor.clone(),
            metrics: Metrics::new(registry).map_err(|error| failed(error.to_string()))?,
            positions: Mutex::new(positions.clone()),
            live: Mutex::default(),
            reported: Notify::new(),
            disk: Arc::new(home.disk_probe()),
        });
        shared.on_fetched(needs_peers(&shared.kept(), &positions).map(|needs| (!needs).then_some(0)));
        shared.or_log(shared.publish_progress());
        // The engine outlives the tasks, and must not keep the audit log open.
        let weak = Arc::downgrade(&shared);
        engine.publishing.serve(move |request| weak.upgrade()?.response(request));
        monitor.update_kafka(|kafka| kafka.enabled = true);
        Ok(Self(shared))
    }

    /// Returns the positions and the start of the duty for a bridge that attaches.
    pub(crate) fn welcome(&self) -> (Option<pb::Positions>, u64) {
        let mut live = lock(&self.0.live);
        let positions = lock(&self.0.positions);
        live.welcomed_ms = positions.duty_since_ms;
        live.unchecked.clear();
        (positions.message(), positions.duty_since_ms)
    }

    pub(crate) fn on_attached(&self) {
        lock(&self.0.live).is_attached = true;
    }

    pub(crate) fn on_detached(&self) {
        lock(&self.0.live).is_attached = false;
        self.0.publish_liveness();
    }

    pub(crate) fn on_child_exit(&self) {
        self.0.metrics.exits.inc();
    }

    /// Waits while the node would refuse a bridge, because it has halted or was removed.
    pub(crate) async fn await_service(&self) {
        let mut status = self.0.engine.status.clone();
        if status.wait_for(|status| status.refusal().is_none()).await.is_err() {
            std::future::pending().await
        }
    }

    pub(crate) fn last_report(&self) -> Option<Instant> {
        lock(&self.0.live).last_report
    }

    pub(crate) fn spool(&self) -> Spool {
        self.0.spool.clone()
    }

    /// Takes a report without blocking. The result is false if the duty has moved back, and the bridge must attach again.
    #[must_use]
    pub(crate) fn on_report(&self, report: pb::BridgeReport) -> bool {
        let shared = &self.0;
        shared.metrics.on_report(&report);
        let inbound = shared.on_inbound(report.inbound.unwrap_or_default());
        shared.monitor.update_kafka(|kafka| {
            kafka.is_reachable = report.is_reachable;
            kafka.inbound = inbound;
            kafka.dead_letters = report.dead_letters.iter().filter_map(dead_letters).collect();
            kafka.dead_letters_complete = report.dead_letters_complete;
        });
        let pb::Positions { sources, records } = report.positions.unwrap_or_default();
        let mut live = lock(&shared.live);
        live.last_report = Some(Instant::now());
        live.leads = report.outbound.is_some_and(|outbound| outbound.leads);
        // The copies do not keep the memory of a large report.
        let valid = records.iter().filter(|position| position.bookmark.len() <= NOTE_BYTES_MAX);
        live.unchecked = valid.take(shared.topics.partitions().count()).cloned().collect();
        let mut positions = lock(&shared.positions);
        positions.take_sources(sources);
        shared.reported.notify_one();
        live.welcomed_ms == positions.duty_since_ms
    }

    /// Saves the positions and fills the spool until the node stops.
    pub(crate) async fn run(self, stopped: watch::Receiver<bool>) -> Result<(), String> {
        let fetcher = Mutex::new(Fetcher::new(Arc::clone(&self.0.disk), stopped.clone()));
        let shared = Arc::clone(&self.0);
        let fetch = move || {
            if !shared.is_halted() {
                shared.on_fetched(lock(&fetcher).round(&shared.kept(), &shared.positions));
            }
        };
        tokio::try_join!(repeat(SAMPLE_INTERVAL, stopped.clone(), fetch), self.follow_reports(stopped))
            .map(drop)
    }

    /// Takes the positions after each report, so that the lag is exact, and also while no bridge reports.
    async fn follow_reports(&self, mut stopped: watch::Receiver<bool>) -> Result<(), String> {
        let mut saved = Positions::default();
        loop {
            let due = async {
                drop(timeout(SAVE_PAUSE, std::future::pending::<()>()).await);
                drop(timeout(SAMPLE_INTERVAL, self.0.reported.notified()).await);
            };
            let is_last = tokio::select! {
                () = due => false,
                _ = stopped.wait_for(|stop| *stop) => true,
            };
            let shared = Arc::clone(&self.0);
            saved = spawn_blocking(move || shared.step(saved, is_last))
                .await
                .map_err(|error| error.to_string())?;
            if is_last {
                return Ok(());
            }
        }
    }
}

impl Shared {
    fn kept(&self) -> Kept<'_> {
        Kept { view: CertifiedView::now(&self.engine), spool: &self.spool, topics: &self.topics }
    }

    /// Returns whether the engine has halted. A halted node reads no store.
    fn is_halted(&self) -> bool {
        matches!(self.engine.status.borrow().state, NodeState::Halted(_))
    }

    /// Returns the result of a read that will be repeated. A damaged store is replaced.
    fn or_log<T>(&self, result: Result<T, impl Into<ReadError>>) -> Option<T> {
        match result.map_err(Into::<ReadError>::into) {
            Ok(value) => return Some(value),
            // Pruning has overtaken the read.
            Err(ReadError::State(StateError::Pruned { .. })) => {}
            Err(ReadError::State(error)) => {
                tracing::error!(event = "records_unreadable", %error);
                if let Some(reason) = Rebuild::after(&error) {
                    self.engine.request_rebuild(reason);
                }
            }
            Err(ReadError::Refused(refusal)) => tracing::error!(event = "records_unreadable", %refusal),
        }
        None
    }

    fn response(&self, request: RecordsRequest) -> Option<RecordsResponse> {
        // A peer asks only once, so the answer must include the whole spool, even before it has joined the duty.
        if !self.spool.is_loaded() {
            return None;
        }
        let spooled_after =
            self.spool.start().map_or(u64::MAX, |(_, before)| self.topics.commits().head(&before));
        let kept_after = lock(&self.live).kept_after?.min(spooled_after);
        self.or_log(self.kept().response(request, kept_after))
    }

    /// Takes the number of heights that are left to fetch, if it is known.
    fn on_fetched(&self, left: Result<Option<u64>, ReadError>) {
        let kept = self.kept();
        let (Some(left), Some(start)) = (self.or_log(left), self.or_log(kept.start())) else { return };
        lock(&self.live).is_complete = left == Some(0);
        let is_asking = left != Some(0) || !lock(&self.positions).is_settled;
        self.engine.publishing.set_fetching(is_asking && kept.commits(&start) > 0);
        // A node with the whole chain lacks nothing, whatever its peers will say.
        set(&self.metrics.missing, left.unwrap_or(1).min(kept.commits(&start)));
        set(&self.metrics.spool_bytes, self.spool.bytes());
    }

    /// Logs the gaps, and returns the lag of the valid partitions.
    fn on_inbound(&self, report: pb::InboundReport) -> Vec<PartitionLag> {
        let mut live = lock(&self.live);
        for pb::SourceGap { topic, partition, from, until } in report.gaps {
            let Some(topic) = source_name(topic, partition) else { continue };
            self.metrics.source_gaps.inc();
            if live.may_log_gap(Instant::now()) {
                let problem = format!("the offsets from {from} to below {until} have expired unread");
                tracing::error!(event = "source_gap", topic, partition, problem);
                self.recorder.source_gap(format!("{topic}/{partition}"), problem);
            }
        }
        let (mut lags, mut standing) = (BTreeMap::new(), BTreeMap::new());
        for pb::SourceLag { topic, partition, offset, lag } in report.partitions {
            let Some(name) = source_name(topic, partition) else { continue };
            let key = (topic, partition);
            lags.insert(key, PartitionLag { topic: name.to_owned(), partition, offset, lag: Some(lag) });
            if lag > 0 {
                let before = live.standing.get(&key).filter(|(before, _)| *before == offset);
                standing.insert(key, before.copied().unwrap_or_else(|| (offset, Instant::now())));
            }
        }
        live.standing = standing;
        set(&self.metrics.source_lag, lags.values().filter_map(|one| one.lag).fold(0, u64::saturating_add));
        lags.into_values().collect()
    }

    /// Publishes the newest figures, and returns the positions that are on disk afterwards.
    fn step(&self, saved: Positions, is_last: bool) -> Positions {
        self.publish_liveness();
        if self.is_halted() {
            self.monitor.update_kafka(|kafka| kafka.outbound.clear());
        } else {
            self.or_log(self.publish_progress());
        }
        let positions = lock(&self.positions).clone();
        let now = Instant::now();
        if positions == saved || (!is_last && lock(&self.live).next_save.is_some_and(|next| now < next)) {
            return saved;
        }
        let bytes = positions.message().map_or(0, |message| message.encoded_len()) as u64;
        lock(&self.live).next_save = Some(now + Duration::from_millis(bytes * 1000 / SAVE_BYTES_PER_SECOND));
        if let Err(error) = positions.save(&self.path, self.engine.genesis.chain()) {
            tracing::warn!(event = "positions_unsaved", %error);
            return saved;
        }
        positions
    }

    fn publish_liveness(&self) {
        let live = lock(&self.live);
        let is_up = live.is_attached && live.last_report.is_some_and(|at| at.elapsed() < SILENCE_MAX);
        let leads = is_up && live.leads;
        let stalled = live.standing.values().map(|(_, since)| since.elapsed().as_secs()).max();
        self.metrics.is_up.set(is_up.into());
        self.metrics.leads.set(leads.into());
        set(&self.metrics.source_stalled, if is_up { stalled.unwrap_or(0) } else { 0 });
        self.monitor.update_kafka(|kafka| {
            (kafka.is_up, kafka.leads) = (is_up, leads);
            kafka.is_reachable &= is_up;
            kafka.dead_letters_complete &= is_up;
        });
    }

    /// Checks the reported positions against the certified heads, and releases the published heights.
    fn publish_progress(&self) -> Result<(), StateError> {
        let kept = self.kept();
        let status = self.engine.status.borrow().clone();
        let certified = kept.heads(kept.view.certified.height)?;
        let head = |one: Partition| {
            if one == self.topics.epochs() { status.epoch.get() } else { one.head(&certified) }
        };
        let heads: BTreeMap<_, _> = self.topics.partitions().map(|one| (one, head(one))).collect();
        let positions = {
            let mut live = lock(&self.live);
            let reported = std::mem::take(&mut live.unchecked);
            let mut positions = lock(&self.positions);
            // The first positions of a node that waits for a snapshot would precede all its records.
            let has_started = status.has_caught_up || !positions.records.is_empty();
            if has_started && live.welcomed_ms == positions.duty_since_ms {
                positions.take_records(reported, |partition| heads.get(&partition).copied());
            }
            positions.clone()
        };
        let published = kept.published(&positions)?;
        let unpublished = kept.unpublished(&published)?;
        let mut live = lock(&self.live);
        live.kept_after = Some(unpublished.after_commit);
        self.engine.publishing.release(if live.is_complete { unpublished.after } else { Height::ZERO });
        drop(live);

        let lag_of = |(one, head): (&Partition, &u64)| {
            let reported = positions.records.get(one).map(|position| position.seq);
            let offset = reported.or(published.0.get(one).copied()).unwrap_or(0);
            let topic = self.topics.name(one.topic).to_owned();
            PartitionLag { topic, partition: one.number, offset, lag: Some(head.saturating_sub(offset)) }
        };
        let outbound: Vec<_> = heads.iter().map(lag_of).collect();
        set(&self.metrics.unpublished, outbound.iter().filter_map(|one| one.lag).sum());
        set(
            &self.metrics.unpublished_age,
            unpublished.since_ms.map_or(0, |ms| now_ms().saturating_sub(ms) / 1000),
        );
        self.monitor.update_kafka(|kafka| kafka.outbound = outbound);
        Ok(())
    }
}

/// Converts a tally with a known code.
fn dead_letters(tally: &pb::DeadLetterTally) -> Option<(Code, DeadLetterCount)> {
    let code = Code::from_number(u16::try_from(tally.code).ok()?)?;
    Some((
        code,
        DeadLetterCount { count: tally.count, can_retry: tally.can_retry, needs_key: tally.needs_key },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_gaps_gets_64_lines_an_hour() {
        let (mut live, start) = (Live::default(), Instant::now());
        let lines = [0, 1, 3599, 3600]
            .map(|second| (0..100).filter(|_| live.may_log_gap(start + Duration::from_secs(second))).count());
        assert_eq!(lines, [64, 0, 0, 64]);
    }
}
