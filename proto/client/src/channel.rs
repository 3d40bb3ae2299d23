//! The channel of a [`super::Client`]: adds the client's token to every call, and repeats a call
//! that exceeds the node's rate limit.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cybermesh_api::codec::is_stream;
use cybermesh_api::status;
use cybermesh_proto::Code;
use cybermesh_service::body::read_body;
use futures::future::BoxFuture;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;

use super::backoff::Backoff;
use super::replies;
use super::token::Token;
use super::traffic::Traffic;

/// Timeout for a gRPC call, above the 30 s that a node may wait for an outcome.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// A call is sent at most 8 times. The pauses add up to more than 2 s, and the node's limit counts
/// by the second.
const ATTEMPTS_MAX: u32 = 8;
/// The call whose request is a stream, which cannot be repeated.
const LOAD: &str = "/cybermesh.api.v1.Node/Load";

/// A connection to one node, with the client's token.
#[derive(Clone)]
pub struct NodeChannel {
    pub(super) node: Arc<str>,
    pub(super) channel: Channel,
    pub(super) token: Option<Arc<Token>>,
    pub(super) traffic: Traffic,
}

impl Service<Request<Body>> for NodeChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        // Each attempt waits for the channel itself.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let channel = self.clone();
        Box::pin(async move {
            if let Some(token) = &channel.token {
                let header = token
                    .header()
                    .await
                    .map_err(|refusal| status::from_refusal(&refusal))?;
                request.headers_mut().insert(AUTHORIZATION, header);
            }
            if request.uri().path() == LOAD {
                return send_once(channel, request).await;
            }
            send_within_rate(channel, request).await
        })
    }
}

async fn send_once(
    NodeChannel {
        node,
        mut channel,
        traffic,
        ..
    }: NodeChannel,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let timeout = (!is_stream(request.uri().path())).then_some(CALL_TIMEOUT);
    poll_fn(|context| channel.poll_ready(context))
        .await
        .map_err(to_status)?;
    traffic.note_activity();
    let response = channel.call(request).await.map_err(to_status)?;
    let response = replies::guard(node, timeout, response);

    traffic.note_date(response.headers());
    match refusal_code(&response) {
        // A node must not hold a request by refusing each call for its rate.
        Some(Code::ApiRate) => traffic.lock().active_at = None,
        _ => traffic.note_activity(),
    }
    Ok(response)
}

/// Sends a call, and repeats it after a pause while the node refuses it for its rate limit.
async fn send_within_rate(
    channel: NodeChannel,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    // The body is one message that this client has encoded, so the copy needs no limit.
    let message = read_body(body, usize::MAX).await.map_err(to_status)?;

    let mut backoff = Backoff::default();
    let mut attempts = 1;
    loop {
        let body = Body::new(axum::body::Body::from(message.clone()));
        let response = send_once(channel.clone(), Request::from_parts(head.clone(), body)).await?;
        if attempts == ATTEMPTS_MAX || refusal_code(&response) != Some(Code::ApiRate) {
            return Ok(response);
        }
        attempts += 1;
        backoff.wait().await;
    }
}

/// Returns the code with which the node has refused the call.
fn refusal_code(response: &Response<Body>) -> Option<Code> {
    // A node that refuses a call before its first reply puts the status into the headers.
    let status = Status::from_header_map(response.headers())?;
    Some(status::to_refusal(&status)?.code)
}

fn to_status(error: impl std::error::Error + Send + Sync + 'static) -> Status {
    Status::from_error(Box::new(error))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use axum::Router;
    use axum::body::Bytes;
    use axum::http::{HeaderMap, HeaderValue};
    use cybermesh_api::pb;
    use cybermesh_proto::Refusal;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::service::Routes;
    use tonic::transport::Server;

    use super::*;

    #[tokio::test]
    async fn call_above_the_rate_is_repeated_with_the_same_token_and_message() {
        // The node records each call. It refuses two for their rate, and the third for good.
        let seen = Arc::new(Mutex::new(Vec::new()));
        let calls = Arc::clone(&seen);
        let refuse = move |headers: HeaderMap, message: Bytes| {
            let mut calls = calls.lock().unwrap();
            calls.push((headers.get(AUTHORIZATION).cloned(), message));
            let code = if calls.len() < 3 {
                Code::ApiRate
            } else {
                Code::ApiNotFound
            };
            let refusal = status::from_refusal(&Refusal::new(code, "a test"));
            std::future::ready(refusal.into_http::<axum::body::Body>())
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let server = Server::builder().add_routes(Routes::from(Router::new().fallback(refuse)));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let channel = Channel::from_shared(address)
            .unwrap()
            .connect()
            .await
            .unwrap();
        let authorization = Some(HeaderValue::from_static("Bearer secret"));
        let token = Token {
            source: Arc::new(|| Ok("secret".to_owned())),
            keep_ms: 0,
            last: None.into(),
        };
        let channel = NodeChannel {
            node: "node-1".into(),
            channel,
            token: Some(Arc::new(token)),
            traffic: Traffic::default(),
        };
        let request = pb::RowRequest {
            key: vec![7],
            height: 0,
        };
        let refused = pb::node_client::NodeClient::new(channel)
            .row(request)
            .await
            .unwrap_err();

        assert_eq!(
            status::to_refusal(&refused).unwrap().code,
            Code::ApiNotFound
        );
        // gRPC's frame has a flag and the length 3. Then follows field 1, with the one byte of the
        // key.
        let message = Bytes::from_static(&[0, 0, 0, 0, 3, 10, 1, 7]);
        assert_eq!(*seen.lock().unwrap(), vec![(authorization, message); 3]);
    }
}
