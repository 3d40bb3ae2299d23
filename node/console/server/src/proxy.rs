//! Forwards the pages' reads to a node, with the analyst's credential.
//!
//! A node can only answer with data: the browser never gets a page, a script, a redirect or a
//! cookie from it.

use std::sync::Mutex;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use cybermesh_client::{ClientError, Cluster, Endpoint};
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::body::read_body;
use cybermesh_service::problem::Problem;
use cybermesh_service::process::lock;
use cybermesh_service::{Exit, Failure};
use hyper::body::Incoming;
use serde::Deserialize;
use tokio::time::timeout;

/// A node has 6 s to begin its answer, because a page gives up after 8 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);

/// The only headers that pass from the browser to the node.
const REQUEST_HEADERS: [&str; 2] = ["accept", "last-event-id"];
/// The only headers that pass from the node to the browser.
const RESPONSE_HEADERS: [&str; 3] = ["content-type", "retry-after", "date"];
/// The content types of the API. A browser executes none of them.
const CONTENT_TYPES: [&str; 4] = [
    "application/json",
    "application/problem+json",
    "application/octet-stream",
    "text/event-stream",
];

/// The header with which a page pins a request to a node, and which names the node that answered.
const NODE: HeaderName = HeaderName::from_static("cybermesh-node");
/// A refusal has at most 64 KiB, far more than a problem document.
const REFUSAL_BYTES_MAX: usize = 64 * 1024;

/// A page's complaint about a node. Only the page verifies proofs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Complaint {
    node: String,
    why: Fault,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    Failed,
    Refused,
    Slow,
    Stale,
}

/// The nodes that have an HTTP address.
pub(crate) struct Upstream {
    cluster: Cluster,
}

impl Upstream {
    pub(crate) fn new(cluster: &Cluster) -> Result<Self, Failure> {
        let mut nodes = cluster.nodes().to_vec();
        nodes.retain(|node| node.http.is_some());
        if nodes.is_empty() {
            return Err(Failure::usage(
                "endpoints.json names no `http` address",
                "add one, or pass --node",
            ));
        }
        Ok(Self {
            cluster: cluster.with_nodes(nodes),
        })
    }

    /// Returns the names of the nodes, the best one first.
    pub(crate) fn names(&self) -> Vec<String> {
        let nodes = self.cluster.preferred_nodes();
        nodes.into_iter().map(|node| node.name).collect()
    }

    /// Moves a node to the end of the order.
    pub(crate) fn skip(&self, Complaint { node, why }: &Complaint) {
        let what = match why {
            Fault::Failed => "its answer to a page failed",
            Fault::Refused => "it refused a request that another node served",
            Fault::Slow => "it was slow to answer a page",
            Fault::Stale => "its state is out of date",
        };
        self.cluster.skip(node, Failure::new(Exit::Unhealthy, what));
    }

    /// Sends a new request with the same method and target to the node that the page names, or else
    /// to the first node that serves it.
    pub(crate) async fn answer(&self, from_browser: &Parts) -> Response {
        let pinned = from_browser.headers.get(NODE);
        let mut nodes = self.cluster.nodes().iter();
        let result = match pinned.map(|name| nodes.find(|node| node.name == *name)) {
            Some(None) => return Problem::argument("the console has no such node").into_response(),
            Some(Some(node)) => self.forward(from_browser, node).await,
            None => self.first_answer(from_browser).await,
        };
        match result {
            Ok(response) => response,
            // The page tells the analyst to log in again.
            Err(Failure {
                because: Some(refusal),
                ..
            }) if refusal.code == Code::AuthnDenyExpired => Problem::from(refusal).into_response(),
            Err(failure) => Problem::bad_gateway(failure.to_string()),
        }
    }

    /// Returns the first success, or else the refusal that most nodes have given.
    async fn first_answer(&self, from_browser: &Parts) -> Result<Response, Failure> {
        let refusals = &Mutex::new(Vec::new());
        let request = |node: Endpoint| async move {
            let response = self.forward(from_browser, &node).await?;
            if response.status().is_success() {
                return Ok(response);
            }

            let (head, body) = response.into_parts();
            let body = timeout(ANSWER_TIMEOUT, read_body(body, REFUSAL_BYTES_MAX)).await;
            let Ok(Ok(body)) = body else {
                return Err(
                    ClientError::unreachable(&node.name, "its refusal does not end").into(),
                );
            };
            let failure = refusal_of(&node.name, head.status, &body);
            lock(refusals).push((
                failure.clone(),
                Response::from_parts(head, Body::from(body)),
            ));
            Err(failure)
        };

        let failure = match self.cluster.read_unproven(request).await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        let mut refusals = std::mem::take(&mut *lock(refusals)).into_iter();
        let refusal = refusals.find(|(refused, _)| *refused == failure);
        refusal.map(|(_, response)| response).ok_or(failure)
    }

