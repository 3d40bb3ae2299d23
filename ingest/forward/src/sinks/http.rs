//! An HTTP endpoint: POST requests with one envelope, or one on each line, one request at a time
//! and in order.
//!
//! Status 2xx accepts all lines of a request. After a status that a record can cause, the sink
//! halves the request until it has found the single records. 413 and 422 refuse a record. The other
//! statuses only reject it, because an outage or wrong credentials can cause them too. The sink
//! follows no redirect. The position file moves after the whole batch, and after the summary that
//! counts its records, so a crash can repeat records and loses none.

mod flood;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cybermesh_service::body::read_body;
use cybermesh_service::credentials::{Access, read_file};
use cybermesh_service::logs::shortened;
use cybermesh_service::process::blocking;
use cybermesh_service::time::now_ms;
use cybermesh_service::tls::KeyExchange;
use cybermesh_service::traces::TRACEPARENT;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{Method, Request, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::time::timeout;

use crate::error::{SinkSetupError, bad_setting};
use crate::position_file::PositionFile;
use crate::reason::with_causes;
use crate::sink::{
    Cause, Failures, Record, Rejection, Sink, SinkBatch, SinkError, SinkPosition, SinkResult,
    unavailable,
};
use flood::Flood;
pub use flood::Summary;

/// The largest body of a request with several records, well below the 1 MiB that servers commonly
/// allow.
const REQUEST_BYTES_MAX: usize = 256 * 1024;
/// The most bytes of a response that are read. A longer response costs its connection.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The longest path from a record, in bytes.
const PATH_BYTES_MAX: usize = 1024;
/// The number of failed records at which an attempt ends, so that they are stored before the search
/// continues.
const REFUSALS_MAX: usize = 32;
/// The time for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time from the start of a request to its status.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for the body of a response. The status has already decided the result.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause that `Retry-After` can cause, so that a wrong header or clock cannot silence
/// the sink for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(15 * 60);
/// A segment of the path, or a value of the query, may be a token if it has this many bytes.
const TOKEN_BYTES_MIN: usize = 8;

/// The form of a request's body.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BodyFormat {
    /// One envelope on each line.
    #[default]
    Ndjson,
    /// A single envelope.
    Json,
}

/// The sink for an HTTP endpoint.
pub struct HttpSink {
    url: Uri,
    access: Access,
    authorization_file: Option<PathBuf>,
    position: PositionFile,
    /// The client. An outage or a rejected delivery drops it, so that the next request reads the
    /// credentials again.
    endpoint: Option<Endpoint>,
    /// The ID of the first rejected record of the unfinished batch.
    rejected: Option<String>,
    /// The number of lines in the request that met an outage. The next attempt begins with half as
    /// many, so that the error comes to name a record that breaks every request.
    unanswered: Option<usize>,
    format: BodyFormat,
    flood: Option<Flood>,
    /// The endpoint has asked for no request before this time.
    paused_until: Instant,
}

/// A record as a line of a request.
struct Line {
    /// The record's index in its batch.
    index: usize,
    id: String,
    url: Uri,
    text: String,
    traceparent: Option<HeaderValue>,
}

enum Answer {
    Accepted,
    Refused(String),
    Rejected(Cause, String),
}

/// The reason of an outage, and the pause that the endpoint asks for.
type Outage = (String, Duration);

impl HttpSink {
    /// Validates the settings, without connecting. `authorization_file` contains the
    /// `Authorization` header's value. A `url` of the form `$NAME` names an environment variable.
    pub fn new(
        url: &str,
        access: Access,
        authorization_file: Option<PathBuf>,
        position: PositionFile,
    ) -> Result<Self, SinkSetupError> {
        let url = match url.strip_prefix('$') {
            Some(name) => std::env::var(name).map_err(|_| {
                bad_setting(format!(
                    "the environment variable {name} is not set; put the URL into it"
                ))
            })?,
            None => url.to_owned(),
        };

        // No message repeats more of the URL than the host, because a path or a query may contain a
        // token.
        let url: Uri = url
            .parse()
            .map_err(|error| bad_setting(format!("the URL is invalid: {error}")))?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) =
            (url.scheme_str(), url.authority())
        else {
            return Err(bad_setting("the URL must begin with http:// or https://"));
        };
        if authority.as_str().contains('@') || access.password_file.is_some() {
            return Err(bad_setting(
                "an HTTP sink takes no user or password; set authorization_file",
            ));
        }
        if scheme == "http"
            && (access.ca.is_some() || access.certificate.is_some() || access.key.is_some())
        {
            return Err(bad_setting(
                "ca, certificate and key need a URL that begins with https://",
            ));
        }
        KeyExchange::of_process().check_tls("the URL", scheme == "https")?;

