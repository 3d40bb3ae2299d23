//! The delivery loop of one sink.
//!
//! ```text
//!   ask for the position ─▶ read heights ─▶ render ─▶ deliver ─┐
//!        ▲                       ▲─────────────── accepted ────┤
//!        ├─ store dead letters ◀──────── refused, skipped ─────┤
//!        │          ▲ confirmed                                │
//!        ├─ pause ◀─┴─ canary test ◀──────────── rejected ─────┤
//!        └─ pause ◀────────────────────── unavailable, moved ──┘
//! ```
//!
//! The loop renders, signs and syncs files without yielding, so each task needs a thread of its
//! own. The loop ends only at shutdown, at a gap, and when the position or the system's data
//! contradicts the chain.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use cybermesh_client::ReadHeights;
use cybermesh_service::time::now_us;
use cybermesh_service::traces::{self, Sampler};
use cybermesh_stores::dead_file::{Appended, DEAD_BYTES_MAX, DeadFile, DeadLetter};

use crate::clock::{Timing, pause};
use crate::files::SinkFiles;
use crate::metrics::SinkMetrics;
use crate::position_file::PositionFile;
use crate::reader::HeightReader;
use crate::render::{Rendered, Undelivered, render};
use crate::route::Route;
use crate::settings::Begin;
use crate::sink::{RecordId, Sink, SinkBatch, SinkError, SinkPosition, SinkResult, unavailable};
use crate::skip::skipped_records;
use crate::traces::begin_spans;
use canary::CanaryTest;

mod canary;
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
    reader: HeightReader<S>,
    sink: K,
    refused: RefusedRecords,
    canary_test: CanaryTest,
    /// The sampler as of the position, if tracing is on.
    sampler: Option<Sampler>,
    /// The content of `NAME.begin`, which stands in for a missing position.
    begin: Option<SinkPosition>,
    position: Option<SinkPosition>,
    /// The last delivery succeeded. After an error, a part of the batch may have been delivered.
    knows_position: bool,
    /// The number of failures in a row.
    failures: u32,
    /// The start of the first of these failed attempts.
    failing_since: Option<Instant>,
    /// The start of the current attempt.
    started_at: Instant,
    /// The time at which the current outage was last logged.
    logged_at: Option<Instant>,
}

