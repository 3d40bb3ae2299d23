//! Renders the decision and records of each height as JSON once, and caches them for all event streams.
//!
//! A large height has several pages. The cache evicts the least recently used page, but never the highest page or the
//! page just read. A stream that has read a page from the stores pins it until it is sent, if the memory budget allows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cybermesh_executor::chain::Topic;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_service::problem::Problem;
use cybermesh_state::ItemPosition;
use cybermesh_state::store::Transaction;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::views::{self, base64};
use crate::access::Rights;
use crate::api::budget::{Account, Charge};
use crate::api::reads::{Cost, ReadPool};
use crate::api::search::filter::normalize_subject;
use crate::api::visibility::Audience;
use crate::chain::{BlockReader, CertifiedView, ProvenRecord, ReadError, decode_stored, missing_data};

/// The cache keeps 64 MiB of JSON, so streams at the tip of the chain share one read per height.
const CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A page ends with the record that reaches 4 MiB. Its JSON is about three times as large.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// A stream counts as replaying history if it is more than 64 heights behind, which is 1.5 s under full load.
const LIVE_HEIGHTS: u64 = 64;
/// The topic whose records describe events.
pub(super) const EVENTS: &str = "control.events.v1";

/// Consecutive entries of one height. The first page begins with the decision.
pub(super) struct FeedPage {
    pub(super) entries: Vec<FeedEntry>,
    /// The index of the first record of the next page, unless the height ends here.
    pub(super) next: Option<u32>,
}

/// A decision or an outbound record, rendered for streaming.
pub(super) struct FeedEntry {
    /// The index in the block's outbox, or `None` for the decision, which is the first entry.
    pub(super) index: Option<u32>,
    /// The record's topic, or an empty string for the decision.
    pub(super) topic: String,
    /// The filterable fields, if the record describes an event.
    pub(super) event: Option<FilterFields>,
    /// The cache is common to all clients, so each stream compares this field with its own grants.
    pub(super) audience: Audience,
    /// The JSON text for the `data:` line.
    pub(super) data: FeedData,
}

/// A JSON object whose last field is its proof, so one text serves the streams with and without proofs.
pub(super) struct FeedData {
    text: String,
    /// The offset of the comma before the last field.
    proof_at: usize,
}

impl FeedData {
    /// Renders an object with at least one field, and appends the proof as the field `name`.
    fn new(fields: &Value, name: &str, proof: &Value) -> Self {
        let fields = fields.to_string();
        let open = fields.strip_suffix('}').unwrap_or(&fields);
        Self { text: format!("{open},\"{name}\":{proof}}}"), proof_at: open.len() }
    }

    /// Returns the two parts of the object's text.
    pub(super) fn parts(&self, with_proof: bool) -> [&str; 2] {
        if with_proof {
            [self.text.as_str(), ""]
        } else {
            [self.text.get(..self.proof_at).unwrap_or("{"), "}"]
        }
    }
}

/// The event fields that stream filters match.
pub(super) struct FilterFields {
    pub(super) r#type: String,
    pub(super) kind: String,
    pub(super) value: String,
    pub(super) correlation: String,
    pub(super) user: String,
    pub(super) severity: u32,
}

/// The shared source of entries for all streams.
pub(super) struct Feed {
    reads: Arc<ReadPool>,
    cache: Cache,
    /// Replaying streams read one block at a time. The pool's other permit for whole blocks stays free for
    /// new heights and receipts.
    replay: tokio::sync::Mutex<()>,
}

impl Feed {
    pub(super) fn new(reads: Arc<ReadPool>) -> Self {
        Self { reads, cache: Cache::default(), replay: tokio::sync::Mutex::new(()) }
    }

    /// Returns the page of a certified height that begins at this record.
    pub(super) async fn at(
        &self,
        rights: &Rights,
        start: ItemPosition,
        cursor: &mut FeedCursor,
    ) -> Result<Arc<FeedPage>, Problem> {
        let behind = self.reads.engine.certified.borrow().height.get().saturating_sub(start.height.get());
        let is_replay = behind > LIVE_HEIGHTS;
        // A client has one place in the queue of replays, however many streams it opens.
        let _turn = if is_replay { Some(self.reads.turn(rights, Cost::Block).await?) } else { None };
        let read = async {
            let _guard = if is_replay { Some(self.replay.lock().await) } else { None };
            Ok(self.reads.run_for_all(rights, Cost::Block, move |view| read_page(view, start)).await?)
        };
        self.cache.get(start, cursor, read).await
    }
}

fn read_page(view: &CertifiedView, start: ItemPosition) -> Result<FeedPage, ReadError> {
    let height = start.height;
    let proven = view.proven(height)?;
    let decision: Decision = decode_stored(&proven.decision)?;
    let mut entries = Vec::new();
    if start.index == 0 {
        let fields = json!({ "decision": views::decision(&decision) });
        let data = FeedData::new(&fields, "proof", &json!(views::proof(&proven)));
        let audience = Audience::CHAIN;
        entries.push(FeedEntry { index: None, topic: String::new(), event: None, audience, data });
    }
    let time_ms = decision.time_us.get() / 1000;
    let mut reader = BlockReader::new(view, height, time_ms)?;
    if reader.leaf_count() as u64 != decision.outbox.count.get() {
        return Err(missing_data(format!("the outbound records of height {height}")));
    }
    let mut index = start.index;
    for sent in reader.records(index as usize, PAGE_BYTES, |_| true)? {
        let topic = Topic::ALL.into_iter().find(|topic| *topic as u16 == sent.topic);
        let topic =
            topic.ok_or_else(|| missing_data(format!("the topic of record {index} of height {height}")))?;
        entries.push(record(height, time_ms, index, topic, &sent));
        index += 1;
    }
    Ok(FeedPage { entries, next: ((index as usize) < reader.leaf_count()).then_some(index) })
}

