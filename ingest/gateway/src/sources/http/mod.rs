//! Turns the records in a POST request into events, and answers with a [`Report`] on them.
//!
//! Senders repeat a whole request after a status of 5xx, and drop it after 4xx. A request therefore
//! gets such a status only if none of its records has given an event, or can still give one.

pub(crate) mod body;
pub(crate) mod queue;
mod rejection;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cybermesh_kafka::source::Record;
use cybermesh_producer::BATCH_EVENTS_MAX;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::credentials::{Secret, read_text};
use cybermesh_service::host::{check_host, check_site};
use cybermesh_service::limiter::LoggedIn;
use cybermesh_service::process::blocking;
use cybermesh_service::time::now_ms;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;

use self::body::{Records, attributes, inflate, receive};
use self::queue::{Report, Request};
use self::rejection::Rejection;
use crate::keys::HttpMetrics;
use crate::tally::Tally;

/// A body has at most 16 MiB, before and after inflating. Vector fills a batch to an estimated 10
/// MB.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The bodies of one source take at most 64 MiB, so its flood cannot starve the other sources.
const SOURCE_BYTES_MAX: usize = 4 * BODY_BYTES_MAX;
/// A request waits 5 s for memory, and 5 s for its turn and an answering node. That outlasts a
/// change of the leader.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// An accepted request waits 20 s for its outcomes. That lets the gateway leave one silent node,
/// and ends before a sender's timeout would cause a repetition.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(20);
/// A token has at least 16 characters, because the gateway does not limit guesses.
const TOKEN_CHARS_MIN: usize = 16;

/// The condition on the clients of a source.
pub(crate) enum Credential {
    None,
    Token(Secret),
}

impl Credential {
    pub(crate) fn token(file: &Path) -> Result<Self, Failure> {
        checked(read_text(file)?.trim(), file).map(Self::Token)
    }

