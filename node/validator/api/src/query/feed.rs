//! Renders the decision and records of each height once, and caches them for all streams of a
//! server.
//!
//! A large height has several pages. The cache evicts the least recently used page, but never the
//! highest page or the page just read. A stream that has read a page from the stores pins it until
//! it is sent, if the memory budget allows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_answers::pb;
use cybermesh_model::chain::Topic;
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::Decision;
use cybermesh_state::ItemPosition;
use cybermesh_state::store::Transaction;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tonic::Status;

use crate::access::Rights;
use crate::chain::{
    BlockReader, CertifiedView, ProvenRecord, ReadError, decode_stored, missing_data,
};
use crate::metered::Protocol;
use crate::reads::visibility::Audience;
use crate::reads::{Cost, ReadPool};
use crate::runtime::lock;
use crate::search::titles::title_of;
use crate::transport::budget::{Account, Charge};

/// The cache keeps 64 MiB of JSON, so streams at the tip of the chain share one read per height.
const CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A page ends with the record that reaches 4 MiB. Its JSON is about three times as large.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// A stream counts as replaying history if it is more than 64 heights behind, which is 1.5 s under
/// full load.
const LIVE_HEIGHTS: u64 = 64;

/// Consecutive entries of one height. The first page begins with the decision.
pub(crate) struct FeedPage {
    pub(crate) entries: Vec<FeedEntry>,
    /// The index of the first record of the next page, unless the height ends here.
    pub(crate) next: Option<u32>,
}

/// A decision or an outbound record, rendered for streaming.
pub(crate) struct FeedEntry {
    /// The index in the block's outbox, or `None` for the decision, which is the first entry.
    pub(crate) index: Option<u32>,
    /// The record's topic, or `None` for the decision.
    pub(super) topic: Option<Topic>,
    pub(super) fields: FilterFields,
    /// The cache is common to all clients, so each stream compares this field with its own grants.
    pub(crate) audience: Audience,

    pub(crate) data: FeedData,
}

/// An entry in the form that the streams of one server send.
pub(crate) enum FeedData {
    /// A JSON object whose last field is its proof, so one text serves the streams with and without
    /// proofs. `proof_at` is the offset of the comma before that field.
    Json {
        text: String,
        proof_at: usize,
    },
    Message(Box<pb::Record>),
}

impl FeedData {
    /// Renders an object with at least one field, and appends the proof as the field `name`.
    fn new(fields: &Value, name: &str, proof: &Value) -> Self {
        let fields = fields.to_string();
        let open = fields.strip_suffix('}').unwrap_or(&fields);
        Self::Json {
            text: format!("{open},\"{name}\":{proof}}}"),
            proof_at: open.len(),
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Json { text, .. } => text.len(),
            Self::Message(record) => size_of::<pb::Record>() + record.encoded_len(),
        }
    }
}

/// The fields of an event or a rule that stream filters match.
#[derive(Default)]
pub(crate) struct FilterFields {
    pub(super) scope: String,
    pub(super) subject: Option<Subject>,
    /// The kind of subject that an event claims, even if its subject is invalid.
    pub(super) kind: String,
    pub(super) r#type: String,
    pub(super) correlation: String,
    pub(super) user: String,
    pub(super) severity: u32,
    pub(super) time_ms: u64,
    pub(super) producer: Vec<u8>,
    pub(super) outcome: String,
    /// Each label as `name=value`.
    pub(super) labels: Vec<String>,
    pub(super) resource: String,
    /// The title in lower case.
    pub(super) title: String,
}

/// The shared source of entries for all streams.
pub(crate) struct Feed {
    reads: Arc<ReadPool>,
    protocol: Protocol,
    cache: Cache,
    /// Replaying streams read one block at a time. The pool's other permit for whole blocks stays
    /// free for new heights and receipts.
    replay: tokio::sync::Mutex<()>,
}

