//! The server of `cybermesh console`: serves the embedded pages, answers `/local/*`, and forwards
//! all other reads.
//!
//! **Guarantees.** All but the pages needs the token of a session, so other users of the machine
//! and other web pages can use neither the analyst's credential nor the key. The token never
//! reaches a node.
//!
//! **Refusals.** `Host` must name loopback. A `POST` must be JSON from the console's own origin.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use cybermesh_client::Cluster;
use cybermesh_proto::refusal::ensure;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::body::read_body;
use cybermesh_service::host::bearer_token;
use cybermesh_service::http::{self, Limits, WhenFull};
use cybermesh_service::limiter::LoggedIn;
use cybermesh_service::problem::Problem;
use cybermesh_service::process::{block_on, blocking};
use cybermesh_service::{Exit, Failure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::actions::{Actions, OperatorKey, describe, explain};
use crate::admission::{Admission, directory_prefix, random_text, write_code};
use crate::pages::{is_page, local_page};
use crate::proxy::Upstream;

/// The server keeps 128 connections, enough for 20 browsers. A further connection replaces the
/// oldest one that has not shown a token.
const CONNECTIONS_MAX: usize = 128;
/// A body has at most 4 KiB, enough for the longest subject and scope with escapes.
const BODY_BYTES_MAX: usize = 4096;
const JSON: &str = "application/json";

/// A bound server that does not accept connections yet.
pub struct Console {
    /// The address to open, which contains no secret.
    pub url: String,
    listener: TcpListener,
    shared: Shared,
}

struct Shared {
    admission: Admission,
    upstream: Upstream,
    actions: Arc<Actions>,
}

impl Console {
    /// Binds an address without asking any node. The address must be loopback, unless a container's
    /// port `is_published` on the loopback of its host. Without a key, the console only reads.
    pub async fn bind(
        listen: SocketAddr,
        is_published: bool,
        cluster: Cluster,
        key: Option<OperatorKey>,
    ) -> Result<Self, Failure> {
        let refused = |why| {
            Failure::usage(
                format!("--listen {listen}: {why}"),
                "name a free port of 127.0.0.1",
            )
        };
        if !listen.ip().is_loopback() && !is_published {
            return Err(refused(
                "the address is not loopback, and the console's port has no TLS".to_owned(),
            ));
        }
        let listener = TcpListener::bind(listen)
            .await
            .map_err(|error| refused(error.to_string()))?;
        let url = format!(
            "http://{}/",
            listener
                .local_addr()
                .map_err(|error| refused(error.to_string()))?
        );

        let prefix = directory_prefix(&cluster, key.as_ref().map(|key| key.file.as_path()));
        let admission = Admission::new(&prefix, if is_published { "" } else { &url })
            .map_err(|error| Failure::file(&std::env::temp_dir(), &error))?;
        let upstream = Upstream::new(&cluster)?;
        let shared = Shared {
            admission,
            upstream,
            actions: Actions::new(cluster, key),
        };
        Ok(Self {
            url,
            listener,
            shared,
        })
    }

    /// Returns a code that admits one browser within an hour.
    pub fn fresh_code(&self) -> Result<String, Failure> {
        write_code(self.shared.admission.directory.path())
    }

    /// Serves until the future is dropped.
    pub async fn serve(self) {
        let router: Router = Router::new()
            .fallback(answer)
            .with_state(Arc::new(self.shared));
        let admit =
            |_, logged_in: &LoggedIn| Some(router.clone().layer(Extension(Arc::clone(logged_in))));
        let limits = Limits::new(CONNECTIONS_MAX, WhenFull::Evict);
        http::serve(
            http::plain(self.listener, admit),
            limits,
            std::future::pending(),
        )
        .await;
    }
}

async fn answer(
    State(shared): State<Arc<Shared>>,
    Extension(logged_in): Extension<LoggedIn>,
    request: Parts,
    body: Body,
) -> Result<Response, Problem> {
    let body = read_body(body, BODY_BYTES_MAX).await?;
    let is_read = request.method == Method::GET || request.method == Method::HEAD;
    check_sender(&request, is_read)?;
    let path = request.uri.path();
    if is_read && is_page(path) {
        return Ok(local_page(path, &request.headers));
    }
    if request.method == Method::POST && path == "/local/session" {
        let login: Value = parse(&body).map_err(|failure| Problem::argument(failure.what))?;
        let token =
            random_text().map_err(|failure| Refusal::new(Code::NodeNotReady, failure.what))?;
        shared
            .admission
            .redeem(login["code"].as_str().unwrap_or_default(), &token)?;
        return Ok(respond(Ok(json!({ "token": token }))));
    }

    shared.admission.check(bearer_token(&request.headers)?)?;
    logged_in.store(true, Ordering::Relaxed);
    if path.starts_with("/local/") {
        // Proofs of long lists take seconds to verify, and must not hold up the pages' reads.
        let answered = blocking(move || block_on(answer_locally(&shared, &request, &body))).await;
        return Ok(respond(answered.flatten()));
    }
    ensure(
        is_read,
        Code::ApiArgument,
        "`cybermesh console` forwards only GET and HEAD",
    )?;
    Ok(shared.upstream.answer(&request).await)
}

/// Refuses a name that an attacker's DNS could point at loopback, and a write that a foreign page
/// could send.
fn check_sender(request: &Parts, is_read: bool) -> Result<(), Refusal> {
    let text = |name: &str| {
        request
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or("")
    };
    let host = text("host").parse::<Authority>();
    let name = host
        .as_ref()
        .map_or("", |host| host.host().trim_matches(['[', ']']));
    let is_loopback =
        name == "localhost" || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    ensure(
        is_loopback,
        Code::ApiHost,
        "the console answers only at a loopback address",
    )?;

    let is_own =
        text("origin") == format!("http://{}", text("host")) && text("content-type") == JSON;
    ensure(
        is_read || is_own,
        Code::AuthzDenyCrossSite,
        "only the console's own page may send requests",
    )
}

async fn answer_locally(shared: &Shared, request: &Parts, body: &[u8]) -> Result<Value, Failure> {
    let Shared {
        actions, upstream, ..
    } = shared;
    let segments: Vec<_> = request.uri.path().split('/').skip(2).collect();
    Ok(match (request.method.as_str(), segments.as_slice()) {
        ("GET", ["session"]) => actions.identity().await,
        ("GET", ["nodes"]) => json!({ "nodes": upstream.names() }),
        ("POST", ["nodes"]) => {
            upstream.skip(&parse(body)?);
            json!({ "nodes": upstream.names() })
        }
        ("GET", ["actions"]) => json!({ "actions": actions.unsettled() }),
        ("GET", ["actions", id]) => json!(actions.get(id)?),
        ("POST", ["actions"]) => json!(actions.preview(parse(body)?).await?),
        ("POST", ["actions", id, "confirm"]) => json!(actions.confirm(id, &parse(body)?)?),
        _ => return Err(Failure::not_found("the console has no such route")),
    })
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body)
        .map_err(|error| Failure::usage(error.to_string(), "reload the page"))
}

/// A node's refusal gets the status 502, so that the page does not take it for the end of its own
/// session.
fn respond(result: Result<Value, Failure>) -> Response {
    let head = [
        (header::CONTENT_TYPE, JSON),
        (header::CACHE_CONTROL, "no-store"),
    ];
    let failure = match result {
        Ok(value) => return (head, format!("{value}\n")).into_response(),
        Err(failure) => failure,
    };

    let status = match failure.exit {
        Exit::Usage => StatusCode::BAD_REQUEST,
        Exit::NotFound => StatusCode::NOT_FOUND,
        _ => StatusCode::BAD_GATEWAY,
    };
    let (code, remedy) = explain(&failure);
    Problem::from(Refusal::new(code, describe(&failure))).with_status(status, Some(remedy))
}
