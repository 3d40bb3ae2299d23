//! Server-sent event streams, which replay history from a position and then follow the chain.
//!
//! Every message, including the first and the last, has an ID of the form `<height>-<index>`. A
//! client that reconnects with `Last-Event-ID` resumes after that position. If the client takes too
//! long to read a chunk, the stream ends with a `lagged` event.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::mem::take;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use cybermesh_answers::{ms, parse_scope, parse_subject, pb};
use cybermesh_executor::context::outbound;
use cybermesh_model::chain::Topic;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::problem::Problem;
use cybermesh_state::ItemPosition;
use futures::stream::unfold;
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};

use super::client::{Client, Reply};
use super::query::Call;
use crate::query::feed::FeedData;
use crate::query::watch::{Selection, Start, Step, Subscription};
use crate::reads::needs;

/// The topic whose records describe events.
const EVENTS: &str = "control.events.v1";
/// A client has 30 s to read one chunk.
const LAG_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a stream beside those of a list's filter.
#[derive(Clone, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct StreamQuery {
    /// The outbound topic, such as `control.policy.v1`.
    #[param(required = true, value_type = String)]
    topic: Option<String>,
    /// Another spelling of `correlation_id`.
    #[serde(rename = "correlationId")]
    correlation: Option<String>,
    /// Another spelling of `kind` and `subject`, as `kind:value`.
    entity: Option<String>,
    /// The ID to resume after. The `Last-Event-ID` header takes precedence.
    #[param(pattern = "^[0-9]{1,19}-[0-9]{1,9}$")]
    after: Option<String>,
    /// The start without an ID or `since`: `tail`, or `start` for the oldest retained height.
    #[param(pattern = "^(tail|start)$")]
    from: Option<String>,
    /// Whether messages carry their `record` or `proof`. The default is true.
    proof: Option<bool>,
    /// The `trace.user` to match, which only the token can set.
    #[serde(skip)]
    user: Option<String>,
}

impl StreamQuery {
    /// Returns whether the stream at `path` uses a parameter. All streams parse the same ones.
    pub(super) fn applies(path: &str, parameter: &str) -> bool {
        match parameter {
            "topic" => path == "/v1/records/stream",
            "after" | "from" | "since" | "proof" => true,
            _ => path != "/v1/decisions/stream",
        }
    }

    fn has(parameter: &str) -> bool {
        ["topic", "correlationId", "entity", "after", "from", "proof"].contains(&parameter)
    }

    fn of(call: &Call) -> Reply<Self> {
        call.parse(Self::has)
    }

    /// Returns the filter of a call, with the other spellings.
    fn filter(&self, call: &Call) -> Reply<pb::Filter> {
        let mut filter: pb::Filter = call.parse(|name| !Self::has(name))?;
        if let Some(case) = &self.correlation {
            filter.correlation_id.clone_from(case);
        }
        if let Some(entity) = &self.entity {
            let Some((kind, value)) = entity
                .split_once(':')
                .filter(|(_, value)| !value.is_empty())
            else {
                return Err(Problem::argument(
                    "entity: expected a subject, as <kind>:<value>",
                ));
            };
            (filter.kind, filter.subject) = (kind.into(), value.into());
        }
        Ok(filter)
    }
}

/// A stream of server-sent events. Each `id` is `<height>-<index>`. Each `data` is a
/// `ProvenDecision`, or a `Record` with one more member: `record` has the same bytes as on its
/// topic, in base64.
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
    params(StreamQuery, pb::Filter),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_decisions(client: Client, call: Call) -> Reply {
    open(
        client,
        &call,
        StreamQuery {
            topic: None,
            ..StreamQuery::of(&call)?
        },
        "decision",
    )
    .await
}

/// Streams the decided events with their outcomes. `/events/stream` is another name of this path.
#[utoipa::path(
    get, path = "/v1/events/stream",
    params(StreamQuery, pb::Filter),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_events(client: Client, call: Call) -> Reply {
    open(
        client,
        &call,
        StreamQuery {
            topic: Some(EVENTS.into()),
            ..StreamQuery::of(&call)?
        },
        "event",
    )
    .await
}

/// Streams the events whose `trace.user` is the user of the token.
///
/// The name only filters, and the grants decide as for every other stream. A node without an issuer
/// answers 501.
#[utoipa::path(
    get, path = "/events/stream/user",
    params(StreamQuery, pb::Filter),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_user_events(client: Client, call: Call) -> Reply {
    let rights = &client.rights;
    if rights.access().settings.issuers.is_empty() {
        return Err(Refusal::new(
            Code::SignedEventBusNotProvisioned,
            "this node has no token issuer",
        )
        .into());
    }
    let user = rights
        .identity()
        .principal
        .strip_prefix("user:")
        .and_then(|name| name.split_once('/'));
    let Some((_issuer, user)) = user else {
        return Err(Problem::argument("this stream needs the token of a user"));
    };

    let params = StreamQuery {
        topic: Some(EVENTS.into()),
        user: Some(user.to_owned()),
        ..StreamQuery::of(&call)?
    };
    open(client, &call, params, "event").await
}

