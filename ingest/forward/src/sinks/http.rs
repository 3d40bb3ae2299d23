//! An HTTP endpoint: POST requests with one envelope on each line, one request at a time and in order.
//!
//! Status 2xx accepts all lines of a request. After 400, 413, 415 or 422, the sink halves the request until it has
//! found the single refused records. Any other status counts as an outage, and the sink follows no redirect. The
//! position file moves after the whole batch, so a crash can repeat records.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tokio::time::timeout;

use super::Access;
use crate::position_file::{PositionFile, blocking};
use crate::reason::{shortened, with_causes};
use crate::sink::{Batch, Position, Sink, SinkError};
use crate::tls::read_file;

/// The largest body of a request with several records, well below the 1 MiB that servers commonly allow.
const REQUEST_BYTES_MAX: usize = 256 * 1024;
/// The most bytes of a response that are read. A longer response costs its connection.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The longest path from a record, in bytes.
const PATH_BYTES_MAX: usize = 1024;
/// The number of refused records at which an attempt ends, so that they are stored before the search continues.
const REFUSALS_MAX: usize = 32;
/// The time for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time from the start of a request to its status.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for the body of a response. The status has already decided the result.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// The sink for an HTTP endpoint.
pub struct HttpSink {
    url: Uri,
    access: Access,
    authorization_file: Option<PathBuf>,
    position: PositionFile,
    /// The client. An outage drops it, so that the next attempt reads the credentials again.
    endpoint: Option<Endpoint>,
}

/// A record as a line of a request.
struct Line {
    /// The record's index in its batch.
    index: usize,
    id: String,
    url: Uri,
    text: String,
}

enum Answer {
    Accepted,
    Refused(String),
}

impl HttpSink {
    /// Validates the settings, without connecting. `authorization_file` contains the `Authorization` header's value.
    pub fn new(
        url: &str,
        access: Access,
        authorization_file: Option<PathBuf>,
        position: PositionFile,
    ) -> Result<Self, String> {
        // No message repeats more of the URL than the host, because a path or a query may contain a token.
        let url: Uri = url.parse().map_err(|error| format!("the URL is invalid: {error}"))?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err("the URL must begin with http:// or https://".to_owned());
        };
        if authority.as_str().contains('@') || access.password_file.is_some() {
            return Err("an HTTP sink takes no user or password; set authorization_file".to_owned());
        }
        if scheme == "http" && (access.ca.is_some() || access.certificate.is_some() || access.key.is_some()) {
            return Err("ca, certificate and key need a URL that begins with https://".to_owned());
        }
        Endpoint::new(&access, authorization_file.as_deref())?;
        Ok(Self { url, access, authorization_file, position, endpoint: None })
    }

    /// Sends lines that have the same URL in one request.
    async fn send(&mut self, lines: &[Line]) -> Result<Answer, SinkError> {
        let Some(last) = lines.last() else { return Ok(Answer::Accepted) };
        let endpoint = match self.endpoint.take() {
            Some(endpoint) => endpoint,
            None => {
                let (access, file) = (self.access.clone(), self.authorization_file.clone());
                blocking(move || Endpoint::new(&access, file.as_deref()))
                    .await?
                    .map_err(SinkError::Unavailable)?
            }
        };
        let body: String = lines.iter().map(|line| line.text.as_str()).collect();
        let answer = endpoint.send(last.url.clone(), body).await.map_err(|why| self.unavailable(&why))?;
        self.endpoint = Some(endpoint);
        Ok(answer)
    }

    /// Sends the lines in order. Returns no refused record only if the endpoint has accepted all lines.
    async fn send_all(&mut self, lines: &[Line]) -> Result<Vec<(usize, String)>, SinkError> {
        let started_at = Instant::now();
        let mut refused = Vec::new();
        let mut stack = requests(lines);
        stack.reverse();
        while let Some(request) = stack.pop() {
            match (self.send(request).await, request) {
                (Ok(Answer::Accepted), _) => self.position.accept(request.iter().map(|line| line.id.clone())),
                (Ok(Answer::Refused(reason)), [line]) => refused.push((line.index, reason)),
                (Ok(Answer::Refused(_)), _) => {
                    let (first, second) = request.split_at(request.len() / 2);
                    stack.extend([second, first]);
                }
                (Err(error), _) if refused.is_empty() => return Err(error),
                // The next attempt reports the outage, if it lasts.
                (Err(_), _) => break,
            }
            // A slow endpoint must not let the time limit of the whole call discard the refusals.
            if refused.len() >= REFUSALS_MAX
                || (!refused.is_empty() && started_at.elapsed() >= REQUEST_TIMEOUT)
            {
                break;
            }
        }
        Ok(refused)
    }

    fn unavailable(&self, why: &str) -> SinkError {
        let host = self.url.authority().map_or("", |authority| authority.as_str());
        SinkError::Unavailable(format!("cannot deliver to the endpoint at {host}: {why}"))
    }
}

