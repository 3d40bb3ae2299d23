//! The content of the node's audit log, and a client that tries to push its lines out.

use std::path::Path;

use cybermesh_api::pb;
use cybermesh_node_api::Shared;
use cybermesh_node_api::access::AccessSettings;
use cybermesh_node_api::audit::{Log, Recorder, Rotation, run_writer};
use cybermesh_support::Wait;
use prometheus::Registry;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::api::access::client::{BAD_TOKEN, Client, EXPIRED, NO_PERMISSION, OK};
use crate::api::access::issuer::Issuer;
use crate::api::access::server::{now_s, serve_with, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::grant;

/// Serves the node with an audit log in `directory`. The writer runs until the returned sender is
/// dropped.
pub async fn serve_with_log(
    node: &Node,
    access: AccessSettings,
    directory: &Path,
) -> (Client, watch::Sender<bool>) {
    serve_rotating(
        node,
        access,
        Log::open(&directory.join("audit"), Rotation::NEVER).unwrap(),
    )
    .await
}

async fn serve_rotating(
    node: &Node,
    access: AccessSettings,
    log: Log,
) -> (Client, watch::Sender<bool>) {
    let (recorder, (stop, stopped)) = (Recorder::default(), watch::channel(false));
    tokio::spawn(run_writer(log, recorder.clone(), Registry::new(), stopped));
    (
        serve_with(
            node.engine.clone(),
            &Shared::new(access, recorder).unwrap(),
            None,
        )
        .await,
        stop,
    )
}

/// Waits until the node's log has a line with these fields, and returns the first page of the log.
pub async fn expect_line(local: &Client, fields: Value) -> Vec<Value> {
    let has_fields = |line: &Value| {
        fields
            .as_object()
            .unwrap()
            .iter()
            .all(|(name, value)| line[name] == *value)
    };
    let wait = Wait::begin();
    loop {
        let lines = local.get("/v1/audit").await.json().await["lines"]
            .as_array()
            .unwrap()
            .clone();
        if lines.iter().any(has_fields) {
            return lines;
        }
        assert!(wait.goes_on().await, "the log has no line with {fields}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_a_producer_erases_no_line_and_stops_no_client() {
    let (mut node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    let [producer, reader] =
        ["producer", "viewer"].map(|role| node.register_key(role, vec![grant(role, "acme")]));
    // A line for each request of the flood would fill these files twice.
    let rotation = Rotation {
        file_bytes: 100_000,
        files_kept: 1,
        keep_hours: 1,
    };
    let log = Log::open(&directory.path().join("audit"), rotation).unwrap();
    let (local, _stop) = serve_rotating(&node, settings(), log).await;
    let [producer, reader] = [producer, reader].map(|key| local.with_token(&key));
    assert_eq!(
        producer.get("/v1/rules").await.answer().await,
        NO_PERMISSION
    );
    let mut grpc = producer.grpc().await;
    for number in 0..1200_u32 {
        let id = number.to_be_bytes().repeat(8);
        grpc.item(pb::ItemRequest {
            id,
            ..Default::default()
        })
        .await
        .unwrap();
    }
    assert_eq!(reader.get("/v1/blocks/1").await.answer().await, OK);

    let lines = expect_line(
        &local,
        json!({ "principal": "key:viewer", "object": "height 1" }),
    )
    .await;
    assert!(
        lines
            .iter()
            .any(|line| line["object"] == "/v1/rules" && line["principal"] == "key:producer")
    );
    assert!(lines.len() < 50, "{}", lines.len());
    expect_line(
        &local,
        json!({ "method": "Item", "object": "", "reason": "summary beyond the budget" }),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn load_with_invented_tenants_has_one_line_with_ids_for_each_result() {
    let (mut node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    let key = node.register_key("producer", vec![grant("producer", "acme")]);
    let (local, _stop) = serve_with_log(&node, settings(), directory.path()).await;
    let invented =
        (1..=20).map(|seq| node.event_with(seq, |event| event.tenant = format!("tenant-{seq}")));
    let events: Vec<_> = invented.chain([node.event(21), node.event(22)]).collect();
    let request = pb::LoadRequest {
        bundles: events.iter().map(|event| event.bytes().to_vec()).collect(),
    };
    let _replies = local
        .with_token(&key)
        .grpc()
        .await
        .load(tokio_stream::once(request))
        .await
        .unwrap();

    let id = |index: usize| events[index].identity().unwrap();
    let refused = format!("events: 20, first {}, last {}", id(0), id(19));
    expect_line(
        &local,
        json!({ "result": "authz.deny.limits", "object": refused, "tenant": "tenant-1" }),
    )
    .await;
    let allowed = format!("events: 2, first {}, last {}", id(20), id(21));
    let lines = expect_line(
        &local,
        json!({ "result": "ok", "object": allowed, "tenant": "acme" }),
    )
    .await;
    let is_decision = |line: &&Value| line["method"] == "Load" && line["kind"] == "decision";
    assert_eq!(
        lines.iter().filter(is_decision).count(),
        3,
        "the call, the refused and the allowed events"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn request_of_a_foreign_page_is_refused_and_not_logged_as_local() {
    let (node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    let (local, _stop) = serve_with_log(&node, settings(), directory.path()).await;
    let browser = local.with_header("host", "localhost:7402");
    for (name, value) in [
        ("sec-fetch-site", "cross-site"),
        ("sec-fetch-site", "same-site"),
        ("origin", "http://localhost:8000"),
        ("origin", "null"),
    ] {
        let foreign = browser.with_header(name, value);
        assert_eq!(
            foreign.http_status().await,
            "403 authz.deny.cross_site",
            "{value}"
        );
        assert_eq!(
            foreign.get("/").await.answer().await,
            OK,
            "a link may open the console"
        );
    }
    let lines = expect_line(
        &local,
        json!({ "result": "authz.deny.cross_site", "principal": "" }),
    )
    .await;
    assert!(lines.iter().all(|line| line["method"] != "GET /v1/status"));
    for (name, value) in [
        ("sec-fetch-site", "same-origin"),
        ("sec-fetch-site", "none"),
        ("origin", "http://localhost:7402"),
    ] {
        assert_eq!(
            browser.with_header(name, value).http_status().await,
            OK,
            "{value}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn log_has_no_name_for_which_a_client_has_asked() {
    let (mut node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    let producer = node.register_key("producer", vec![grant("producer", "acme")]);
    let (local, _stop) = serve_with_log(&node, settings(), directory.path()).await;
    let pseudonym = format!("p-{}", "0".repeat(24));
    let requests = [
        (
            "/v1/events?kind=user&subject=zelda&label=user%3Dzelda&resource=urn:zelda",
            "subject user ?, resource ?, label user=?",
        ),
        ("/v1/events?correlation_id=zelda", "case ?"),
        (
            "/v1/top/targets?title=zelda&findings=true",
            "by target title ?, only findings",
        ),
        (
            "/v1/events/stream?from=tail&correlationId=zelda",
            "control.events.v1 case ?",
        ),
        (
            "/v1/top/types?kind=host&subject=zelda",
            "by type subject host ?",
        ),
        (
            "/v1/rules/history?kind=user&subject=zelda",
            "subject user ?",
        ),
        ("/v1/subjects/zelda?kind=user", "user ?"),
        ("/v1/subjects/10.0.0.0/8?kind=cidr", "cidr 10.0.0.0/8"),
        ("/v1/state/user/zelda?tenant=acme", "Subjects acme user ?"),
        (
            "/v1/events/stream?from=tail&entity=user:zelda",
            "control.events.v1 user:?",
        ),
        (
            &format!("/v1/events?kind=user&subject={pseudonym}"),
            &format!("subject user {pseudonym}"),
        ),
    ];
    for (path, _) in requests {
        assert_eq!(local.get(path).await.answer().await, OK, "{path}");
    }
    assert_ne!(
        local
            .with_token(&producer)
            .get("/v1/state/user/zelda")
            .await
            .answer()
            .await,
        OK
    );
    assert_ne!(
        local
            .get("/v1/state/user/zelda?height=x")
            .await
            .answer()
            .await,
        OK
    );
    let lines = expect_line(&local, json!({ "object": "/v1/state/{kind}/{*value}" })).await;
    for (path, object) in requests {
        assert!(
            lines
                .iter()
                .any(|line| line["object"].as_str().unwrap().ends_with(object)),
            "{path}: {lines:#?}"
        );
    }
    assert!(!json!(lines).to_string().contains("zelda"), "{lines:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn log_names_the_start_of_a_stream_and_of_a_list_of_rules() {
    let (mut node, directory) = (Node::new(), tempfile::tempdir().unwrap());
    node.decide(vec![node.event(1)]);
    let (local, _stop) = serve_with_log(&node, settings(), directory.path()).await;
    let streams = [
        ("/v1/events/stream?from=start", "from 1-0 control.events.v1"),
        ("/v1/events/stream?from=tail", "from 2-0 control.events.v1"),
        (
            "/v1/records/stream?topic=control.policy.v1&after=1-4",
            "from 1-5 control.policy.v1",
        ),
    ];
    for (path, _) in streams {
        assert_eq!(local.get(path).await.answer().await, OK);
    }
    // This key lies before the scores.
    assert_eq!(
        local.get("/v1/rules?page_token=0a01").await.answer().await,
        "400 api.argument"
    );
    for (_, object) in streams {
        expect_line(&local, json!({ "object": object })).await;
    }
    expect_line(
        &local,
        json!({ "method": "GET /v1/rules", "object": "/v1/rules" }),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_token_is_logged_with_the_user_that_it_claims() {
    let (node, issuer, directory) = (
        Node::new(),
        Issuer::start().await,
        tempfile::tempdir().unwrap(),
    );
    let (local, _stop) = serve_with_log(&node, issuer.settings(), directory.path()).await;
    for (user, claims, expected) in [
        ("alice", json!({ "exp": now_s() - 1800 }), EXPIRED),
        ("bob", json!({ "aud": "account" }), BAD_TOKEN),
    ] {
        assert_eq!(
            local
                .with_token(&issuer.token_with(user, claims))
                .http_status()
                .await,
            expected
        );
        let principal = format!("user:corp/{user}");
        expect_line(
            &local,
            json!({ "kind": "login", "principal": principal, "result": expected[4..] }),
        )
        .await;
    }
}
