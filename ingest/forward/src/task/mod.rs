//! The delivery loop of one sink.
//!
//! ```text
//!   ask for the position ─▶ read heights ─▶ render ─▶ deliver ─┐
//!        ▲                       ▲─────────────── accepted ────┤
//!        ├─ store dead letters ◀───────────────── refused ─────┤
//!        └─ pause ◀────────────────────── unavailable, moved ──┘
//! ```
//!
//! The loop renders, signs and syncs files without yielding, so each task needs a thread of its own. The loop ends only
//! at shutdown, at a gap, and when the position or the system's data contradicts the chain.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::control::v1::Leaf;
use serde_json::Value;

use crate::clock::{Timing, now_ms, pause};
use crate::dead::{Appended, DEAD_BYTES_MAX, DeadLetter, DeadLetterFile, UNFIT_BYTES_MAX};
use crate::files::SinkFiles;
use crate::metrics::SinkMetrics;
use crate::position_file::PositionFile;
use crate::reader::{Reader, time_ms};
use crate::route::{Route, Routed};
use crate::settings::Begin;
use crate::sink::{Batch, Position, Record, Sink, SinkError};
use crate::source::{ProvenHeight, Source};

#[cfg(test)]
pub(crate) mod tests;

/// At shutdown a running delivery gets 5 s to finish, so that a restart rarely repeats records.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// A lasting outage is logged once a minute.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The settings of a task.
pub struct TaskOptions {
    /// The sink's files.
    pub files: SinkFiles,
    /// The route, or `None` for the archive, which takes whole heights.
    pub route: Option<Route>,
    /// The starting point without a position.
    pub begin: Begin,
    /// The task may skip one range of pruned heights.
    pub accept_gap: bool,
    /// The pauses and time limits.
    pub timing: Timing,
    /// The sink's metrics.
    pub metrics: SinkMetrics,
}

/// Delivers the heights of a source to one sink.
pub struct Task<S, K> {
    options: TaskOptions,
    reader: Reader<S>,
    sink: K,
    refused: RefusedRecords,
    /// The content of `NAME.begin`, which stands in for a missing position.
    begin: Option<Position>,
    position: Option<Position>,
    /// The last delivery succeeded. After an error, a part of the batch may have been delivered.
    knows_position: bool,
    /// The number of failures in a row.
    failures: u32,
    /// The start of the current attempt.
    started_at: Instant,
    /// The time at which the current outage was last logged.
    logged_at: Option<Instant>,
}

impl<S: Source, K: Sink> Task<S, K> {
    /// Creates the task, without any I/O.
    pub fn new(source: S, sink: K, options: TaskOptions) -> Self {
        let TaskOptions { files, metrics, .. } = &options;
        Self {
            reader: Reader::new(&files.name, source, metrics.delay.clone(), options.accept_gap),
            sink,
            refused: RefusedRecords {
                file: DeadLetterFile::new(files.clone()),
                ids: BTreeSet::new(),
                unsaved: Vec::new(),
            },
            begin: None,
            position: None,
            knows_position: false,
            failures: 0,
            started_at: Instant::now(),
            logged_at: None,
            options,
        }
    }

    /// Delivers until `shutdown` completes, or until the sink stops for an operator.
    pub async fn run(mut self, shutdown: impl Future<Output = ()>) {
        let mut shutdown = pin!(shutdown);
        let mut wait = Duration::ZERO;
        loop {
            let mut result = tokio::select! {
                biased;
                () = &mut shutdown => return,
                result = self.prepare(wait) => result,
            };
            if result.is_ok() {
                let mut delivery = pin!(self.deliver());
                result = tokio::select! {
                    result = &mut delivery => result,
                    () = &mut shutdown => {
                        drop(tokio::time::timeout(SHUTDOWN_GRACE, delivery).await);
                        return;
                    }
                };
            }
            self.knows_position = result.is_ok();
            wait = match result {
                Ok(()) => {
                    self.end_outage();
                    Duration::ZERO
                }
                Err(SinkError::Refused(_)) => Duration::ZERO,
                Err(SinkError::Moved) => self.options.timing.pause_min,
                Err(SinkError::Unavailable(error)) => self.count_failure(&error),
                Err(SinkError::Conflict(error)) => {
                    tracing::error!(event = "sink_stopped", sink = self.name(), error = error.as_str());
                    self.options.metrics.delay.start();
                    self.options.metrics.stopped.set(1);
                    return;
                }
            };
        }
    }

