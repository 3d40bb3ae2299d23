//! Takes the records of a file, the journal, a Redis stream or a Kafka partition to the chain, with
//! several batches in flight.
//!
//! ```text
//!   read ─▶ map ─▶ linger ─▶ number ─▶ store the numbers ─▶ settle ─▶ store the dead letters ─▶ store the position
//! ```
//!
//! A position passes a record only when each of its events has a proven result, and its dead letter
//! is on disk. A crash at any moment therefore only repeats events and dead letters. A record that
//! [lingers](Linger) has no number yet, and the next process simply reads it again.

use std::future::pending;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cybermesh_producer::submitter::SubmitResult;
use cybermesh_producer::{Linger, LingerMs, Pipeline, unused_seq};
use cybermesh_service::Failure;
use cybermesh_service::process::{block_on, lock};
use cybermesh_service::time::now_ms;
use cybermesh_stores::dead_file::LetterStage;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::sync::oneshot;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

use crate::chain::{ChainStream, Conditions};
use crate::cursor::{Cursor, Location, Slot};
use crate::dead_letters::DeadLetters;
use crate::encryption::names;
use crate::mapping::Mapping;
use crate::memory::MemoryShare;
use crate::tally::Tally;
use crate::window::{Finished, Window, WindowItem};

/// A source looks for new records every 20 ms. Polling also works on file systems without change
/// notifications.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A source begins to drop when a record has waited 30 s, well before its events count as late.
const DROP_AFTER_MS: u64 = 30_000;

/// The records of a source, and the store of its progress.
pub(crate) trait Feed {
    type Error: From<Failure>;

    /// Returns the records after `newest`, the last unfinished one, or else after the cursor. The
    /// call does not wait for records.
    async fn read(
        &mut self,
        cursor: &mut Cursor,
        newest: Option<Location>,
    ) -> Result<Vec<WindowItem>, Self::Error>;

    /// Waits until a read may find new records, so that a critical event does not wait behind
    /// events that linger. The caller may cancel the wait, and reads again after [`POLL_INTERVAL`]
    /// anyway.
    async fn arrival(&self) {
        pending::<()>().await;
    }

    /// Skips the numbers that the next batch must not use. Returns `false` if the earlier batches
    /// must finish first.
    async fn skip_numbers(
        &mut self,
        window: &mut Window,
        conditions: &Conditions,
    ) -> Result<bool, Self::Error> {
        let checkpoint = &mut window.cursor.checkpoint;
        checkpoint.next_seq = unused_seq(checkpoint.next_seq, conditions.highest_seq);
        Ok(true)
    }

    /// Stores the reserved numbers, before their events are signed.
    async fn reserve(&mut self, cursor: &Cursor) -> Result<(), Self::Error>;

    /// Stores the position after the finished records.
    async fn finish(&mut self, cursor: &Cursor, finished: &Finished) -> Result<(), Self::Error>;

    /// Stores the dead letters of refused records beside their source, if it can. Returns the
    /// records whose dead letters belong in the file.
    fn keep_refused<'a>(&self, items: Vec<&'a WindowItem>) -> Vec<&'a WindowItem> {
        items
    }

    /// Names the place of an unfinished record, for its dead letter.
    fn place(&self, item: &WindowItem) -> String;

    /// Publishes the arrival of the first unfinished record.
    fn note_oldest(&self, tally: &Tally, arrived_ms: u64) {
        tally.finish_until(arrived_ms.min(now_ms()));
    }

    /// Runs often while the source waits for the nodes. No record has finished for the time
    /// `waited`.
    fn on_wait(&mut self, _waited: Duration) {}
}

/// The way from the records of one source into one stream.
pub struct Delivery {
    /// The name of the source.
    pub(crate) source: String,
    pub(crate) mapping: Mapping,
    pub(crate) chain: Box<dyn ChainStream>,
    pub(crate) dead_letters: DeadLetters,
    memory: MemoryShare,
    /// The pace of the stream, which outlasts each drain.
    linger: Mutex<Linger>,
}