impl Sink for HttpSink {
    async fn position(&mut self) -> Result<Option<Position>, SinkError> {
        self.position.read().await
    }

    async fn deliver(&mut self, batch: Batch<'_>) -> Result<(), SinkError> {
        self.position.check(&batch).await?;
        let mut refused = Vec::new();
        let mut lines = Vec::new();
        for (index, record) in batch.records.iter().enumerate() {
            match with_path(&self.url, &record.to) {
                Some(_) if self.position.is_accepted(&record.id) => {}
                Some(url) => {
                    lines.push(Line { index, id: record.id.clone(), url, text: format!("{}\n", record.body) })
                }
                None => refused.push((
                    index,
                    "the path is invalid; use letters, digits and -._~ between slashes".to_owned(),
                )),
            }
        }
        refused.extend(self.send_all(&lines).await?);
        if !refused.is_empty() {
            refused.sort();
            return Err(SinkError::Refused(refused));
        }
        self.position.advance(&batch).await
    }
}

/// Replaces the URL's path and keeps its host and query. Returns `None` for a path that a server could read as another
/// path, because a producer may control the text.
fn with_path(url: &Uri, path: &str) -> Option<Uri> {
    if path.is_empty() {
        return Some(url.clone());
    }
    let legal = path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte));
    let has_dot_segment = path.split('/').any(|segment| matches!(segment, "." | ".."));
    if !legal || has_dot_segment || path.contains("//") || path.len() > PATH_BYTES_MAX {
        return None;
    }
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(format!("/{}{query}", path.trim_start_matches('/')).parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Cuts the lines into requests, each with one URL and a bounded size.
fn requests(lines: &[Line]) -> Vec<&[Line]> {
    let mut requests = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (index, line) in lines.iter().enumerate() {
        if index > start && (line.url != lines[start].url || bytes + line.text.len() > REQUEST_BYTES_MAX) {
            requests.push(&lines[start..index]);
            (start, bytes) = (index, 0);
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
    fn new(access: &Access, authorization_file: Option<&Path>) -> Result<Self, String> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let tls = HttpsConnectorBuilder::new().with_tls_config(access.tls()?).https_or_http().enable_http1();
        let client = Client::builder(TokioExecutor::new()).build(tls.wrap_connector(tcp));
        Ok(Self { client, authorization: authorization_file.map(authorization).transpose()? })
    }

    /// Sends one request. An error means an outage.
    async fn send(&self, url: Uri, body: String) -> Result<Answer, String> {
        let mut request = Request::new(Full::new(Bytes::from(body)));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = url;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
        if let Some(value) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
        }
        let response = timeout(REQUEST_TIMEOUT, self.client.request(request))
            .await
            .map_err(|_| format!("no answer came within {} s", REQUEST_TIMEOUT.as_secs()))?
            .map_err(|error| with_causes(&error))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        let body = match timeout(BODY_TIMEOUT, body.collect()).await {
            Ok(Ok(body)) => body.to_bytes(),
            _ => Bytes::new(),
        };
        match status.as_u16() {
            200..=299 => Ok(Answer::Accepted),
            400 | 413 | 415 | 422 => Ok(Answer::Refused(format!("HTTP {status}: {}", self.excerpt(&body)))),
            _ => Err(format!("the answer is HTTP {status}")),
        }
    }

    /// Returns the start of a response, without the token, which a server may echo.
    fn excerpt(&self, body: &[u8]) -> String {
        let mut text = String::from_utf8_lossy(body).into_owned();
        if let Some(Ok(value)) = self.authorization.as_ref().map(HeaderValue::to_str)
            && let Some(token) = value.split_whitespace().next_back()
        {
            text = text.replace(token, "…");
        }
        shortened(&text)
    }
}

fn authorization(path: &Path) -> Result<HeaderValue, String> {
    match HeaderValue::from_bytes(read_file(path)?.trim_ascii()) {
        Ok(mut value) if !value.is_empty() => {
            value.set_sensitive(true);
            Ok(value)
        }
        _ => Err(format!("{} must contain one line, such as `Bearer TOKEN`", path.display())),
    }
}

#[cfg(test)]
mod tests;
