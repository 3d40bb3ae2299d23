//! Turns the body of a POST request into an event, and answers with the event's ID and outcome.
//!
//! One task for each path numbers the waiting records as a batch, syncs the counter file, and settles the events.
//! A record gets its number only while a node answers, and the task sends a numbered event until it is final, even
//! if its client has left. Only a crash or a stop with events in flight leaves a gap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_client::submitter::{Fate, Submitter};
use cybermesh_client::{BATCH_EVENTS_MAX, Counter, UnsignedEvent, unused_seq};
use cybermesh_ingest::source::Record;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, Digest, ItemId, Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::host::check_host;
use cybermesh_service::problem::Problem;
use cybermesh_service::process::blocking;
use cybermesh_service::time::now_ms;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::DirectSource;

/// A body has at most 256 KiB, four times an event, so the bodies of all connections take 64 MiB.
const BODY_BYTES_MAX: usize = 256 * 1024;
/// The gateway maps 16 records at a time. A job outlives a client that hangs up, so the connections do not bound
/// the jobs.
const JOBS_MAX: usize = 16;
/// A client has 10 s to send its body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// A request waits 30 s for its outcome, which lets the gateway leave one silent node.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);

/// A mapped record that waits for its sequence number.
struct Submission {
    fields: Event,
    /// The channel for the event's ID. The record gives no event if its request has closed the channel.
    numbered: oneshot::Sender<Result<ItemId, Refusal>>,
    fate: oneshot::Sender<Fate>,
}

/// The paths of the listener, each with the queue of its task.
pub(super) struct HttpSources {
    paths: BTreeMap<String, (Arc<DirectSource>, mpsc::Sender<Submission>)>,
    has_tls: bool,
    jobs: Arc<Semaphore>,
}

impl HttpSources {
    pub(super) fn new(has_tls: bool) -> Self {
        Self { paths: BTreeMap::new(), has_tls, jobs: Arc::new(Semaphore::new(JOBS_MAX)) }
    }

    /// Adds a path, and returns its task. The task ends when the router is dropped.
    pub(super) fn add_path(
        &mut self,
        source: Arc<DirectSource>,
        submitter: Submitter,
        counter: Counter,
    ) -> impl Future<Output = Result<(), Failure>> + use<> {
        let (queue, submissions) = mpsc::channel(BATCH_EVENTS_MAX);
        self.paths.insert(source.name.clone(), (Arc::clone(&source), queue));
        submit_batches(source, submitter, counter, submissions)
    }

    pub(super) fn router(self) -> Router {
        Router::new().fallback(answer).with_state(Arc::new(self))
    }

    async fn respond(&self, head: Parts, body: Body) -> Result<Response, Rejection> {
        if !self.has_tls {
            check_host(&head.headers).map_err(|refusal| Rejection::of(StatusCode::FORBIDDEN, refusal))?;
        }
        let Some((source, queue)) = self.paths.get(head.uri.path()) else {
            return Err(Rejection::new(StatusCode::NOT_FOUND, Code::ApiNotFound, "no source has this path"));
        };
        let record = read_record(&head, body).await?;
        let source = Arc::clone(source);
        let permit = Arc::clone(&self.jobs).acquire_owned().await;
        let permit = permit.map_err(|_| Rejection::unavailable("the gateway is stopping"))?;
        let mapped = blocking(move || -> Result<Event, Refusal> {
            let _permit = permit;
            let fields = source.mapping.event(&record)?;
            // This check refuses an invalid event at once, even while no node answers.
            UnsignedEvent::new(fields.clone(), Kid(Digest::ZERO), source.stream, 1)?;
            Ok(fields)
        });
        let mapped = mapped.await.map_err(|_| Rejection::unavailable("the gateway is stopping"))?;
        submit(queue, mapped.map_err(Rejection::no_event)?).await
    }
}

async fn answer(State(sources): State<Arc<HttpSources>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    sources.respond(head, body).await.into_response()
}

