//! What happened at each height, made into lines once for all streams.

use std::sync::Arc;

use cybermesh_executor::rows::RuleAction;
use cybermesh_proto::agree::Decision;
use cybermesh_proto::message::pb::control::v1::{EventRecord, PolicyRule};
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Digest, Height};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::cache::{Cache, Cursor};
use super::events::normalize_subject;
use super::problem::Problem;
use super::views::{self, base64};
use crate::api::outbound::Outbound;
use crate::api::proven::{decode_stored, missing_data};
use crate::api::reads::{CertifiedView, Cost, ReadError, ReadPool};

/// A stream that is more than 64 heights behind replays history: 1.5 s under full load.
const LIVE_HEIGHTS: u64 = 64;
/// The topic whose records are rules.
const POLICY: &str = "control.policy.v1";
/// The topic whose records tell of events.
pub(super) const EVENTS: &str = "control.events.v1";

/// One thing that happened.
pub(super) struct FeedEntry {
    /// Its place among what the height sent out; the decision itself comes first, and has none.
    pub(super) index: Option<u32>,
    /// Its topic; empty for a decision.
    pub(super) topic: String,
    /// What streams filter by: an event's type, subject, case, tenant and severity.
    pub(super) event: Option<FilterFields>,
    /// Its line of data.
    pub(super) data: String,
}

/// What an event can be found by.
pub(super) struct FilterFields {
    pub(super) r#type: String,
    pub(super) kind: String,
    pub(super) value: String,
    pub(super) correlation: String,
    pub(super) severity: u32,
}

/// The heights, as streams want them.
pub(super) struct Feed {
    reads: Arc<ReadPool>,
    cache: Cache,
    /// Streams that replay history read one block at a time. The other read of whole blocks stays free for new heights and receipts.
    replay: Mutex<()>,
}

impl Feed {
    pub(super) fn new(reads: Arc<ReadPool>) -> Self {
        Self { reads, cache: Cache::default(), replay: Mutex::new(()) }
    }

    /// What happened at a certified height.
    pub(super) async fn at(&self, height: Height, cursor: &mut Cursor) -> Result<Arc<[FeedEntry]>, Problem> {
        let read = async {
            let behind = self.reads.engine.certified.borrow().height.get().saturating_sub(height.get());
            let _guard = if behind > LIVE_HEIGHTS { Some(self.replay.lock().await) } else { None };
            Ok(self.reads.run(Cost::Block, move |view| read_entries(view, height)).await?)
        };
        self.cache.get(height, cursor, read).await
    }
}

fn read_entries(view: &CertifiedView, height: Height) -> Result<Vec<FeedEntry>, ReadError> {
    let proven = view.proven(height)?;
    let decision: Decision = decode_stored(&proven.decision)?;
    let data = json!({ "decision": views::decision(&decision), "proof": views::proof(&proven) }).to_string();
    let mut entries = vec![FeedEntry { index: None, topic: String::new(), event: None, data }];
    let time_ms = decision.time_us.get() / 1000;
    let (sent, items) = view.outbound_with_items(height, time_ms)?;
    if sent.len() as u64 != decision.outbox.count.get() {
        return Err(missing_data(format!("what height {height} sent out")));
    }
    for (index, sent) in (0..).zip(sent) {
        let item = sent.item.and_then(|position| items.get(position as usize));
        entries.push(record(height, time_ms, index, &sent, item));
    }
    Ok(entries)
}

fn record(height: Height, time_ms: u64, index: u32, sent: &Outbound, item: Option<&TxLeaf>) -> FeedEntry {
    let leaf = &sent.leaf;
    let mut data = json!({
        "topic": leaf.topic,
        "partition": leaf.partition,
        "seq": leaf.seq,
        "height": height.get(),
        "time_ms": time_ms,
        "record": base64(&sent.record),
    });
    let event = (leaf.topic == EVENTS).then(|| EventRecord::decode(leaf.value.as_slice()).ok()).flatten();
    let event = event.and_then(|event| add_event_fields(&event, item, &mut data));
    if leaf.topic == POLICY {
        data["rule"] = PolicyRule::decode(leaf.value.as_slice()).ok().map(rule_view).into();
    }
    FeedEntry { index: Some(index), topic: leaf.topic.clone(), event, data: data.to_string() }
}

/// Adds what an event's record says; only what was applied is told in full. The traits come from the item, so filters match rejected
/// events, too.
fn add_event_fields(event: &EventRecord, item: Option<&TxLeaf>, data: &mut Value) -> Option<FilterFields> {
    data["id"] = Digest::from_slice(&event.event_id).map(|id| id.to_string()).into();
    data["outcome"] = views::outcome(u16::try_from(event.outcome).unwrap_or_default());
    let signed = views::event_of(&item?.item)?;
    if !event.signed_event.is_empty() {
        data["event"] = views::event(&signed);
    }
    let fields = signed.event();
    let (kind, value) = normalize_subject(&fields.entity_kind, &fields.entity_value);
    let correlation = fields.trace.as_ref().map(|trace| trace.correlation_id.clone()).unwrap_or_default();
    let (r#type, severity) = (fields.r#type.clone(), fields.severity_id);
    Some(FilterFields { r#type, kind, value, correlation, severity })
}

/// A rule with the field names of `/v1/rules`.
fn rule_view(rule: PolicyRule) -> Value {
    let subject = rule.subject.unwrap_or_default();
    let verb = u8::try_from(rule.action).ok().and_then(|action| RuleAction::try_from(action).ok());
    let rests_on = rule.rests_on.iter().filter_map(|id| Digest::from_slice(id));
    json!({
        "kind": subject.kind,
        "value": subject.value,
        "says": verb.map(RuleAction::name),
        "scope": rule.scope,
        "automatic": rule.automatic,
        "lifted": rule.lifted,
        "priority": rule.priority,
        "made_at_ms": rule.made_at_ms,
        "expires_at_ms": rule.expires_at_ms,
        "reason": rule.reason,
        "rests_on": rests_on.map(|id| id.to_string()).collect::<Vec<_>>(),
    })
}