/// The result of an attempt to send the waiting records.
enum Attempt {
    Sent,
    /// The records wait for further ones until this time.
    Lingering(Instant),
    /// No record can join a batch before an earlier batch ends.
    Blocked,
}

impl Delivery {
    /// Creates a delivery for the source to which the dead letters belong.
    #[must_use]
    pub fn new(dead_letters: DeadLetters, chain: Box<dyn ChainStream>, linger: LingerMs) -> Self {
        let DeadLetters {
            source, mapping, ..
        } = dead_letters.clone();
        Self {
            source,
            mapping,
            chain,
            dead_letters,
            memory: MemoryShare::default(),
            linger: Mutex::new(Linger::new(linger)),
        }
    }

    /// Limits the window to an equal part of this memory.
    pub(crate) fn sharing(self, memory: &MemoryShare) -> Self {
        Self {
            memory: memory.clone(),
            ..self
        }
    }

    /// Returns a delivery with the same settings for another stream of the source.
    pub(crate) fn for_stream(&self, chain: Box<dyn ChainStream>) -> Self {
        Self {
            memory: self.memory.clone(),
            linger: Mutex::new(*lock(&self.linger)),
            ..Self::new(self.dead_letters.clone(), chain, LingerMs::default())
        }
    }

    /// Runs until the feed has no further record, and all records are finished. An error leaves the
    /// window useless.
    pub(crate) async fn drain<F: Feed>(
        &self,
        feed: &mut F,
        window: &mut Window,
    ) -> Result<(), F::Error> {
        let tally = self.mapping.tally();
        let mut pipeline = Pipeline::adaptive(self.memory.streams());
        let mut allowance = self.memory.allowance();
        let mut progress = Instant::now();
        loop {
            window.bytes_max = allowance.bytes_for(window.bytes());
            let mut has_read = false;
            if window.wants_records() {
                let newest = window.newest();
                let items = feed.read(&mut window.cursor, newest).await?;
                has_read = !items.is_empty();
                for item in &items {
                    match &item.mapped {
                        Some(Ok(events)) => tally.count(events.len()),
                        Some(Err(refusal)) => tally.count_refused(&item.record, refusal),
                        None => {}
                    }
                }
                window.push(items);
            }
            let Some(oldest_ms) = window.oldest_ms() else {
                tally.note_idle();
                return Ok(());
            };
            feed.note_oldest(tally, oldest_ms);
            window.now_ms = now_ms();
            window.is_behind = window.now_ms.saturating_sub(oldest_ms) > DROP_AFTER_MS;

            let attempt = self
                .send_batch(feed, window, &mut pipeline, progress)
                .await?;
            window.is_lingering = matches!(attempt, Attempt::Lingering(_));
            let mut ended = match attempt {
                Attempt::Lingering(until) if !has_read => {
                    let pause = until.saturating_duration_since(Instant::now());
                    wait(feed, window, &mut pipeline, pause).await
                }
                Attempt::Sent | Attempt::Lingering(_) => {
                    // The batches in flight share this thread.
                    tokio::task::yield_now().await;
                    pipeline.finished().now_or_never().flatten()
                }
                Attempt::Blocked => {
                    feed.on_wait(progress.elapsed());
                    wait(feed, window, &mut pipeline, POLL_INTERVAL).await
                }
            };
            while let Some(batch) = ended {
                let (first, results) = batch?;
                for result in &results {
                    tally.note_result(result);
                }
                if !window.on_results(first, results) {
                    let error = "other events have used the sequence numbers; no other process may use this key";
                    tracing::warn!(
                        event = "gateway_retry",
                        source = self.source.as_str(),
                        error
                    );
                    pipeline = Pipeline::adaptive(self.memory.streams());
                    window.is_lingering = false;
                }
                ended = pipeline.finished().now_or_never().flatten();
            }

            if let Some(finished) = window.take_finished() {
                self.finish(feed, &window.cursor, &finished).await?;
                progress = Instant::now();
            }
        }
    }