async fn read_record(head: &Parts, body: Body) -> Result<Record, Rejection> {
    if head.method != Method::POST {
        return Err(Rejection::new(StatusCode::METHOD_NOT_ALLOWED, Code::ApiArgument, "use POST"));
    }
    if !is_json(&head.headers) {
        let note = "send uncompressed JSON with Content-Type: application/json";
        return Err(Rejection::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::ApiArgument, note));
    }
    let Ok(read) = timeout(BODY_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await else {
        return Err(Rejection::new(StatusCode::REQUEST_TIMEOUT, Code::ApiSilent, "the body did not arrive"));
    };
    let Ok(value) = read else {
        let note = "the body is incomplete, or larger than 256 KiB";
        return Err(Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, Code::WireTooLarge, note));
    };
    let mut headers = Vec::new();
    for (name, value) in &head.headers {
        // The mapping knows the attributes of CloudEvents by the names of their Kafka headers.
        if let Some(attribute) = name.as_str().strip_prefix("ce-") {
            headers.push((format!("ce_{attribute}"), Some(percent_decoded(value.as_bytes()))));
        }
    }
    Ok(Record { value: Some(value.to_vec()), headers, time_ms: now_ms(), ..Record::default() })
}

/// A web page can send these media types to another origin only after a preflight, which the gateway refuses.
fn is_json(headers: &HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    matches!(media_type.as_str(), "application/json" | "application/cloudevents+json")
        && !headers.contains_key(header::CONTENT_ENCODING)
}

fn percent_decoded(mut rest: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let mut decoded = Vec::new();
    while let [first, tail @ ..] = rest {
        if let [b'%', high, low, after @ ..] = rest
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            decoded.push((high << 4) | low);
            rest = after;
        } else {
            decoded.push(*first);
            rest = tail;
        }
    }
    decoded
}

