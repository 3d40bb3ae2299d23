//! Replays decisions or records from a position, and then follows the chain, for SSE and for gRPC.
//!
//! One loop serves both old and newly certified heights, so the switch from replay to live data has
//! no gap. The client pulls its stream, so a slow client delays no other client. A node that has
//! not reached the position waits until it has.
//!
//! A stream checks its rights after it has read a height and before it sends anything of it.

use std::sync::Arc;
use std::time::Duration;

use cybermesh_answers::evidence::TYPE_PREFIX;
use cybermesh_answers::{argument, ms, pb};
use cybermesh_executor::context::outbound;
use cybermesh_model::chain::Topic;
use cybermesh_model::subject::Subject;
use cybermesh_proto::event_type::{is_evidence, is_exempt};
use cybermesh_proto::refusal::ensure;
use cybermesh_proto::scope::{binds, tenant_of};
use cybermesh_proto::{Code, Height, Refusal};
use cybermesh_state::ItemPosition;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Queries;
use super::feed::{Feed, FeedCursor, FeedData, FeedEntry, FeedPage, FilterFields};
use crate::access::Rights;
use crate::reads::rows::{check_scope, nameless};
use crate::reads::{ClientView, Cost, ReadPool};
use crate::runtime::refused;
use crate::search::filter::{conditions, describe, has_kind, parse_position, severity_rank};
use crate::search::first_height;
use crate::transport::budget::Account;

/// An idle stream sends its position every 15 s, because proxies close silent connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The target size of a chunk is 256 KiB.
const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks shrink to 16 KiB while the memory budget is nearly exhausted.
const LOW_MEMORY_CHUNK_BYTES: usize = 16 * 1024;

/// The entries that a stream sends. Without a topic, these are the decisions.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) topic: Option<Topic>,
    pub(crate) scope: Option<String>,
    pub(crate) subject: Option<Subject>,
    pub(crate) user: Option<String>,
    /// The further conditions of a stream of events, apart from the start and the subject.
    pub(crate) filter: pb::Filter,
    /// The keys of the filter's producers, as they were when the stream began.
    pub(crate) producers: Vec<Vec<u8>>,
}

impl Selection {
    /// Returns whether an entry passes every filter that is set.
    fn matches(&self, FeedEntry { topic, fields, .. }: &FeedEntry) -> bool {
        if *topic != self.topic {
            return false;
        }

        // A scope selects the entries below it, and also the wider entries that bind it.
        if let Some(scope) = &self.scope
            && !binds(scope, &fields.scope)
            && !binds(&fields.scope, scope)
        {
            return false;
        }

        // An IPv6 address also selects the entries about its /64.
        if let Some(wanted) = &self.subject
            && !fields
                .subject
                .as_ref()
                .is_some_and(|subject| wanted.finds(subject))
        {
            return false;
        }

        self.user
            .as_ref()
            .is_none_or(|wanted| *wanted == fields.user)
            && self.passes_filter(fields)
    }

    /// Applies the filter as a search does with its index.
    fn passes_filter(&self, found: &FilterFields) -> bool {
        let filter = &self.filter;
        let is = |wanted: &String, found: &String| wanted.is_empty() || wanted == found;
        let is_among =
            |wanted: &[String], found: &String| wanted.is_empty() || wanted.contains(found);
        let is_of_kind = match &found.subject {
            Some(Subject { kind, value }) => {
                has_kind((kind.as_str(), value.as_str()), &filter.kind)
            }
            None => found.kind == filter.kind,
        };
        let event_type = &found.r#type;

        is(&filter.correlation_id, &found.correlation)
            && is(&filter.resource, &found.resource)
            && is_among(&filter.types, event_type)
            && is_among(&filter.outcomes, &found.outcome)
            && (filter.producers.is_empty() || self.producers.contains(&found.producer))
            && (filter.kind.is_empty() || is_of_kind)
            && (filter.until.is_none() || found.time_ms < ms(filter.until))
            && (!filter.findings || !is_exempt(event_type) && !is_evidence(event_type))
            && (!filter.evidence || event_type.starts_with(TYPE_PREFIX))
            && filter
                .labels
                .iter()
                .all(|label| found.labels.contains(label))
            && found.title.contains(&filter.title)
            && severity_rank(found.severity) >= filter.severity
    }

