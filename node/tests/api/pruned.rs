//! Tests the answers of a pruned node.

use std::net::SocketAddr;

use cybermesh_client::{Channels, Cluster, Endpoints};
use cybermesh_harness::{Request, cli};
use cybermesh_model::rows::{Space, keys};
use cybermesh_node_api::http;
use cybermesh_operator::motion::Motion;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::RevokeKey;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::{Code, Height};
use cybermesh_service::listen::ApiSettings;
use cybermesh_state::StateError;
use cybermesh_support::TIMEOUT;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::api::test_node::{self, Node, serve_grpc};

async fn serve_http(node: &Node) -> SocketAddr {
    let listener = http::bind(
        &ApiSettings {
            listen: "127.0.0.1:0".parse().unwrap(),
            tls: None,
        },
        &test_node::shared(),
    )
    .await
    .unwrap();
    let address = listener.address();
    tokio::spawn(http::serve(
        node.engine.clone(),
        http::AnsweringNode::alone("node-1"),
        listener,
        std::future::pending(),
    ));
    address
}

/// Returns a node that has decided event n at height n, up to height 8.
fn node_with_events() -> Node {
    let mut node = Node::new();
    for seq in 1..=8 {
        node.decide(vec![node.event(seq)]);
    }
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_data_gives_410_with_the_oldest_height_and_its_time() {
    let mut node = node_with_events();
    // The rows of a height stay for 10 s after the next block, so height 6 becomes the oldest
    // version.
    for _ in 9..=17 {
        node.decide(Vec::new());
    }
    node.prune(6, 4);
    let address = serve_http(&node).await;
    let event = |seq| format!("/v1/events/{}", node.event(seq).identity().unwrap());
    let search = "/v1/events?kind=ip&subject=203.0.113.7";
    for (path, oldest) in [
        (event(3).as_str(), 4),
        ("/v1/blocks/3", 4),
        ("/v1/decisions/1", node.engine.state.oldest_decision().get()),
        ("/v1/events/stream?after=2-0", 4),
        (&format!("{search}&oldest_first=true&page_token=2-0"), 4),
        ("/v1/state/parameters?height=5", 6),
        ("/v1/rules?height=5", 6),
    ] {
        let response = Request::get(path).send(address);
        let answer = response.text();
        assert_eq!(response.status, 410, "{path}: {answer}");
        // The genesis has a full minute as its time, and each height takes a second.
        let named = answer.contains(&format!("kept height is {oldest} ("))
            && answer.contains(&format!(":0{oldest}"));
        let code = if path.contains("/stream") {
            "last_event_id_outside_replay_window"
        } else {
            "api.pruned"
        };
        assert!(named && response.json()["code"] == code, "{path}: {answer}");
    }
    for path in [
        &format!("{}?proof=true", event(4)),
        "/v1/blocks/4",
        "/v1/rules?height=6",
        search,
    ] {
        assert_eq!(Request::get(path).send(address).status, 200, "{path}");
    }
    let new = Request::get(format!("{}?wait_ms=1", event(9))).send(address);
    assert_eq!(new.status, 404, "a new event is not gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn submitted_event_is_not_gone_before_its_outcome_is_pruned() {
    let mut node = node_with_events();
    node.prune(6, 4);
    let address = serve_http(&node).await;
    let event = node.event(9);
    let outcome = Request::get(format!("/v1/events/{}", event.identity().unwrap()));
    let gone = outcome.send(address);
    assert!(
        gone.status == 410 && gone.text().contains("not decided yet"),
        "{gone:?}"
    );
    assert_eq!(gone.header("cache-control"), Some("no-store"));

    let post = Request::post("/v1/events", event.bytes());
    let (posted, ()) = tokio::join!(post.send_async(address), node.admit_only());
    assert_eq!(posted.status, 202);
    let open = outcome.send(address);
    assert!(
        open.status == 404 && open.text().contains("kept heights 4 to 8"),
        "{open:?}"
    );

    node.decide(vec![event]);
    node.decide(Vec::new());
    node.prune(10, 10);
    assert_eq!(outcome.send(address).status, 410);
}

#[test]
fn read_that_meets_pruning_midway_keeps_its_version() {
    let mut node = node_with_events();
    let state = node.engine.state.clone();
    let version = state.at(Height::new(5)).unwrap();
    let key = keys::single(Space::Logs);
    let before = version.proof(&key).unwrap();
    for _ in 9..=17 {
        node.decide(Vec::new());
    }
    node.prune(6, 4);
    let pruned = StateError::Pruned {
        height: Height::new(5),
        oldest: Height::new(6),
    };
    assert_eq!(state.at(Height::new(5)).err(), Some(pruned));
    assert_eq!(version.proof(&key), Some(before));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_ask_the_next_node_for_pruned_data() {
    let (mut first, mut second) = (node_with_events(), node_with_events());
    first.prune(6, 4);
    let (pruned, _stop_pruned) = serve_grpc(first.engine.clone()).await;
    let (other, _stop_other) = serve_grpc(second.engine.clone()).await;
    let directory = TempDir::new().unwrap();
    let endpoints = Endpoints::new(first.chain_id(), vec![pruned, other]);
    endpoints.write(directory.path()).unwrap();
    let id = first.event(1).identity().unwrap().to_string();
    let lines = [
        &format!("event show {id}"),
        &format!("proof save {id} --out event.cmr"),
        "proof show block 1",
    ];
    for line in lines {
        cli(&directory, line).json();
    }

    second.prune(2, 2);
    for line in lines {
        assert_eq!(
            cli(&directory, line).json_exits(5)["code"],
            "api.pruned",
            "{line}"
        );
    }
}

#[test]
fn each_decision_names_the_previous_decision_with_records() {
    let mut node = Node::new();
    let mut previous = node.chain_id().0;
    for (seq, sends) in (1..).zip([false, true, true, false, false, true, false]) {
        let decision = node.decide(if sends {
            vec![node.event(seq)]
        } else {
            Vec::new()
        });
        assert_eq!(
            (decision.outbox.previous.0, decision.outbox.count.get() > 0),
            (previous, sends)
        );
        if sends {
            previous = decision.hash().0;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_motion_does_not_count_as_applied_when_only_its_repetition_is_kept() {
    let mut node = Node::new();
    let item = node.governance_item(Action::RevokeKey(RevokeKey {
        kid: vec![9; 32],
        stolen: false,
    }));
    node.decide(vec![item.clone()]);
    node.decide(vec![item.clone()]);
    let signed = SignedGovernance::decode(item.bytes()).unwrap();
    let motion = Motion {
        bytes: item.bytes().to_vec(),
        signed,
    };

    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let cluster = Cluster::new(node.chain_id(), vec![endpoint], Channels::default());

    let delivery = timeout(
        TIMEOUT,
        cluster.submit_motion(motion.signed.id(), &motion.bytes),
    )
    .await
    .unwrap();
    assert_eq!(delivery.unwrap_err().code, Code::GovernanceKeyUnknown);

    node.prune(2, 2);
    let delivery = timeout(
        TIMEOUT,
        cluster.submit_motion(motion.signed.id(), &motion.bytes),
    )
    .await
    .unwrap();
    assert_eq!(delivery.unwrap_err().code, Code::GovernanceRepeated);
}
