//! The server of `cybermesh console`: serves this program's pages on loopback, and forwards their reads to a node.
//!
//! **Guarantees.** A read needs the random token of the printed address, so other users of the machine and other web
//! pages cannot use the engineer's credential. The token never reaches a node. A node can only answer with data: the
//! browser never gets a page, a script, a redirect or a cookie from it.
//!
//! **Refusals.** The server refuses addresses other than loopback, host names other than `localhost`, and methods
//! other than `GET` and `HEAD`.
//!
//! **Limits.** The server keeps 128 connections, and stores no response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse as _, Response};
use cybermesh_client::{Channels, Endpoint};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::refusal::ensure;
use cybermesh_proto::{ChainId, Code, Digest, Refusal};
use cybermesh_service::host::check_host;
use cybermesh_service::http::{self, Limits, WhenFull};
use cybermesh_service::limiter::LoggedIn;
use cybermesh_service::problem::Problem;
use hyper::body::Incoming;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::pages::{is_page, page};
use crate::authorize::bearer_token;

/// The server keeps 128 connections, enough for 20 browsers. A further connection replaces the oldest one
/// that has not shown the token.
const CONNECTIONS_MAX: usize = 128;
/// A node has 6 s to begin its answer, because a page gives up after 8 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);

/// The only headers that pass from the browser to the node.
const REQUEST_HEADERS: [&str; 2] = ["accept", "last-event-id"];
/// The only headers that pass from the node to the browser.
const RESPONSE_HEADERS: [&str; 2] = ["content-type", "retry-after"];
/// The content types of the API. A browser executes none of them.
const CONTENT_TYPES: [&str; 4] =
    ["application/json", "application/problem+json", "application/octet-stream", "text/event-stream"];

/// A bound server that does not accept connections yet.
pub struct Proxy {
    listener: TcpListener,
    address: SocketAddr,
    upstream: Upstream,
}

/// The nodes, and the two credentials.
struct Upstream {
    /// The secret that the browser must show.
    token: String,
    channels: Channels,
    /// The name and the HTTP address of each node.
    nodes: Vec<(String, String)>,
    /// The index of the node that gets the next request first.
    preferred: AtomicUsize,
}

impl Proxy {
    /// Binds a loopback address. The server will forward to the first reachable node that has an HTTP address.
    pub async fn bind(listen: SocketAddr, channels: Channels, nodes: &[Endpoint]) -> Result<Self, Refusal> {
        if !listen.ip().is_loopback() {
            let note = format!("--listen {listen} is not loopback, and the console's port has no TLS");
            return Err(Refusal::new(Code::ConfigUnsafe, note));
        }
        let nodes: Vec<_> =
            nodes.iter().filter_map(|node| Some((node.name.clone(), node.http.clone()?))).collect();
        ensure(!nodes.is_empty(), Code::ConfigField, "endpoints.json names no `http` address of the node")?;

        let failed =
            |cause: std::io::Error| Refusal::new(Code::ConfigField, format!("--listen {listen}: {cause}"));
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;

        let mut secret = [0; 32];
        getrandom::fill(&mut secret)
            .map_err(|error| Refusal::new(Code::ConfigHome, format!("getrandom failed: {error}")))?;
        let token = Digest::new(secret).to_string();
        let upstream = Upstream { token, channels, nodes, preferred: AtomicUsize::new(0) };
        Ok(Self { listener, address, upstream })
    }

    /// Returns the address to open. A browser sends the fragment to no server.
    #[must_use]
    pub fn url(&self, genesis: ChainId) -> String {
        format!("http://{}/#genesis={genesis}&token={}", self.address, self.upstream.token)
    }

    /// Serves until the future is dropped.
    pub async fn serve(self) {
        let router = Router::new().fallback(answer).with_state(Arc::new(self.upstream));
        let admit = |_, logged_in: &LoggedIn| Some(router.clone().layer(Extension(Arc::clone(logged_in))));
        let limits = Limits::new(CONNECTIONS_MAX, WhenFull::Evict);
        http::serve(http::plain(self.listener, admit), limits, std::future::pending()).await;
    }
}