    fn check(&self, head: &Parts) -> Result<(), Rejection> {
        let Self::Token(secret) = self else {
            return Ok(());
        };
        let value = head
            .headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        let (scheme, token) = value
            .and_then(|value| value.split_once(' '))
            .unwrap_or_default();
        if !scheme.eq_ignore_ascii_case("bearer")
            || !Secret::new(token.trim().as_bytes()).equals(secret)
        {
            let note = "the header `Authorization: Bearer` lacks the token of this source";
            return Err(Rejection::new(
                StatusCode::UNAUTHORIZED,
                Code::AuthnDenyToken,
                note,
            ));
        }
        if let Some(logged_in) = head.extensions.get::<LoggedIn>() {
            logged_in.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

fn checked(token: &str, file: &Path) -> Result<Secret, Failure> {
    if token.len() < TOKEN_CHARS_MIN || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let what = format!(
            "{} has no secret of {TOKEN_CHARS_MIN} or more visible characters",
            file.display()
        );
        return Err(Failure::usage(
            what,
            "use the output of `openssl rand -hex 32`",
        ));
    }
    Ok(Secret::new(token.as_bytes()))
}

/// The listener's side of one source.
struct Endpoint {
    credential: Credential,
    tally: Arc<Tally>,
    /// One permit for each byte of a body.
    memory: Arc<Semaphore>,
    queue: mpsc::Sender<Request>,
}

/// The sources of the listener, by path.
pub(crate) struct HttpSources {
    paths: BTreeMap<String, Endpoint>,
    has_tls: bool,
    metrics: HttpMetrics,
}

impl HttpSources {
    pub(crate) const fn new(has_tls: bool, metrics: HttpMetrics) -> Self {
        Self {
            paths: BTreeMap::new(),
            has_tls,
            metrics,
        }
    }

    /// Adds a path, and returns its queue. The queue ends when the router is dropped.
    pub(crate) fn add_path(
        &mut self,
        path: &str,
        credential: Credential,
        tally: Arc<Tally>,
    ) -> mpsc::Receiver<Request> {
        let (queue, requests) = mpsc::channel(BATCH_EVENTS_MAX);
        let memory = Arc::new(Semaphore::new(SOURCE_BYTES_MAX));
        self.paths.insert(
            path.to_owned(),
            Endpoint {
                credential,
                tally,
                memory,
                queue,
            },
        );
        requests
    }

    /// Returns whether each source demands a token, so that a client without one is a stranger.
    pub(crate) fn all_have_tokens(&self) -> bool {
        let mut endpoints = self.paths.values();
        endpoints.all(|endpoint| !matches!(endpoint.credential, Credential::None))
    }

    pub(crate) fn router(self) -> Router {
        Router::new().fallback(answer).with_state(Arc::new(self))
    }

    /// Charges a POST to an unknown path to the sources that would have admitted its sender.
    fn note_wrong_path(&self, head: &Parts) {
        for (path, endpoint) in &self.paths {
            if head.method == Method::POST && endpoint.credential.check(head).is_ok() {
                let note = format!("a client posts to {}, and not to {path}", head.uri.path());
                endpoint.note(&Refusal::new(Code::ApiNotFound, note));
            }
        }
    }

    async fn respond(&self, head: Parts, body: Body) -> Result<(StatusCode, Value), Rejection> {
        let host = if self.has_tls {
            Ok(())
        } else {
            check_host(&head.headers)
        };
        let origin = host.and_then(|()| check_site(&head.headers));
        origin.map_err(|refusal| Rejection {
            status: StatusCode::FORBIDDEN,
            refusal,
        })?;

        let Some(endpoint) = self.paths.get(head.uri.path()) else {
            self.note_wrong_path(&head);
            return Err(not_found());
        };
        // A health check is no record.
        let is_post = head.method == Method::POST;
        let submitted = async {
            endpoint.credential.check(&head)?;
            endpoint.submit(head, body).await
        };
        let report = submitted.await.inspect_err(|rejection| {
            if is_post && rejection.status.is_client_error() {
                endpoint.note(&rejection.refusal);
            }
        })?;
        match report.refusals.first() {
            _ if report.pending > 0 => Ok((StatusCode::ACCEPTED, json!(report))),
            Some(first) if report.filtered == 0 && report.outcomes.is_empty() => Err(
                Rejection::new(StatusCode::UNPROCESSABLE_ENTITY, first.code, &first.detail),
            ),
            _ => Ok((StatusCode::OK, json!(report))),
        }
    }
}

async fn answer(
    State(sources): State<Arc<HttpSources>>,
    head: Parts,
    body: Body,
) -> Result<Response, Rejection> {
    let from = head
        .extensions
        .get::<SocketAddr>()
        .map(SocketAddr::to_string);
    let uri = head.uri.clone();
    let (status, body) = sources.respond(head, body).await.inspect_err(|rejection| {
        if rejection.status == StatusCode::UNAUTHORIZED {
            sources.metrics.denied.inc();
            tracing::warn!(event = "gateway_denied", from, path = uri.path());
        }
    })?;
    Ok((
        status,
        [(header::CONTENT_TYPE, "application/json")],
        format!("{body}\n"),
    )
        .into_response())
}

fn not_found() -> Rejection {
    Rejection::new(
        StatusCode::NOT_FOUND,
        Code::ApiNotFound,
        "no source has this path",
    )
}

fn busy() -> Rejection {
    Rejection::unavailable(
        "the source is busy, or waits for the nodes or for a key; no record of this request gave an event",
    )
}

/// Returns the most memory that a body can take while it is read and inflated.
fn bytes_needed(headers: &HeaderMap, body: &Body) -> u32 {
    let bytes_max = BODY_BYTES_MAX as u32;
    let sent = body
        .size_hint()
        .upper()
        .and_then(|bytes| u32::try_from(bytes).ok())
        .unwrap_or(bytes_max);
    let inflated = if headers.contains_key(header::CONTENT_ENCODING) {
        bytes_max
    } else {
        0
    };
    sent.min(bytes_max).saturating_add(inflated)
}

impl Endpoint {
    /// Counts a rejected request as one refused record, so that a misconfigured sender shows.
    fn note(&self, refusal: &Refusal) {
        self.tally.count_refused(&Record::default(), refusal);
    }

    /// Reads a request, queues it, and waits for its report.
    async fn submit(&self, head: Parts, body: Body) -> Result<Report, Rejection> {
        let Parts {
            method,
            uri,
            headers,
            ..
        } = head;
        if method != Method::POST {
            return Err(Rejection::new(
                StatusCode::METHOD_NOT_ALLOWED,
                Code::ApiMethod,
                "use POST",
            ));
        }

        let memory = Arc::clone(&self.memory).acquire_many_owned(bytes_needed(&headers, &body));
        let Ok(Ok(mut memory)) = timeout(ACCEPT_TIMEOUT, memory).await else {
            return Err(busy());
        };
        let envelope = Record {
            headers: attributes(&headers),
            time_ms: now_ms(),
            ..Record::default()
        };
        let body = receive(body, BODY_BYTES_MAX).await?;

        let (accepted, mut accepted_rx) = oneshot::channel();
        // The job outlives a client that hangs up, so it holds the memory itself.
        let divided = blocking(move || -> Result<_, Rejection> {
            let body = inflate(&headers, body, BODY_BYTES_MAX)?;
            drop(memory.split(memory.num_permits().saturating_sub(body.len())));
            let records = Records::new(&headers, body)?;
            let count = records.clone().count();
            let report = watch::Sender::new(Report {
                records: count,
                pending: count,
                ..Report::default()
            });
            let records = records.enumerate();
            Ok(Request {
                records,
                envelope,
                accepted: Some(accepted),
                report,
                memory: Arc::new(memory),
            })
        });
        let request = divided.await.map_err(|_| busy())??;

        let mut report_rx = request.report.subscribe();
        self.queue.try_send(request).map_err(|_| busy())?;
        if timeout(ACCEPT_TIMEOUT, &mut accepted_rx).await.is_err() {
            // The task may be accepting the request at this moment.
            accepted_rx.close();
            accepted_rx.try_recv().map_err(|_| busy())?;
        }

        if let Ok(Err(_)) = timeout(
            OUTCOME_TIMEOUT,
            report_rx.wait_for(|report| report.pending == 0),
        )
        .await
        {
            return Err(Rejection::unavailable(
                "the gateway is stopping, and may have sent a part of the records",
            ));
        }

        let report = report_rx.borrow().clone();
        if let Some(first) = report.refusals.first() {
            let path = uri.path();
            let refused = report.refused;
            tracing::warn!(
                event = "gateway_records_refused",
                path,
                refused,
                first = first.detail.as_str()
            );
        }
        Ok(report)
    }
}
