//! The two things that a source asks of the nodes: the conditions for its next batch, and the
//! results of its events.
//!
//! The conditions come from a proven state that was read at most a second ago, so a busy stream
//! never waits for them. A source that encrypts reads the state for each batch instead, because it
//! must not use a reader's key that has been replaced.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cybermesh_producer::submitter::{Assessment, StreamState, SubmitResult, Submitter};
use cybermesh_producer::{UnsignedEvent, WINDOW_EVENTS_MAX, WINDOW_EVENTS_MIN};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::{Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::lock;
use futures::future::{BoxFuture, LocalBoxFuture};
use tokio::task::JoinSet;

use crate::encryption::{BatchKeys, Encryptor};

/// A state serves for 1 s, so a new policy or a withdrawn right takes effect that much later.
const STATE_AGE_MAX: Duration = Duration::from_secs(1);
/// A state that is used after 500 ms is read again in the background.
const REFRESH_AFTER: Duration = Duration::from_millis(500);

type Check = Box<dyn Fn(&UnsignedEvent) -> Result<(), Refusal>>;
type ReadFinding = Box<dyn Fn(&UnsignedEvent) -> Option<Assessment>>;

/// The proven facts by which a batch gets its numbers. The default serves a batch without events.
pub struct Conditions {
    /// The highest number that the chain has seen in the stream.
    pub highest_seq: u64,
    /// The most events that the key may have in flight in the stream.
    pub window_events: usize,
    /// The keys of the reader and of the persons.
    pub keys: BatchKeys,
    /// Refuses an event that the nodes would refuse.
    pub check: Check,
    /// Returns what the policies make of an event, if it is a finding.
    pub finding: ReadFinding,
    /// Whether a quota has just refused events of the stream.
    pub is_over_quota: bool,
    /// A word that changes with `check` and with the reader's keys.
    pub fingerprint: String,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            highest_seq: 0,
            window_events: WINDOW_EVENTS_MAX,
            keys: BatchKeys::default(),
            check: Box::new(|_| Ok(())),
            finding: Box::new(|_| None),
            is_over_quota: false,
            fingerprint: String::new(),
        }
    }
}

/// One stream on the chain. Each call waits without end for the nodes.
pub trait ChainStream: Send {
    /// Returns the ID of the signing key.
    fn producer(&self) -> Kid;

    /// Returns the highest used number, or 0 for a new stream.
    fn highest_seq(&self) -> LocalBoxFuture<'_, u64>;

    /// Returns the conditions for a batch with these persons. The call also waits for missing keys.
    fn conditions(&self, names: Vec<String>) -> LocalBoxFuture<'_, Conditions>;

    /// Signs and sends events until each has a proven result.
    fn settle(
        &self,
        events: Vec<UnsignedEvent>,
    ) -> BoxFuture<'static, Result<Vec<SubmitResult>, Failure>>;
}

/// The newest state of a stream, and the read that will replace it. Each state comes with the time at
/// which its read began.
struct Recent<T> {
    newest: Option<(Instant, Arc<T>)>,
    /// At most one read, which ends when the set is dropped or replaced.
    refresh: JoinSet<(Instant, Arc<T>)>,
}

impl<T: Send + Sync + 'static> Recent<T> {
    fn new(newest: Option<(Instant, Arc<T>)>) -> Self {
        Self {
            newest,
            refresh: JoinSet::new(),
        }
    }

    /// Returns a state that is young enough, and runs `read` in the background if it soon won't be.
    fn get(
        &mut self,
        now: Instant,
        read: impl Future<Output = (Instant, Arc<T>)> + Send + 'static,
    ) -> Option<Arc<T>> {
        if let Some(Ok(refreshed)) = self.refresh.try_join_next() {
            self.newest = Some(refreshed);
        }

        let (read_at, state) = self.newest.as_ref()?;
        let age = now.duration_since(*read_at);
        if age >= STATE_AGE_MAX {
            return None;
        }
        if age >= REFRESH_AFTER && self.refresh.is_empty() {
            self.refresh.spawn(read);
        }
        Some(Arc::clone(state))
    }
}

