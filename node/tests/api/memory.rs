//! A client that exceeds its 64 MiB of the memory budget loses a connection, while the node keeps
//! serving other clients. The unit tests of the budget cover the 256 MiB of all clients.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::Request;
use cybermesh_api::pb;
use cybermesh_client::{Channels, Client};
use cybermesh_harness as harness;
use cybermesh_node_api::http;
use cybermesh_service::body::read_body;
use cybermesh_service::listen::ApiSettings;
use futures::{StreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::codegen::Service as _;
use tonic::transport::Endpoint;

use crate::api::test_node;
use crate::api::test_node::rights::grant;
use crate::api::test_node::{Node, serve_grpc};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Encodes a message with the gRPC length prefix.
fn framed(message: &impl prost::Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()]
        .concat()
        .into()
}

/// Makes 128 calls on each connection, with a receive window of zero, and requires that the node
/// closes one of the connections. Without an API key, each connection counts as a client of its
/// own.
async fn attack(node: &Node, key: Option<&str>, connections: usize, method: &str, request: Bytes) {
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut honest = Client::connect(&Channels::default(), &endpoint, node.chain_id())
        .await
        .unwrap();
    let from_now = pb::DecisionsRequest {
        from_height: 0,
        since_ms: 0,
    };
    let mut following = honest.raw().decisions(from_now).await.unwrap().into_inner();
    let mut calls = JoinSet::new();
    for _ in 0..connections {
        let address = Endpoint::from_shared(format!("http://{}", endpoint.grpc)).unwrap();
        let mut channel = address
            .initial_stream_window_size(0)
            .connect()
            .await
            .unwrap();
        for _ in 0..128 {
            let sent =
                stream::iter([Ok::<_, Infallible>(request.clone())]).chain(stream::pending());
            let body = if method == "Load" {
                Body::from_stream(sent)
            } else {
                request.clone().into()
            };
            let mut call = Request::post(format!("/cybermesh.api.v1.Node/{method}"));
            if let Some(key) = key {
                call = call.header("authorization", format!("Bearer {key}"));
            }
            poll_fn(|context| channel.poll_ready(context))
                .await
                .unwrap();
            let answer = channel.call(call.body(tonic::body::Body::new(body)).unwrap());
            calls.spawn(async move { read_body(answer.await.ok()?, usize::MAX).await.ok() });
        }
    }
    timeout(TIMEOUT, honest.status()).await.unwrap().unwrap();
    let ended = timeout(TIMEOUT, calls.join_next())
        .await
        .expect("the node keeps all calls in memory");
    assert_eq!(
        ended.unwrap().unwrap(),
        None,
        "the call ends with its connection"
    );
    tokio::select! {
        status = honest.status() => assert!(status.is_ok()),
        ended = following.message() => panic!("the honest client lost its stream: {ended:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_decisions_of_one_principal_add_up_across_its_connections() {
    let mut node = Node::new();
    for _ in 0..300 {
        node.decide(Vec::new());
    }
    let key = node.register_key("flood", vec![grant("viewer", "acme")]);
    attack(
        &node,
        Some(&key),
        5,
        "Decisions",
        framed(&pb::DecisionsRequest {
            from_height: 1,
            since_ms: 0,
        }),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_close_only_the_connection_that_sent_them() {
    let complete = framed(&pb::LoadRequest {
        bundles: vec![vec![0; 4 * 1024 * 1024]],
    });
    attack(
        &Node::new(),
        None,
        1,
        "Load",
        complete.slice(..complete.len() - 1),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loads_of_tiny_events_close_only_the_connection_that_sent_them() {
    let message = framed(&pb::LoadRequest {
        bundles: vec![vec![0]; 8192],
    });
    attack(&Node::new(), None, 1, "Load", message.repeat(4).into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_of_empty_elements_is_refused() {
    let node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = Client::connect(&Channels::default(), &endpoint, node.chain_id())
        .await
        .unwrap();
    let request = pb::RowsRequest {
        keys: vec![Vec::new(); 3000],
        ..Default::default()
    };
    assert_eq!(
        client.raw().rows(request).await.unwrap_err().message(),
        "the lists of cybermesh.api.v1.RowsRequest are too long"
    );
}

/// Encodes a frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_frames_between_other_traffic_close_their_connection() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const UNKNOWN: u8 = 0xfa;
    const END_HEADERS: u8 = 4;
    let node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut headers = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (
            ":path",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ),
        (":authority", &endpoint.grpc),
        ("content-type", "application/grpc"),
    ] {
        headers.push(0);
        for text in [name, value] {
            headers.push(u8::try_from(text.len()).unwrap());
            headers.extend(text.bytes());
        }
    }

    // With a window of zero, the call waits for its answers to leave, and stops reading.
    let list_services = b"\0\0\0\0\x02\x3a\0";
    let call = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]),
        frame(HEADERS, END_HEADERS, 1, &headers),
        frame(DATA, 0, 1, &list_services.repeat(2000)),
    ];
    let mut socket = TcpStream::connect(&endpoint.grpc).await.unwrap();
    socket.write_all(&call.concat()).await.unwrap();

    // The frames of the call stay within the first window of HTTP/2, which has 64 KiB.
    let filler = frame(UNKNOWN, 0, 0, &[0; 16 * 1024]).repeat(64);
    let mebibyte = [frame(DATA, 0, 1, &list_services.repeat(40)), filler].concat();
    let mut sent = 0;
    while sent < 160 && socket.write_all(&mebibyte).await.is_ok() {
        sent += 1;
    }
    assert!((64..160).contains(&sent), "the node took {sent} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_http_requests_close_only_connections_that_sent_them() {
    static BODY: [u8; 349_999] = [0; 349_999];
    let mut node = Node::new();
    let key = node.register_key("flood", vec![grant("producer", "acme")]);
    let head = format!(
        "POST /v1/events HTTP/1.1\r\nauthorization: Bearer {key}\r\ncontent-length: 350000\r\n\r\n"
    );
    let settings = ApiSettings {
        listen: "127.0.0.1:0".parse().unwrap(),
        tls: None,
    };
    let listener = http::bind(&settings, &test_node::shared()).await.unwrap();
    let address = listener.address();
    tokio::spawn(http::serve(
        node.engine.clone(),
        http::AnsweringNode::alone("node-1"),
        listener,
        pending(),
    ));
    let mut requests = JoinSet::new();
    // The bodies of 192 requests exceed 64 MiB.
    for _ in 0..200 {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(head.as_bytes()).await.unwrap();
        socket.write_all(&BODY).await.unwrap();
        requests.spawn(async move { socket.read_u8().await });
    }
    let first = timeout(TIMEOUT, requests.join_next())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert!(
        first.is_err(),
        "the node kept all requests until they timed out"
    );
    assert_eq!(
        harness::Request::get("/v1/status")
            .send_async(address)
            .await
            .status,
        200
    );
}
