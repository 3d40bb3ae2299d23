//! The demo's producers. Findings go to Kafka regardless of node failures, and their proven outcomes are read
//! from `control.*`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{Connection, Sender, VerifyingConsumer, outcome};
use cybermesh_ingest::source::Record;
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, ItemId};
use cybermesh_service::SetupError;
use cybermesh_service::time::now_ms;
use cybermesh_verify::{RecordStatus, Topics};
use tokio::sync::watch;

use crate::produce::{DEMO_STREAM, Producer};

/// The topic that receives the findings.
const TOPIC: &str = "ai.anomalies.v1";
/// Interval between two events.
const SEND_INTERVAL: Duration = Duration::from_millis(30);
/// Time to wait for the last outcomes, enough for several leader failures.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The progress of the demo's events.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) sent: AtomicU64,
    /// Events whose record on Kafka proves their effect.
    pub(super) published: AtomicU64,
    /// Events that were not applied in time.
    pub(super) lost: AtomicU64,
}

/// Sends findings about `subject`, rotating through `producers`, until `end` is set. The function then waits
/// for the last outcomes and returns the id of the first event.
pub(super) fn stream(
    bus: &Connection,
    genesis: &TrustedGenesis,
    mut producers: Vec<Producer>,
    subject: &str,
    count: &Counters,
    end: &watch::Receiver<bool>,
) -> Result<Option<ItemId>, SetupError> {
    let broken = |error: &dyn std::fmt::Display| {
        SetupError::new(Code::NodeNotReady, "cannot send the findings of the demo", error.to_string())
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
            // The demo was cancelled, so the outcomes are no longer needed.
            break;
        }
        if !*end.borrow() {
            let turn = number.checked_rem(producers.len()).unwrap_or_default();
            let Some(producer) = producers.get_mut(turn) else { break };
            let event = producer.sign(finding(subject)).map_err(|error| broken(&error))?;
            // The record key selects the partition, so a producer's events stay in order.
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
            if read.status != RecordStatus::Next {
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
        payload: br#"{"failed_logins": 412, "window_s": 60}"#.as_slice().into(),
        ..Event::default()
    }
}