/// Streams the records of an outbound topic.
#[utoipa::path(
    get, path = "/v1/records/stream",
    params(StreamQuery, pb::Filter),
    responses((status = OK, body = EventStream, content_type = "text/event-stream")),
)]
pub(super) async fn stream_records(client: Client, call: Call) -> Reply {
    let params = StreamQuery::of(&call)?;
    let Some(topic) = params.topic.as_deref().and_then(Topic::named) else {
        let note = "topic: specify an outbound topic such as control.events.v1 or control.policy.v1; for commits and epochs use /v1/decisions/stream";
        return Err(Problem::argument(note));
    };

    client
        .rights
        .set_object(outbound::name(topic as u16).into());
    let rights = client.rights.with_needs(needs::of_topic(topic));
    let checked = rights.check().await?;
    let opened = open(
        Client {
            rights: rights.clone(),
            ..client
        },
        &call,
        params,
        "record",
    )
    .await;
    rights.record_call(&checked)?;
    opened
}

async fn open(client: Client, call: &Call, params: StreamQuery, name: &'static str) -> Reply {
    let Client {
        app,
        rights,
        account,
        last_event_id,
    } = client;
    let mut filter = params.filter(call)?;
    let since = filter.since.take();
    let StreamQuery {
        topic,
        after,
        from,
        proof,
        user,
        ..
    } = params;
    if filter != pb::Filter::default() && topic.as_deref() != Some(EVENTS) {
        let note = "only streams of events take filters; remove all but `since`";
        return Err(Problem::argument(note));
    }

    let mut subject = None;
    if !filter.subject.is_empty() {
        subject = Some(parse_subject(
            &take(&mut filter.subject),
            &take(&mut filter.kind),
        )?);
    }
    let selection = Selection {
        topic: topic.as_deref().and_then(Topic::named),
        scope: parse_scope(&filter.tenant)?.map(str::to_owned),
        subject,
        user,
        filter,
        producers: Vec::new(),
    };

    let start = match (last_event_id.or(after), from.as_deref(), since) {
        (_, Some(_), Some(_)) => return Err(Problem::argument("specify either `from` or `since`")),
        (Some(id), ..) => Start::After(id),
        (None, None, Some(_)) => Start::Since(ms(since)),
        (None, None | Some("tail"), None) => Start::Next,
        (None, Some("start"), None) => Start::Oldest,
        (None, Some(_), None) => return Err(Problem::argument("from: expected `tail` or `start`")),
    };

    let subscription = Subscription::open(&app, rights, account, selection, start).await?;
    let messages = Messages {
        subscription,
        name,
        with_proof: proof.unwrap_or(true),
        sent: None,
        finished: false,
    };
    Ok(EventStream(Body::from_stream(unfold(messages, Messages::step))).into_response())
}

/// Writes a subscription as server-sent events.
struct Messages {
    subscription: Subscription,
    name: &'static str,
    with_proof: bool,
    /// The time at which the previous chunk was passed to the connection.
    sent: Option<Instant>,
    finished: bool,
}

impl Messages {
    async fn step(mut self) -> Option<(Result<Bytes, Infallible>, Self)> {
        let text = match self.sent {
            _ if self.finished => return None,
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
        let Self {
            name, with_proof, ..
        } = *self;
        let mut chunk = String::new();
        let mut write = |ItemPosition { height, index }, data: &FeedData| {
            if let FeedData::Json { text, proof_at } = data {
                let (data, end) = if with_proof {
                    (text.as_str(), "")
                } else {
                    (&text[..*proof_at], "}")
                };
                // Writing to a string cannot fail.
                let _written = write!(
                    chunk,
                    "id: {height}-{index}\nevent: {name}\ndata: {data}{end}\n\n"
                );
            }
        };
        match self.subscription.next(&mut write).await {
            Step::Entries => Some(chunk),
            Step::Idle => Some(self.with_id(": alive")),
            Step::Failed(status) => {
                let problem = Problem::from(status);
                tracing::info!(event = "stream_ended", ?problem);
                Some(chunk + &self.end("ended", &problem.document().to_string()))
            }
            Step::Stopped => None,
        }
    }

    /// Finishes the stream and returns its last message.
    fn end(&mut self, event: &str, data: &str) -> String {
        self.finished = true;
        self.with_id(&format!("event: {event}\ndata: {data}"))
    }

    fn with_id(&self, lines: &str) -> String {
        format!("id: {}\n{lines}\n\n", self.subscription.id())
    }
}
