//! The layer around both servers, which finds the principal of each request and checks its permission.
//!
//! A handler finds the [`Rights`](crate::access::Rights) and the memory [`Account`](super::budget::Account) of its
//! request in the extensions. Only this layer creates them. A request for a page of the console gets no rights.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Extension;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use cybermesh_api::status;
use cybermesh_engine::Submitter;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::host::{check_host, check_site};
use cybermesh_service::problem::Problem;
use futures::future::BoxFuture;
use hyper::body::Frame;

use super::connection::ConnectionInfo;
use super::metered::Protocol;
use super::needs;
use crate::access::{Access, Caller, Credential, Identity, Needs, TableCache};

/// A proxy adds one of these headers. Its clients are not local, although its connection is.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "via"];
/// The audit log's name for a path that [`needs`] does not list.
const UNKNOWN: &str = "unknown";

/// The state of the layer of one server.
#[derive(Clone)]
pub(super) struct Authorizer {
    pub(super) protocol: Protocol,
    pub(super) access: Access,
    pub(super) table: Arc<TableCache>,
}

/// Runs the handler only for a client that may call it, and sends the response only after the decision is recorded.
pub(super) async fn authorize(
    State(authorizer): State<Authorizer>,
    Extension(connection): Extension<Arc<ConnectionInfo>>,
    request: Request,
    next: Next,
) -> Response {
    let protocol = authorizer.protocol;
    authorizer.run(&connection, request, next).await.unwrap_or_else(|refusal| match protocol {
        Protocol::Grpc => status::from_refusal(&refusal).into_http(),
        Protocol::Http => Problem::from(refusal).into_response(),
    })
}

impl Authorizer {
    async fn run(
        self,
        connection: &ConnectionInfo,
        mut request: Request,
        next: Next,
    ) -> Result<Response, Refusal> {
        let route = request.extensions().get::<MatchedPath>().filter(|_| self.protocol == Protocol::Http);
        if route.is_some_and(|route| needs::is_open(request.method().as_str(), route.as_str())) {
            return self.run_open(connection, request, next).await;
        }
        let has_route = route.is_some();
        check_site(request.headers()).inspect_err(|refusal| {
            self.access.recorder().refused(connection.listener, connection.from, refusal.clone());
        })?;
        let (entry, object) = self.target(&request);
        let method = entry.map_or(UNKNOWN, |(name, _)| name);
        let Self { protocol, access, table } = self;
        let caller = Caller {
            access,
            table,
            listener: connection.listener,
            from: connection.from,
            method,
            certificate: connection.certificate.clone(),
        };
        let login = authenticate(&caller.access, connection, request.headers()).await;
        let (identity, is_login) = login.map_err(|refusal| {
            let token = bearer_token(request.headers()).unwrap_or_default();
            let claimed = token.and_then(|token| caller.access.claimed_user(token));
            caller.refuse_login(&claimed.unwrap_or_default(), refusal)
        })?;
        let client = match identity.credential {
            Credential::Local(_) => Submitter::Connection(connection.registration.id),
            _ => Submitter::Principal(sha256(&[identity.principal.as_bytes()])),
        };
        let needs = entry.map_or(&[][..], |(_, needs)| needs);
        let (rights, checked) =
            caller.authorize((Arc::clone(&identity), is_login), client, needs, object).await?;
        if !checked.grants.0.is_empty() {
            connection.count_for(&identity).map_err(|full| rights.refuse(checked.height, full))?;
        }
        if is_login {
            connection.set_login(bearer_token(request.headers())?, identity);
        }
        if entry.is_none() {
            // The router adds the header `Allow` to the answer for a known route.
            let code = if has_route { Code::ApiMethod } else { Code::ApiNotFound };
            let refusal = Refusal::new(code, "no such method or path: see /openapi.json");
            return Err(rights.refuse(checked.height, refusal));
        }
        request.extensions_mut().insert(connection.registration.account(client));
        request.extensions_mut().insert(rights.clone());
        let response = next.run(request).await;
        rights.record_call(&checked)?;
        // An HTTP stream ends by itself, because its last message carries the position to resume from.
        Ok(match protocol {
            Protocol::Grpc => response.map(|body| {
                Body::new(UntilRightsEnd { body, ended: Some(Box::pin(async move { rights.ended().await })) })
            }),
            Protocol::Http => response,
        })
    }

