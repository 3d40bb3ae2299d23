//! Keeps several batches of one stream in flight, so that an event need not wait for the decision
//! of earlier events.
//!
//! An idle pipeline sends at once. A busy one lets its caller gather events until 5 ms after the
//! previous batch. By default, all batches together have at most [`WINDOW_EVENTS_MIN`] events. An
//! [adaptive](Pipeline::adaptive) pipeline has more while the nodes keep up.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use cybermesh_client::{AdaptiveWindow, WindowLimits};
use cybermesh_service::Failure;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::numbering::{BATCH_EVENTS_MAX, UnsignedEvent, WINDOW_EVENTS_MAX, WINDOW_EVENTS_MIN};

/// Senders that wait for their outcomes share a batch for at most 5 ms, which is small compared
/// with the time to a decision.
const GATHER_MAX: Duration = Duration::from_millis(5);
/// A window has 8 batches, or one for every 64 of its events if that is more. Each batch costs the
/// node a call and a proof.
const BATCHES: usize = 8;
const EVENTS_PER_BATCH: usize = 64;
/// All streams of a process may start with a backlog. Their windows therefore start at an equal part
/// of 2,048 events, which a small cluster decides within a second.
const ALL_START_EVENTS: usize = 2048;
/// A batch is late after 700 ms, so that the window shrinks before another node gets a copy. On a
/// slow network, it must also have taken half again as long as the fastest one.
const LATE_AFTER: Duration = Duration::from_millis(700);
/// Later batches may run 32,768 numbers ahead of a waiting one. A stream has marks for its newest
/// 65,536 numbers, and without its mark an applied event would count as displaced, and be sent
/// again.
const LEAD_MAX: u64 = 32_768;

/// The batches in flight, each of which ends with a `T`. Dropping the pipeline stops them.
pub struct Pipeline<T> {
    /// Each task also returns its sequence numbers, and the time that it took.
    batches: JoinSet<(Range<u64>, Duration, Result<T, Failure>)>,
    adaptive: Option<AdaptiveWindow>,
    /// The shortest time that a batch has taken.
    fastest: Duration,
    /// The sequence numbers of the batches in flight.
    numbers: Vec<Range<u64>>,
    /// The number after the newest batch.
    next_seq: u64,
    last_sent: Instant,
}

impl<T> Default for Pipeline<T> {
    fn default() -> Self {
        Self {
            batches: JoinSet::new(),
            adaptive: None,
            fastest: Duration::MAX,
            numbers: Vec::new(),
            next_seq: 0,
            last_sent: Instant::now(),
        }
    }
}