    fn name(&self) -> &str {
        &self.options.files.name
    }

    /// Waits until the position and the heights that follow it are known.
    async fn prepare(&mut self, wait: Duration) -> Result<(), SinkError> {
        if !wait.is_zero() {
            pause(wait).await;
        }
        self.started_at = Instant::now();
        self.refused.store_unsaved(&self.options)?;
        // The starting point is fixed first, because the system may be away for a long time.
        if self.options.begin == Begin::Newest && self.begin.is_none() {
            self.begin = self.load_begin().await?;
        }
        if !self.knows_position {
            self.position = self.options.timing.limit(self.sink.position()).await?;
        }
        let after = self.position.or(self.begin);
        let height = after.map_or(0, |after| after.height.get());
        self.options.metrics.height.set(i64::try_from(height).unwrap_or(i64::MAX));
        self.reader.fill(after, self.options.timing.silence_max).await
    }

    async fn load_begin(&mut self) -> Result<Option<Position>, SinkError> {
        let file = PositionFile::new(self.options.files.path("begin"));
        if file.read().await?.is_none() {
            let newest = self.reader.newest().await?;
            let _lock = self.options.files.lock_for_writing().map_err(|error| {
                let path = self.options.files.path("write.lock");
                SinkError::Unavailable(format!("cannot lock {}: {error}", path.display()))
            })?;
            // Another process may have written the file in the meantime.
            if file.read().await?.is_none() {
                file.write(newest).await?;
            }
        }
        file.read().await
    }

    /// Makes one attempt. The envelopes are rendered anew, because `qsl` signs the time of sending.
    async fn deliver(&mut self) -> Result<(), SinkError> {
        let heights = self.reader.batch();
        let Rendered { records, origins, unfit } = match &self.options.route {
            Some(route) => render(route, heights, &self.refused.ids),
            None => Rendered::default(),
        };
        self.refused.store_unfit(unfit, &self.options);
        let batch = Batch { after: self.position, heights, records: &records };
        let result = self.options.timing.limit(self.sink.deliver(batch)).await;
        match &result {
            Ok(()) => {
                let count = match self.options.route {
                    Some(_) => records.len(),
                    None => heights.iter().map(|height| height.leaves.len()).sum(),
                };
                self.options.metrics.records.inc_by(count as u64);
                self.position = batch.end();
            }
            Err(SinkError::Refused(reasons)) => {
                let refusal = |(index, reason): &(usize, String)| {
                    Some((*origins.get(*index)?, records.get(*index)?.to.clone(), reason.clone()))
                };
                let refusals: Vec<_> = reasons.iter().filter_map(refusal).collect();
                if refusals.is_empty() {
                    return Err(SinkError::Unavailable(
                        "the system refused a batch, but named no record".into(),
                    ));
                }
                let dead_letters = self.refused.leave_out(refusals);
                self.refused.unsaved.extend(dead_letters);
                self.refused.store_unsaved(&self.options)?;
            }
            Err(_) => {}
        }
        if let Some(first) = heights.first() {
            self.refused.ids.retain(|(height, _)| *height >= first.decision.height);
        }
        result
    }

    /// Counts and logs a failure, and returns the pause before the next attempt.
    fn count_failure(&mut self, error: &str) -> Duration {
        self.options.metrics.failures.inc();
        self.options.metrics.delay.start();
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::warn!(event = "sink_unavailable", sink = self.name(), error);
        }
        let wait = self.options.timing.backoff(self.failures, self.started_at.elapsed());
        self.failures = self.failures.saturating_add(1);
        wait
    }

    fn end_outage(&mut self) {
        self.failures = 0;
        if self.logged_at.take().is_some() {
            tracing::info!(event = "sink_recovered", sink = self.name());
        }
    }
}

/// An outbound record within its height.
#[derive(Clone, Copy)]
struct Origin<'a> {
    decision: &'a Decision,
    index: u32,
    leaf: &'a Leaf,
}

impl Origin<'_> {
    fn id(self) -> String {
        format!("{}-{}", self.decision.height, self.index)
    }

    fn json(self) -> Value {
        crate::json::record(self.decision.height, time_ms(self.decision), self.index, self.leaf)
    }
}

