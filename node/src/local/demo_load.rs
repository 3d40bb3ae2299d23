//! A stream of findings that goes on whatever happens to the nodes: written to Kafka as any producer would, and followed on
//! `control.*` until each has its proven outcome.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{Connection, Sender, VerifyingConsumer, outcome};
use cybermesh_ingest::source::Record;
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, ItemId};
use cybermesh_verify::{Judged, Topics};
use tokio::sync::watch;

use crate::SetupError;
use crate::produce::{DEMO_STREAM, Producer};
use crate::time::now_ms;

/// Where it is written to.
const TOPIC: &str = "ai.anomalies.v1";
/// 30 ms between two events.
const SEND_INTERVAL: Duration = Duration::from_millis(30);
/// 60 s for the last events: several deaths of leaders.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What the stream has come to.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) sent: AtomicU64,
    /// Events whose record on Kafka proves their effect.
    pub(super) published: AtomicU64,
    /// Without effect in time.
    pub(super) lost: AtomicU64,
}

/// Sends findings about a subject by these producers in turn until told to end, and waits for the last outcomes. Gives the first
/// event's identity.
pub(super) fn stream(
    bus: &Connection,
    genesis: &TrustedGenesis,
    mut producers: Vec<Producer>,
    subject: &str,
    count: &Counters,
    end: &watch::Receiver<bool>,
) -> Result<Option<ItemId>, SetupError> {
    let broken = |error: &dyn std::fmt::Display| {
        SetupError::new(Code::NodeNotReady, "the stream of findings broke off", error.to_string())
    };
    let topics = Topics::new(genesis).ok_or_else(|| broken(&"this chain has no bus"))?;
    let sender = Sender::new(bus).map_err(|error| broken(&error))?;
    let mut consumer = VerifyingConsumer::new(bus, "cybermesh-demo", genesis.clone(), topics)
        .map_err(|error| broken(&error))?;
    let mut open = BTreeSet::new();
    let mut first = None;
    let mut stopped_at = None;
    for number in 0_usize.. {
        if end.has_changed().is_err() {
            // Nobody waits for the outcomes any more.
            break;
        }
        if !*end.borrow() {
            let turn = number.checked_rem(producers.len()).unwrap_or_default();
            let Some(producer) = producers.get_mut(turn) else { break };
            let event = producer.sign(finding(subject)).map_err(|error| broken(&error))?;
            // One key, one partition: a producer's events stay in order.
            let key = Some(producer.keys.bundle().kid().0.as_bytes().to_vec());
            let id = ItemKind::Event.item(event.clone()).and_then(|item| item.identity().ok());
            let record = Record { key, value: Some(event), ..Record::default() };
            sender.send(TOPIC, &record, number).map_err(|error| broken(&error))?;
            count.sent.fetch_add(1, Ordering::Relaxed);
            open.extend(id);
            first = first.or(id);
        } else if open.is_empty() || stopped_at.get_or_insert_with(Instant::now).elapsed() > TIMEOUT {
            break;
        }
        for (_, written) in sender.delivery_reports() {
            written.map_err(|error| broken(&error))?;
        }
        for read in consumer.read(SEND_INTERVAL, &Fast).map_err(|error| broken(&error))? {
            if read.judged != Judged::Next {
                continue;
            }
            let Some((id, code)) = outcome(&read.value) else { continue };
            if !open.remove(&id) {
                continue;
            }
            let applied = matches!(code, Code::EventApplied | Code::EventAppliedLate);
            (if applied { &count.published } else { &count.lost }).fetch_add(1, Ordering::Relaxed);
        }
    }
    count.lost.fetch_add(open.len() as u64, Ordering::Relaxed);
    Ok(first)
}

fn finding(subject: &str) -> Event {
    Event {
        r#type: "Anomaly.BruteForce.v1".into(),
        stream: DEMO_STREAM,
        created_at_ms: now_ms(),
        entity_kind: "ip".into(),
        entity_value: subject.to_owned(),
        severity_id: 5,
        confidence_bp: 9000,
        content_type: "application/json".into(),
        payload: br#"{"failed_logins": 412, "window_s": 60}"#.to_vec(),
        ..Event::default()
    }
}
