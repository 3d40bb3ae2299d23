//! Signs the events of one stream in bundles, and hands these to the nodes until the result of each
//! event is known.
//!
//! If the nodes refuse a bundle because of one event, that event travels alone from then on, and
//! the others are bundled again. Every event keeps its number, because a node may still decide the
//! refused bundle.

mod open_batches;
mod state;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cybermesh_client::{Backoff, Delivery, Number};
use cybermesh_keys::Signer as _;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::{Code, Kid, Outcome, Refusal};
use cybermesh_service::process::{blocking, lock};
use cybermesh_service::time::{now_ms, now_us};
use cybermesh_service::{Failure, traces};
use futures::future::join_all;

use self::open_batches::OpenBatches;
pub use self::state::{Assessment, StreamState, StreamStateReader, recent_state};
use crate::{BundlePosition, BundleSize, KeySigner, UnsignedEvent};

/// An attempt sends at most 2 MiB of events, so that a slow link can finish a batch of large events
/// in parts.
const ATTEMPT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A stream counts as over its quota for 15 s after a refusal, which outlasts the pause before the
/// next attempt.
const OVER_QUOTA_MS: u64 = 15_000;
/// Each proof has a certificate to verify, and 100 ms is about the time of a block under load.
const SHARED_PROOF_INTERVAL: Duration = Duration::from_millis(100);

/// The final result of submitting an event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SubmitResult {
    /// The sequence number is provably used. A node reports the code and the height, which are not
    /// verified.
    Decided {
        /// The outcome.
        outcome: Outcome,
        /// The height of the block.
        height: u64,
    },
    /// The nodes refuse the event until administrators change the gateway's rights.
    Refused(Refusal),
    /// The sequence number is closed, belongs to another event, or is too old to tell.
    NumberTaken,
}

impl SubmitResult {
    const fn of(number: Number) -> Option<Self> {
        match number {
            Number::Unused => None,
            Number::Own { outcome, height } => Some(Self::Decided { outcome, height }),
            Number::Taken | Number::Old => Some(Self::NumberTaken),
        }
    }
}

/// An event of a batch.
struct InFlight {
    event: UnsignedEvent,
    /// Whether the nodes have refused a bundle with this event because of a neighbour.
    was_bundled_again: bool,
    result: Option<SubmitResult>,
}

impl InFlight {
    const fn new(event: UnsignedEvent) -> Self {
        Self {
            event,
            was_bundled_again: false,
            result: None,
        }
    }
}

/// The connections of one source to the cluster. Clones share them.
#[derive(Clone)]
pub struct Submitter {
    signer: Arc<KeySigner>,
    /// The name of the source, for the log.
    name: String,
    reader: Arc<StreamStateReader>,
    /// The size that the newest state allows.
    bundle_size: Arc<Mutex<BundleSize>>,
    /// The time at which a quota has last refused a bundle.
    over_quota_at_ms: Arc<AtomicU64>,
    open_batches: OpenBatches,
}

impl Submitter {
    /// Creates the submitter of a stream. The submitter connects when it is first used. Its key
    /// and stream choose the first node.
    pub fn new(signer: Arc<KeySigner>, name: &str, stream: u32) -> Self {
        let reader = StreamStateReader::new(&signer, stream);
        Self::with_reader(signer, name, reader)
    }

    /// Works like [`Self::new`] for a source in which only a stored position waits for the results.
    /// The bundles that end within 100 ms then share one proof.
    pub fn with_shared_proofs(signer: Arc<KeySigner>, name: &str, stream: u32) -> Self {
        let mut reader = StreamStateReader::new(&signer, stream);
        reader.cluster = reader.cluster.with_proof_interval(SHARED_PROOF_INTERVAL);
        Self::with_reader(signer, name, reader)
    }

    fn with_reader(signer: Arc<KeySigner>, name: &str, reader: StreamStateReader) -> Self {
        let bundle_size = Arc::new(Mutex::new(BundleSize::MAX));
        Self {
            signer,
            name: name.to_owned(),
            reader: Arc::new(reader),
            bundle_size,
            over_quota_at_ms: Arc::default(),
            open_batches: OpenBatches::default(),
        }
    }

    /// Returns the ID of the signing key.
    pub fn kid(&self) -> Kid {
        self.signer.kid()
    }

    /// Returns whether a quota has just refused events of the stream.
    pub fn is_over_quota(&self) -> bool {
        now_ms().abs_diff(self.over_quota_at_ms.load(Ordering::Relaxed)) < OVER_QUOTA_MS
    }

    /// Asks the nodes, without end, for the state of the stream.
    pub async fn state(&self) -> StreamState {
        let state = self.reader.cluster.retry(|| self.reader.read()).await;
        *lock(&self.bundle_size) = state.bundle_size;
        state
    }