async fn read(submitter: Submitter) -> (Instant, Arc<StreamState>) {
    (Instant::now(), Arc::new(submitter.state().await))
}

/// The chain as the configured nodes prove it.
pub(crate) struct Nodes {
    submitter: Submitter,
    encryptor: Encryptor,
    recent: Arc<Mutex<Recent<StreamState>>>,
}

impl Nodes {
    pub(crate) fn of_stream(encryptor: Encryptor, stream: u32) -> Box<dyn ChainStream> {
        let signer = Arc::clone(&encryptor.signer);
        // The state travels with the proofs, and each batch of an encrypting source waits for it.
        let submitter = if encryptor.reader.is_some() {
            Submitter::new(signer, &encryptor.source, stream)
        } else {
            Submitter::with_shared_proofs(signer, &encryptor.source, stream)
        };
        Box::new(Self {
            submitter,
            encryptor,
            recent: Arc::new(Mutex::new(Recent::new(None))),
        })
    }

    async fn state_and_keys(&self, names: Vec<String>) -> (Arc<StreamState>, BatchKeys) {
        let submitter = &self.submitter;
        if self.encryptor.reader.is_some() {
            let mut state = submitter.state().await;
            let keys = self.encryptor.wait(&mut state, names, submitter).await;
            return (Arc::new(state), keys);
        }

        let known = lock(&self.recent).get(Instant::now(), read(submitter.clone()));
        if let Some(state) = known {
            return (state, BatchKeys::default());
        }
        let (read_at, state) = read(submitter.clone()).await;
        // This also ends an earlier refresh, whose state would be older.
        *lock(&self.recent) = Recent::new(Some((read_at, Arc::clone(&state))));
        (state, BatchKeys::default())
    }
}

impl ChainStream for Nodes {
    fn producer(&self) -> Kid {
        self.submitter.kid()
    }

    fn highest_seq(&self) -> LocalBoxFuture<'_, u64> {
        Box::pin(async move { self.submitter.state().await.stream.top })
    }

    fn conditions(&self, names: Vec<String>) -> LocalBoxFuture<'_, Conditions> {
        Box::pin(async move {
            let (state, keys) = self.state_and_keys(names).await;
            let shared = Arc::clone(&state);
            Conditions {
                highest_seq: state.stream.top,
                window_events: if state.role == Role::Host {
                    WINDOW_EVENTS_MIN
                } else {
                    WINDOW_EVENTS_MAX
                },
                fingerprint: state.fingerprint() + &keys.fingerprint(),
                keys,
                check: Box::new(move |event| state.check(event)),
                finding: Box::new(move |event| shared.finding(event)),
                is_over_quota: self.submitter.is_over_quota(),
            }
        })
    }

    fn settle(
        &self,
        events: Vec<UnsignedEvent>,
    ) -> BoxFuture<'static, Result<Vec<SubmitResult>, Failure>> {
        let submitter = self.submitter.clone();
        let recent = Arc::clone(&self.recent);
        Box::pin(async move {
            let results = submitter.settle(&events).await?;
            // A refusal or a taken number shows that the state is out of date.
            let is_decided = |result: &SubmitResult| matches!(result, SubmitResult::Decided { .. });
            if !results.iter().all(is_decided) {
                *lock(&recent) = Recent::new(None);
            }
            Ok(results)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn state_serves_for_a_second_from_the_start_of_its_read_and_is_refreshed_before() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut recent = Recent::new(Some((start, Arc::new("first"))));

        for (ms, expected) in [(499, "first"), (500, "first"), (501, "second")] {
            let state = recent.get(at(ms), ready((at(ms), Arc::new("second"))));
            assert_eq!(state.as_deref(), Some(&expected), "after {ms} ms");
            tokio::task::yield_now().await;
        }

        // The nodes no longer answer.
        assert!(recent.get(at(1499), pending()).is_some());
        assert!(recent.get(at(1500), pending()).is_none());
    }
}
