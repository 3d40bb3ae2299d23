//! Tests the gRPC API over a socket with real stores: submissions return verifiable outcomes, and
//! the limits are enforced.

use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_client::{Channels, Client, ClientError, Endpoint};
use cybermesh_engine::{ItemSender, NodeState};
use cybermesh_model::rows::{RuleAction, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::{Decision, DecisionCertificate, ItemKind};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, DecisionHash, Epoch, Height, ItemId};
use cybermesh_verify::Assurance;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use crate::api::test_node::send;
use crate::api::test_node::{Node, endpoint_at, serve_grpc};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn client(endpoint: &Endpoint, chain: ChainId) -> Client {
    Client::connect(&Channels::default(), endpoint, chain)
        .await
        .unwrap()
}

fn refused<T>(result: Result<T, ClientError>) -> Code {
    match result {
        Err(ClientError::Refused { refusal, .. }) => refusal.code,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("expected a refusal, but the call succeeded"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn submitted_event_is_applied_with_receipt() {
    let node = Node::new();
    let (chain, event) = (node.chain_id(), node.event(1));
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    // The first node is unreachable, so the client sends the same bytes to the second node.
    let nodes = [endpoint_at("127.0.0.1:1"), endpoint];
    let sent = send(&nodes, chain, &event).await.unwrap();
    assert_eq!(
        (sent.proven.verified.outcome.code(), sent.attempts),
        (Some(Code::EventApplied), 2)
    );
    assert_eq!(sent.proven.item, event);
    let again = send(&nodes[1..], chain, &event).await.unwrap();
    assert_eq!(
        again.proven.verified.outcome,
        Code::EventApplied,
        "a resubmitted event keeps its first outcome"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn present_and_absent_rows_are_proven() {
    let mut node = Node::new();
    node.decide(Vec::new());
    node.decide(vec![node.event(1)]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let key = keys::score("acme", &Subject::parse("ip", "203.0.113.7").unwrap());
    assert!(
        client
            .row(key.clone(), 0)
            .await
            .unwrap()
            .proof
            .value
            .is_some()
    );
    assert!(
        client
            .row(key.clone(), 1)
            .await
            .unwrap()
            .proof
            .value
            .is_none()
    );
    assert_eq!(refused(client.row(key, 3).await), Code::ApiNotFound);
    assert_eq!(refused(client.row(Vec::new(), 0).await), Code::ApiArgument);
    assert_eq!(
        refused(client.row(b"no scope".to_vec(), 0).await),
        Code::ApiArgument
    );
    let (_, rows, next) = client
        .rows(keys::below(Space::Keys, None), 0)
        .await
        .unwrap();
    assert_eq!((rows.len(), next), (1, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn automatic_rule_lists_its_event() {
    let mut node = Node::new();
    let event = node.event(1);
    node.decide(vec![event.clone()]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let subject = |value| Subject::parse("ip", value).unwrap();
    let rules = client
        .read(|state| state.rules(Some("acme"), &|_| true))
        .await
        .unwrap();
    let rule = rules
        .iter()
        .find(|rule| rule.subject == subject("203.0.113.7"))
        .unwrap();
    assert_eq!(
        (rule.action, rule.rests_on.to_vec()),
        (RuleAction::Deny, vec![event.identity().unwrap()])
    );
    assert_eq!(
        rules
            .iter()
            .filter(|rule| rule.subject == subject("203.0.113.8"))
            .count(),
        0
    );
    assert_eq!(
        refused(client.subtree(&rule.key(), 0).await),
        Code::ApiArgument
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn old_outcome_is_proven_by_newest_epoch() {
    let mut node = Node::new();
    let event = node.event(1);
    node.decide(vec![event.clone()]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    client.status().await.unwrap();
    let transaction = node.fifth_validator();
    let last = node.decide(vec![transaction]);
    assert!(last.ends_epoch(), "the transaction was applied");
    assert_eq!(
        client.status().await.unwrap().1.unwrap(),
        last,
        "the client verifies the last decision of the epoch"
    );
    let next = node.decide(vec![node.event(2)]);
    assert_eq!(client.status().await.unwrap().1.unwrap(), next);
    assert_eq!(
        (
            client.light_client().epoch(),
            client.light_client().committee().set.n()
        ),
        (Epoch::new(1), 5)
    );
    let old = client
        .item(event.identity().unwrap(), 0)
        .await
        .unwrap()
        .unwrap()
        .verified;
    assert_eq!(
        (old.assurance, old.certified_epoch),
        (Assurance::Verified, Epoch::new(1))
    );
    let leader = client.block(1, 0, 10).await.unwrap();
    assert_eq!(
        (
            leader.items[0].item.clone(),
            leader.block.unwrap().header.height
        ),
        (event, Height::new(1))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn new_client_verifies_old_decision_at_epoch_boundary() {
    let mut node = Node::new();
    node.decide(vec![node.fifth_validator()]);
    let old = node.decide(vec![node.event(1)]);
    assert!(node.decide(vec![node.next_validator(6)]).ends_epoch());
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let found = client.block(old.height.get(), 0, 0).await.unwrap();
    assert_eq!(
        (found.decision, client.light_client().epoch()),
        (old, Epoch::new(2))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn uncertified_outcome_is_not_returned() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let event = node.event(1);
    let id = event.identity().unwrap();
    let decision = node.apply(vec![event]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    assert!(client.item(id, 0).await.unwrap().is_none());
    assert_eq!(
        refused(client.block(decision.height.get(), 0, 0).await),
        Code::ApiNotFound
    );
    let waiting = tokio::spawn(async move {
        client
            .item(id, 30_000)
            .await
            .unwrap()
            .unwrap()
            .verified
            .height
    });
    node.certify(&decision);
    assert_eq!(waiting.await.unwrap(), decision.height);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_epoch_change_above_the_certified_height_is_not_returned() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let last = node.apply(vec![node.fifth_validator()]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let mut count = async || {
        let reply = client
            .raw()
            .epoch_changes(pb::EpochChangesRequest { from_epoch: 0 })
            .await
            .unwrap();
        reply.into_inner().epoch_changes.len()
    };
    assert_eq!(count().await, 0);
    node.certify(&last);
    assert_eq!(count().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn load_reports_outcome_of_each_event() {
    let node = Node::new();
    let events: Vec<_> = (1..=300)
        .map(|seq| node.event(seq).bytes().to_vec())
        .collect();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let requests: Vec<_> = events
        .chunks(70)
        .map(|events| pb::LoadRequest {
            bundles: events.to_vec(),
        })
        .chain([pb::LoadRequest {
            bundles: vec![b"no event".to_vec()],
        }])
        .collect();
    let mut answers = client
        .raw()
        .load(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    let (mut applied, mut highest, mut certified, mut refused) = (Vec::new(), 0, 0, Vec::new());
    while let Some(reply) = answers.message().await.unwrap() {
        for block in reply.applied {
            assert!(
                block
                    .outcomes
                    .iter()
                    .all(|code| *code == u32::from(Code::EventApplied.number()))
            );
            applied.extend(block.numbers);
            highest = highest.max(block.height);
        }
        certified = certified.max(reply.certified);
        refused.extend(reply.refused.into_iter().map(|refused| refused.number));
    }
    applied.sort_unstable();
    assert_eq!((applied, refused), ((0..300).collect(), vec![300]));
    assert!(
        certified >= highest,
        "the call ended at certified height {certified}, below the last outcome at {highest}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn load_reports_each_event_of_overlapping_bundles_with_its_first_outcome() {
    let node = Node::new();
    let spoil_third = |event: &mut Event| {
        if event.seq == 3 {
            event.r#type = "Rule.Deny.v1".into();
        }
    };
    let bundles = [1..=4, 3..=6]
        .map(|seqs| node.bundle_with(seqs, spoil_third).bytes().to_vec())
        .into();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let mut replies = client
        .raw()
        .load(tokio_stream::once(pb::LoadRequest { bundles }))
        .await
        .unwrap()
        .into_inner();
    let mut found = Vec::new();
    while let Some(reply) = replies.message().await.unwrap() {
        assert_eq!(reply.refused, []);
        for block in reply.applied {
            found.extend(
                block
                    .numbers
                    .into_iter()
                    .zip(block.positions)
                    .zip(block.outcomes),
            );
        }
    }
    found.sort_unstable();
    let outcome = |place| {
        if [(0, 2), (1, 0)].contains(&place) {
            Code::RuleRequest
        } else {
            Code::EventApplied
        }
    };
    let places = (0..2).flat_map(|number| (0..4).map(move |position| (number, position)));
    assert_eq!(
        found,
        places
            .map(|place| (place, u32::from(outcome(place).number())))
            .collect::<Vec<_>>()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_load_message_fails_call() {
    let node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let mut load = async |events| {
        let requests = tokio_stream::iter([pb::LoadRequest { bundles: events }]);
        let mut answers = client.raw().load(requests).await.unwrap().into_inner();
        timeout(TIMEOUT, answers.message())
            .await
            .unwrap()
            .unwrap_err()
            .code()
    };
    assert_eq!(
        load(vec![Vec::new(); 8193]).await,
        tonic::Code::InvalidArgument,
        "too many bundles"
    );
    assert_eq!(
        load(vec![vec![0; 5 * 1024 * 1024]]).await,
        tonic::Code::OutOfRange,
        "too many bytes"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_loads_block_neither_other_clients_nor_the_node() {
    let node = Node::new();
    let (engine, chain) = (node.engine.clone(), node.chain_id());
    let events: Vec<_> = (1..=40).map(|seq| node.event(seq)).collect();
    let (endpoint, _stop) = serve_grpc(engine.clone()).await;
    let (mut stalled, honest) = (
        client(&endpoint, chain).await,
        client(&endpoint, chain).await,
    );
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let mut unread = Vec::new();
    for _ in 0..16 {
        let requests = vec![
            pb::LoadRequest {
                bundles: vec![vec![0]; 8192]
            };
            4
        ];
        // The node may close this connection because of its memory use.
        unread.push(stalled.raw().load(tokio_stream::iter(requests)).await);
    }
    for pair in events.chunks(2) {
        timeout(TIMEOUT, honest.submit(&pair[0]))
            .await
            .unwrap()
            .unwrap();
        let from_node = engine.submit(
            ItemSender::Reports,
            ItemKind::Event,
            pair[1].bytes().to_vec(),
        );
        timeout(TIMEOUT, from_node).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn load_with_closed_window_does_not_block_queue() {
    let mut node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let address =
        tonic::transport::Endpoint::from_shared(format!("http://{}", endpoint.grpc)).unwrap();
    let channel = address
        .initial_stream_window_size(0)
        .connect()
        .await
        .unwrap();
    let mut stalled = pb::node_client::NodeClient::new(channel);
    // One message stays within the memory budget, so the node keeps the connection open.
    let request = pb::LoadRequest {
        bundles: vec![vec![0]; 8192],
    };
    let _unread = stalled.load(tokio_stream::iter([request])).await.unwrap();
    for _ in 0..8192 {
        timeout(TIMEOUT, node.admit_only()).await.unwrap();
    }
    let (event, honest) = (node.event(1), client(&endpoint, node.chain_id()).await);
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    timeout(TIMEOUT, honest.submit(&event))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_stream_leaves_room_for_other_calls_of_its_client() {
    let mut node = Node::new();
    for _ in 0..1000 {
        node.decide(Vec::new());
    }
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let channels = Channels::default().on_small_host();
    let mut client = Client::connect(&channels, &endpoint, node.chain_id())
        .await
        .unwrap();
    let request = pb::DecisionsRequest {
        from_height: 1,
        since_ms: 0,
    };
    let mut unread = client.raw().decisions(request).await.unwrap().into_inner();

    for _ in 0..200 {
        timeout(TIMEOUT, client.status()).await.unwrap().unwrap();
    }

    let mut bytes = 0;
    while bytes <= 256 * 1024 {
        let reply = timeout(TIMEOUT, unread.message()).await;
        let reply = reply.expect("the stream is larger than its window");
        bytes += prost::Message::encoded_len(&reply.unwrap().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn decision_stream_is_a_gapless_hash_chain() {
    let mut node = Node::new();
    for seq in 1..=3 {
        node.decide(vec![node.event(seq)]);
    }
    let (endpoint, stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    let request = pb::DecisionsRequest {
        from_height: 1,
        since_ms: 0,
    };
    let mut answers = client.raw().decisions(request).await.unwrap().into_inner();
    let mut previous = DecisionHash(node.chain_id().0);
    for expected in [3, 1] {
        let reply = answers.next().await.unwrap().unwrap();
        assert_eq!(reply.decisions.len(), expected);
        for bytes in &reply.decisions {
            let decision: Decision = decode_canonical(bytes).unwrap();
            assert_eq!(decision.previous, previous);
            previous = decision.hash();
        }
        let certificate: DecisionCertificate = decode_canonical(&reply.certificate).unwrap();
        assert_eq!(certificate.decision, previous);
        node.decide(Vec::new());
    }
    drop(stop);
    while let Some(Ok(_)) = answers.next().await {}
}

#[tokio::test(flavor = "multi_thread")]
async fn halted_node_serves_only_status() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    node.status
        .send_modify(|status| status.state = NodeState::Halted("another result".into()));
    let (status, newest) = client.status().await.unwrap();
    assert_eq!(
        (status.state(), status.reason.as_str()),
        (pb::NodeState::Halted, "another result")
    );
    assert!(newest.is_none());
    assert_eq!(
        refused(client.row(b"any".to_vec(), 0).await),
        Code::NodeHalted
    );
    assert_eq!(refused(client.block(1, 0, 0).await), Code::NodeHalted);

    node.status.send_modify(|status| {
        (status.state, status.is_removed) = (NodeState::Waiting("removed".into()), true);
    });
    assert_eq!(client.status().await.unwrap().0.reason, "removed");
    assert_eq!(
        refused(client.row(b"any".to_vec(), 0).await),
        Code::NodeHalted
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn request_beyond_limit_is_refused_or_truncated() {
    let mut node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client = client(&endpoint, node.chain_id()).await;
    assert_eq!(
        refused(client.block(0, 0, 0).await),
        Code::NodeNotReady,
        "no height is certified yet"
    );
    node.decide((1..=150).map(|seq| node.event(seq)).collect());
    assert_eq!(client.block(0, 0, 1000).await.unwrap().items.len(), 100);
    assert_eq!(client.block(0, 140, 100).await.unwrap().items.len(), 10);
    let large = pb::SubmitRequest {
        item: Some(pb::submit_request::Item::Bundle(vec![0; 5 * 1024 * 1024])),
    };
    assert_eq!(
        client.raw().submit(large).await.unwrap_err().code(),
        tonic::Code::OutOfRange
    );
    let empty = client
        .raw()
        .submit(pb::SubmitRequest { item: None })
        .await
        .unwrap_err();
    assert_eq!(empty.code(), tonic::Code::InvalidArgument);
    let unknown = ItemId(node.chain_id().0);
    assert!(client.item(unknown, 0).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn health_and_reflection_are_served() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::{
        ServerReflectionRequest, server_reflection_response::MessageResponse,
    };

    let node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let address = format!("http://{}", endpoint.grpc);
    let channel = tonic::transport::Endpoint::from_shared(address)
        .unwrap()
        .connect()
        .await
        .unwrap();
    let mut health = HealthClient::new(channel.clone());
    let service = "cybermesh.api.v1.Node".to_owned();
    let mut updates = health
        .watch(HealthCheckRequest {
            service: service.clone(),
        })
        .await
        .unwrap()
        .into_inner();
    let mut until =
        async |status| while updates.message().await.unwrap().unwrap().status() != status {};
    timeout(TIMEOUT, until(ServingStatus::Serving))
        .await
        .unwrap();
    node.status.send_modify(|status| {
        status.state = NodeState::Waiting("no validator is connected".into())
    });
    timeout(TIMEOUT, until(ServingStatus::NotServing))
        .await
        .unwrap();

    let question = MessageRequest::ListServices(String::new());
    let question = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    };
    let mut tools = ServerReflectionClient::new(channel);
    let mut answers = tools
        .server_reflection_info(tokio_stream::once(question))
        .await
        .unwrap()
        .into_inner();
    let answer = answers.message().await.unwrap().unwrap().message_response;
    let Some(MessageResponse::ListServicesResponse(list)) = answer else {
        panic!("{answer:?}")
    };
    assert!(
        list.service.iter().any(|listed| listed.name == service),
        "{list:?}"
    );
}
