//! A proxy before the gRPC and HTTP ports of a node. It always passes the genesis on, so that a
//! client only finds the fault in the middle of its query.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use cybermesh_api::status::from_refusal;
use cybermesh_client::{Channels, Endpoint};
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::problem::Problem;
use http_body_util::BodyExt as _;
use tokio::net::TcpListener;
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};

use super::Fault;

/// A node may lie in these replies unnoticed, which the commands say in their output.
const UNPROVEN: [&str; 4] = [
    "ListEvents",
    "CountEvents",
    "ListRuleChanges",
    "ListDetectors",
];

#[derive(Clone)]
pub struct Proxy {
    /// The node, with the addresses of the proxy.
    pub endpoint: Endpoint,
    pub fault: Arc<Mutex<Fault>>,
    /// The number of gRPC calls so far.
    pub calls: Arc<AtomicUsize>,
    channel: Channel,
    http: String,
}

impl Proxy {
    pub async fn start(node: &Endpoint) -> Self {
        let grpc = TcpIncoming::bind("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .with_nodelay(Some(true));
        let http = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Self {
            endpoint: Endpoint {
                grpc: grpc.local_addr().unwrap().to_string(),
                http: Some(http.local_addr().unwrap().to_string()),
                ..node.clone()
            },
            fault: Arc::new(Mutex::new(Fault::None)),
            calls: Arc::default(),
            channel: Channel::from_shared(format!("http://{}", node.grpc))
                .unwrap()
                .connect_lazy(),
            http: node.http.clone().unwrap(),
        };

        let calls = Routes::from(Router::new().fallback(call).with_state(proxy.clone()));
        tokio::spawn(
            Server::builder()
                .add_routes(calls)
                .serve_with_incoming(grpc),
        );
        let requests = Router::new().fallback(request).with_state(proxy.clone());
        tokio::spawn(axum::serve(http, requests).into_future());
        proxy
    }

    fn fault(&self) -> Fault {
        *self.fault.lock().unwrap()
    }
}

fn denial() -> Refusal {
    Refusal::new(Code::AuthzDenyPermission, "made up")
}

async fn call(State(mut proxy): State<Proxy>, request: Request) -> Response {
    proxy.calls.fetch_add(1, Ordering::Relaxed);
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    let is_corrupt = match proxy.fault() {
        _ if method == "Genesis" => false,
        Fault::Silent => return pending().await,
        Fault::Refusing => return from_refusal(&denial()).into_http(),
        Fault::Corrupting => !UNPROVEN.contains(&method.as_str()),
        _ => false,
    };

    poll_fn(|context| proxy.channel.poll_ready(context))
        .await
        .unwrap();
    let response = proxy
        .channel
        .call(request.map(tonic::body::Body::new))
        .await
        .unwrap();
    if !is_corrupt {
        return response.map(Body::new);
    }
    response.map(|body| Body::new(body.map_frame(|frame| frame.map_data(corrupt))))
}

/// Flips a bit in each signature and in most proofs. The reply usually still decodes.
fn corrupt(data: Bytes) -> Bytes {
    let mut bytes = data.to_vec();
    for byte in bytes.iter_mut().skip(600).step_by(997) {
        *byte ^= 1;
    }
    bytes.into()
}

async fn request(State(proxy): State<Proxy>, request: Request) -> Response {
    match proxy.fault() {
        Fault::Silent => pending().await,
        Fault::Refusing => Problem::from(denial()).into_response(),
        // Only the pages verify what comes over HTTP, so tests/console corrupts those replies.
        _ => {
            let response = Channels::default()
                .request("node-1", &proxy.http, request)
                .await;
            response.unwrap().map(Body::new)
        }
    }
}