    /// Sends the next batch, if it is due. Records without events wait neither for nodes nor for
    /// keys.
    async fn send_batch<F: Feed>(
        &self,
        feed: &mut F,
        window: &mut Window,
        pipeline: &mut Pipeline<(Slot, Vec<SubmitResult>)>,
        progress: Instant,
    ) -> Result<Attempt, F::Error> {
        let count = window.map_next(&self.mapping, pipeline.room());
        if count == 0 {
            return Ok(Attempt::Blocked);
        }

        let now = Instant::now();
        if let Some(until) = window
            .held(count)
            .and_then(|held| lock(&self.linger).until(now, held))
        {
            return Ok(Attempt::Lingering(until));
        }

        let mut conditions = Conditions::default();
        if window.next_events(count).next().is_some() {
            let names = names(window.next_events(count));
            let mut answer = self.chain.conditions(names);
            conditions = loop {
                if let Ok(conditions) = timeout(POLL_INTERVAL, &mut answer).await {
                    break conditions;
                }
                feed.note_oldest(
                    self.mapping.tally(),
                    window.oldest_ms().unwrap_or_else(now_ms),
                );
                feed.on_wait(progress.elapsed());
            };

            let from = window.cursor.checkpoint.next_seq;
            if !feed.skip_numbers(window, &conditions).await? {
                return Ok(Attempt::Blocked);
            }
            let to = window.cursor.checkpoint.next_seq;
            if to > from {
                tracing::warn!(
                    event = "gateway_numbers_skipped",
                    source = self.source.as_str(),
                    from,
                    to
                );
            }
        }

        if let Some((first, events)) = window.number(count, &self.mapping, &conditions) {
            feed.reserve(&window.cursor).await?;
            lock(&self.linger).on_sent(now, events.len());
            pipeline.send(events, |events| {
                self.chain
                    .settle(events)
                    .map_ok(move |results| (first, results))
            });
        }
        Ok(Attempt::Sent)
    }

    async fn finish<F: Feed>(
        &self,
        feed: &mut F,
        cursor: &Cursor,
        finished: &Finished,
    ) -> Result<(), F::Error> {
        let refused = finished.items.iter().filter(|item| item.refusal.is_some());
        let mut letters = Vec::new();
        for item in feed.keep_refused(refused.collect()) {
            let Some(refusal) = &item.refusal else {
                continue;
            };
            let mut letter =
                self.dead_letters
                    .letter(feed.place(item), &item.record, refusal, &item.decided);
            if item.is_partial {
                letter.set_stage(LetterStage::Incomplete);
            }
            letters.push(letter);
        }

        self.dead_letters.append(&letters)?;
        feed.finish(cursor, finished).await?;
        Ok(self.dead_letters.confirm(&letters)?)
    }
}

/// Waits for the end of a batch, for records that the window can take, or for at most `pause`.
async fn wait<T: Send + 'static>(
    feed: &impl Feed,
    window: &Window,
    pipeline: &mut Pipeline<T>,
    pause: Duration,
) -> Option<Result<T, Failure>> {
    let arrival = async {
        if window.wants_records() {
            feed.arrival().await;
        } else {
            pending::<()>().await;
        }
    };
    tokio::select! {
        Some(batch) = pipeline.finished() => Some(batch),
        _ = timeout(pause.min(POLL_INTERVAL), arrival) => None,
    }
}

/// Returns a timer that does not make up for missed ticks.
pub(crate) fn ticker(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// The end of a source's thread. Dropping the future stops the thread.
pub(crate) type Running = LocalBoxFuture<'static, Result<(), Failure>>;

/// Runs a source on a thread of its own, because mapping and writing files block.
pub(crate) fn spawn<F>(
    name: &str,
    source: impl FnOnce() -> F + Send + 'static,
) -> Result<Running, Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let (mut ended, result) = oneshot::channel::<Result<(), Failure>>();
    let run = move || {
        let result = block_on(async {
            tokio::select! {
                result = source() => result,
                () = ended.closed() => Ok(()),
            }
        });
        // The gateway may be stopping already.
        drop(ended.send(result));
    };

    let failed = |error| Failure::file(Path::new("the thread of a source"), &error);
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .map_err(failed)?;
    Ok(Box::pin(async move {
        result
            .await
            .map_err(|error| failed(std::io::Error::other(error)))?
    }))
}

#[cfg(test)]
mod tests;