impl<S: ReadHeights, K: Sink> Task<S, K> {
    /// Creates the task, without any I/O.
    pub fn new(source: S, sink: K, options: TaskOptions) -> Self {
        let TaskOptions { files, metrics, .. } = &options;
        Self {
            reader: HeightReader::new(
                &files.name,
                source,
                metrics.delay.clone(),
                options.accept_gap,
            ),
            sink,
            refused: RefusedRecords {
                file: files.dead(),
                ids: BTreeSet::new(),
                unsaved: Vec::new(),
            },
            canary_test: CanaryTest::default(),
            sampler: traces::sampler(),
            begin: None,
            position: None,
            knows_position: false,
            failures: 0,
            failing_since: None,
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
            self.options.metrics.values.ready.set(result.is_ok().into());
            wait = match result {
                Ok(()) => {
                    self.end_outage();
                    Duration::ZERO
                }
                Err(SinkError::Refused(_)) => Duration::ZERO,
                Err(SinkError::Moved) => self.options.timing.pause_min,
                Err(error @ (SinkError::Unavailable(_) | SinkError::Rejected(_))) => {
                    self.count_failure(&error.to_string())
                }
                Err(SinkError::Conflict(error)) => {
                    tracing::error!(
                        event = "sink_stopped",
                        sink = self.name(),
                        error = error.as_str()
                    );
                    self.options.metrics.delay.start();
                    self.options.metrics.values.stopped.set(1);
                    return;
                }
            };
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.options.files.name
    }

    /// Waits until the position and the heights that follow it are known, or until the sink is due.
    async fn prepare(&mut self, wait: Duration) -> SinkResult {
        if self.failures > 0
            && let Some(route) = &self.options.route
        {
            let search = self.canary_test.look_ahead(route, &mut self.reader);
            let limit = wait.max(self.options.timing.canary_after);
            // The search continues in the next pause if its time runs out.
            let (_in_time, ()) = tokio::join!(tokio::time::timeout(limit, search), pause(wait));
        } else if !wait.is_zero() {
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
        self.options
            .metrics
            .values
            .height
            .set(i64::try_from(height).unwrap_or(i64::MAX));

        let fill = self.reader.fill(after, self.options.timing.silence_max);
        let Some(due_at) = self.sink.due_at() else {
            return fill.await;
        };
        tokio::time::timeout_at(due_at.into(), fill)
            .await
            .unwrap_or(Ok(()))
    }

    async fn load_begin(&mut self) -> SinkResult<Option<SinkPosition>> {
        let file = PositionFile::new(self.options.files.path("begin"));
        if file.read().await?.is_none() {
            let newest = self.reader.newest().await?;
            let _lock = self.options.files.lock_for_writing().map_err(|error| {
                let path = self.options.files.path("write.lock");
                unavailable(format!("cannot lock {}: {error}", path.display()))
            })?;
            // Another process may have written the file in the meantime.
            if file.read().await?.is_none() {
                file.write(newest).await?;
            }
        }
        file.read().await
    }

    /// Makes one attempt. The envelopes are rendered anew, because `qsl` signs the time of sending.
    async fn deliver(&mut self) -> SinkResult {
        let heights = self.reader.batch();
        let timing = self.options.timing;
        let mut rendered = match &self.options.route {
            Some(route) => render(route, heights, &self.refused.ids)?,
            None => Rendered::default(),
        };
        self.refused
            .store_unfit(std::mem::take(&mut rendered.unfit), &self.options);

        let mut sampler = self.sampler.clone();
        let routed = self.options.route.is_some().then_some(&mut rendered);
        let spans = sampler
            .as_mut()
            .map(|sampler| begin_spans(self.name(), sampler, heights, routed));

        let batch = SinkBatch {
            after: self.position,
            heights,
            records: &rendered.records,
        };
        let mut result = timing.limit(self.sink.deliver(batch)).await;
        if let Some(route) = &self.options.route {
            result = result.map_err(|error| route.public_error(error));
        }

        let failing_for = self.failing_since.unwrap_or(self.started_at).elapsed();
        let mut refused = match &result {
            Err(SinkError::Refused(reasons)) => reasons.clone(),
            Err(SinkError::Rejected(_) | SinkError::Unavailable(_))
                if !rendered.records.is_empty() =>
            {
                skipped(&self.options.files, &rendered)?
            }
            _ => Vec::new(),
        };
        if let (Err(SinkError::Rejected(rejections)), Some(route), Some(end)) =
            (&result, &self.options.route, batch.end())
            && refused.is_empty()
            && failing_for >= timing.canary_after
        {
            self.canary_test
                .begin(route, &rendered, end.height.next(), rejections);
            refused = self
                .canary_test
                .run(&mut self.sink, route, timing, &rendered, rejections)
                .await;
        } else if !refused.is_empty() || !matches!(result, Err(SinkError::Unavailable(_))) {
            // An outage in between, such as a rate limit, does not restart the search for a canary.
            self.canary_test.end();
        }

        let refusals: Vec<_> = refused
            .iter()
            .filter_map(|(index, reason)| rendered.refusal(*index, reason))
            .collect();
        if !refusals.is_empty() {
            let dead_letters = self.refused.leave_out(refusals, &self.options);
            self.refused.unsaved.extend(dead_letters);
            self.refused.store_unsaved(&self.options)?;
            result = Err(SinkError::Refused(refused));
        } else if matches!(result, Err(SinkError::Refused(_))) {
            return Err(unavailable(
                "the system refused a batch, but named no record",
            ));
        }

        if result.is_ok() {
            let count = match self.options.route {
                Some(_) => rendered.records.len(),
                None => heights.iter().map(|height| height.leaves.len()).sum(),
            };
            self.options.metrics.values.records.inc_by(count as u64);
            self.position = batch.end().or(batch.after);
            self.sampler = sampler;
            for span in spans.unwrap_or_default() {
                traces::end(span, now_us());
            }
        }

        if let Err(SinkError::Rejected(rejections)) = &result
            && let Some(first) = rejections.first()
            && let Some(record) = rendered.records.get(first.index)
        {
            result = Err(unavailable(format!(
                "record {} is rejected: {}",
                record.id, first.reason
            )));
        }
        if let Some(first) = heights.first() {
            self.refused
                .ids
                .retain(|id| id.height >= first.decision.height);
        }
        result
    }

    /// Counts and logs a failure, and returns the pause before the next attempt.
    fn count_failure(&mut self, error: &str) -> Duration {
        self.failing_since.get_or_insert(self.started_at);
        self.options.metrics.values.failures.inc();
        self.options.metrics.delay.start();
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::warn!(event = "sink_unavailable", sink = self.name(), error);
        }
        let wait = self
            .options
            .timing
            .backoff(self.failures, self.started_at.elapsed());
        self.failures = self.failures.saturating_add(1);
        wait
    }

    fn end_outage(&mut self) {
        self.options.metrics.values.stopped.set(0);
        self.failures = 0;
        self.failing_since = None;
        if self.logged_at.take().is_some() {
            tracing::info!(event = "sink_recovered", sink = self.name());
        }
    }
}

/// Returns the records of a failed attempt that the operator has named with `forward skip`.
fn skipped(files: &SinkFiles, rendered: &Rendered<'_>) -> SinkResult<Vec<(usize, String)>> {
    let ids = skipped_records(files).map_err(|error| {
        let path = files.path("skip");
        unavailable(format!(
            "cannot read {}: {error}; correct or delete the file",
            path.display()
        ))
    })?;
    let ids = BTreeSet::from_iter(ids);
    let named = rendered
        .origins
        .iter()
        .enumerate()
        .filter(|(_, origin)| ids.contains(&origin.id()));
    Ok(named
        .map(|(index, _)| (index, "an operator has skipped the record".to_owned()))
        .collect())
}

/// Records that do not fit the envelope take only the first half of the file. A producer can make
/// any number of them, and the other half stays free for the system's refusals.
const UNFIT_BYTES_MAX: u64 = DEAD_BYTES_MAX / 2;

/// The dead letters of a task.
struct RefusedRecords {
    file: DeadFile,
    /// The IDs of the recent dead letters, which the next attempt leaves out.
    ids: BTreeSet<RecordId>,
    /// The system's refusals that the file still lacks. The task makes no attempt before they are
    /// stored, because the position in Redis may already have passed them.
    unsaved: Vec<DeadLetter>,
}

impl RefusedRecords {
    /// Leaves the records out of further attempts, and returns their dead letters.
    fn leave_out(
        &mut self,
        refusals: Vec<Undelivered<'_>>,
        options: &TaskOptions,
    ) -> Vec<DeadLetter> {
        let mut dead_letters = Vec::new();
        for Undelivered { origin, to, reason } in refusals {
            self.ids.insert(origin.id());
            let to = options
                .route
                .as_ref()
                .map(|route| route.public_destination(to))
                .unwrap_or_default();
            dead_letters.push(origin.dead_letter(to, reason));
        }
        dead_letters
    }

