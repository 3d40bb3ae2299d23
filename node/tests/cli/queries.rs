//! Tests the commands that query a node, against an in-process API server.
//!
//! The runtime's worker threads serve the node, so a test may block on a command.

use cybermesh_client::{Endpoint, Endpoints};
use cybermesh_engine::NodeState;
use cybermesh_fixtures::events::bundle;
use cybermesh_fixtures::keys::seed;
use cybermesh_harness::cli;
use cybermesh_keys::{KeyRole, KeySet, write_key_file};
use cybermesh_proto::ChainId;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::Event;
use insta::assert_snapshot;
use serde_json::Value;
use tempfile::TempDir;

use crate::api::test_node::rights::{grant, principal};
use crate::api::test_node::{Node, endpoint_at, serve_grpc};

/// A directory with the endpoints of one node.
pub fn directory(address: &str, genesis: ChainId) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    Endpoints::new(genesis, vec![endpoint_at(address)])
        .write(directory.path())
        .unwrap();
    directory
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_sent_explained_and_proven_offline() {
    let node = Node::new();
    let chain = node.chain_id();
    let event = node.event(1);
    let id = event.identity().unwrap().to_string();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let directory = directory(&endpoint.grpc, chain);
    let here = directory.path();
    std::fs::write(here.join("event.bin"), event.bytes()).unwrap();

    let sent = cli(here, "event send event.bin").json();
    assert_eq!(
        (sent["outcome"].as_str(), sent["attempts"].as_u64()),
        (Some("event.applied"), Some(1))
    );
    let rule = cli(here, "rule explain 203.0.113.7").json();
    assert_eq!(rule["summary"], "ip 203.0.113.7 is blocked");
    assert_eq!(rule["rule"]["rests_on"][0], id.as_str());
    let other = cli(here, "rule explain 203.0.113.8").json();
    assert_eq!(other["summary"], "ip 203.0.113.8 is not blocked");
    let elsewhere = cli(here, "rule explain 203.0.113.7 --scope *").json();
    assert_eq!(
        elsewhere["summary"], "ip 203.0.113.7 is not blocked",
        "the rule binds only the producer's tenant, and not all tenants"
    );
    assert!(
        elsewhere["why"]
            .as_str()
            .unwrap()
            .contains("only an operator makes a rule for all"),
        "{elsewhere}"
    );
    let score = &cli(here, "proof show ip 203.0.113.7").json()["score"];
    assert_eq!(
        (&score["tenant"], &score["findings"][0]["event"]),
        (&Value::from("acme"), &Value::from(id.as_str()))
    );
    for tenant in ["another", "*"] {
        let absent = cli(here, "proof show ip 203.0.113.7 --tenant")
            .arg(tenant)
            .run();
        assert_eq!(absent.code, Some(5), "{tenant} has no score");
    }
    let why = cli(here, "event show event.bin").ok();
    assert_snapshot!(why.masked(), @"
    event [ID] ended with event.applied (as of [AGE] ago)
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      type  Anomaly.Detected.v1
      subject  ip 203.0.113.7
      producer  det-1 ([ID])
      claims  the severity fatal, with a confidence of 100 %
      now  ip 203.0.113.7 is blocked
      why  policy */trusted revision 3, clause address: 1 event at a score of 100 % by 1 producer, offence 1
      proven  height [N], [TIME] ([AGE] ago)
      weighs  100 % in its subject's score of 100 %
    --- stderr
    warning: the newest proven state is from [AGE] ago; the chain may have stopped, see `cybermesh status`
    ");

    cli(here, format!("proof save {id} --out event.cmr")).ok();
    let genesis = chain.to_string();
    let verified = cli(here, format!("proof verify event.cmr --genesis {genesis}")).json();
    assert_eq!(verified["item"], id.as_str());
    let block = cli(here, "proof show block").json();
    assert_eq!(block["items"][0]["id"], id.as_str());
    let rules = cli(here, "rule list").json();
    assert_eq!(rules["rules"][0]["action"], "deny");
    assert!(
        rules["as_of"]["height"].as_u64().unwrap() >= sent["height"].as_u64().unwrap(),
        "{rules}"
    );
    assert_eq!(
        cli(here, "rule list --scope acme").json()["rules"],
        rules["rules"]
    );
    assert_eq!(
        cli(here, "rule list --search").arg("no such text").json()["rules"][0],
        Value::Null
    );
    let titles = [
        "rule.title",
        "rule.target",
        "pending_rules.rule.title",
        "pending_rules.rule.target",
    ];
    for (proven, unproven) in [
        (&rules, &[][..]),
        (&rule, &titles[..]),
        (&other, &titles[..]),
    ] {
        assert_eq!(proven["as_of"]["all_tenants"], true, "{proven}");
        assert_eq!(
            proven["as_of"]["unproven"],
            Value::from(unproven),
            "{proven}"
        );
    }
    for command in ["rule list", "rule explain 203.0.113.7"] {
        let unknown = cli(here, format!("{command} --scope another")).run();
        assert_eq!(
            unknown.code,
            Some(5),
            "an unknown tenant has no empty list: {unknown:?}"
        );
    }
}

pub fn detector_keys() -> KeySet {
    let seeds = [Algorithm::Ed25519, Algorithm::MlDsa44].map(|algorithm| seed("det-1", algorithm));
    KeySet::from_seeds(KeyRole::Producer, Algorithm::MlDsa44, |nth| seeds[nth]).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_event_of_a_bundle_gets_an_outcome_and_a_receipt_that_needs_no_payload() {
    let node = Node::new();
    let chain = node.chain_id();
    let event = |seq, entity_value: &str| Event {
        entity_value: entity_value.into(),
        content_type: "text/plain".into(),
        content_sha256: sha256(&[b"a secret"]).as_bytes().to_vec(),
        payload: b"a secret".to_vec().into(),
        ..node.event(seq).event().unwrap().event().clone()
    };
    let events = [
        event(1, "192.0.2.1"),
        event(2, "no address"),
        event(3, "192.0.2.3"),
    ];
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let directory = directory(&endpoint.grpc, chain);
    let here = directory.path();
    std::fs::write(here.join("bundle.bin"), bundle(&detector_keys(), &events)).unwrap();

    let output = cli(here, "event send bundle.bin").as_json().run();
    let sent = output.json();
    let outcomes = [0, 1, 2].map(|index| sent["events"][index]["outcome"].as_str().unwrap());
    assert_eq!(
        (output.code, outcomes),
        (Some(1), ["event.applied", "event.subject", "event.applied"])
    );
    cli(here, "event show bundle.bin").exits(2);

    let (id, genesis) = (
        sent["events"][2]["event"].as_str().unwrap(),
        chain.to_string(),
    );
    for (file, options) in [("whole.cmr", ""), ("short.cmr", "--without-payload")] {
        cli(here, format!("proof save {id} --out {file} {options}")).ok();
        let verified = cli(here, format!("proof verify {file} --genesis {genesis}")).json();
        let has_payload = std::fs::read(here.join(file))
            .unwrap()
            .windows(8)
            .any(|bytes| bytes == b"a secret");
        assert_eq!(
            (verified["item"].as_str(), has_payload),
            (Some(id), options.is_empty())
        );
        assert_eq!(verified["payload_left_out"], !has_payload);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_distinguish_unreachable_not_found_and_invalid() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let code = |address: &str, genesis, line: &str| {
        cli(directory(address, genesis).path(), line)
            .run()
            .code
            .unwrap()
    };
    let (chain, other) = (
        node.chain_id(),
        ChainId(cybermesh_proto::Digest::new([3; 32])),
    );
    assert_eq!(code(&endpoint.grpc, chain, "status --validators"), 0);
    assert_eq!(code("127.0.0.1:1", chain, "status --validators"), 3);
    assert_eq!(code("127.0.0.1:1", chain, "status"), 3);
    assert_eq!(code(&endpoint.grpc, chain, "proof show block 99"), 5);
    assert_eq!(code(&endpoint.grpc, chain, "proof show user nobody"), 5);
    let old = "proof show parameters --at-height 1";
    assert_eq!(code(&endpoint.grpc, chain, old), 0);
    for _ in 0..15 {
        node.decide(Vec::new());
    }
    assert_eq!(
        code(&endpoint.grpc, chain, old),
        5,
        "a node proves a height only for 10 s"
    );
    assert_eq!(code(&endpoint.grpc, other, "status --validators"), 6);
    assert_eq!(code(&endpoint.grpc, chain, "proof show ip nonsense"), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_administrators_changes_the_validators() {
    let node = Node::new();
    let chain = node.chain_id();
    let transaction = node.fifth_validator();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let directory = directory(&endpoint.grpc, chain);
    let here = directory.path();
    std::fs::write(here.join("fifth.gov"), transaction.bytes()).unwrap();
    let sent = cli(here, "gov submit fifth.gov").json();
    assert_eq!(sent["outcome"], "governance.applied");
    let list = cli(here, "gov list").json();
    assert_eq!(
        list["transactions"][0]["changes"],
        "change the validators: add 1, remove 0"
    );
    assert_eq!(
        list["not_proven"],
        "node-1 claims that the list is complete"
    );
    let validators = cli(here, "status --validators").json();
    assert!(
        validators["as_of"]["unproven"].to_string().contains("link"),
        "{validators}"
    );
    let epoch = cli(here, "proof show epoch 1").json();
    assert_eq!(epoch["validators"].as_array().unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_does_not_wait_for_a_frozen_node() {
    let node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = directory(&endpoint.grpc, node.chain_id());
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let file = directory.path().join("endpoints.json");
    let mut endpoints: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let entry =
        serde_json::json!({"name": "node-2", "grpc": frozen.local_addr().unwrap().to_string()});
    endpoints["nodes"].as_array_mut().unwrap().push(entry);
    std::fs::write(&file, endpoints.to_string()).unwrap();
    let status = cli(&directory, "status").exits(3);
    let status = status.masked();
    let build = status
        .split_whitespace()
        .find(|word| word.starts_with(env!("CARGO_PKG_VERSION")))
        .unwrap();
    assert_snapshot!(status.replace(build, "[BUILD]"), @"
    the cluster CANNOT BLOCK (quorum): 1 of 4 nodes ready; nothing is certified yet
      FAILED  quorum: node-2 is not ready
      do  read the node's note below, or run `cybermesh node doctor` there; see docs/operating/runbooks.md#nodedown
      warning  endpoints: this computer has no address of node-3, node-4
      do  add each validator's `name` and its `grpc` address to endpoints.json
      chain  [ID]
      newest  finding: none seen; automatic ban: none seen
      disk  no ready node has measured its rate yet

      node  state  certified  applied  epoch  view  waiting  links  build  supports  note
      node-1  ready  0  0  0  0  0  1 of 3  [BUILD]  1
      node-2  unreachable  –  –  –  –  –  –  –  –  node-2 is unreachable: no answer came in time
      node-3  not queried  –  –  –  –  –  –  –  –  this validator is missing in endpoints.json
      node-4  not queried  –  –  –  –  –  –  –  –  this validator is missing in endpoints.json
    --- exit code 3
    ");
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_of_rules_and_transactions_go_beyond_one_page() {
    const COUNT: u64 = 210;
    let mut node = Node::new();
    let finding = |seq| node.event_with(seq, |event| event.entity_value = format!("11.0.0.{seq}"));
    node.decide((1..=COUNT).map(finding).collect());
    let reader = |number| {
        principal(
            &format!("cert:viewer-{number}"),
            vec![grant("viewer", "acme")],
        )
    };
    node.govern((0..COUNT).map(reader).collect());
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = directory(&endpoint.grpc, node.chain_id());
    for (command, table) in [("rule", "rules"), ("gov", "transactions")] {
        let list = cli(&directory, format!("{command} list")).json();
        assert_eq!(
            list[table].as_array().unwrap().len() as u64,
            COUNT,
            "{command} list"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_sequence_number_is_reported_as_seq_taken() {
    let node = Node::new();
    let first = node.event(1);
    let other = node.event_with(1, |event| event.entity_value = "203.0.113.9".into());
    let chain = node.chain_id();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let directory = directory(&endpoint.grpc, chain);
    let here = directory.path();
    std::fs::write(here.join("first.bin"), first.bytes()).unwrap();
    std::fs::write(here.join("other.bin"), other.bytes()).unwrap();
    cli(here, "event send first.bin").ok();
    let refused = cli(here, "event send other.bin").as_json().run();
    let answer = refused.json();
    assert_eq!(
        (refused.code, answer["outcome"].as_str()),
        (Some(1), Some("event.seq_taken"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cybermesh_home_overrides_the_working_directory() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let named = directory(&endpoint.grpc, node.chain_id());
    let here = directory("127.0.0.1:1", node.chain_id());
    cli(&here, "status --validators")
        .env("CYBERMESH_HOME", named.path())
        .ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_counts_every_event_and_leaves_the_default_stream_unused() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let genesis = node.chain_id();
    let next = node.event(1);
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    // The node is part of this process.
    let nodes = vec![Endpoint {
        pid: Some(std::process::id()),
        ..endpoint
    }];
    Endpoints::new(genesis, nodes).write(here).unwrap();
    write_key_file(
        &here.join("det-1.key"),
        &detector_keys(),
        "four words at least",
    )
    .unwrap();
    std::fs::write(here.join("words"), "four words at least").unwrap();

    let bench = "bench --bundle 8 --keys det-1.key --passphrase-file words --rate 30 --seconds 1";
    let output = cli(here, bench).as_json().run();
    let answer = output.json();
    let round = &answer["rounds"][0];
    assert_eq!(
        (round["sent"].as_str(), round["no_outcome"].as_str()),
        (Some("30"), Some("0")),
        "{answer}"
    );
    let names: Vec<_> = answer["processes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| &row["process"])
        .collect();
    assert_eq!(names, ["node-1", "this process"]);
    assert!(answer["ceiling_by_signatures_alone"].as_u64().unwrap() > 0);
    assert!(!answer["threads"].as_array().unwrap().is_empty());
    assert!(answer["next"].as_str().unwrap().contains("--highest"));

    // The detector that owns the key can still use its own next sequence number.
    std::fs::write(here.join("next.bin"), next.bytes()).unwrap();
    let sent = cli(here, "event send next.bin").json();
    assert_eq!(sent["outcome"], "event.applied");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_the_sender_learns_that_the_event_was_accepted() {
    let mut node = Node::new();
    node.decide(Vec::new());
    node.status
        .send_modify(|status| status.state = NodeState::Waiting("sees 2 validators".into()));
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    // The deadline passes while the client tries an unreachable node.
    let down = Endpoint {
        name: "node-2".into(),
        ..endpoint_at("127.0.0.1:1")
    };
    let nodes = [vec![endpoint], vec![down; 9]].concat();
    Endpoints::new(node.chain_id(), nodes).write(here).unwrap();
    std::fs::write(here.join("event.bin"), node.event(1).bytes()).unwrap();
    let admitting = tokio::spawn(async move {
        node.admit_only().await;
        node
    });
    let output = cli(here, "event send event.bin --within 6").exits(9);
    assert_snapshot!(output.masked(), @"
    --- stderr
    warning: skipped node-2: node-2 is unreachable: Connection refused (os error 111)
    error: the outcome is unknown: [ID] may still be applied; node-1 has accepted it, but cannot decide now (sees 2 validators)
      do  check with `cybermesh event show [ID]` before you repeat the command, and see `cybermesh status`
    --- exit code 9
    ");
    admitting.await.unwrap();
}

#[test]
fn tenant_with_a_slash_is_refused_with_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let mut transcript = String::new();
    for line in [
        "cluster init --dir net",
        "key register a.pub",
        "authz grant key:a",
        "proof show ip 192.0.2.1",
    ] {
        let output = cli(&directory, format!("{line} --tenant acme/edge")).run();
        transcript += &format!("$ cybermesh {line}\n{output}\n");
    }
    assert_snapshot!(transcript, @"
    $ cybermesh cluster init --dir net
    --- stderr
    error: invalid value 'acme/edge' for '--tenant <TENANT>': a tenant's name has 1 to 64 printable ASCII characters, contains no `/`, and is not `*`

    For more information, try '--help'.
    --- exit code 2

    $ cybermesh key register a.pub
    --- stderr
    error: invalid value 'acme/edge' for '--tenant <TENANT>': a tenant's name has 1 to 64 printable ASCII characters, contains no `/`, and is not `*`

    For more information, try '--help'.
    --- exit code 2

    $ cybermesh authz grant key:a
    --- stderr
    error: invalid value 'acme/edge' for '--tenant <TENANT>': write a tenant's name, which contains no `/`, or `*`

    For more information, try '--help'.
    --- exit code 2

    $ cybermesh proof show ip 192.0.2.1
    --- stderr
    error: invalid value 'acme/edge' for '--tenant <TENANT>': write a tenant's name, which contains no `/`, or `*`

    For more information, try '--help'.
    --- exit code 2
    ");
}

#[tokio::test(flavor = "multi_thread")]
async fn list_is_not_compared_with_an_old_state() {
    let mut node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = directory(&endpoint.grpc, node.chain_id());
    let here = directory.path();
    write_key_file(
        &here.join("det-1.key"),
        &detector_keys(),
        "four words at least",
    )
    .unwrap();
    cybermesh_service::files::create_private(&here.join("words"), b"four words at least").unwrap();
    std::fs::write(here.join("feed.txt"), "203.0.113.7").unwrap();
    let sync = cli(
        here,
        "rule sync feed feed.txt --dry-run --key det-1.key --passphrase-file words",
    );

    node.decide(Vec::new());
    sync.exits(3);

    node.began_us = cybermesh_service::time::now_us();
    node.decide(Vec::new());
    sync.ok();
}