impl<T: Send + 'static> Pipeline<T> {
    /// Creates a pipeline for one of so many streams that can have a backlog. Its window grows up to
    /// [`WINDOW_EVENTS_MAX`] events, and shrinks when batches end late.
    #[must_use]
    pub fn adaptive(streams: usize) -> Self {
        let start = (ALL_START_EVENTS / streams.max(1)).clamp(EVENTS_PER_BATCH, WINDOW_EVENTS_MIN);
        let limits = WindowLimits {
            min: start,
            start,
            max: WINDOW_EVENTS_MAX,
            growth_divisor: 4,
        };
        Self {
            adaptive: Some(AdaptiveWindow::new(limits)),
            ..Self::default()
        }
    }

    /// Returns the number of events that the next batch may have.
    pub fn room(&self) -> usize {
        let (size, events_max) = match &self.adaptive {
            Some(window) if !window.has_room() => return 0,
            Some(window) => (window.size(), WINDOW_EVENTS_MAX),
            None => (WINDOW_EVENTS_MIN, WINDOW_EVENTS_MIN),
        };
        let lead_is_used_up = self
            .numbers
            .iter()
            .any(|seqs| self.next_seq.saturating_sub(seqs.start) >= LEAD_MAX);
        if self.batches.len() >= BATCHES.max(size / EVENTS_PER_BATCH) || lead_is_used_up {
            return 0;
        }

        let in_flight = self.numbers.iter().map(|seqs| seqs.clone().count()).sum();
        events_max
            .saturating_sub(in_flight)
            .min(size)
            .min(BATCH_EVENTS_MAX)
    }

    /// Returns whether no batch is in flight.
    pub fn is_idle(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns the time until which the next batch gathers events, or `None` if the batch leaves at
    /// once.
    pub fn gathers_until(&self) -> Option<Instant> {
        if self.is_idle() {
            return None;
        }
        let until = self.last_sent + GATHER_MAX;
        if Instant::now() < until {
            Some(until)
        } else {
            None
        }
    }

    /// Runs `settle` for at most [`Self::room`] events in the background.
    pub fn send<F>(
        &mut self,
        events: Vec<UnsignedEvent>,
        settle: impl FnOnce(Vec<UnsignedEvent>) -> F,
    ) where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let first = events.first().map_or(self.next_seq, |event| event.seq);
        let seqs = first..first.saturating_add(events.len() as u64);
        self.next_seq = seqs.end;
        self.numbers.push(seqs.clone());
        let sent_at = Instant::now();
        self.last_sent = sent_at;
        if let Some(window) = &mut self.adaptive {
            window.on_sent(events.len());
        }

        let settled = settle(events);
        self.batches.spawn(async move {
            let result = settled.await;
            (seqs, sent_at.elapsed(), result)
        });
    }

    /// Waits for the end of a batch, and frees its room. Returns `None` if the pipeline is idle.
    /// The caller may cancel the wait.
    pub async fn finished(&mut self) -> Option<Result<T, Failure>> {
        let (seqs, took, result) = match self.batches.join_next().await? {
            Ok(ended) => ended,
            Err(error) => {
                return Some(Err(Failure::file(
                    Path::new("the task of a batch"),
                    &error.into(),
                )));
            }
        };
        if let Some(index) = self.numbers.iter().position(|other| *other == seqs) {
            self.numbers.swap_remove(index);
        }
        if let Some(window) = &mut self.adaptive {
            self.fastest = self.fastest.min(took);
            let is_late = took > LATE_AFTER.max(self.fastest * 3 / 2);
            window.on_answer(seqs.count(), is_late);
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::bundling::tests::{events, keys};

    #[tokio::test]
    async fn idle_pipeline_sends_a_whole_batch_at_once() {
        let mut pipeline = Pipeline::<()>::default();
        assert_eq!(pipeline.room(), 256);
        assert_eq!(pipeline.gathers_until(), None);
        assert!(pipeline.finished().await.is_none());
    }

    #[tokio::test]
    async fn batches_in_flight_share_one_window_and_an_ended_batch_frees_its_place() {
        let mut pipeline = Pipeline::<()>::default();

        // Seven waiting batches take 280 of the window's 512 events.
        for _ in 0..7 {
            pipeline.send(events(&keys(1), &[1; 40], 0), |_| pending());
        }
        assert_eq!(pipeline.room(), 232);

        // The eighth batch takes the last place, although it has no events.
        pipeline.send(Vec::new(), |_| ready(Ok(())));
        assert_eq!(pipeline.room(), 0);

        assert!(matches!(pipeline.finished().await, Some(Ok(()))));
        assert_eq!(pipeline.room(), 232);
    }

    /// Fills the pipeline with whole batches that take this long, and lets them end. Returns the
    /// number of their events.
    async fn round_trip(pipeline: &mut Pipeline<()>, batch: &[UnsignedEvent], ms: u64) -> usize {
        let mut sent = 0;
        while pipeline.room() > 0 {
            assert_eq!(pipeline.room(), 256, "a batch would have to be cut");
            pipeline.send(batch.to_vec(), |_| async move {
                let decision = tokio::time::timeout(Duration::from_millis(ms), pending::<()>());
                assert!(decision.await.is_err());
                Ok(())
            });
            sent += batch.len();
        }
        while pipeline.finished().await.is_some() {}
        sent
    }

    #[tokio::test]
    async fn adaptive_window_grows_with_timely_batches_and_halves_with_late_ones() {
        let batch = events(&keys(1), &[1; 256], 0);
        let mut pipeline = Pipeline::adaptive(1);
        assert_eq!(round_trip(&mut pipeline, &batch, 0).await, 512);
        for _ in 0..40 {
            round_trip(&mut pipeline, &batch, 0).await;
        }

        let mut sizes = Vec::new();
        for ms in [701, 701, 0] {
            sizes.push(round_trip(&mut pipeline, &batch, ms).await);
        }
        assert_eq!(sizes, [4096, 2048, 1024]);
    }

    #[tokio::test]
    async fn window_grows_on_a_network_on_which_every_batch_is_slow() {
        let batch = events(&keys(1), &[1; 256], 0);
        let mut pipeline = Pipeline::adaptive(1);
        assert_eq!(round_trip(&mut pipeline, &batch, 1000).await, 512);
        assert_eq!(round_trip(&mut pipeline, &batch, 0).await, 768);
    }

    #[tokio::test]
    async fn many_streams_start_with_smaller_batches() {
        let rooms = [8, 16, 1000].map(|streams| Pipeline::<()>::adaptive(streams).room());
        assert_eq!(rooms, [256, 128, 64]);
    }

    #[tokio::test]
    async fn adaptive_window_starts_with_8_batches() {
        let mut pipeline = Pipeline::adaptive(1);
        for seq in 1..=8 {
            assert_eq!(pipeline.room(), 256);
            send_waiting(&mut pipeline, seq);
        }
        assert_eq!(pipeline.room(), 0);
    }

    /// Sends a batch of one event, which never ends.
    fn send_waiting(pipeline: &mut Pipeline<()>, seq: u64) {
        let mut events = events(&keys(1), &[1], 0);
        events[0].seq = seq;
        pipeline.send(events, |_| pending());
    }

    #[tokio::test]
    async fn waiting_batch_stops_later_ones_before_they_outrun_its_marks() {
        let mut pipeline = Pipeline::default();
        send_waiting(&mut pipeline, 1);
        assert_eq!(pipeline.room(), 256);

        send_waiting(&mut pipeline, 32_767);
        assert_eq!(pipeline.room(), 256);

        send_waiting(&mut pipeline, 32_768);
        assert_eq!(pipeline.room(), 0);
    }
}