    /// Signs the events in bundles, and submits these until each event has a result.
    pub async fn settle(&self, events: &[UnsignedEvent]) -> Result<Vec<SubmitResult>, Failure> {
        let start_us = now_us();
        let mut batch: Vec<_> = events.iter().cloned().map(InFlight::new).collect();
        let mut backoff = Backoff::default();
        let first_seq = events.first().map_or(0, |event| event.seq);
        let place = self.open_batches.open(first_seq);

        while batch.iter().any(|event| event.result.is_none()) {
            let mut open = first_open(&mut batch);
            let refusal = self.attempt(&mut open).await?;
            if open.iter().any(|event| event.result.is_none()) {
                backoff
                    .wait_for(refusal.and_then(|refusal| refusal.retry_after_ms))
                    .await;
                if self.is_over_quota() {
                    place.near_front().await;
                }
            }
        }

        for InFlight { event, result, .. } in &batch {
            let Some(span) = traces::gateway_span(&event.bytes, &self.name, start_us) else {
                continue;
            };
            match result {
                Some(SubmitResult::Decided { .. }) => traces::end(span, now_us()),
                Some(SubmitResult::Refused(refusal)) => {
                    traces::end(span.failed(refusal.code.name()), now_us());
                }
                Some(SubmitResult::NumberTaken) | None => {}
            }
        }
        Ok(batch.into_iter().filter_map(|event| event.result).collect())
    }

    /// Sends the events once, and returns the first refusal.
    async fn attempt(&self, mut open: &mut [&mut InFlight]) -> Result<Option<Refusal>, Failure> {
        let unsigned: Vec<_> = open.iter().map(|open| open.event.clone()).collect();
        let signer = Arc::clone(&self.signer);
        let size = *lock(&self.bundle_size);
        let bundles = match blocking(move || size.sign(&signer.keys, unsigned)).await? {
            // A hardware token can be unavailable for a while, so its error only delays the events.
            Err(error) if self.signer.keys.token_uri().is_some() => {
                tracing::warn!(event = "gateway_retry", source = self.name.as_str(), %error);
                return Ok(None);
            }
            signed => signed?,
        };

        let mut deliveries = Vec::new();
        for (bytes, count) in bundles {
            let bundle = Bundle::decode(bytes)
                .map_err(|refusal| Failure::failed_check("a new bundle", refusal))?;
            let (events, later) = open.split_at_mut(count);
            open = later;
            deliveries.push(self.deliver(Arc::new(bundle), events));
        }

        let refusals = join_all(deliveries).await;
        let refusal = refusals.into_iter().find_map(|refusal| refusal);
        if let Some(error) = &refusal {
            tracing::warn!(event = "gateway_retry", source = self.name.as_str(), %error);
        }
        Ok(refusal)
    }

    /// Delivers one bundle, and sets the results that are then known. Returns the refusal of the
    /// bundle, if any.
    async fn deliver(&self, bundle: Arc<Bundle>, events: &mut [&mut InFlight]) -> Option<Refusal> {
        let cluster = &self.reader.cluster;
        let (numbers, refusal) = match cluster.submit_bundle(&bundle).await {
            Delivery::Decided(numbers) => (numbers, None),
            Delivery::Refused(refusal) => {
                if refusal.code == Code::QuotaExceeded {
                    self.over_quota_at_ms.store(now_ms(), Ordering::Relaxed);
                }
                // The numbers are read after the terms, so an event that was decided before a
                // change counts as decided.
                on_refusal(events, &refusal, &self.state().await);
                (
                    cluster.retry(|| cluster.numbers(&bundle)).await,
                    Some(refusal),
                )
            }
            Delivery::Busy => return None,
        };

        for (event, number) in events.iter_mut().zip(numbers) {
            // A used number overrides the refusal that `on_refusal` may have set.
            if let Some(result) = SubmitResult::of(number) {
                event.result = Some(result);
            }
        }
        refusal
    }
}

/// Returns the events without a result that fit into one attempt.
fn first_open(batch: &mut [InFlight]) -> Vec<&mut InFlight> {
    let mut open = Vec::new();
    let mut bytes = 0_usize;
    for in_flight in batch
        .iter_mut()
        .filter(|in_flight| in_flight.result.is_none())
    {
        bytes = bytes.saturating_add(in_flight.event.bytes.len());
        if bytes > ATTEMPT_BYTES_MAX {
            break;
        }
        open.push(in_flight);
    }
    open
}

/// Ends the events of a refused bundle that no attempt can help, and prepares the next attempt for
/// the others.
///
/// One node names the event at fault, which is not verified. After a second refusal all events
/// travel alone, so the number of attempts does not grow with the number of bad events.
fn on_refusal(bundle: &mut [&mut InFlight], refusal: &Refusal, state: &StreamState) {
    let is_alone = bundle.len() == 1;
    let exceeds_grant = refusal.code == Code::AuthzDenyLimits;
    // These refusals pass with time, so the bundle stays whole even if they name an event.
    let must_wait = matches!(refusal.code, Code::QuotaExceeded | Code::EventWindowFull);
    let has_culprit = exceeds_grant || (refusal.event.is_some() && !must_wait);

    for (open, position) in bundle.iter_mut().zip(0..=u8::MAX) {
        if has_culprit {
            let is_named = refusal.event == Some(position);
            if is_named || open.was_bundled_again {
                open.event.position = BundlePosition::Alone;
            }
            open.was_bundled_again = true;
        }

        // Naming an event never ends it, or a single liar could have it dropped. An event ends if
        // the nodes have agreed to refuse it alone for the grant, or if the proven state forbids
        // it.
        open.result = if exceeds_grant && is_alone {
            let note =
                "the gateway's grant does not cover the event's type, clearance, layer or device";
            Some(SubmitResult::Refused(Refusal::new(
                Code::AuthzDenyLimits,
                note,
            )))
        } else {
            // The policies are not checked here. An event that a new policy rejects still goes into
            // a block, so that its number leaves no gap.
            state
                .check_admission(&open.event)
                .err()
                .map(SubmitResult::Refused)
        };
    }
}

#[cfg(test)]
mod tests;
