//! Events of a load.

use cybermesh_proto::message::pb::event::v1::Event;

use crate::produce::BENCH_STREAM;

/// An odd number: steps through all addresses of a /8 before one comes twice.
const STRIDE: u64 = 7_919;

/// The n-th event: about one of many addresses, at a moment that is to come.
pub(super) fn event(nth: u64, at_ms: u64, payload: Vec<u8>) -> Event {
    let host = nth.wrapping_mul(STRIDE) % (1 << 24);
    Event {
        r#type: "Anomaly.Load.v1".into(),
        stream: BENCH_STREAM,
        created_at_ms: at_ms,
        entity_kind: "ip".into(),
        entity_value: format!("11.{}.{}.{}", host >> 16, (host >> 8) & 0xff, host & 0xff),
        severity_id: 1,
        confidence_bp: 1000,
        content_type: "application/octet-stream".into(),
        payload,
        ..Event::default()
    }
}
