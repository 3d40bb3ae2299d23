//! One principal floods a real node process, which must stay small and go on deciding the events of
//! others. The node serves its clients on threads of their own.

use std::convert::Infallible;
use std::future::poll_fn;

use axum::body::{Body, Bytes};
use axum::http::{Request, Response};
use cybermesh_api::pb;
use cybermesh_harness::{Cluster, TIMEOUT, TWO_KEYS, Wait, plan};
use cybermesh_local::produce::Producer;
use cybermesh_proto::Code;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_server::home::{ProducerPlan, open_keys};
use cybermesh_service::body::read_body;
use futures::{StreamExt as _, stream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};

use crate::api::access::client::{Client, OK};
use crate::api::access::server::now_s;
use crate::api::test_node::send;

/// The 128 calls of each kind use two connections.
const CONNECTIONS: usize = 2;
const CALLS_PER_CONNECTION: usize = 64;
const GROWTH_MAX_KIB: u64 = 100 * 1024;

/// Encodes a message with the gRPC length prefix.
fn framed(message: &impl prost::Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()]
        .concat()
        .into()
}

/// Reads a line such as `VmRSS` of a process.
fn memory_kib(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

async fn start_cluster() -> Cluster {
    let mut plan = plan(4, &[]);
    plan.producers
        .push(ProducerPlan::detector("edge-1", "acme"));
    let cluster = Cluster::start(&plan);
    let wait = Wait::begin();
    while cluster.unready().await.is_some() {
        assert!(wait.goes_on().await, "the nodes do not become ready");
    }
    cluster
}

/// Registers `key:flood` at the first node, and returns its API key.
fn register(cluster: &Cluster) -> String {
    let line = "auth register flood --role analyst --tenant acme --out flood --node node-1";
    cluster.cli(format!("{line} {TWO_KEYS}")).ok();
    std::fs::read_to_string(cluster.path("flood/client.token"))
        .unwrap()
        .trim()
        .to_owned()
}

/// Sends an event to the first node as `local`, and requires its receipt.
async fn expect_decided(cluster: &Cluster, producer: &mut Producer) {
    let finding = Event {
        r#type: "Anomaly.Found.v1".into(),
        created_at_ms: now_s() * 1000,
        entity_kind: "ip".into(),
        entity_value: "198.51.100.1".into(),
        ..Event::default()
    };
    let item = ItemKind::Event
        .item(producer.sign(finding).unwrap())
        .unwrap();
    let nodes = cluster.endpoints().nodes;
    let sent = send(&nodes[..1], cluster.chain, &item).await.unwrap();
    assert_eq!(sent.proven.verified.outcome, Code::EventApplied);
}

/// A principal that reads no reply.
struct Flooder {
    address: String,
    key: String,
    /// The requests wait for this flag. Otherwise a late call could reopen a connection that the
    /// node has closed.
    start: watch::Sender<bool>,
}

impl Flooder {
    /// Begins a call, and returns the future of its response.
    async fn begin(
        &self,
        channel: &mut Channel,
        method: &str,
        body: Body,
    ) -> impl Future<Output = Result<Response<tonic::body::Body>, tonic::transport::Error>> + Send + use<>
    {
        let request = Request::post(format!("/cybermesh.api.v1.Node/{method}"));
        let request = request.header("authorization", format!("Bearer {}", self.key));
        poll_fn(|context| channel.poll_ready(context))
            .await
            .unwrap();
        channel.call(request.body(tonic::body::Body::new(body)).unwrap())
    }

    /// Opens 128 calls with a receive window of zero. Each task ends with its call, and tells
    /// whether the connection has failed.
    async fn open(&self, method: &str, request: &Bytes) -> JoinSet<bool> {
        let mut calls = JoinSet::new();
        for _ in 0..CONNECTIONS {
            let endpoint = Endpoint::from_shared(self.address.clone()).unwrap();
            let mut channel = endpoint
                .initial_stream_window_size(0)
                .connect()
                .await
                .unwrap();
            for _ in 0..CALLS_PER_CONNECTION {
                let (mut start, request) = (self.start.subscribe(), request.clone());
                let sent = stream::once(async move {
                    drop(start.wait_for(|start| *start).await);
                    Ok::<_, Infallible>(request)
                });
                let body = if method == "Decisions" {
                    Body::from_stream(sent)
                } else {
                    Body::from_stream(sent.chain(stream::pending()))
                };
                let response = self.begin(&mut channel, method, body).await;
                calls.spawn(async move {
                    let Ok(response) = response.await else {
                        return true;
                    };
                    read_body(response, usize::MAX).await.is_err()
                });
            }
            // The channel keeps the order of its calls, so this response shows that all of them are
            // open.
            let last = self
                .begin(
                    &mut channel,
                    "Identity",
                    framed(&pb::IdentityRequest {}).into(),
                )
                .await;
            assert!(
                !last.await.unwrap().headers().contains_key("grpc-status"),
                "the node refuses the key"
            );
        }
        calls
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_one_principal_costs_less_than_100_mib_and_stops_no_other_client() {
    let cluster = start_cluster().await;
    grpc_and_http_run_on_the_threads_of_the_api(&cluster).await;

    let keys = open_keys(&cluster.producers[0], || panic!("the key is not encrypted")).unwrap();
    let mut producer = Producer::new(keys, "cybermesh", "acme");
    let address = format!("http://{}", cluster.nodes[0].plan.grpc);
    let flooder = Flooder {
        address,
        key: register(&cluster),
        start: watch::Sender::new(false),
    };
    expect_decided(&cluster, &mut producer).await;
    let pid = cluster.nodes[0].pid().unwrap();
    // The value 5 resets the peak of the process to its present size.
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    let before = memory_kib(pid, "VmRSS");

    let large = pb::submit_request::Item::Bundle(vec![0; 4 * 1024 * 1024]);
    let large = framed(&pb::SubmitRequest { item: Some(large) });
    let tiny: Bytes = framed(&pb::LoadRequest {
        bundles: vec![vec![0]; 8192],
    })
    .repeat(4)
    .into();
    let _unread = flooder
        .open(
            "Decisions",
            &framed(&pb::DecisionsRequest {
                from_height: 1,
                since_ms: 0,
            }),
        )
        .await;
    let half_sent = flooder
        .open("Submit", &large.slice(..large.len() / 2))
        .await;
    let loads = flooder.open("Load", &tiny).await;
    flooder.start.send_replace(true);
    expect_decided(&cluster, &mut producer).await;
    // Each of these connections alone exceeds the principal's share, so the flood ends when all of
    // them are closed.
    for calls in [half_sent, loads] {
        let failed = timeout(TIMEOUT, calls.join_all())
            .await
            .expect("the node keeps the calls in memory");
        assert!(failed.contains(&true), "the node has closed no connection");
    }
    expect_decided(&cluster, &mut producer).await;
    let growth = memory_kib(pid, "VmHWM").saturating_sub(before);
    assert!(
        growth < GROWTH_MAX_KIB,
        "the node grew by {} MiB",
        growth / 1024
    );
}

/// Returns how often the threads named `api` of a process have waited for work or for a core.
fn waits_of_api_threads(pid: u32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let states = threads
        .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok());
    let waits = |status: String| {
        let counts = status
            .lines()
            .filter_map(|line| line.split_once("voluntary_ctxt_switches:"));
        counts
            .map(|(_, count)| count.trim().parse::<u64>().unwrap())
            .sum::<u64>()
    };
    states
        .filter(|status| status.starts_with("Name:\tapi\n"))
        .map(waits)
        .sum()
}

async fn grpc_and_http_run_on_the_threads_of_the_api(cluster: &Cluster) {
    const REQUESTS: u64 = 200;
    let (node, pid) = (&cluster.nodes[0].plan, cluster.nodes[0].pid().unwrap());
    let local = Client::new(node.grpc, node.http, None);
    for is_grpc in [true, false] {
        let before = waits_of_api_threads(pid);
        for _ in 0..REQUESTS {
            assert_eq!(
                if is_grpc {
                    local.grpc_status().await
                } else {
                    local.http_status().await
                },
                OK
            );
        }
        // Between two requests a thread sleeps, or is preempted if the machine is busy.
        let waits = waits_of_api_threads(pid).saturating_sub(before);
        assert!(waits >= REQUESTS / 8, "gRPC: {is_grpc}, {waits} waits");
    }
}