        Endpoint::new(&access, authorization_file.as_deref())?;
        Ok(Self {
            url,
            access,
            authorization_file,
            position,
            endpoint: None,
            rejected: None,
            unanswered: None,
            format: BodyFormat::default(),
            flood: None,
            paused_until: Instant::now(),
        })
    }

    /// Sets the form of the requests. A summary needs [`BodyFormat::Json`].
    pub(crate) fn with_format(self, format: BodyFormat, summary: Option<Summary>) -> Self {
        Self {
            format,
            flood: summary.map(|summary| Flood::new(summary, Instant::now())),
            ..self
        }
    }

    /// Sends lines that have the same URL in one request.
    async fn send(&mut self, lines: &[Line]) -> SinkResult<Answer> {
        let Some(last) = lines.last() else {
            return Ok(Answer::Accepted);
        };
        if Instant::now() < self.paused_until {
            return Err(self.undelivered(lines, "the pause of its Retry-After has not ended"));
        }

        let endpoint = match self.endpoint.take() {
            Some(endpoint) => endpoint,
            None => {
                let access = self.access.clone();
                let file = self.authorization_file.clone();
                let created = blocking(move || Endpoint::new(&access, file.as_deref())).await;
                created.map_err(unavailable)?.map_err(unavailable)?
            }
        };

        let body: String = lines.iter().map(|line| line.text.as_str()).collect();
        // A request for each traced record would let a producer slow the sink down.
        let traceparent = lines.iter().find_map(|line| line.traceparent.clone());
        let answer = endpoint
            .send(last.url.clone(), traceparent, self.format, body)
            .await;
        let answer = answer.map_err(|(why, pause)| {
            self.paused_until = Instant::now() + pause;
            self.undelivered(lines, &why)
        })?;

        self.endpoint = Some(endpoint);
        Ok(answer)
    }

    /// Sends a request, or counts it for the summary.
    async fn send_or_hold(&mut self, lines: &[Line]) -> SinkResult<Answer> {
        if self
            .flood
            .as_mut()
            .is_some_and(|flood| flood.hold(Instant::now()))
        {
            return Ok(Answer::Accepted);
        }

        let answer = self.send(lines).await?;
        if let (Answer::Accepted, Some(flood)) = (&answer, &mut self.flood) {
            flood.sent += 1;
        }
        Ok(answer)
    }

    /// Sends the summary, and then stores the position after its records.
    async fn send_summary(&mut self) -> SinkResult {
        let Some(flood) = &self.flood else {
            return Ok(());
        };
        let text = flood.summary.render(flood.held).map_err(unavailable)?;
        let lines = [Line {
            index: 0,
            id: "summary".into(),
            url: self.url.clone(),
            text,
            traceparent: None,
        }];
        if let Answer::Refused(reason) | Answer::Rejected(_, reason) = self.send(&lines).await? {
            return Err(self.undelivered(&lines, &reason));
        }

        if let Some(flood) = &mut self.flood {
            flood.begin_period(Instant::now());
        }
        self.position.save().await
    }

    /// Sends the records in order. The first rejected record ends the call, unless the sink
    /// `passes_rejections`. A summary counts only records that move the position, and so no canary
    /// and no dead letter.
    async fn send_all(&mut self, batch: SinkBatch<'_>, passes_rejections: bool) -> SinkResult {
        let started_at = Instant::now();
        let mut failures = Failures::default();
        let lines = self.lines(batch.records, &mut failures);
        let mut stack = match self.format {
            BodyFormat::Ndjson => requests(&lines),
            BodyFormat::Json => lines.chunks(1).collect(),
        };
        stack.reverse();

        let mut lines_max = self
            .unanswered
            .take()
            .map_or(usize::MAX, |lines| lines.div_ceil(2));
        while let Some(request) = stack.pop() {
            let (first, second) = request.split_at(request.len() / 2);
            if request.len() > lines_max {
                stack.extend([second, first]);
                continue;
            }
            lines_max = usize::MAX;

            let answer = if batch.heights.is_empty() {
                self.send(request).await
            } else {
                self.send_or_hold(request).await
            };
            match (answer, request) {
                (Ok(Answer::Accepted), _) => self
                    .position
                    .accept(request.iter().map(|line| line.id.clone())),
                (Ok(Answer::Refused(reason)), [line]) => {
                    failures.refused.push((line.index, reason))
                }
                (Ok(Answer::Rejected(cause, reason)), [line]) => {
                    failures.rejected.push(Rejection {
                        index: line.index,
                        cause,
                        reason,
                    });
                }
                (Ok(_), _) => stack.extend([second, first]),
                (Err(error), _) if failures.refused.is_empty() && failures.rejected.is_empty() => {
                    self.unanswered = Some(request.len());
                    return Err(error);
                }
                // The next attempt reports the outage, if it lasts.
                (Err(_), _) => break,
            }

            // A slow endpoint must not let the time limit of the whole call discard the failures.
            let count = failures.refused.len() + failures.rejected.len();
            if count >= REFUSALS_MAX
                || (count > 0 && started_at.elapsed() >= REQUEST_TIMEOUT)
                || !(passes_rejections || failures.rejected.is_empty())
            {
                break;
            }
        }
        failures.into_result()
    }

    /// Returns the lines that the endpoint still lacks, and refuses the records with an invalid
    /// path.
    fn lines(&self, records: &[Record], failures: &mut Failures) -> Vec<Line> {
        let mut lines = Vec::new();
        for (index, record) in records.iter().enumerate() {
            match with_path(&self.url, &record.to) {
                Some(_) if self.position.is_accepted(&record.id) => {}
                Some(url) => {
                    let id = record.id.clone();
                    let text = format!("{}\n", record.body);
                    let traceparent = record
                        .traceparent
                        .as_ref()
                        .and_then(|value| value.parse().ok());
                    lines.push(Line {
                        index,
                        id,
                        url,
                        text,
                        traceparent,
                    });
                }
                None => failures.refused.push((
                    index,
                    "the path is invalid; use letters, digits and -._~ between slashes".to_owned(),
                )),
            }
        }
        lines
    }

    fn undelivered(&self, lines: &[Line], why: &str) -> SinkError {
        let host = self
            .url
            .authority()
            .map_or("", |authority| authority.as_str());
        let records = match lines {
            [first, .., last] => format!("records {} to {}", first.id, last.id),
            [line] => format!("record {}", line.id),
            [] => "records".to_owned(),
        };
        unavailable(format!(
            "cannot deliver {records} to the endpoint at {host}: {why}"
        ))
    }
}

