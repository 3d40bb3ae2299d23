//! The layer around both servers, which finds the principal of each request and checks its
//! permission.
//!
//! A handler finds the [`Rights`](crate::access::Rights) and the memory
//! [`Account`](crate::transport::budget::Account) of its request in the extensions. Only this layer
//! creates them. A page of the console and an enrolment get no rights.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::Extension;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use cybermesh_api::status;
use cybermesh_engine::ItemSender;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::refusal::ensure;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::host::{bearer_token, check_host, check_site};
use cybermesh_service::problem::Problem;
use futures::future::BoxFuture;
use hyper::body::Frame;

use crate::access::{AGENT_TOKEN_PREFIX, Access, Caller, Credential, Identity, Needs, TableCache};
use crate::metered::Protocol;
use crate::reads::needs;
use crate::transport::connection::ConnectionInfo;

/// A proxy adds one of these headers. Its clients are not local, although its connection is.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "via"];
/// The refusal of a token counts as 16 answers. The node has parsed the token and may have checked its
/// signature, while HTTP/2 repeats a header in one byte.
const FALSE_TOKEN_WEIGHT: usize = 16;
/// The audit log's name for a path that [`needs`] does not list.
const UNKNOWN: &str = "unknown";

/// The state of the layer of one server.
#[derive(Clone)]
pub(crate) struct Authorizer {
    pub(crate) protocol: Protocol,
    pub(crate) access: Arc<Access>,
    pub(crate) table: Arc<TableCache>,
}

/// Runs the handler only for a client that may call it, and sends the response only after the
/// decision is recorded.
pub(crate) async fn authorize(
    State(authorizer): State<Authorizer>,
    Extension(connection): Extension<Arc<ConnectionInfo>>,
    request: Request,
    next: Next,
) -> Response {
    let protocol = authorizer.protocol;
    // The body is unread during the login, too. HTTP/1 reads no further than its handler.
    let request = match protocol {
        Protocol::Grpc => request.map(|body| connection.backlog.watch(body)),
        Protocol::Http => request,
    };
    let result = authorizer.run(&connection, request, next).await;
    let weight = match &result {
        Err(refusal) if refusal.code == Code::AuthnDenyToken => FALSE_TOKEN_WEIGHT,
        _ => 1,
    };
    let mut response = result.unwrap_or_else(|refusal| match protocol {
        Protocol::Grpc => status::from_refusal(&refusal).into_http(),
        Protocol::Http => Problem::from(refusal).into_response(),
    });

    if connection
        .slots
        .is_last_answer(connection.registration.id, weight)
    {
        match protocol {
            Protocol::Grpc => connection.registration.close(),
            Protocol::Http => {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(header::CONNECTION, close);
            }
        }
    }
    response
}

impl Authorizer {
    async fn run(
        self,
        connection: &ConnectionInfo,
        mut request: Request,
        next: Next,
    ) -> Result<Response, Refusal> {
        // The requests that a closed connection has already delivered must cost nothing more.
        let is_open = connection.registration.is_open();
        ensure(
            is_open,
            Code::ApiFull,
            "the node has closed this connection",
        )?;

        let route = request
            .extensions()
            .get::<MatchedPath>()
            .filter(|_| self.protocol == Protocol::Http);
        let route = route.map(|route| (request.method().as_str(), route.as_str()));
        let has_route = route.is_some();
        let is_page = route.is_some_and(|(verb, route)| needs::is_page(verb, route));
        let is_enrolment = route.is_some_and(|(verb, route)| needs::is_enrolment(verb, route));
        self.check_origin(connection, request.headers(), is_page, is_enrolment)
            .inspect_err(|refusal| {
                self.access
                    .recorder
                    .refused(connection.listener, connection.from, refusal.clone());
            })?;

        if is_page || is_enrolment {
            // The connection gains no grant, and keeps its deadline.
            request
                .extensions_mut()
                .insert(connection.registration.anonymous_account());
            request.extensions_mut().insert(self.access);
            return Ok(next.run(request).await);
        }

        let (entry, object) = self.target(&request);
        let method = entry.map_or(UNKNOWN, |(name, _)| name);
        let Self {
            protocol,
            access,
            table,
        } = self;
        let ConnectionInfo { listener, from, .. } = *connection;
        let caller = Caller {
            access,
            table,
            listener,
            from,
            method,
            certificate: connection.certificate.clone(),
        };
        let login = authenticate(&caller, connection, request.headers()).await;
        let (identity, is_login) = login.map_err(|refusal| {
            let token = bearer_token(request.headers()).unwrap_or_default();
            let claimed = token.and_then(|token| caller.access.claimed_user(token));
            caller.refuse_login(&claimed.unwrap_or_default(), refusal)
        })?;

        let (client, account) = submitters(&identity, connection);
        let is_host = identity.agent().is_some_and(|key| key.is_host);
        let is_agent = identity.agent().is_some() && !is_host;
        let needs = entry
            .filter(|_| !is_agent)
            .map_or(&[][..], |(_, needs)| needs);
        let (rights, checked) = caller
            .authorize(Arc::clone(&identity), is_login, client, needs, object)
            .await?;
        if is_agent || !checked.grants.0.is_empty() {
            connection
                .count_for(&identity)
                .map_err(|full| rights.refuse(checked.height, full))?;
        }
        if is_login {
            connection.set_login(bearer_token(request.headers())?, identity);
        }

        if is_agent && !needs::admits_agents(method) {
            let refusal =
                Refusal::new(Code::AuthzDenyPermission, "an agent may not make this call");
            return Err(rights.refuse(checked.height, refusal));
        }
        if is_host && !needs::admits_hosts(method) {
            let refusal = Refusal::new(
                Code::AuthzDenyPermission,
                "a host key may not make this call",
            );
            return Err(rights.refuse(checked.height, refusal));
        }
        if entry.is_none() {
            // The router adds the header `Allow` to the answer for a known route.
            let code = if has_route {
                Code::ApiMethod
            } else {
                Code::ApiNotFound
            };
            let refusal = Refusal::new(code, "no such method or path: see /openapi.json");
            return Err(rights.refuse(checked.height, refusal));
        }

        let account = connection.registration.account(account);
        connection.backlog.count_for(&account);
        request.extensions_mut().insert(account);
        request.extensions_mut().insert(rights.clone());
        let response = next.run(request).await;
        rights.record_call(&checked)?;
        // An HTTP stream ends by itself, because its last message carries the position to resume
        // from.
        Ok(match protocol {
            Protocol::Grpc => response.map(|body| {
                Body::new(UntilRightsEnd {
                    body,
                    ended: Some(Box::pin(async move { rights.ended().await })),
                })
            }),
            Protocol::Http => response,
        })
    }

