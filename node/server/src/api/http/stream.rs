//! Server-sent event streams, which replay history from a position and then follow the chain.
//!
//! Every message, including the first and the last, has an ID of the form `<height>-<index>`. A client that
//! reconnects with `Last-Event-ID` resumes after that position. A node that has not reached the position
//! waits until it has caught up.
//!
//! One loop serves both old and newly certified heights, so the switch from replay to live data has no gap.
//! The client pulls its stream, so a slow client delays no other client. If the client takes too long to read
//! a chunk, the stream ends with a `lagged` event.
//!
//! A stream checks its rights after it has read a height and before it sends anything of it.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use cybermesh_engine::CertifiedHead;
use cybermesh_executor::chain::Topic;
use cybermesh_executor::outbound;
use cybermesh_proto::{Code, Height, Refusal};
use cybermesh_service::problem::Problem;
use cybermesh_state::ItemPosition;
use futures::stream::unfold;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::feed::{EVENTS, FeedCursor, FeedEntry, FeedPage};
use super::search::time_ms;
use crate::access::{Grants, Rights};
use crate::api::budget::Account;
use crate::api::rows::nameless;
use crate::api::search::filter::{normalize_subject, parse_position, severity_rank};
use crate::api::{needs, search};

/// An idle stream sends a comment every 15 s, because proxies close silent connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A client has 30 s to read one chunk.
const LAG_TIMEOUT: Duration = Duration::from_secs(30);
/// The target size of a chunk is 256 KiB.
const CHUNK_BYTES: usize = 256 * 1024;
/// Chunks shrink to 16 KiB while the memory budget is nearly exhausted.
const LOW_MEMORY_CHUNK_BYTES: usize = 16 * 1024;

/// The query parameters of a stream: topic, filters and start position.
#[derive(Clone, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct StreamQuery {
    /// The outbound topic, such as `control.policy.v1`.
    #[param(required = true, value_type = String)]
    topic: Option<String>,
    /// The case to match. Only streams of events accept this filter and the next three.
    #[serde(rename = "correlationId")]
    correlation: Option<String>,
    /// The subject to match, as `kind:value`.
    entity: Option<String>,
    /// The event type to match.
    r#type: Option<String>,
    /// The minimum OCSF severity. Severity 99 (other) ranks as 2 (low).
    severity: Option<u32>,
    /// The ID to resume after. The `Last-Event-ID` header takes precedence.
    #[param(pattern = "^[0-9]{1,19}-[0-9]{1,9}$")]
    after: Option<String>,
    /// The start without an ID: `tail`, or `start` for the oldest retained height.
    #[param(pattern = "^(tail|start)$")]
    from: Option<String>,
    /// The start without an ID, as the time of a decision: ms since 1970, RFC 3339, or an age such as `2h`.
    since: Option<String>,
    /// Whether messages carry their `record` or `proof`. The default is true.
    proof: Option<bool>,
    /// The `trace.user` to match, which only the token can set.
    #[serde(skip)]
    user: Option<String>,
}

impl StreamQuery {
    /// Returns whether the stream at `path` uses a parameter. All streams parse their parameters as this one type.
    pub(super) fn applies(path: &str, parameter: &str) -> bool {
        match parameter {
            "topic" => path == "/v1/records/stream",
            "after" | "from" | "since" | "proof" => true,
            _ => path != "/v1/decisions/stream",
        }
    }

    const fn has_filter(&self) -> bool {
        self.entity.is_some()
            || self.correlation.is_some()
            || self.r#type.is_some()
            || self.user.is_some()
            || self.severity.is_some()
    }