impl Sink for HttpSink {
    async fn position(&mut self) -> SinkResult<Option<SinkPosition>> {
        self.position.read().await
    }

    async fn deliver(&mut self, batch: SinkBatch<'_>) -> SinkResult {
        self.position.check(&batch).await?;
        if self.due_at().is_some_and(|due_at| Instant::now() >= due_at) {
            self.send_summary().await?;
        }

        // Stopping at a rejection keeps the order through an outage. After a rejected record has
        // become a dead letter, the sink collects the other rejections of the batch, so that they
        // share one canary test.
        let passes_rejections = self
            .rejected
            .as_ref()
            .is_some_and(|id| batch.records.iter().all(|record| record.id != *id));
        let result = self.send_all(batch, passes_rejections).await;
        if let Err(SinkError::Rejected(rejections)) = &result {
            self.endpoint = None;
            if !passes_rejections {
                let record = rejections
                    .first()
                    .and_then(|first| batch.records.get(first.index));
                self.rejected = record.map(|record| record.id.clone());
            }
        }

        result?;
        self.rejected = None;
        if self.due_at().is_some() {
            self.position.advance_in_memory(&batch);
            return Ok(());
        }
        self.position.advance(&batch).await
    }

    fn due_at(&self) -> Option<Instant> {
        let flood = self.flood.as_ref()?;
        (flood.held > 0).then_some(flood.ends_at)
    }

    async fn probe(&mut self, records: &[Record]) -> SinkResult {
        let accepted = self.position.replace_accepted(BTreeSet::new());
        let result = self
            .send_all(
                SinkBatch {
                    after: None,
                    heights: &[],
                    records,
                },
                true,
            )
            .await;
        self.position.replace_accepted(accepted);
        result
    }
}

/// Replaces the URL's path and keeps its host and query. Returns `None` for a path that a server
/// could read as another path, because a producer may control the text.
fn with_path(url: &Uri, path: &str) -> Option<Uri> {
    if path.is_empty() {
        return Some(url.clone());
    }
    let legal = path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte));
    let has_dot_segment = path.split('/').any(|segment| matches!(segment, "." | ".."));
    if !legal || has_dot_segment || path.contains("//") || path.len() > PATH_BYTES_MAX {
        return None;
    }
    let query = url
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(
        format!("/{}{query}", path.trim_start_matches('/'))
            .parse()
            .ok()?,
    );
    Uri::from_parts(parts).ok()
}