fn record(height: Height, time_ms: u64, index: u32, topic: Topic, sent: &ProvenRecord) -> FeedEntry {
    let item = sent.item.as_ref();
    let leaf = &sent.leaf;
    let event = if topic == Topic::Events { item.and_then(filter_fields) } else { None };
    // The fields derive from the leaf alone, so they have the audience of the leaf.
    let data = cybermesh_api::json::record(height, time_ms, index, leaf);
    let audience = Audience::of_record(topic, &leaf.value, item);
    let data = FeedData::new(&data, "record", &Value::from(base64(&sent.record)));
    FeedEntry { index: Some(index), topic: leaf.topic.clone(), event, audience, data }
}

/// The filter fields come from the item, so filters also match rejected events.
fn filter_fields(item: &Transaction) -> Option<FilterFields> {
    let signed = item.event()?;
    let fields = signed.event();
    let (kind, value) = normalize_subject(&fields.entity_kind, &fields.entity_value);
    let trace = fields.trace.clone().unwrap_or_default();
    let r#type = fields.r#type.clone();
    let severity = fields.severity_id;
    Some(FilterFields { r#type, kind, value, correlation: trace.correlation_id, user: trace.user, severity })
}

#[derive(Default)]
pub(super) struct Cache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    pages: BTreeMap<ItemPosition, CachedPage>,
    bytes: usize,
    /// A logical clock that advances with each lookup.
    clock: u64,
}

#[derive(Default)]
struct CachedPage {
    page: Arc<OnceCell<Arc<FeedPage>>>,
    bytes: usize,
    used: u64,
}

/// The page that one stream has pinned, and the account charged for it.
pub(super) struct FeedCursor {
    pub(super) account: Arc<Account>,
    pub(super) pinned: Option<(ItemPosition, Arc<FeedPage>, Charge)>,
}

impl Cache {
    /// Returns a page. `read` runs only if neither the cursor nor the cache has it.
    pub(super) async fn get(
        &self,
        start: ItemPosition,
        cursor: &mut FeedCursor,
        read: impl Future<Output = Result<FeedPage, Problem>>,
    ) -> Result<Arc<FeedPage>, Problem> {
        if let Some((pinned, page, _)) = &cursor.pinned
            && *pinned == start
        {
            return Ok(Arc::clone(page));
        }
        let cell = Arc::clone(&self.lock().touch(start).page);
        let fill = async {
            let page = Arc::new(read.await?);
            let bytes = page.entries.iter().map(|one| one.data.text.len()).sum();
            self.lock().insert(start, &cell, bytes);
            if cursor.account.can_spare(bytes) {
                cursor.pinned = Some((start, Arc::clone(&page), cursor.account.charge(bytes)));
            }
            Ok(page)
        };
        cell.get_or_try_init(|| fill).await.cloned()
    }

    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CacheState {
    fn touch(&mut self, start: ItemPosition) -> &mut CachedPage {
        self.clock = self.clock.saturating_add(1);
        let entry = self.pages.entry(start).or_default();
        entry.used = self.clock;
        entry
    }

    /// Adds a page that was just read, and evicts other pages while the cache is over its limit.
    fn insert(&mut self, start: ItemPosition, page: &Arc<OnceCell<Arc<FeedPage>>>, bytes: usize) {
        let entry = self.touch(start);
        // The entry may have been dropped during the read.
        entry.page = Arc::clone(page);
        let before = std::mem::replace(&mut entry.bytes, bytes);
        self.bytes = self.bytes.saturating_sub(before).saturating_add(bytes);
        while self.bytes > CACHE_BYTES_MAX {
            let others = self.pages.iter().rev().skip(1).filter(|(other, _)| **other != start);
            let Some((&unused, entry)) = others.min_by_key(|(_, entry)| entry.used) else { break };
            self.bytes = self.bytes.saturating_sub(entry.bytes);
            self.pages.remove(&unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_engine::Submitter;

    use super::*;
    use crate::api::budget::Budget;
    use crate::audit::Recorder;

    #[tokio::test]
    async fn large_old_blocks_and_an_oversized_newest_one_are_read_once() {
        let cache = Cache::default();
        let (connection, _evicted) = Budget::new(Recorder::default()).open("http.listen", [0; 4].into());
        let account = |height| connection.account(Submitter::Connection(height));
        // The budget cannot pin the heights of the first and last streams, so those streams depend on the
        // cache.
        let mut streams = [(9, 100), (1, 40), (2, 40), (3, 50)]
            .map(|(height, mib)| (height, mib, FeedCursor { account: account(height), pinned: None }));
        let mut reads = Vec::new();
        for _part in 0..3 {
            for (height, mib, cursor) in &mut streams {
                let read = async {
                    reads.push(*height);
                    let data = FeedData { text: " ".repeat(*mib << 20), proof_at: 0 };
                    let audience = Audience::CHAIN;
                    let entry = FeedEntry { index: None, topic: String::new(), event: None, audience, data };
                    Ok(FeedPage { entries: vec![entry], next: None })
                };
                cache
                    .get(ItemPosition { height: Height::new(*height), index: 0 }, cursor, read)
                    .await
                    .unwrap();
            }
        }
        assert_eq!(reads, [9, 1, 2, 3]);
        assert_eq!(cache.lock().pages.len(), 2);
    }
}