    /// Refuses a request before any credential is verified. The handshake admits clients without a
    /// certificate for the sake of agents, so this check gives such a client nothing else.
    fn check_origin(
        &self,
        connection: &ConnectionInfo,
        headers: &HeaderMap,
        is_page: bool,
        is_enrolment: bool,
    ) -> Result<(), Refusal> {
        let needs_certificate =
            connection.has_tls && !self.access.settings.token_replaces_certificate;
        if needs_certificate && connection.certificate.is_none() && !is_enrolment {
            let token = bearer_token(headers).unwrap_or_default();
            let is_agent =
                !is_page && token.is_some_and(|token| token.starts_with(AGENT_TOKEN_PREFIX));
            ensure(
                is_agent,
                Code::AuthnDenyNoCertificate,
                "only agents need no client certificate",
            )?;
        }
        if (is_page || is_enrolment) && !connection.has_tls && !is_proxied(headers) {
            check_host(headers)?;
        }
        if is_page { Ok(()) } else { check_site(headers) }
    }

    /// Returns the entry of the request's method or route, and the object that its path names. A
    /// handler names the object of a query, because a client could pad the query until the log cuts
    /// off its meaning.
    fn target(&self, request: &Request) -> (Option<(&'static str, Needs)>, String) {
        let uri = request.uri();
        match self.protocol {
            Protocol::Grpc => match needs::of_method(uri.path()) {
                None => (None, uri.path().to_owned()),
                entry => (entry, String::new()),
            },
            Protocol::Http => {
                let route = request.extensions().get::<MatchedPath>();
                let entry = route
                    .and_then(|route| needs::of_route(request.method().as_str(), route.as_str()));
                // The value of a row may be a person's name.
                let without_value = route
                    .map(MatchedPath::as_str)
                    .filter(|route| route.ends_with("{*value}"));
                (entry, without_value.unwrap_or(uri.path()).to_owned())
            }
        }
    }
}

/// Returns the names under which a request counts in queues and in the memory budget. The agents of
/// a tenant share their queues, so that a fleet delays other clients no more than one client does.
fn submitters(identity: &Identity, connection: &ConnectionInfo) -> (ItemSender, ItemSender) {
    let hash = |name: &str| sha256(&[name.as_bytes()]);
    let client = match &identity.credential {
        // A host may flood, so it shares no queue with the other hosts.
        Credential::Agent(key) if key.is_host => ItemSender::Agent(hash(&identity.principal)),
        Credential::Agent(key) => {
            return (
                ItemSender::Agent(hash(tenant_of(&key.path))),
                ItemSender::Agent(hash(&key.path)),
            );
        }
        Credential::Local(_) => ItemSender::Connection(connection.registration.id),
        Credential::Issued { .. } | Credential::ApiKey(_) => {
            ItemSender::Principal(hash(&identity.principal))
        }
    };
    (client, client)
}

/// The body of a gRPC response. While the body has nothing to send, it waits for the end of the
/// client's rights.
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
        let Some(waiting) = ended else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            return Poll::Ready(frame);
        }
        let refusal = ready!(waiting.as_mut().poll(context));
        *ended = None;
        let mut trailers = HeaderMap::new();
        let added = status::from_refusal(&refusal).add_header(&mut trailers);
        Poll::Ready(Some(
            added
                .map(|()| Frame::trailers(trailers))
                .map_err(axum::Error::new),
        ))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Returns the identity of a request, and whether the connection shows its credential for the first
/// time. A token decides even if the connection has a certificate.
async fn authenticate(
    caller: &Caller,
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
        return Ok((Arc::new(caller.access.local_identity()?), false));
    }

    if let Some(identity) = connection.login(token) {
        return Ok((identity, false));
    }
    match (token, &connection.certificate) {
        (Some(token), _) => Ok((Arc::new(caller.identity_of_token(token).await?), true)),
        (None, Some(certificate)) => Ok((Arc::clone(certificate), true)),
        (None, None) => missing("the request has no credential"),
    }
}

fn is_proxied(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}