/// Queues a mapped record, and waits for its outcome.
async fn submit(queue: &mpsc::Sender<Submission>, fields: Event) -> Result<Response, Rejection> {
    let started = Instant::now();
    let (numbered, mut numbered_rx) = oneshot::channel();
    let (fate, fate_rx) = oneshot::channel();
    if queue.try_send(Submission { fields, numbered, fate }).is_err() {
        return Err(Rejection::unavailable("too many records wait for the nodes, so this one gave no event"));
    }
    let numbered = match timeout(OUTCOME_TIMEOUT, &mut numbered_rx).await {
        Ok(numbered) => numbered.ok(),
        Err(_) => {
            // The task may be numbering the record at this moment.
            numbered_rx.close();
            numbered_rx.try_recv().ok()
        }
    };
    let no_node = || Rejection::unavailable("no node decided in time, and the record gave no event");
    let id = numbered.ok_or_else(no_node)?.map_err(Rejection::no_event)?;
    match timeout(OUTCOME_TIMEOUT.saturating_sub(started.elapsed()), fate_rx).await {
        Ok(Ok(Fate::Decided { outcome, height })) => {
            let outcome =
                json!({ "code": outcome.name(), "number": outcome.number(), "meaning": outcome.meaning() });
            let body = json!({ "id": id.to_string(), "outcome": outcome, "height": height });
            Ok(([(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response())
        }
        Ok(Ok(Fate::Refused(refusal))) => Err(Rejection::no_event(refusal)),
        Ok(Ok(Fate::NumberTaken)) => {
            let note = "another program has used the event's sequence number; send the record again";
            Err(Rejection::new(StatusCode::SERVICE_UNAVAILABLE, Code::EventSeqTaken, note))
        }
        Ok(Err(_)) | Err(_) => {
            let note = "the event has no outcome yet, and may still be applied; ask a node for its ID";
            Err(Rejection {
                id: Some(id),
                ..Rejection::new(StatusCode::GATEWAY_TIMEOUT, Code::NodeNotReady, note)
            })
        }
    }
}

/// The task of one path. The records that arrive during a batch form the next batch.
async fn submit_batches(
    source: Arc<DirectSource>,
    mut submitter: Submitter,
    mut counter: Counter,
    mut submissions: mpsc::Receiver<Submission>,
) -> Result<(), Failure> {
    let kid = submitter.kid();
    while let Some(first) = submissions.recv().await {
        let state = submitter.state().await;
        let highest_seq = state.stream.top;
        let mut next_seq = unused_seq(counter.next_seq, highest_seq);
        if next_seq != counter.next_seq {
            tracing::warn!(event = "gateway_numbers_skipped", source = source.name.as_str(), highest_seq);
        }
        let mut events = Vec::new();
        let mut clients = Vec::new();
        let waiting = std::iter::once(first).chain(std::iter::from_fn(|| submissions.try_recv().ok()));
        for Submission { fields, numbered, fate } in waiting.take(BATCH_EVENTS_MAX) {
            let event = UnsignedEvent::new(fields, kid, source.stream, next_seq);
            match event.and_then(|event| state.check(&event).map(|()| event)) {
                Ok(event) => {
                    if numbered.send(Ok(event.id)).is_ok() {
                        next_seq = next_seq.saturating_add(1);
                        events.push(event);
                        clients.push(fate);
                    }
                }
                Err(refusal) => drop(numbered.send(Err(refusal))),
            }
        }
        counter = blocking(move || counter.advance_to(next_seq).map(|()| counter)).await??;
        for (client, fate) in clients.into_iter().zip(submitter.settle(&events).await?) {
            // The client may have left.
            drop(client.send(fate));
        }
    }
    Ok(())
}

/// A response with a problem document.
struct Rejection {
    status: StatusCode,
    refusal: Refusal,
    /// The event, if it may still be applied.
    id: Option<ItemId>,
}

impl Rejection {
    const fn of(status: StatusCode, refusal: Refusal) -> Self {
        Self { status, refusal, id: None }
    }

    fn new(status: StatusCode, code: Code, note: &'static str) -> Self {
        Self::of(status, Refusal::new(code, note))
    }

    const fn no_event(refusal: Refusal) -> Self {
        Self::of(StatusCode::UNPROCESSABLE_ENTITY, refusal)
    }

    fn unavailable(note: &'static str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, Code::NodeNotReady, note)
    }
}

/// Returns the advice for a client of the gateway. The remedies of most codes address the clients of a node.
fn remedy(status: StatusCode, code: Code) -> &'static str {
    match status.as_u16() {
        403 => "Address the gateway as localhost or by its IP address.",
        404 => "Use the `http` path of a source in the gateway's file.",
        422 if code.name().starts_with("auth") => "Ask an administrator to extend the gateway's rights.",
        422 => "Correct the record or the source's mapping. `cybermesh gateway check` tests a record.",
        503 => "Send the record again.",
        504 => "Run `cybermesh event why ID` later. A repeated request may cause a second event.",
        _ => "Correct the request as `detail` says.",
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let Self { status, refusal, id } = self;
        let advice = remedy(status, refusal.code);
        let mut body = Problem::from(refusal).document();
        if let Some(members) = body.as_object_mut() {
            members.insert("status".into(), status.as_u16().into());
            members.insert("title".into(), status.canonical_reason().unwrap_or_default().into());
            members.insert("remedy".into(), advice.into());
            if let Some(id) = id {
                members.insert("id".into(), id.to_string().into());
            }
        }
        let kind = [(header::CONTENT_TYPE, "application/problem+json")];
        let wait = (status == StatusCode::SERVICE_UNAVAILABLE).then_some([(header::RETRY_AFTER, "1")]);
        let allow = (status == StatusCode::METHOD_NOT_ALLOWED).then_some([(header::ALLOW, "POST")]);
        (status, kind, wait, allow, format!("{body}\n")).into_response()
    }
}