    async fn forward(&self, from_browser: &Parts, node: &Endpoint) -> Result<Response, Failure> {
        let target = from_browser.uri.path_and_query().cloned();
        let mut request = Request::new(Body::empty());
        *request.method_mut() = from_browser.method.clone();
        *request.uri_mut() = target.map(Uri::from).unwrap_or_default();
        *request.headers_mut() = only(&REQUEST_HEADERS, &from_browser.headers);

        let address = node.http.as_deref().unwrap_or_default();
        let sent = self
            .cluster
            .channels()
            .request(&node.name, address, request);
        let silent = |_| {
            ClientError::unreachable(&node.name, format!("no answer within {ANSWER_TIMEOUT:?}"))
        };
        let mut response = as_data(timeout(ANSWER_TIMEOUT, sent).await.map_err(silent)??);
        if let Ok(name) = HeaderValue::from_str(&node.name) {
            response.headers_mut().insert(NODE, name);
        }
        Ok(response)
    }
}

/// Converts an HTTP error, so that the refusals of several nodes can be compared.
fn refusal_of(node: &str, status: StatusCode, body: &[u8]) -> Failure {
    let problem = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
    let number = problem["number"]
        .as_u64()
        .and_then(|number| number.try_into().ok());
    let note = format!("it answered {status}");
    match number.and_then(Code::from_number) {
        Some(code) => ClientError::refused(node, Refusal::new(code, note)).into(),
        None => ClientError::unreachable(node, note).into(),
    }
}

/// Passes a node's response on in a form that a browser cannot run. The body streams through.
fn as_data(from_node: Response<Incoming>) -> Response {
    let (head, body) = from_node.into_parts();
    let mut headers = only(&RESPONSE_HEADERS, &head.headers);
    let kind = headers
        .get(header::CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok())
        .unwrap_or_default();
    if !CONTENT_TYPES.contains(&kind) {
        let note = format!(
            "the node answered {} with the foreign content type `{kind}`",
            head.status
        );
        return Problem::bad_gateway(note);
    }

    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; sandbox"),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    (head.status, headers, Body::new(body)).into_response()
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
    use axum::Router;
    use cybermesh_client::Channels;
    use cybermesh_proto::{ChainId, Digest};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a node for each status, named after it. The status 0 never answers.
    async fn upstream(statuses: &[u16], channels: Channels) -> Upstream {
        let mut nodes = Vec::new();
        for &status in statuses {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            nodes.push(Endpoint {
                name: status.to_string(),
                http: Some(listener.local_addr().unwrap().to_string()),
                ..Endpoint::default()
            });
            let answer = move || async move {
                match StatusCode::from_u16(status) {
                    Ok(status) => (status, [("content-type", "application/json")]),
                    Err(_) => std::future::pending().await,
                }
            };
            tokio::spawn(axum::serve(listener, Router::new().fallback(answer)).into_future());
        }
        Upstream::new(&Cluster::new(ChainId(Digest::ZERO), nodes, channels)).unwrap()
    }

    async fn status(upstream: &Upstream, pinned: Option<&'static str>) -> u16 {
        let (mut request, ()) = Request::new(()).into_parts();
        request
            .headers
            .extend(pinned.map(|name| (NODE, HeaderValue::from_static(name))));
        upstream.answer(&request).await.status().as_u16()
    }

    #[tokio::test]
    async fn ended_login_is_not_reported_as_an_outage() {
        let ended = || Err(Refusal::new(Code::AuthnDenyExpired, ""));
        let upstream = upstream(&[200], Channels::default().with_tokens(0, ended)).await;
        assert_eq!(status(&upstream, None).await, 401);
    }

    #[tokio::test]
    async fn silent_and_refusing_nodes_move_to_the_end() {
        let upstream = upstream(&[0, 403, 200, 202], Channels::default()).await;
        assert_eq!(status(&upstream, None).await, 200);
        assert_eq!(upstream.names()[..2], ["200", "202"]);
    }

    #[tokio::test]
    async fn page_can_pin_a_node_and_leave_a_lying_one() {
        let upstream = upstream(&[200, 202, 503], Channels::default()).await;
        assert_eq!(status(&upstream, Some("503")).await, 503);
        assert_eq!(status(&upstream, Some("other")).await, 400);

        upstream.skip(&Complaint {
            node: "200".into(),
            why: Fault::Failed,
        });
        assert_eq!(status(&upstream, None).await, 202);
    }

    #[tokio::test]
    async fn refusal_of_all_nodes_reaches_the_page_unchanged() {
        let upstream = upstream(&[404, 404, 404], Channels::default()).await;
        assert_eq!(status(&upstream, None).await, 404);
    }
}