impl Feed {
    pub(crate) fn new(reads: Arc<ReadPool>, protocol: Protocol) -> Self {
        Self {
            reads,
            protocol,
            cache: Cache::default(),
            replay: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns the page of a certified height that begins at this record.
    pub(crate) async fn at(
        &self,
        rights: &Rights,
        start: ItemPosition,
        cursor: &mut FeedCursor,
    ) -> Result<Arc<FeedPage>, Status> {
        let behind = self
            .reads
            .engine
            .certified
            .borrow()
            .height
            .get()
            .saturating_sub(start.height.get());
        let is_replay = behind > LIVE_HEIGHTS;
        // A client has one place in the queue of replays, however many streams it opens.
        let _turn = if is_replay {
            Some(self.reads.turn(rights, Cost::Block).await?)
        } else {
            None
        };
        let read = async {
            let _guard = if is_replay {
                Some(self.replay.lock().await)
            } else {
                None
            };
            let protocol = self.protocol;
            self.reads
                .run_for_all(rights, Cost::Block, move |view| {
                    read_page(view, start, protocol)
                })
                .await
        };
        self.cache.get(start, cursor, read).await
    }
}

fn read_page(
    view: &CertifiedView,
    start: ItemPosition,
    protocol: Protocol,
) -> Result<FeedPage, ReadError> {
    let height = start.height;
    let proven = view.proven(height)?;
    let decision: Decision = decode_stored(&proven.decision)?;
    let mut entries = Vec::new();
    if start.index == 0 {
        let fields = json!({ "decision": pb::Decision::from(&decision) });
        let data = FeedData::new(&fields, "proof", &json!(proven));
        let audience = Audience::CHAIN;
        entries.push(FeedEntry {
            index: None,
            topic: None,
            fields: FilterFields::default(),
            audience,
            data,
        });
    }

    let time_ms = decision.time_us.ms();
    let mut reader = BlockReader::new(view, height, time_ms)?;
    if reader.leaf_count() as u64 != decision.outbox.count.get() {
        return Err(missing_data(format!(
            "the outbound records of height {height}"
        )));
    }

    let mut index = start.index;
    for sent in reader.records(index as usize, PAGE_BYTES, |_| true)? {
        let unknown = || missing_data(format!("the topic of record {index} of height {height}"));
        let topic = sent.topic.ok_or_else(unknown)?;
        entries.push(entry(
            pb::Record::new(height, time_ms, index, &sent.leaf),
            topic,
            sent,
            protocol,
        ));
        index += 1;
    }
    Ok(FeedPage {
        entries,
        next: ((index as usize) < reader.leaf_count()).then_some(index),
    })
}

fn entry(record: pb::Record, topic: Topic, sent: ProvenRecord, protocol: Protocol) -> FeedEntry {
    let fields = match &record.rule {
        Some(pb::Rule {
            scope, kind, value, ..
        }) => Some(FilterFields {
            scope: scope.clone(),
            subject: Subject::parse(kind, value),
            ..Default::default()
        }),
        None => sent
            .item
            .as_ref()
            .and_then(|item| filter_fields(item, &record)),
    };
    // The fields derive from the leaf alone, so they have the audience of the leaf.
    let audience = Audience::of_record(topic, &sent.leaf.value, sent.item.as_ref());
    let index = Some(record.index);
    let data = match protocol {
        Protocol::Http => FeedData::new(
            &record.to_json(),
            "record",
            &STANDARD.encode(&sent.record).into(),
        ),
        Protocol::Grpc => FeedData::Message(Box::new(pb::Record {
            record: Some(sent.record),
            ..record
        })),
    };
    FeedEntry {
        index,
        topic: Some(topic),
        fields: fields.unwrap_or_default(),
        audience,
        data,
    }
}

/// The filter fields come from the item, so filters also match rejected events.
fn filter_fields(item: &Transaction, record: &pb::Record) -> Option<FilterFields> {
    let signed = item.event()?;
    let fields = signed.event();
    let trace = fields.trace.clone().unwrap_or_default();
    let labels = fields.labels.iter();
    Some(FilterFields {
        scope: fields.tenant.clone(),
        subject: Subject::parse(&fields.entity_kind, &fields.entity_value),
        kind: fields.entity_kind.clone(),
        r#type: fields.r#type.clone(),
        correlation: trace.correlation_id,
        user: trace.user,
        severity: fields.severity_id,
        time_ms: record.time_ms,
        producer: signed.producer().0.as_bytes().to_vec(),
        outcome: record.outcome.clone().unwrap_or_default().code,
        labels: labels
            .map(|label| format!("{}={}", label.name, label.value))
            .collect(),
        resource: fields.resource.clone(),
        title: title_of(fields).to_lowercase(),
    })
}

#[derive(Default)]
pub(crate) struct Cache(Mutex<CacheState>);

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
pub(crate) struct FeedCursor {
    pub(crate) account: Arc<Account>,
    pub(crate) pinned: Option<(ItemPosition, Arc<FeedPage>, Charge)>,
}

impl Cache {
    /// Returns a page. `read` runs only if neither the cursor nor the cache has it.
    pub(crate) async fn get(
        &self,
        start: ItemPosition,
        cursor: &mut FeedCursor,
        read: impl Future<Output = Result<FeedPage, Status>>,
    ) -> Result<Arc<FeedPage>, Status> {
        if let Some((pinned, page, _)) = &cursor.pinned
            && *pinned == start
        {
            return Ok(Arc::clone(page));
        }

        let cell = Arc::clone(&lock(&self.0).touch(start).page);
        let fill = async {
            let page = Arc::new(read.await?);
            let bytes = page.entries.iter().map(|entry| entry.data.len()).sum();
            lock(&self.0).insert(start, &cell, bytes);
            if cursor.account.can_spare(bytes) {
                cursor.pinned = Some((start, Arc::clone(&page), cursor.account.charge(bytes)));
            }
            Ok(page)
        };
        cell.get_or_try_init(|| fill).await.cloned()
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
            let others = self
                .pages
                .iter()
                .rev()
                .skip(1)
                .filter(|(other, _)| **other != start);
            let Some((&unused, entry)) = others.min_by_key(|(_, entry)| entry.used) else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(entry.bytes);
            self.pages.remove(&unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_engine::ItemSender;
    use cybermesh_proto::Height;

    use super::*;
    use crate::audit::Recorder;
    use crate::transport::budget::ApiBudget;

    #[tokio::test]
    async fn large_old_blocks_and_an_oversized_newest_one_are_read_once() {
        let cache = Cache::default();
        let (connection, _evicted) =
            ApiBudget::new(Recorder::default()).open("http.listen", [0; 4].into());
        let account = |height| connection.account(ItemSender::Connection(height));
        // The budget cannot pin the heights of the first and last streams, so those streams depend
        // on the cache.
        let mut streams = [(9, 100), (1, 40), (2, 40), (3, 50)].map(|(height, mib)| {
            (
                height,
                mib,
                FeedCursor {
                    account: account(height),
                    pinned: None,
                },
            )
        });
        let mut reads = Vec::new();
        for _part in 0..3 {
            for (height, mib, cursor) in &mut streams {
                let read = async {
                    reads.push(*height);
                    let data = FeedData::Json {
                        text: " ".repeat(*mib << 20),
                        proof_at: 0,
                    };
                    let audience = Audience::CHAIN;
                    let entry = FeedEntry {
                        index: None,
                        topic: None,
                        fields: FilterFields::default(),
                        audience,
                        data,
                    };
                    Ok(FeedPage {
                        entries: vec![entry],
                        next: None,
                    })
                };
                cache
                    .get(
                        ItemPosition {
                            height: Height::new(*height),
                            index: 0,
                        },
                        cursor,
                        read,
                    )
                    .await
                    .unwrap();
            }
        }
        assert_eq!(reads, [9, 1, 2, 3]);
        assert_eq!(lock(&cache.0).pages.len(), 2);
    }
}
