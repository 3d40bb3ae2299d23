//! Keeps several batches of one stream in flight, so that an event need not wait for the decision
//! of earlier events.
//!
//! An idle pipeline sends at once. A busy one lets its caller gather events until 5 ms after the
//! previous batch. All batches together have at most [`WINDOW_EVENTS_MAX`] events, which bounds the
//! gap that a crash can leave.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use cybermesh_service::Failure;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::numbering::{BATCH_EVENTS_MAX, UnsignedEvent, WINDOW_EVENTS_MAX};

/// Senders that wait for their outcomes share a batch for at most 5 ms, which is small compared
/// with the time to a decision.
const GATHER_MAX: Duration = Duration::from_millis(5);
/// At most 8 batches are in flight, because each costs the node a call and several proofs.
const BATCHES_MAX: usize = 8;
/// Later batches may run 32,768 numbers ahead of a waiting one. A stream has marks for its newest
/// 65,536 numbers, and without its mark an applied event would count as displaced, and be sent
/// again.
const LEAD_MAX: u64 = 32_768;

/// The batches in flight, each of which ends with a `T`. Dropping the pipeline stops them.
pub struct Pipeline<T> {
    /// Each task also returns its sequence numbers.
    batches: JoinSet<(Range<u64>, Result<T, Failure>)>,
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
            numbers: Vec::new(),
            next_seq: 0,
            last_sent: Instant::now(),
        }
    }
}

impl<T: Send + 'static> Pipeline<T> {
    /// Returns the number of events that the next batch may have.
    pub fn room(&self) -> usize {
        let lead_is_used_up = self
            .numbers
            .iter()
            .any(|seqs| self.next_seq.saturating_sub(seqs.start) >= LEAD_MAX);
        if self.batches.len() >= BATCHES_MAX || lead_is_used_up {
            return 0;
        }

        let in_flight = self.numbers.iter().map(|seqs| seqs.clone().count()).sum();
        WINDOW_EVENTS_MAX
            .saturating_sub(in_flight)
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
        self.last_sent = Instant::now();

        let settled = settle(events);
        self.batches.spawn(async move { (seqs, settled.await) });
    }

    /// Waits for the end of a batch, and frees its room. Returns `None` if the pipeline is idle.
    /// The caller may cancel the wait.
    pub async fn finished(&mut self) -> Option<Result<T, Failure>> {
        let (seqs, result) = match self.batches.join_next().await? {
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
