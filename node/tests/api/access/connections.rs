//! No client can take the connections or the thread of the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cybermesh_api::pb;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::pb::query_client::QueryClient;
use cybermesh_node_api::Shared;
use cybermesh_node_api::access::AccessSettings;
use cybermesh_node_api::audit::Recorder;
use cybermesh_service::tls::{KeyExchange, PqcMode};
use cybermesh_support::Wait;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use prometheus::{Registry, TextEncoder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::api::access::client::{
    BAD_KEY, BAD_TOKEN, Client, Grpc, NO_CREDENTIAL, OK, TIMEOUT, answer,
};
use crate::api::access::server::{Authority, frozen, serve, serve_with, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{grant, principal, revoke};

const GRPC_SLOTS: usize = 256;
const HTTP_SLOTS: usize = 2048;
const FULL: &str = "429 api.full";

/// Returns a node with the readers `cert:alice` and `key:ci`, and the API key.
pub fn node_with_readers() -> (Node, String) {
    let mut node = Node::new();
    node.govern(vec![principal("cert:alice", vec![grant("viewer", "acme")])]);
    let key = node.register_key("ci", vec![grant("viewer", "acme")]);
    (node, key)
}

/// Serves TLS to certificates and tokens, and returns a client without a credential and the
/// server's metrics.
async fn serve_tls(node: &Node, authority: &Authority, mode: PqcMode) -> (Client, Registry) {
    let access = AccessSettings {
        token_replaces_certificate: true,
        ..settings()
    };
    let (shared, registry) = (
        Shared::new(access, Recorder::default()).unwrap(),
        Registry::new(),
    );
    let shared = shared.with_key_exchange(KeyExchange {
        mode,
        ..KeyExchange::default()
    });
    let shared = shared.with_metrics(&registry);
    (
        serve_with(node.engine.clone(), &shared, Some(authority.issue("node"))).await,
        registry,
    )
}

/// Waits until the metrics have this line.
pub async fn expect_metric(registry: &Registry, wanted: &str) {
    let text = || {
        TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap()
    };
    let wait = Wait::begin();
    while !text().lines().any(|line| line == wanted) {
        assert!(wait.goes_on().await, "no line {wanted} in\n{}", text());
    }
}

/// Opens gRPC connections that stay idle after one call with the expected answer.
async fn idle_connections(client: &Client, count: usize, expected: &str) -> Vec<Grpc> {
    let mut connections = Vec::new();
    for _ in 0..count {
        let mut grpc = client.grpc().await;
        assert_eq!(answer(&grpc.genesis(pb::GenesisRequest {}).await), expected);
        connections.push(grpc);
    }
    connections
}

#[tokio::test(flavor = "multi_thread")]
async fn token_logs_in_and_streams_go_on_during_a_flood_without_credentials() {
    let ((mut node, key), authority) = (node_with_readers(), Authority::new());
    let (anonymous, _) = serve_tls(&node, &authority, PqcMode::On).await;
    let mut early = anonymous.with_token(&key).grpc().await;
    let mut stream = early
        .decisions(pb::DecisionsRequest {
            from_height: 3,
            since_ms: 0,
        })
        .await
        .unwrap()
        .into_inner();
    let _flood = idle_connections(&anonymous, GRPC_SLOTS + 8, NO_CREDENTIAL).await;
    assert_eq!(anonymous.with_token(&key).status().await, OK);
    node.decide(Vec::new());
    assert_eq!(stream.message().await.unwrap().unwrap().decisions.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn api_key_gets_a_quarter_of_the_http_slots_also_without_tls() {
    let (node, key) = node_with_readers();
    let local = serve(node.engine.clone(), settings()).await;
    let (flooder, mut streams) = (local.with_token(&key), Vec::new());
    for _ in 0..HTTP_SLOTS / 4 {
        streams.push(flooder.get("/v1/events/stream").await);
    }
    assert!(streams.iter().all(|stream| stream.is_ok()));
    assert_eq!(
        [flooder.http_status().await, local.http_status().await],
        [FULL, OK]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn api_key_logs_in_while_local_uses_every_slot() {
    let (node, key) = node_with_readers();
    let local = serve(node.engine.clone(), settings()).await;
    let mut first = local.grpc().await;
    let mut oldest = first
        .decisions(pb::DecisionsRequest {
            from_height: 3,
            since_ms: 0,
        })
        .await
        .unwrap()
        .into_inner();
    let _flood = idle_connections(&local, GRPC_SLOTS - 1, OK).await;
    assert_eq!(local.with_token(&key).grpc_status().await, OK);
    assert!(
        timeout(TIMEOUT, oldest.message()).await.unwrap().is_err(),
        "the oldest connection is closed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_of_a_revoked_principal_lose_their_slots() {
    let ((mut node, key), authority) = (node_with_readers(), Authority::new());
    let (anonymous, registry) = serve_tls(&node, &authority, PqcMode::On).await;
    let granted = |count| {
        format!(r#"cybermesh_api_connections{{listener="api.listen",state="granted"}} {count}"#)
    };
    let flooder = anonymous.with_token(&key);
    let _flood = idle_connections(&flooder, GRPC_SLOTS / 4, OK).await;
    assert_eq!(flooder.grpc_status().await, FULL);
    let alice = anonymous.with_certificate(authority.issue("alice"));
    let _unused = NodeClient::new(alice.channel().await.unwrap());
    expect_metric(&registry, &granted(GRPC_SLOTS / 4 + 1)).await;
    node.govern(vec![revoke("key:ci")]);
    expect_metric(&registry, &granted(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metric_counts_the_negotiated_key_exchange() {
    let ((node, key), authority) = (node_with_readers(), Authority::new());
    for (mode, group) in [
        (PqcMode::Require, "X25519MLKEM768"),
        (PqcMode::Off, "secp384r1"),
    ] {
        let (anonymous, registry) = serve_tls(&node, &authority, mode).await;
        assert_eq!(anonymous.with_token(&key).http_status().await, OK);
        let labels = format!(r#"key_exchange="{group}",listener="http.listen""#);
        expect_metric(
            &registry,
            &format!("cybermesh_api_handshakes_total{{{labels}}} 1"),
        )
        .await;
    }
}

/// The server shares the test's one thread with a task that counts its own turns.
#[tokio::test(flavor = "current_thread")]
async fn replay_of_cached_heights_yields_to_other_tasks() {
    const HEIGHTS: u64 = 100;
    let mut node = Node::new();
    while node.decide(Vec::new()).height.get() < HEIGHTS {}
    let local = serve(frozen(&node), settings()).await;
    let replay = async || {
        assert!(
            local
                .get("/v1/events/stream?from=start")
                .await
                .messages()
                .await
                .is_empty()
        )
    };
    replay().await;
    let turns = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&turns);
    tokio::spawn(async move {
        loop {
            counted.fetch_add(1, Ordering::Relaxed);
            yield_now().await;
        }
    });
    replay().await;
    let turns = turns.load(Ordering::Relaxed);
    // The server polls a body twice in each of its turns.
    assert!(turns >= HEIGHTS / 2 - 1, "{turns} turns");
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_that_stops_reading_holds_up_no_other_watcher() {
    let mut node = Node::new();
    // With one event in each height, a chunk ends with a page, and the next begins with a read.
    for seq in 1..=250 {
        node.decide(vec![node.event(seq)]);
    }
    let local = serve(node.engine.clone(), settings()).await;
    let after = |height: u64| pb::WatchRequest {
        after: format!("{height}-0"),
        ..Default::default()
    };

    // A window must end with the last frame of a chunk, after which the stream begins its next read.
    let mut unread = Vec::new();
    for (window, height) in [(0, 10), (1, 100)] {
        let address = Endpoint::from_shared(format!("http://{}", local.grpc)).unwrap();
        let channel = address.initial_stream_window_size(window).connect().await;
        let mut stalled = QueryClient::new(channel.unwrap());
        unread.push(stalled.watch_events(after(height)).await.unwrap());
    }

    // The other server has its own cache. Its replay gives both watchers time to get stuck.
    let mut replay = local.get("/v1/events/stream?from=start").await;
    for _ in 0..250 {
        replay.message().await.unwrap();
    }

    let answer = local.queries().await.watch_events(after(1)).await;
    let mut events = answer.unwrap().into_inner();
    for _ in 0..250 {
        let next = timeout(TIMEOUT, events.message()).await.unwrap();
        assert!(next.unwrap().unwrap().event.is_some());
    }
}

/// The server shares the test's one thread, so it cannot finish all calls before the test has its
/// turn.
#[tokio::test(flavor = "current_thread")]
async fn calls_with_several_reads_do_not_all_begin_at_once() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let next = node.apply(Vec::new());
    let queries = serve(node.engine.clone(), settings()).await.queries().await;
    let mut calls: FuturesUnordered<_> = std::iter::repeat_n(queries, 120)
        .map(|mut queries| async move {
            let request = pb::ListRulesRequest {
                newest: true,
                ..Default::default()
            };
            queries.list_rules(request).await.unwrap().into_inner()
        })
        .collect();

    // The first read of a call fixes the height of its answer.
    for _ in 0..50 {
        assert!(calls.next().await.unwrap().rules[0].cause.is_some());
    }
    node.certify(&next);
    let heights: Vec<_> = calls.map(|list| list.as_of.unwrap().height).collect().await;
    assert!(heights.contains(&2), "{heights:?}");
}

/// Sends `count` requests at once on one connection, and returns the answers until it is closed.
async fn pipelined(client: &Client, request: &str, count: usize) -> Vec<u8> {
    let mut socket = TcpStream::connect(client.http).await.unwrap();
    socket
        .write_all(request.repeat(count).as_bytes())
        .await
        .unwrap();
    let mut answers = Vec::new();
    // The node resets a connection whose further requests it has not read.
    drop(
        timeout(TIMEOUT, socket.read_to_end(&mut answers))
            .await
            .unwrap(),
    );
    answers
}

#[tokio::test(flavor = "multi_thread")]
async fn stranger_gets_a_limited_number_of_answers_on_a_connection() {
    let node = Node::new();
    let local = serve(node.engine.clone(), settings()).await;
    for (path, token, status, count) in [
        ("/v1/status", "cmk_0_unknown", 401, 16),
        ("/v1/status", "forged", 401, 1),
        ("/console/console.css", "forged", 200, 16),
    ] {
        let request = format!(
            "HEAD {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\r\n"
        );
        let answers = String::from_utf8(pipelined(&local, &request, 20).await).unwrap();
        assert_eq!(
            answers.matches(&format!("HTTP/1.1 {status}")).count(),
            count
        );
    }

    for (token, refusal, count) in [("cmk_0_unknown", BAD_KEY, 128), ("forged", BAD_TOKEN, 8)] {
        let mut grpc = local.with_token(token).grpc().await;
        for _ in 1..count {
            assert_eq!(answer(&grpc.genesis(pb::GenesisRequest {}).await), refusal);
        }
        assert_ne!(answer(&grpc.genesis(pb::GenesisRequest {}).await), refusal);
    }
}