async fn answer(
    State(upstream): State<Arc<Upstream>>,
    Extension(logged_in): Extension<LoggedIn>,
    request: Request,
) -> Result<Response, Problem> {
    let (request, _) = request.into_parts();
    Ok(upstream.answer(request, &logged_in).await?)
}

impl Upstream {
    async fn answer(&self, request: Parts, logged_in: &LoggedIn) -> Result<Response, Refusal> {
        check_host(&request.headers)?;
        if request.method != Method::GET && request.method != Method::HEAD {
            return Err(Refusal::new(Code::ApiArgument, "`cybermesh console` forwards only GET and HEAD"));
        }
        if is_page(request.uri.path()) {
            return Ok(page(request.uri, request.headers).await);
        }
        self.check_token(&request.headers)?;
        logged_in.store(true, Ordering::Relaxed);
        Ok(self.forward(&request).await.and_then(as_data).unwrap_or_else(Problem::bad_gateway))
    }

    fn check_token(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let note = "open the address that `cybermesh console` has printed; its token changes with each start";
        let token = bearer_token(headers)?.ok_or_else(|| Refusal::new(Code::AuthnDenyNoCredential, note))?;
        // Hashes have one length, and the fold has no early exit, so the time tells nothing about the secret.
        let shown = sha256(&[token.as_bytes()]);
        let expected = sha256(&[self.token.as_bytes()]);
        let difference =
            shown.as_bytes().iter().zip(expected.as_bytes()).fold(0, |sum, (a, b)| sum | (a ^ b));
        if difference == 0 { Ok(()) } else { Err(Refusal::new(Code::AuthnDenyToken, note)) }
    }

    /// Sends a new request with the same method and target to the first node that answers. The error says why
    /// each node failed.
    async fn forward(&self, from_browser: &Parts) -> Result<Response<Incoming>, String> {
        let target = from_browser.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        let first = self.preferred.load(Ordering::Relaxed);
        let mut outages = Vec::new();
        for (index, (name, address)) in
            self.nodes.iter().enumerate().cycle().skip(first).take(self.nodes.len())
        {
            let mut request = Request::new(Body::empty());
            *request.method_mut() = from_browser.method.clone();
            *request.uri_mut() = target.clone();
            *request.headers_mut() = only(&REQUEST_HEADERS, &from_browser.headers);
            match timeout(ANSWER_TIMEOUT, self.channels.request(name, address, request)).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(outage)) => outages.push(outage.to_string()),
                Err(_) => {
                    outages.push(format!("{name} did not answer within {} s", ANSWER_TIMEOUT.as_secs()))
                }
            }
            // The browser may give up during the next attempt, so its next request starts there.
            self.preferred.store((index + 1) % self.nodes.len(), Ordering::Relaxed);
        }
        Err(outages.join("; "))
    }
}

/// Passes a node's response on in a form that a browser cannot run. The body streams through.
fn as_data(from_node: Response<Incoming>) -> Result<Response, String> {
    let (head, body) = from_node.into_parts();
    let mut headers = only(&RESPONSE_HEADERS, &head.headers);
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if !CONTENT_TYPES.contains(&kind) {
        let note = format!(
            "the node answered {} with the content type `{kind}`, which the API never uses",
            head.status
        );
        return Err(note);
    }

    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'; sandbox"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok((head.status, headers, Body::new(body)).into_response())
}

/// Returns the first value of each named header.
fn only(names: &[&'static str], headers: &HeaderMap) -> HeaderMap {
    names
        .iter()
        .filter_map(|&name| Some((HeaderName::from_static(name), headers.get(name)?.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hanging_node_is_replaced_by_the_next_one() {
        let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let working = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = |listener: &TcpListener| ("node".to_owned(), listener.local_addr().unwrap().to_string());
        let upstream = Upstream {
            token: String::new(),
            channels: Channels::default(),
            nodes: vec![node(&hanging), node(&working)],
            preferred: AtomicUsize::new(0),
        };
        tokio::spawn(axum::serve(working, Router::new()).into_future());
        let (request, ()) = Request::new(()).into_parts();
        upstream.forward(&request).await.unwrap();
        assert_eq!(upstream.preferred.load(Ordering::Relaxed), 1);
    }
}