/// A record that becomes a dead letter, with its destination and the reason.
type Refusal<'a> = (Origin<'a>, String, String);

/// The records of one attempt.
#[derive(Default)]
struct Rendered<'a> {
    records: Vec<Record>,
    /// The origin of each record.
    origins: Vec<Origin<'a>>,
    /// The records that do not fit the envelope.
    unfit: Vec<Refusal<'a>>,
}

fn render<'a>(route: &Route, heights: &'a [ProvenHeight], refused: &BTreeSet<(Height, u32)>) -> Rendered<'a> {
    let mut rendered = Rendered::default();
    for ProvenHeight { decision, leaves, .. } in heights {
        for (index, leaf) in (0_u32..).zip(leaves) {
            if !route.has_topic(&leaf.topic) || refused.contains(&(decision.height, index)) {
                continue;
            }
            let origin = Origin { decision, index, leaf };
            match route.apply(origin.json(), now_ms()) {
                Routed::Deliver { to, body } => {
                    let body = body.to_string();
                    rendered.records.push(Record { id: origin.id(), to, key: leaf.key.clone(), body });
                    rendered.origins.push(origin);
                }
                Routed::DeadLetter { to, reason } => rendered.unfit.push((origin, to, reason)),
                Routed::Skip(_) => {}
            }
        }
    }
    rendered
}

/// The dead letters of a task.
struct RefusedRecords {
    file: DeadLetterFile,
    /// The heights and indexes of the recent dead letters, which the next attempt leaves out.
    ids: BTreeSet<(Height, u32)>,
    /// The system's refusals that the file still lacks. The task makes no attempt before they are stored, because the
    /// position in Redis may already have passed them.
    unsaved: Vec<DeadLetter>,
}

impl RefusedRecords {
    /// Leaves the records out of further attempts, and returns their dead letters.
    fn leave_out(&mut self, refusals: Vec<Refusal<'_>>) -> Vec<DeadLetter> {
        let mut dead_letters = Vec::new();
        for (origin, to, reason) in refusals {
            self.ids.insert((origin.decision.height, origin.index));
            let (key, record) = (STANDARD.encode(&origin.leaf.key), origin.json().to_string());
            dead_letters.push(DeadLetter { id: origin.id(), to, reason, key, record });
        }
        dead_letters
    }

    fn store_unsaved(&mut self, options: &TaskOptions) -> Result<(), SinkError> {
        if self.unsaved.is_empty() {
            return Ok(());
        }
        let appended = self.file.append(&self.unsaved, DEAD_BYTES_MAX);
        let Appended { stored, added } =
            appended.map_err(|error| SinkError::Unavailable(self.file.describe(&error)))?;
        options.metrics.dead_letters.inc_by(added);
        for dead_letter in self.unsaved.drain(..stored) {
            log_refusal(options, &dead_letter, true);
        }
        if self.unsaved.is_empty() {
            return Ok(());
        }
        Err(SinkError::Unavailable(format!(
            "{} is full; run `cybermesh forward retry {}`, or move the file away",
            options.files.path("dead").display(),
            options.files.name
        )))
    }

    /// Logs and counts the records that do not fit the envelope, and stores them while the file is under half full.
    fn store_unfit(&mut self, unfit: Vec<Refusal<'_>>, options: &TaskOptions) {
        if unfit.is_empty() {
            return;
        }
        let dead_letters = self.leave_out(unfit);
        let Appended { stored, added } = self.file.append(&dead_letters, UNFIT_BYTES_MAX).unwrap_or_default();
        options.metrics.dead_letters.inc_by(added + (dead_letters.len() - stored) as u64);
        for (index, dead_letter) in dead_letters.iter().enumerate() {
            log_refusal(options, dead_letter, index < stored);
        }
    }
}

fn log_refusal(options: &TaskOptions, dead_letter: &DeadLetter, stored: bool) {
    let (sink, id, reason) =
        (options.files.name.as_str(), dead_letter.id.as_str(), dead_letter.reason.as_str());
    let note = (!stored).then(|| {
        let path = options.files.path("dead");
        format!("{} is half full or cannot be written; move the file away, or free the disk", path.display())
    });
    tracing::warn!(event = "record_refused", sink, id, reason, stored, note = note.as_deref());
}
