//! A proxy before a node's gRPC port, which passes the agent's login on and can tell each lie.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use cybermesh_api::pb::agent_update::Part;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::pb::{AgentRequest, AgentUpdate, StateRow, SubtreeUpdate};
use cybermesh_model::rows::{RuleRow, Space, decode, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::body::read_body;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tonic::Status;
use tonic::codegen::Service as _;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};

/// The address of the rule that a lying proxy makes up.
pub const FORGED: &str = "203.0.113.99";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Fault {
    #[default]
    None,
    OmitsRule,
    AltersRule,
    AddsRule,
    HidesScope,
    /// The proxy sends the first decision that any proxy has seen.
    OldProof,
    Silent,
    SwallowsAcknowledgements,
    Down,
}

#[derive(Clone)]
pub struct Proxy {
    pub address: String,
    node: Channel,
    fault: Arc<Mutex<Fault>>,
    first_decision: Arc<Mutex<Option<Part>>>,
}

/// Starts a proxy for each of these gRPC addresses.
pub async fn start(nodes: impl Iterator<Item = &String>) -> Vec<Proxy> {
    let (mut proxies, first_decision) = (Vec::new(), Arc::default());
    for node in nodes {
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .with_nodelay(Some(true));
        let proxy = Proxy {
            address: incoming.local_addr().unwrap().to_string(),
            node: Channel::from_shared(format!("http://{node}"))
                .unwrap()
                .connect()
                .await
                .unwrap(),
            fault: Arc::default(),
            first_decision: Arc::clone(&first_decision),
        };
        let routes = Routes::from(Router::new().fallback(answer).with_state(proxy.clone()));
        tokio::spawn(
            Server::builder()
                .add_routes(routes)
                .serve_with_incoming(incoming),
        );
        proxies.push(proxy);
    }
    proxies
}

async fn answer(State(mut proxy): State<Proxy>, request: Request) -> Response {
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    match (method.as_str(), proxy.fault()) {
        (_, Fault::Down) => Status::unavailable("the proxy is down").into_http(),
        ("Submit", Fault::SwallowsAcknowledgements) => std::future::pending().await,
        ("AgentEvents", _) => proxy
            .events(request)
            .await
            .unwrap_or_else(Status::into_http),
        _ => {
            poll_fn(|context| proxy.node.poll_ready(context))
                .await
                .unwrap();
            proxy
                .node
                .call(request.map(tonic::body::Body::new))
                .await
                .unwrap()
                .map(Body::new)
        }
    }
}

impl Proxy {
    pub fn set(&self, fault: Fault) {
        *self.fault.lock().unwrap() = fault;
    }

    fn fault(&self) -> Fault {
        *self.fault.lock().unwrap()
    }

    async fn events(self, request: Request) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let asked = AgentRequest::decode(&read_body(body, 1024).await.unwrap()[5..]).unwrap();
        let request = tonic::Request::from_parts(
            MetadataMap::from_headers(head.headers),
            head.extensions,
            asked,
        );
        let updates = NodeClient::new(self.node.clone())
            .agent_events(request)
            .await?
            .into_inner();
        let updates = updates.take_while(|update| std::future::ready(update.is_ok()));
        let frames = updates.flat_map(move |update| {
            stream::iter(self.forge(update.unwrap().part.unwrap()).map(frame))
        });
        Ok(Response::builder()
            .header("content-type", "application/grpc")
            .body(Body::from_stream(frames))
            .unwrap())
    }

    fn forge(&self, part: Part) -> Option<Part> {
        let tenant = keys::subtree(Space::Rules, "acme");
        match (self.fault(), part) {
            (Fault::Silent | Fault::Down, _) => None,
            (fault, decision @ Part::Decision(_)) => {
                let first = self
                    .first_decision
                    .lock()
                    .unwrap()
                    .get_or_insert_with(|| decision.clone())
                    .clone();
                Some(if fault == Fault::OldProof {
                    first
                } else {
                    decision
                })
            }
            (Fault::HidesScope, Part::Subtree(page)) if page.subtree == tenant => None,
            (fault, Part::Subtree(page)) if page.subtree == tenant => {
                Some(Part::Subtree(forge_rows(fault, page)))
            }
            (_, part) => Some(part),
        }
    }
}

fn forge_rows(fault: Fault, mut page: SubtreeUpdate) -> SubtreeUpdate {
    if !matches!(
        fault,
        Fault::OmitsRule | Fault::AltersRule | Fault::AddsRule
    ) {
        return page;
    }
    let Some(last) = page.rows.pop() else {
        return page;
    };
    let subject = Subject::parse("ip", FORGED).unwrap();
    let forged = RuleRow {
        subject,
        ..decode(&last.key, &last.value).unwrap()
    };
    let value = encode_canonical(&forged);
    match fault {
        Fault::AltersRule => page.rows.push(StateRow { value, ..last }),
        Fault::AddsRule => page.rows.extend([
            last,
            StateRow {
                key: forged.key(),
                value,
            },
        ]),
        _ => {}
    }
    page
}

fn frame(part: Part) -> Result<Vec<u8>, Infallible> {
    let message = AgentUpdate { part: Some(part) }.encode_to_vec();
    Ok([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat())
}
