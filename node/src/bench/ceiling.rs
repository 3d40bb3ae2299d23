//! What the signatures of events cost alone, checked as the nodes check them: no cluster in which every replica checks every
//! event can be faster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::event::{Demand, SignedEvent, Signer, verify_batch};

use super::cpu::own_us;
use crate::produce::Producer;

/// 256 events at once, as the nodes check them.
pub(super) const VERIFY_BATCH: usize = 256;
/// 500 ms: fifty of the steps in which Linux counts.
const MEASURE_FOR: Duration = Duration::from_millis(500);

/// ns of one core for the signatures of an event like these; 0 where that cannot be told.
pub(super) fn signature_ns<'a>(events: impl Iterator<Item = &'a [u8]>, producers: &[Producer]) -> u64 {
    let bundles: BTreeMap<_, _> =
        producers.iter().map(|one| (one.keys.bundle().kid(), one.keys.bundle())).collect();
    let events = events.filter_map(|bytes| SignedEvent::decode(bytes).ok());
    // Every half that is there is checked, whatever is owed.
    let signer = |event: &SignedEvent| {
        Some(Signer { bundle: *bundles.get(&event.producer())?, demand: Demand::Ed25519 })
    };
    let events: Vec<_> =
        events.filter_map(|event| signer(&event).map(|signer| (event, signer))).take(VERIFY_BATCH).collect();
    let (begin, before, mut valid) = (Instant::now(), own_us(), 0);
    while begin.elapsed() < MEASURE_FOR {
        valid += verify_batch(events.clone(), &Fast).iter().filter(|result| result.is_ok()).count() as u64;
    }
    own_us().saturating_sub(before).saturating_mul(1000).checked_div(valid).unwrap_or_default()
}