/// Cuts the lines into requests, each with one URL and a bounded size.
fn requests(lines: &[Line]) -> Vec<&[Line]> {
    let mut requests = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (index, line) in lines.iter().enumerate() {
        if index > start
            && (line.url != lines[start].url || bytes + line.text.len() > REQUEST_BYTES_MAX)
        {
            requests.push(&lines[start..index]);
            start = index;
            bytes = 0;
        }
        bytes += line.text.len();
    }

    if start < lines.len() {
        requests.push(&lines[start..]);
    }
    requests
}

/// A client with its credentials.
struct Endpoint {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    authorization: Option<HeaderValue>,
}

impl Endpoint {
    /// Reads the credentials. The function blocks.
    fn new(access: &Access, authorization_file: Option<&Path>) -> Result<Self, SinkSetupError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let tls = HttpsConnectorBuilder::new()
            .with_tls_config(access.tls()?)
            .https_or_http()
            .enable_http1();
        let client = Client::builder(TokioExecutor::new()).build(tls.wrap_connector(tcp));
        Ok(Self {
            client,
            authorization: authorization_file.map(authorization).transpose()?,
        })
    }

    /// Sends one request. An error means an outage.
    async fn send(
        &self,
        url: Uri,
        traceparent: Option<HeaderValue>,
        format: BodyFormat,
        body: String,
    ) -> Result<Answer, Outage> {
        let content_type = if format == BodyFormat::Json {
            "application/json"
        } else {
            "application/x-ndjson"
        };
        let mut request = Request::new(Full::new(Bytes::from(body)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url.clone();
        request
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        if let Some(value) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }
        if let Some(value) = traceparent {
            request.headers_mut().insert(TRACEPARENT, value);
        }

        let response = timeout(REQUEST_TIMEOUT, self.client.request(request))
            .await
            .map_err(|_| {
                (
                    format!("no answer came within {} s", REQUEST_TIMEOUT.as_secs()),
                    Duration::ZERO,
                )
            })?
            .map_err(|error| (with_causes(&error), Duration::ZERO))?;
        let status = response.status();
        let pause = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|value| retry_after(value, now_ms()));
        let pause = pause.unwrap_or_default();

        let body = read_body(response.into_body(), RESPONSE_BYTES_MAX);
        let body = match timeout(BODY_TIMEOUT, body).await {
            Ok(Ok(body)) => body,
            _ => Bytes::new(),
        };

        let reason = || format!("HTTP {status}: {}", self.excerpt(&url, &body));
        match status.as_u16() {
            200..=299 => Ok(Answer::Accepted),
            401 | 407 | 408 | 429 | 503 | 504 => {
                Err((format!("the answer is HTTP {status}"), pause))
            }
            500.. if !pause.is_zero() => Err((reason(), pause)),
            413 | 422 => Ok(Answer::Refused(reason())),
            500.. => Ok(Answer::Rejected(Cause::Content, reason())),
            _ => Ok(Answer::Rejected(Cause::Either, reason())),
        }
    }

    /// Returns the start of a response, without the URL's path and query and the token, which a
    /// server may echo.
    fn excerpt(&self, url: &Uri, body: &[u8]) -> String {
        let mut text = String::from_utf8_lossy(body).into_owned();
        let parameters = url.query().unwrap_or_default().split('&');
        let target = url.path_and_query().map_or("", |target| target.as_str());
        let tokens = target
            .split(['/', '?', '&', '='])
            .filter(|part| part.len() >= TOKEN_BYTES_MIN);
        for secret in parameters
            .chain([url.path()])
            .chain(tokens)
            .filter(|secret| secret.len() > 1)
        {
            text = text.replace(secret, "…");
        }
        if let Some(Ok(value)) = self.authorization.as_ref().map(HeaderValue::to_str)
            && let Some(token) = value.split_whitespace().next_back()
        {
            text = text.replace(token, "…");
        }
        shortened(&text)
    }
}

/// Reads a number of seconds or a date. Returns `None` for other text, and for a past date.
fn retry_after(value: &HeaderValue, now_ms: u64) -> Option<Duration> {
    let text = value.to_str().ok()?;
    let seconds = match OffsetDateTime::parse(text, &Rfc2822) {
        Ok(date) => u64::try_from(date.unix_timestamp())
            .ok()?
            .checked_sub(now_ms / 1000)?,
        Err(_) => text.parse().ok()?,
    };
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

fn authorization(path: &Path) -> Result<HeaderValue, SinkSetupError> {
    match HeaderValue::from_bytes(read_file(path)?.trim_ascii()) {
        Ok(mut value) if !value.is_empty() => {
            value.set_sensitive(true);
            Ok(value)
        }
        _ => Err(bad_setting(format!(
            "{} must contain one line, such as `Bearer TOKEN`",
            path.display()
        ))),
    }
}

#[cfg(test)]
pub(crate) mod tests;
