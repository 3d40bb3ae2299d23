//! What one attempt at one node has shown, apart from its result.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::UNIX_EPOCH;

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Epoch, Height};
use cybermesh_service::process::lock;
use cybermesh_service::time::now_ms;
use cybermesh_verify::LightClient;
use tokio::time::Instant;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::DATE;

/// A point of the chain. The epoch sorts first, because retired keys can sign any height.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Position {
    pub(crate) epoch: Epoch,
    pub(crate) height: Height,
    pub(crate) time_ms: u64,
}

impl Position {
    pub(crate) const fn of(decision: &Decision) -> Self {
        Self {
            epoch: decision.epoch,
            height: decision.height,
            time_ms: decision.time_us.ms(),
        }
    }
}

/// The observations of one attempt.
#[derive(Default)]
pub(crate) struct Observed {
    /// When a call last began or got its response.
    pub(crate) active_at: Option<Instant>,
    /// The oldest state that the node has presented as its newest.
    pub(crate) position: Option<Position>,
    /// The verified epochs, if the attempt has entered a new one.
    pub(crate) epochs: Option<LightClient>,
    /// Whether the node has denied access to something. A query may carry on without it.
    pub(crate) was_denied: bool,
    /// How far the local clock is ahead of the one that the node claims.
    pub(crate) clock_ahead_ms: Option<i64>,
}

/// A handle through which a connection and its clones record their observations.
#[derive(Clone, Default)]
pub(crate) struct Traffic(Arc<Mutex<Observed>>);

impl Traffic {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Observed> {
        lock(&self.0)
    }

    pub(crate) fn note_activity(&self) {
        self.lock().active_at = Some(Instant::now());
    }

    pub(crate) fn note_position(&self, position: Position) {
        let oldest = &mut self.lock().position;
        *oldest = Some(oldest.map_or(position, |oldest| oldest.min(position)));
    }

    /// Compares the local clock with the `Date` header of a response.
    pub(crate) fn note_date(&self, headers: &HeaderMap) {
        let Some(ahead_ms) = clock_ahead_ms(headers) else {
            return;
        };
        // A delayed response exaggerates the difference, so the smallest one is the most accurate.
        let known = &mut self.lock().clock_ahead_ms;
        if known.is_none_or(|known| ahead_ms.unsigned_abs() < known.unsigned_abs()) {
            *known = Some(ahead_ms);
        }
    }
}

fn clock_ahead_ms(headers: &HeaderMap) -> Option<i64> {
    let date = httpdate::parse_http_date(headers.get(DATE)?.to_str().ok()?).ok()?;
    let node_ms = u64::try_from(date.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()?;
    // The header is truncated to whole seconds.
    now_ms().checked_signed_diff(node_ms.saturating_add(500))
}