    /// Serves a page without looking at credentials, so the connection gains no grant and keeps its deadline.
    async fn run_open(
        self,
        connection: &ConnectionInfo,
        mut request: Request,
        next: Next,
    ) -> Result<Response, Refusal> {
        if !connection.has_tls
            && !is_proxied(request.headers())
            && let Err(refusal) = check_host(request.headers())
        {
            self.access.recorder().refused(connection.listener, connection.from, refusal.clone());
            return Err(refusal);
        }
        // All unread pages count as one client, so a flood of requests for them evicts only itself.
        let client = Submitter::Principal(sha256(&[]));
        request.extensions_mut().insert(connection.registration.account(client));
        Ok(next.run(request).await)
    }

    /// Returns the entry of the request's method or route, and the object that its path names. A handler names the
    /// object of a query, because a client could pad the query until the log cuts off its meaning.
    fn target(&self, request: &Request) -> (Option<(&'static str, Needs)>, String) {
        let uri = request.uri();
        match self.protocol {
            Protocol::Grpc => match needs::of_method(uri.path()) {
                None => (None, uri.path().to_owned()),
                entry => (entry, String::new()),
            },
            Protocol::Http => {
                let route = request.extensions().get::<MatchedPath>();
                let entry =
                    route.and_then(|route| needs::of_route(request.method().as_str(), route.as_str()));
                (entry, uri.path().to_owned())
            }
        }
    }
}

/// The body of a gRPC response. While the body has nothing to send, it waits for the end of the client's rights.
struct UntilRightsEnd {
    body: Body,
    /// The field is `None` after the rights have ended.
    ended: Option<BoxFuture<'static, Refusal>>,
}

impl HttpBody for UntilRightsEnd {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Self { body, ended } = &mut *self;
        let Some(waiting) = ended else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            return Poll::Ready(frame);
        }
        let refusal = ready!(waiting.as_mut().poll(context));
        *ended = None;
        let mut trailers = HeaderMap::new();
        let added = status::from_refusal(&refusal).add_header(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers)).map_err(axum::Error::new)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Returns the identity of a request, and whether the connection shows its credential for the first time. A token
/// decides even if the connection has a certificate.
async fn authenticate(
    access: &Access,
    connection: &ConnectionInfo,
    headers: &HeaderMap,
) -> Result<(Arc<Identity>, bool), Refusal> {
    let token = bearer_token(headers)?;
    let missing = |note: &'static str| Err(Refusal::new(Code::AuthnDenyNoCredential, note));
    if token.is_none() && connection.certificate.is_none() {
        if connection.has_tls {
            return missing("the connection has no certificate, so each request needs a token");
        }
        if is_proxied(headers) {
            return missing("the request came through a proxy, so it needs a token");
        }
        check_host(headers)?;
        return Ok((Arc::new(access.local_identity()?), false));
    }
    if let Some(identity) = connection.login(token) {
        return Ok((identity, false));
    }
    match (token, &connection.certificate) {
        (Some(token), _) => Ok((Arc::new(access.identity_of_token(token).await?), true)),
        (None, Some(certificate)) => Ok((Arc::clone(certificate), true)),
        (None, None) => missing("the request has no credential"),
    }
}

fn is_proxied(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Returns the token of the `Authorization` header. Any other content is refused, so a mistake never falls back to
/// the wider rights of a certificate or of `local`.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, Refusal> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (value.to_str().unwrap_or_default().split_once(' '), values.next()) {
        (Some((scheme, token)), None) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim())),
        _ => Err(Refusal::new(Code::AuthnDenyToken, "expected one header `Authorization: Bearer TOKEN`")),
    }
}
