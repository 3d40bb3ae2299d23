//! Tests the HTTP API with real stores: the OpenAPI paths, problem documents and resumable streams.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use cybermesh_engine::{EngineHandle, NodeState};
use cybermesh_harness::{Request, TIMEOUT};
use cybermesh_node_api::http::{AnsweringNode, OPENAPI, bind, serve};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::{check_in_outbox, record_from_bytes};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_service::listen::ApiSettings;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::api::test_node;
use crate::api::test_node::Node;

async fn open(engine: EngineHandle) -> (SocketAddr, oneshot::Sender<()>) {
    let settings = ApiSettings {
        listen: "127.0.0.1:0".parse().unwrap(),
        tls: None,
    };
    let listener = bind(&settings, &test_node::shared()).await.unwrap();
    let (address, (stop, stopped)) = (listener.address(), oneshot::channel::<()>());
    tokio::spawn(serve(
        engine,
        AnsweringNode::alone("node-1"),
        listener,
        async move { drop(stopped.await) },
    ));
    (address, stop)
}

/// An open stream.
struct SseClient(BufReader<TcpStream>);

impl SseClient {
    async fn open(address: SocketAddr, path: &str) -> Self {
        Self::open_with(address, &Request::get(path)).await
    }

    async fn open_with(address: SocketAddr, request: &Request) -> Self {
        let (response, body) = request
            .open(TcpStream::connect(address).await.unwrap())
            .await
            .unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        Self(body)
    }

    fn has_buffered_data(&self) -> bool {
        String::from_utf8_lossy(self.0.buffer()).contains("\ndata: ")
    }

    /// Returns the next message that contains `wanted`.
    async fn next(&mut self, wanted: &str) -> String {
        let mut message = String::new();
        while !message.contains(wanted) {
            message.clear();
            while !message.ends_with("\n\n") {
                let read = timeout(TIMEOUT, self.0.read_line(&mut message)).await;
                assert_ne!(read.unwrap().unwrap(), 0, "the stream ended");
            }
        }
        message
    }
}

/// Reads `count` messages from a stream that resumes after the ID `last`, and returns their IDs and
/// data.
async fn stream(address: SocketAddr, path: &str, last: &str, count: usize) -> Vec<(String, Value)> {
    let mut request = Request::get(path);
    if !last.is_empty() {
        request = request.header("Last-Event-ID", last);
    }

    let mut reader = SseClient::open_with(address, &request).await;
    let mut messages = Vec::new();
    // Messages that have already arrived count too, so that a surplus one fails the test.
    while messages.len() < count || reader.has_buffered_data() {
        let message = reader.next("\ndata: ").await;
        let field = |name: &str| {
            message
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
        };
        messages.push((
            field("id: ").to_owned(),
            serde_json::from_str(field("data: ")).unwrap(),
        ));
    }
    messages
}