    fn store_unsaved(&mut self, options: &TaskOptions) -> SinkResult {
        if self.unsaved.is_empty() {
            return Ok(());
        }

        let appended = self.file.append(&self.unsaved, DEAD_BYTES_MAX);
        let Appended { stored, added } = appended.map_err(unavailable)?;
        options.metrics.values.dead_letters.inc_by(added);
        for dead_letter in self.unsaved.drain(..stored) {
            log_refusal(options, &dead_letter, true);
        }

        if self.unsaved.is_empty() {
            return Ok(());
        }
        let path = self.file.path().display();
        Err(unavailable(format!(
            "{path} is full; run `cybermesh dlq retry`, or move the file away"
        )))
    }

    /// Logs and counts the records that do not fit the envelope, and stores them while the file is
    /// under half full.
    fn store_unfit(&mut self, unfit: Vec<Undelivered<'_>>, options: &TaskOptions) {
        if unfit.is_empty() {
            return;
        }
        let dead_letters = self.leave_out(unfit, options);
        let Appended { stored, added } = self
            .file
            .append(&dead_letters, UNFIT_BYTES_MAX)
            .unwrap_or_default();
        options
            .metrics
            .values
            .dead_letters
            .inc_by(added + (dead_letters.len() - stored) as u64);
        for (index, dead_letter) in dead_letters.iter().enumerate() {
            log_refusal(options, dead_letter, index < stored);
        }
    }
}

fn log_refusal(options: &TaskOptions, dead_letter: &DeadLetter, stored: bool) {
    let sink = options.files.name.as_str();
    let DeadLetter { id, reason, .. } = dead_letter;
    let note = (!stored).then(|| {
        let path = options.files.path("dead");
        format!(
            "{} is half full or cannot be written; move the file away, or free the disk",
            path.display()
        )
    });
    tracing::warn!(
        event = "record_refused",
        sink,
        id,
        reason,
        stored,
        note = note.as_deref()
    );
}