    fn matches(&self, entry: &FeedEntry) -> bool {
        let Some(topic) = &self.topic else { return entry.index.is_none() };
        if entry.index.is_none() || entry.topic != *topic {
            return false;
        }
        let entity = self.entity.as_ref().map(|entity| entity.split_once(':').unwrap_or(("", entity)));
        if !self.has_filter() {
            return true;
        }
        let Some(event) = &entry.event else { return false };
        let same =
            |params: &Option<String>, found: &String| params.as_ref().is_none_or(|entry| entry == found);
        same(&self.correlation, &event.correlation)
            && same(&self.user, &event.user)
            && same(&self.r#type, &event.r#type)
            && entity.is_none_or(|(kind, value)| kind == event.kind && value == event.value)
            && self.severity.is_none_or(|least| severity_rank(event.severity) >= least)
    }
}

/// A stream of server-sent events. Each `id` is `<height>-<index>`. Each `data` is a `ProvenDecision`, or a `Record`
/// with one more member: `record` has the same bytes as on Kafka, in base64.
#[derive(ToSchema)]
#[schema(value_type = String)]
pub(super) struct EventStream(pub(super) Body);

impl IntoResponse for EventStream {
    fn into_response(self) -> Response {
        let head = [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-store"),
            (header::HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        (head, self.0).into_response()
    }
}

/// Streams the certified decisions with their proofs.
#[utoipa::path(
    get, path = "/v1/decisions/stream",
    params(StreamQuery),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_decisions(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    Extension(account): Extension<Arc<Account>>,
    headers: HeaderMap,
    query: Result<Query<StreamQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(params) = query?;
    open(app.0, (rights, account), &headers, StreamQuery { topic: None, ..params }, "decision").await
}

/// Streams the decided events with their outcomes. `/events/stream` is another name of this path.
#[utoipa::path(
    get, path = "/v1/events/stream",
    params(StreamQuery),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_events(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    Extension(account): Extension<Arc<Account>>,
    headers: HeaderMap,
    query: Result<Query<StreamQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(params) = query?;
    open(app.0, (rights, account), &headers, StreamQuery { topic: Some(EVENTS.into()), ..params }, "event")
        .await
}

/// Streams the events whose `trace.user` is the user of the token.
///
/// The name only filters, and the grants decide as for every other stream. A node without an issuer answers 501.
#[utoipa::path(
    get, path = "/events/stream/user",
    params(StreamQuery),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_user_events(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    Extension(account): Extension<Arc<Account>>,
    headers: HeaderMap,
    query: Result<Query<StreamQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    if rights.access().settings().issuers.is_empty() {
        return Err(Refusal::new(Code::SignedEventBusNotProvisioned, "this node has no token issuer").into());
    }
    let user = rights.identity().principal.strip_prefix("user:").and_then(|name| name.split_once('/'));
    let Some((_issuer, user)) = user else {
        return Err(Problem::argument("this stream needs the token of a user"));
    };
    let params = StreamQuery { topic: Some(EVENTS.into()), user: Some(user.to_owned()), ..query?.0 };
    open(app.0, (rights, account), &headers, params, "event").await
}

/// Streams the records of an outbound topic.
#[utoipa::path(
    get, path = "/v1/records/stream",
    params(StreamQuery),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_records(
    app: State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    Extension(account): Extension<Arc<Account>>,
    headers: HeaderMap,
    query: Result<Query<StreamQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(params) = query?;
    let is_wanted = |topic: &Topic| params.topic.as_deref() == Some(outbound::name(*topic as u16));
    let Some(topic) = Topic::ALL.into_iter().find(is_wanted) else {
        let note = "topic: specify an outbound topic such as control.events.v1 or control.policy.v1; for commits and epochs use /v1/decisions/stream";
        return Err(Problem::argument(note));
    };
    rights.set_object(outbound::name(topic as u16).into());
    let rights = rights.with_needs(needs::of_topic(topic));
    let checked = rights.check().await?;
    let opened = open(app.0, (rights.clone(), account), &headers, params, "record").await;
    rights.record_call(&checked)?;
    opened
}

async fn open(
    app: Arc<AppState>,
    (rights, account): (Rights, Arc<Account>),
    headers: &HeaderMap,
    params: StreamQuery,
    name: &'static str,
) -> Result<Response, Problem> {
    if has_halted(&app) {
        return Err(
            Refusal::new(Code::NodeHalted, "this node has halted or was removed; use another node").into()
        );
    }
    if params.has_filter() && params.topic.as_deref() != Some(EVENTS) {
        let note = "the filters correlationId, entity, type and severity apply only to events; remove them";
        return Err(Problem::argument(note));
    }
    let entity = params.entity.as_deref().map(|entity| {
        let (kind, value) =
            entity.split_once(':').ok_or_else(|| Problem::argument("entity: expected <kind>:<value>"))?;
        let (kind, value) = normalize_subject(kind, value);
        Ok::<_, Problem>(format!("{kind}:{value}"))
    });
    let params = StreamQuery { entity: entity.transpose()?, ..params };
    let entity = params.entity.as_deref().and_then(|entity| entity.split_once(':'));
    let entity = entity.map(|(kind, value)| format!("{kind}:{}", nameless(value)));
    let filters = [&params.topic, &entity, &params.correlation, &params.r#type];
    let filters = filters.into_iter().flatten().cloned().collect::<Vec<_>>().join(" ");
    rights.set_object(filters.clone());
    let certified = app.reads.engine.certified.clone();
    let last = headers.get("last-event-id").map(|id| id.to_str().unwrap_or("-").to_owned());
    let newest = certified.borrow().height;
    let next = match (last.or(params.after.clone()), &params.from, &params.since) {
        (_, Some(_), Some(_)) => return Err(Problem::argument("specify either `from` or `since`")),
        (None, None, Some(since)) => {
            let height = search::first_height(&app.reads, &rights, time_ms("since", Some(since))?).await?;
            ItemPosition { height, index: 0 }
        }
        (after, from, _) => start_position(&app, newest, after, from.as_deref())?,
    };
    // The position comes first, because the log cuts off the end of a long filter.
    rights.set_object(format!("from {}-{} {filters}", next.height, next.index).trim_end().to_owned());
    let shutdown = app.shutdown.clone();
    let cursor = FeedCursor { account, pinned: None };
    let subscription = Subscription {
        app,
        rights,
        cursor,
        params,
        name,
        next,
        page_start: 0,
        certified,
        shutdown,
        sent: None,
        finished: false,
    };
    Ok(EventStream(Body::from_stream(unfold(subscription, Subscription::step))).into_response())
}

/// Returns the position of the first entry to send.
fn start_position(
    app: &AppState,
    newest: Height,
    after: Option<String>,
    from: Option<&str>,
) -> Result<ItemPosition, Problem> {
    let oldest = app.reads.engine.state.oldest_journal().max(Height::new(1));
    let tail = ItemPosition { height: newest.next(), index: 0 };
    let Some(after) = after else {
        return match from {
            None | Some("tail") => Ok(tail),
            Some("start") => Ok(ItemPosition { height: oldest, index: 0 }),
            Some(_) => Err(Problem::argument("from: expected `tail` or `start`")),
        };
    };
    let after = parse_position(&after)
        .ok_or_else(|| Problem::argument("invalid stream ID: expected <height>-<index>"))?;
    let next = match after.index.checked_add(1) {
        Some(index) => ItemPosition { height: after.height, index },
        None => ItemPosition { height: after.height.next(), index: 0 },
    };
    if next.height < oldest {
        let Refusal { note, .. } = app.reads.pruned("the position to resume from was pruned", oldest);
        return Err(Refusal::new(Code::LastEventIdOutsideReplayWindow, note).into());
    }
    Ok(next)
}

fn has_halted(app: &AppState) -> bool {
    app.reads.engine.status.borrow().refusal().is_some()
}

/// The state of one client's stream.
struct Subscription {
    app: Arc<AppState>,
    rights: Rights,
    cursor: FeedCursor,
    params: StreamQuery,
    name: &'static str,
    next: ItemPosition,
    /// The first record of the page that the stream reads. A stream enters each height at its first page.
    page_start: u32,
    certified: watch::Receiver<CertifiedHead>,
    shutdown: watch::Receiver<bool>,
    /// The time at which the previous chunk was passed to the connection.
    sent: Option<Instant>,
    finished: bool,
}

type Chunk = Result<Bytes, Infallible>;

impl Subscription {
    async fn step(mut self) -> Option<(Chunk, Self)> {
        if self.finished {
            return None;
        }
        let text = match self.sent {
            // The first message goes out immediately, so the client knows that the stream is open.
            None => self.with_id("retry: 1000"),
            Some(sent) if sent.elapsed() > LAG_TIMEOUT => self.end("lagged", "{}"),
            Some(_) => self.wait().await?,
        };
        self.sent = Some(Instant::now());
        Some((Ok(text.into()), self))
    }

    /// Waits for the next chunk, which contains new entries or a keepalive.
    async fn wait(&mut self) -> Option<String> {
        let until = Instant::now() + KEEPALIVE_INTERVAL;
        let mut text = String::new();
        loop {
            let newest = self.certified.borrow_and_update().height;
            while self.next.height <= newest && text.len() < self.chunk_bytes() && Instant::now() < until {
                match self.read().await {
                    Ok((page, grants)) if !self.write(&page.entries, &grants, &mut text) => {
                        return Some(text);
                    }
                    Ok((page, _)) => self.leave(&page),
                    Err(problem) => return Some(text + &self.fail(&problem)),
                }
                // A cached height needs no wait, so a replay would otherwise keep the thread until its end.
                if self.next.height <= newest {
                    tokio::task::yield_now().await;
                }
            }
            if !text.is_empty() {
                return Some(text);
            }
            let Some(rest) = until.checked_duration_since(Instant::now()) else {
                return Some(self.keepalive());
            };
            let refusal = tokio::select! {
                // A timeout is not an error, because the next iteration sends a keepalive.
                changed = timeout(rest, self.certified.changed()) => match changed {
                    Ok(Err(_)) => return None,
                    _ => continue,
                },
                _ = self.shutdown.wait_for(|shutdown| *shutdown) => return None,
                refusal = self.rights.ended() => refusal,
            };
            return Some(self.fail(&refusal.into()));
        }
    }

    /// Returns the next page, and grants that are at least as new.
    async fn read(&mut self) -> Result<(Arc<FeedPage>, Grants), Problem> {
        let start = ItemPosition { height: self.next.height, index: self.page_start };
        let page = self.app.feed.at(&self.rights, start, &mut self.cursor).await?;
        Ok((page, self.rights.check().await?.grants))
    }

    /// Moves beyond a page. A stream of decisions needs only the first page of a height.
    fn leave(&mut self, page: &FeedPage) {
        self.cursor.pinned = None;
        (self.page_start, self.next) = match page.next {
            Some(start) if self.params.topic.is_some() => {
                (start, ItemPosition { index: self.next.index.max(start), ..self.next })
            }
            _ => (0, ItemPosition { height: self.next.height.next(), index: 0 }),
        };
    }

    fn fail(&mut self, problem: &Problem) -> String {
        tracing::info!(event = "stream_ended", ?problem);
        self.end("ended", &problem.document().to_string())
    }

    /// Returns a keepalive whose ID advances the client's resume position. If the node has halted, the stream
    /// ends instead.
    fn keepalive(&mut self) -> String {
        if has_halted(&self.app) { self.end("ended", "{}") } else { self.with_id(": alive") }
    }

    /// Finishes the stream and returns its last message.
    fn end(&mut self, event: &str, data: &str) -> String {
        self.finished = true;
        self.with_id(&format!("event: {event}\ndata: {data}"))
    }

    /// Formats a message whose ID is the position just before `next`. A client that resumes from this ID sees
    /// no gap or duplicate.
    fn with_id(&self, lines: &str) -> String {
        let (height, index) = match self.next.index.checked_sub(1) {
            Some(index) => (self.next.height.get(), index),
            None => (self.next.height.get().saturating_sub(1), u32::MAX),
        };
        format!("id: {height}-{index}\n{lines}\n\n")
    }

    fn chunk_bytes(&self) -> usize {
        if self.cursor.account.can_spare(CHUNK_BYTES) { CHUNK_BYTES } else { LOW_MEMORY_CHUNK_BYTES }
    }

    /// Appends the matching entries of a page to `text`. The function returns false if the chunk fills up
    /// before the page is complete.
    fn write(&mut self, entries: &[FeedEntry], grants: &Grants, text: &mut String) -> bool {
        let height = self.next.height;
        let name = self.name;
        let limit = self.chunk_bytes();
        for entry in entries.iter().skip(self.next.index.saturating_sub(self.page_start) as usize) {
            let index = entry.index.unwrap_or(0);
            if index < self.next.index || !self.params.matches(entry) || !entry.audience.includes(grants) {
                continue;
            }
            if text.len() >= limit {
                self.next.index = index;
                return false;
            }
            let [data, end] = entry.data.parts(self.params.proof.unwrap_or(true));
            // Writing to a string cannot fail.
            let _written = write!(text, "id: {height}-{index}\nevent: {name}\ndata: {data}{end}\n\n");
        }
        true
    }
}