    /// Names the selection for the audit log.
    fn describe(&self) -> String {
        let topic = self
            .topic
            .map(|topic| outbound::name(topic as u16).to_owned());
        let subject = self
            .subject
            .as_ref()
            .map(|Subject { kind, value }| format!("{kind}:{}", nameless(value.as_str())));
        let filter = Some(describe(&self.filter)).filter(|text| !text.is_empty());
        [topic, subject, filter]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// The beginning of a stream.
pub(crate) enum Start {
    /// The entry after this id.
    After(String),
    /// The first height at or after this time.
    Since(u64),
    Oldest,
    Next,
}

/// The result of a wait for entries.
pub(crate) enum Step {
    Entries,
    /// Nothing has matched for a while.
    Idle,
    /// The stream ends after the entries of this step.
    Failed(Status),
    /// The server shuts down.
    Stopped,
}

/// Takes each entry of a step.
type Emit<'a> = dyn FnMut(ItemPosition, &FeedData) + Send + 'a;

/// The state of one client's stream.
pub(crate) struct Subscription {
    reads: Arc<ReadPool>,
    feed: Arc<Feed>,
    rights: Rights,
    cursor: FeedCursor,
    selection: Selection,
    next: ItemPosition,
    /// The first record of the page that the stream reads. A stream enters each height at its first
    /// page.
    page_start: u32,
    shutdown: watch::Receiver<bool>,
}

impl Subscription {
    pub(crate) async fn open(
        queries: &Queries,
        rights: Rights,
        account: Arc<Account>,
        mut selection: Selection,
        start: Start,
    ) -> Result<Self, Status> {
        let reads = Arc::clone(&queries.reads);
        check_running(&reads)?;
        rights.set_object(selection.describe());

        let oldest = reads.engine.state.oldest_journal().max(Height::new(1));
        let beginning = |height| ItemPosition { height, index: 0 };
        let next = match start {
            Start::After(id) => resume(&reads, &id, oldest).map_err(refused)?,
            Start::Since(time_ms) => beginning(first_height(&reads, &rights, time_ms).await?),
            Start::Oldest => beginning(oldest),
            Start::Next => beginning(reads.engine.certified.borrow().height.next()),
        };
        // The position comes first, because the log cuts off the end of a long filter.
        rights.set_object(
            format!(
                "from {}-{} {}",
                next.height,
                next.index,
                selection.describe()
            )
            .trim_end()
            .to_owned(),
        );

        if let Some((scope, topic)) = selection.scope.clone().zip(selection.topic) {
            let check = move |view: &ClientView| {
                Ok(match topic {
                    Topic::Policy => check_scope(view, &view.engine.state.current(), &scope),
                    _ => view.searched_tenants(tenant_of(&scope)).map(drop),
                }?)
            };
            reads.run(&rights, Cost::Rows, check).await?;
        }

        if selection.filter != pb::Filter::default() {
            // Building the conditions of a search refuses the same mistakes as a list.
            let filter = selection.filter.clone();
            // Finding a producer by its name reads all keys.
            let cost = if filter.producers.is_empty() {
                Cost::Rows
            } else {
                Cost::Search
            };
            let check = move |view: &ClientView| {
                conditions(&filter)?;
                view.keys_of(&filter.producers)
            };
            selection.producers = reads.run(&rights, cost, check).await?;
            selection.filter.title = selection.filter.title.to_lowercase();
        }

        let feed = Arc::clone(&queries.feed);
        let cursor = FeedCursor {
            account,
            pinned: None,
        };
        let shutdown = queries.shutdown.clone();
        Ok(Self {
            reads,
            feed,
            rights,
            cursor,
            selection,
            next,
            page_start: 0,
            shutdown,
        })
    }

    /// Returns the position just before the next entry. A client that resumes from this id sees no
    /// gap or duplicate.
    pub(crate) fn id(&self) -> String {
        match self.next.index.checked_sub(1) {
            Some(index) => format!("{}-{index}", self.next.height),
            None => format!("{}-{}", self.next.height.get().saturating_sub(1), u32::MAX),
        }
    }

    /// Waits for the next chunk of entries.
    pub(crate) async fn next(&mut self, emit: &mut Emit<'_>) -> Step {
        let until = Instant::now() + KEEPALIVE_INTERVAL;
        let mut certified = self.reads.engine.certified.clone();
        let mut bytes = 0;
        loop {
            let newest = certified.borrow_and_update().height;
            while self.next.height <= newest && bytes < self.chunk_bytes() && Instant::now() < until
            {
                if let Err(status) = self.read_page(&mut bytes, emit).await {
                    return Step::Failed(status);
                }
                // A cached height needs no wait, so a replay would otherwise keep the thread until
                // its end.
                if self.next.height <= newest {
                    tokio::task::yield_now().await;
                }
            }

            if bytes > 0 {
                return Step::Entries;
            }
            if Instant::now() >= until {
                return check_running(&self.reads).map_or_else(Step::Failed, |()| Step::Idle);
            }

            tokio::select! {
                changed = timeout_at(until, certified.changed()) => if let Ok(Err(_)) = changed { return Step::Stopped },
                _ = self.shutdown.wait_for(|shutdown| *shutdown) => return Step::Stopped,
                refusal = self.rights.ended() => return Step::Failed(refused(refusal)),
            }
        }
    }

    /// Emits the matching entries of the next page, until the chunk is full.
    async fn read_page(&mut self, bytes: &mut usize, emit: &mut Emit<'_>) -> Result<(), Status> {
        let height = self.next.height;
        let start = ItemPosition {
            height,
            index: self.page_start,
        };
        let page = self.feed.at(&self.rights, start, &mut self.cursor).await?;
        let grants = self.rights.check().await.map_err(refused)?.grants;
        let limit = self.chunk_bytes();

        for entry in page
            .entries
            .iter()
            .skip(self.next.index.saturating_sub(self.page_start) as usize)
        {
            let index = entry.index.unwrap_or(0);
            if index < self.next.index
                || !self.selection.matches(entry)
                || !entry.audience.includes(&grants)
            {
                continue;
            }
            if *bytes >= limit {
                self.next.index = index;
                return Ok(());
            }
            *bytes += entry.data.len();
            emit(ItemPosition { height, index }, &entry.data);
        }
        self.leave(&page);
        Ok(())
    }

    /// Moves beyond a page. A stream of decisions needs only the first page of a height.
    fn leave(&mut self, page: &FeedPage) {
        self.cursor.pinned = None;
        let start = page.next.filter(|_| self.selection.topic.is_some());
        self.page_start = start.unwrap_or(0);
        self.next = match start {
            Some(start) => ItemPosition {
                index: self.next.index.max(start),
                ..self.next
            },
            None => ItemPosition {
                height: self.next.height.next(),
                index: 0,
            },
        };
    }

    fn chunk_bytes(&self) -> usize {
        if self.cursor.account.can_spare(CHUNK_BYTES) {
            CHUNK_BYTES
        } else {
            LOW_MEMORY_CHUNK_BYTES
        }
    }
}

/// Returns the position that follows an id.
fn resume(reads: &ReadPool, id: &str, oldest: Height) -> Result<ItemPosition, Refusal> {
    let after = parse_position(id)
        .ok_or_else(|| argument("after: expected the id of a message, <height>-<index>"))?;
    let next = match after.index.checked_add(1) {
        Some(index) => ItemPosition {
            height: after.height,
            index,
        },
        None => ItemPosition {
            height: after.height.next(),
            index: 0,
        },
    };
    if next.height < oldest {
        let Refusal { note, .. } = reads.pruned("the position to resume from was pruned", oldest);
        return Err(Refusal::new(Code::LastEventIdOutsideReplayWindow, note));
    }
    Ok(next)
}

fn check_running(reads: &ReadPool) -> Result<(), Status> {
    let is_running = reads.engine.status.borrow().refusal().is_none();
    ensure(
        is_running,
        Code::NodeHalted,
        "this node has halted or was removed; use another node",
    )
    .map_err(refused)
}