#[tokio::test(flavor = "multi_thread")]
async fn every_documented_path_answers_with_the_members_of_its_schema() {
    let mut node = Node::new();
    let event = node.event(1);
    let id = event.identity().unwrap().to_string();
    node.decide(vec![event]);
    let ticket = node.issue_ticket("acme", true);
    node.enrol(&ticket, ["acme/a"]);
    let (address, _stop) = open(node.engine.clone()).await;
    let document: Value = serde_json::from_str(&OPENAPI).unwrap();
    let parameters = |path: &str| document["paths"][path]["get"]["parameters"].to_string();
    assert!(
        !parameters("/v1/decisions/stream").contains("severity")
            && parameters("/v1/events/stream").contains("severity")
    );
    for (path, methods) in document["paths"].as_object().unwrap() {
        let Some(schema) = methods.pointer("/get/responses/200/content/application~1json/schema")
        else {
            let is_stream = methods
                .pointer("/get/responses/200/content/text~1event-stream")
                .is_some();
            let is_post = methods
                .pointer("/post/responses/201/content/application~1json")
                .is_some();
            assert!(
                is_stream || is_post || path.starts_with("/v1/genesis"),
                "{path} does not describe its answer"
            );
            continue;
        };
        let asked = path.replace("nodes/{id}", "nodes/acme%2Fa");
        let asked = asked
            .replace("{height}", "1")
            .replace("{id}", &id)
            .replace("{correlation}", "none");
        let asked = asked.replace("{kind}/{scope}", "rules/acme");
        let asked = asked
            .replace("{kind}/{value}", "ip/203.0.113.7")
            .replace("{kind}", "parameters");
        let asked = asked
            .replace("{group}", "subjects")
            .replace("{value}", "203.0.113.7");
        let response = Request::get(&asked).send(address);
        let described = members(&document, schema);
        assert_eq!(response.status, 200, "{asked}");
        assert!(
            response
                .json()
                .as_object()
                .unwrap()
                .keys()
                .all(|name| described.contains(name)),
            "{asked}: {described:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn head_of_the_genesis_is_served_as_raw_bytes() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let (address, _stop) = open(node.engine.clone()).await;
    assert_eq!(
        Request::get("/v1/genesis/head").send(address).body,
        encode_canonical(node.genesis.head())
    );
}

/// Returns the names of the members that a schema describes.
fn members(document: &Value, schema: &Value) -> BTreeSet<String> {
    if let Some(name) = schema["$ref"].as_str() {
        return members(document, document.pointer(&name[1..]).unwrap());
    }
    let parts = schema["allOf"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|part| members(document, part));
    parts
        .chain(
            schema["properties"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(name, _)| name.clone()),
        )
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_are_problem_documents() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let (address, _stop) = open(node.engine.clone()).await;
    for (path, status, code) in [
        ("/nowhere", 404, "api.not_found"),
        ("/v1/blocks/99", 404, "api.not_found"),
        ("/v1/blocks/0", 400, "api.argument"),
        ("/v1/blocks/1?pages=3", 400, "api.argument"),
        ("/v1/blocks/1?page_size=", 400, "api.argument"),
        ("/v1/top/blocks?step_ms=", 400, "api.argument"),
        ("/v1/events/abc", 400, "api.argument"),
        ("/v1/events?subject=203.0.113.777", 400, "api.argument"),
        ("/v1/events?since=yesterday", 400, "api.argument"),
        ("/v1/events?since=2&until=1", 400, "api.argument"),
        ("/v1/events?severity=7", 400, "api.argument"),
        ("/v1/events?label=env", 400, "api.argument"),
        ("/v1/events?outcome=applied", 400, "api.argument"),
        ("/v1/events?producer=nobody", 400, "api.argument"),
        ("/v1/events?page_size=1&page_size=2", 400, "api.argument"),
        ("/v1/events?step_ms=1", 400, "api.argument"),
        ("/v1/events?page_token=x", 400, "api.argument"),
        ("/v1/top/time", 400, "api.argument"),
        ("/v1/top/tenants", 400, "api.argument"),
        ("/v1/events/stream?from=start&since=1", 400, "api.argument"),
        ("/v1/state/ip/nonsense", 400, "api.argument"),
        ("/v1/events/stream?after=x", 400, "api.argument"),
        ("/v1/events/stream?subjekt=x", 400, "api.argument"),
        ("/v1/events/stream?producer=nobody", 400, "api.argument"),
        ("/v1/records/stream", 400, "api.argument"),
        (
            "/v1/records/stream?topic=control.policy.v1&entity=ip:203.0.113.7",
            400,
            "api.argument",
        ),
        ("/v1/decisions/stream?severity=5", 400, "api.argument"),
        ("/v1/rules?page_token=AAAA", 400, "api.argument"),
        ("/v1/subjects/nonsense?kind=ip", 400, "api.argument"),
        ("/v1/rules?tenant=a%00b", 400, "api.argument"),
        ("/v1/subtrees/secret/*", 400, "api.argument"),
        ("/v1/subtrees/rules/acme%00", 400, "api.argument"),
        ("/v1/subtrees/rules/acme?from=00", 400, "api.argument"),
        (
            &format!("/v1/state/conduct/{}", "0".repeat(64)),
            404,
            "api.not_found",
        ),
    ] {
        let response = Request::get(path).send(address);
        let problem = response.json();
        assert_eq!(
            (
                response.status,
                problem["code"].as_str(),
                problem["status"].as_u64()
            ),
            (status, Some(code), Some(status.into())),
            "{path}"
        );
    }

    let named = Request::get("/v1/events/stream?severity=high");
    let problem = named.send(address).json();
    assert!(problem.to_string().contains("4 for high"), "{problem}");
    for host in ["evil.example:7402", "a{b.evil.example"] {
        let rebound = Request::get("/v1/status")
            .header("host", host)
            .send(address);
        assert!(
            rebound.status == 400 && rebound.json()["code"] == "api.host",
            "{rebound:?}"
        );
    }
    let post = |body: &[u8]| Request::post("/v1/events", body);
    assert_eq!(post(&vec![0; 1_000_000]).send(address).status, 413);
    assert_eq!(
        post(b"bomb")
            .header("content-encoding", "gzip")
            .send(address)
            .status,
        400
    );
    assert_eq!(
        Request::post_json("/v1/events", &json!({ "bundle": 7 }))
            .send(address)
            .status,
        400
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_resumes_after_any_id_without_gap_or_repeat() {
    let mut node = Node::new();
    let mut seq = 0;
    let mut blocks = |node: &mut Node, count: u64| {
        for _ in 0..count {
            let items = (1..=3).map(|offset| node.event(seq + offset)).collect();
            seq += 3;
            node.decide(items);
        }
    };
    blocks(&mut node, 4);
    let (address, _stop) = open(node.engine.clone()).await;
    let first = stream(address, "/v1/events/stream?from=start", "", 12).await;
    assert_eq!(first.len(), 12);
    // The new blocks race with the request, so the stream may mix replayed and live events.
    let last = first[11].0.clone();
    let live = tokio::spawn(async move { stream(address, "/events/stream", &last, 9).await });
    blocks(&mut node, 3);
    let live = live.await.unwrap();
    let all = stream(address, "/v1/events/stream?from=start", "", 21).await;
    assert_eq!([first, live].concat(), all);
    for (index, (id, _)) in all.iter().enumerate().take(20) {
        let rest = stream(address, "/v1/events/stream", id, 20 - index).await;
        assert_eq!(rest, all[index + 1..], "resumed after {id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_record_is_proven_by_the_decision_of_its_height() {
    let mut node = Node::new();
    node.decide(vec![node.event(1), node.event(2)]);
    let (address, _stop) = open(node.engine.clone()).await;
    let bytes = |text: &Value| {
        use base64::Engine as _;
        base64::engine::general_purpose::STANDARD
            .decode(text.as_str().unwrap())
            .unwrap()
    };
    let decisions = stream(address, "/v1/decisions/stream?from=start", "", 1).await;
    let decision: Decision =
        decode_canonical(&bytes(&decisions[0].1["proof"]["decision"])).unwrap();
    let records = stream(
        address,
        "/v1/records/stream?topic=control.policy.v1&from=start",
        "",
        1,
    )
    .await;
    let record = record_from_bytes(&bytes(&records[0].1["record"])).unwrap();
    assert_eq!(record.height, decision.height.get());
    check_in_outbox(&record, &decision.outbox).unwrap();
    let (streamed, stored) = (
        &records[0].1["rule"],
        Request::get("/v1/rules").send(address).json(),
    );
    assert_eq!(
        (&streamed["lifted"], &streamed["origin"]),
        (&false.into(), &"policy".into())
    );
    assert_eq!(*streamed, stored["rules"][0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_height_is_streamed_in_pages_and_resumed_within_any() {
    let mut node = Node::new();
    node.decide_large();
    node.decide(vec![node.event(101)]);
    let (address, _stop) = open(node.engine.clone()).await;
    let ids = async |path: String, count: usize| {
        let (mut reader, mut ids) = (SseClient::open(address, &path).await, Vec::new());
        while ids.len() < count {
            ids.push(
                reader.next("\ndata: ").await.lines().next().unwrap()["id: ".len()..].to_owned(),
            );
        }
        ids
    };
    let all = ids("/v1/events/stream?from=start".into(), 101).await;
    assert_eq!(
        all.iter()
            .filter(|id| id.starts_with("1-"))
            .collect::<BTreeSet<_>>()
            .len(),
        100
    );
    assert_eq!(all[100], "2-0");
    // The first page ends at about the 70th event.
    for last in 66..72 {
        assert_eq!(
            ids(format!("/v1/events/stream?after={}", all[last]), 100 - last).await,
            all[last + 1..]
        );
    }
    assert_eq!(
        ids("/v1/decisions/stream?from=start".into(), 2).await,
        ["1-0", "2-0"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn first_page_of_a_large_height_needs_only_its_own_batches() {
    let mut node = Node::new();
    node.stored_batches = 24;
    node.decide_large();
    let (address, _stop) = open(node.engine.clone()).await;
    let mut reader = SseClient::open(address, "/v1/events/stream?from=start").await;
    assert!(reader.next("\ndata: ").await.contains("\nevent: event\n"));
    assert!(reader.next("event: ended").await.contains("payload store"));
}

#[tokio::test(flavor = "multi_thread")]
async fn halt_ends_stream_with_resume_id() {
    let mut node = Node::new();
    let (address, _stop) = open(node.engine.clone()).await;
    let mut reader = SseClient::open(address, "/v1/events/stream").await;
    node.status
        .send_modify(|status| status.state = NodeState::Halted("another result".into()));
    node.decide(vec![node.event(1)]);
    let ended = reader.next("event: ").await;
    let problem = ended
        .strip_prefix("id: 0-4294967295\nevent: ended\ndata: ")
        .unwrap();
    assert_eq!(
        serde_json::from_str::<Value>(problem).unwrap()["code"],
        "node.halted"
    );
    node.status
        .send_modify(|status| status.state = NodeState::Ready);
    assert_eq!(
        stream(address, "/v1/events/stream", "0-4294967295", 1).await[0].1["event"]["seq"],
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_keeps_stream_position_until_caught_up() {
    let mut node = Node::new();
    let (address, _stop) = open(node.engine.clone()).await;
    let mut reader = SseClient::open(address, "/v1/events/stream?after=100-3").await;
    assert_eq!(reader.next("id: ").await, "id: 100-3\nretry: 1000\n\n");
    node.decide(vec![node.event(1)]);
    for _ in 2..=100 {
        node.decide(Vec::new());
    }
    node.decide(vec![node.event(2)]);
    assert!(reader.next("event: ").await.starts_with("id: 101-"));
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_match_rejected_events_and_rank_severity_99_as_low() {
    let mut node = Node::with_keys(&[], &["Evidence.*"]);
    let of_severity = |(seq, severity)| node.event_with(seq, |event| event.severity_id = severity);
    let mut items: Vec<_> = (1..)
        .zip([99, 0, 1, 2, 3, 4, 5, 6])
        .map(of_severity)
        .collect();
    // The executor rejects this event, because its payload is not a rule request.
    items.push(node.event_with(9, |event| {
        event.r#type = "Rule.Deny.v1".into();
        event.entity_value = "2001:DB8::1".into();
    }));
    items.push(node.event_with(10, |event| {
        event.title = "Scan".into();
        event.severity_id = 0;
    }));
    items.push(node.event_with(11, |event| {
        event.r#type = "Evidence.Found.v1".into();
        event.severity_id = 0;
    }));
    let ids: Vec<_> = items
        .iter()
        .map(|item| item.identity().unwrap().to_string())
        .collect();
    node.decide(items);
    let (address, _stop) = open(node.engine.clone()).await;
    for (filter, expected) in [
        ("correlationId=case-9", &[8][..]),
        ("type=Rule.Deny.v1", &[8]),
        ("entity=ip:2001:db8:0::1", &[8]),
        ("subject=2001:db8:0::1&tenant=acme", &[8]),
        ("severity=6&title=anomaly", &[7]),
        ("title=SCAN", &[9]),
        ("findings=true&severity=5", &[6, 7]),
        ("evidence=true", &[10]),
        ("severity=5", &[6, 7, 8]),
        ("severity=2", &[0, 3, 4, 5, 6, 7, 8]),
    ] {
        let found = stream(
            address,
            &format!("/events/stream?from=start&{filter}"),
            "",
            expected.len(),
        )
        .await;
        let index =
            |(_, data): &(String, Value)| ids.iter().position(|id| data["id"] == **id).unwrap();
        assert_eq!(
            found.iter().map(index).collect::<Vec<_>>(),
            expected,
            "{filter}"
        );
        let is_rejected = found.last().unwrap().1["outcome"]["code"] == "rule.request";
        assert_eq!(is_rejected, expected.contains(&8), "{filter}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn posted_events_are_applied_and_appear_in_the_timeline_of_their_case() {
    use base64::Engine as _;
    let node = Node::new();
    let of_case = |seq| {
        node.event_with(seq, |event| {
            event.trace.as_mut().unwrap().correlation_id = "c".into()
        })
    };
    let events = [1, 2].map(of_case);
    let (address, _stop) = open(node.engine.clone()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let encoded = base64::engine::general_purpose::STANDARD.encode(events[1].bytes());
    let json = format!(r#"{{"bundle": "{encoded}"}}"#);
    let bodies = [
        ("octet-stream", events[0].bytes()),
        ("json", json.as_bytes()),
    ];
    for (event, (kind, body)) in events.iter().zip(bodies) {
        let post =
            Request::post("/v1/events", body).header("content-type", format!("application/{kind}"));
        let posted = post.send(address);
        let path = format!("/v1/events/{}", event.identity().unwrap());
        assert!(
            posted.status == 202 && format!("{posted:?}").contains(&path),
            "{posted:?}"
        );
        let decided = Request::get(format!("{path}?wait_ms=30000"))
            .send(address)
            .json();
        assert_eq!(decided["outcome"]["code"], "event.applied");
    }
    let first = Request::get("/events/c?page_size=1").send(address).json();
    let token = first["next_page_token"].as_str().unwrap();
    let second = Request::get(format!("/events/c?page_token={token}"))
        .send(address)
        .json();
    assert_eq!(
        [&first, &second].map(|page| page["events"][0]["event"]["seq"].clone()),
        [1, 2]
    );
    assert_eq!(second["next_page_token"], Value::Null);
    let findings = &Request::get("/v1/state/ip/203.0.113.7")
        .send(address)
        .json()["score"]["findings"];
    assert_eq!(
        findings[0]["event"],
        events[0].identity().unwrap().to_string()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn new_client_is_served_while_streams_use_every_slot() {
    let node = Node::new();
    let (address, _stop) = open(node.engine.clone()).await;
    let mut readers = Vec::new();
    for _ in 0..2048 {
        readers.push(SseClient::open(address, "/v1/events/stream").await);
    }
    readers.push(SseClient::open(address, "/v1/events/stream").await);
    assert_eq!(Request::get("/v1/status").send(address).status, 200);
}

/// With its feature `raw_value`, `serde_json` parses the string under this key as further JSON, to
/// any depth. Cargo would give that feature to the whole binary.
#[tokio::test(flavor = "multi_thread")]
async fn no_key_of_a_payload_has_a_meaning_of_its_own() {
    let data = json!({ "$serde_json::private::RawValue": "[[1]]" });
    let mut node = Node::new();
    node.decide(vec![node.event_with(1, |event| {
        event.content_type = "application/json".into();
        event.payload = data.to_string().into();
        event.content_sha256 = sha256(&[&event.payload]).as_bytes().to_vec();
    })]);
    let (address, _stop) = open(node.engine.clone()).await;

    let request = Request::get("/v1/events/stream?from=start");
    let mut reader = SseClient::open_with(address, &request).await;
    let message = reader.next("\ndata: ").await;
    assert!(message.contains(&format!("\"data\":{data}")), "{message}");
}
