//! The forwarder's source, with nodes that lie, stay silent or have pruned.

mod command;
mod commits;
mod slow;

use std::net::TcpListener;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_client::{
    Channels, Cluster, Detail, Endpoint, HeightSource, ProvenHeight, ReadHeights as _, SourceError,
};
use cybermesh_proto::Height;
use futures::StreamExt as _;
use futures::stream::{BoxStream, pending};
use prost::Message as _;
use tokio::time::timeout;
use tonic::Status;

use crate::api::forged_replies::{ProxiedClient, node_with_blocks};
use crate::api::test_node::rights::{grant, revoke, unlimited};
use crate::api::test_node::{Node, endpoint_at, serve_grpc};

pub type Pages = BoxStream<'static, Result<pb::HeightsReply, Status>>;
/// A change to a whole stream of heights.
pub type StreamForgery = Box<dyn Fn(Pages) -> Pages + Send>;

const TIMEOUT: Duration = Duration::from_secs(120);

fn source(node: &Node, nodes: &[&Endpoint], detail: Detail) -> HeightSource {
    cluster(node, nodes, Channels::default()).follow("test", detail)
}

fn cluster(node: &Node, nodes: &[&Endpoint], channels: Channels) -> Cluster {
    let nodes = nodes.iter().copied().cloned().collect();
    Cluster::new(node.chain_id(), nodes, channels)
}

async fn read(source: &mut HeightSource, from: u64) -> Result<Vec<ProvenHeight>, SourceError> {
    timeout(TIMEOUT, source.read(Height::new(from)))
        .await
        .unwrap()
}

fn numbers(heights: &[ProvenHeight]) -> Vec<u64> {
    heights
        .iter()
        .map(|height| height.decision.height.get())
        .collect()
}

fn faulty(proxied: &ProxiedClient, forgery: impl Fn(Pages) -> Pages + Send + 'static) -> Endpoint {
    *proxied.heights.lock().unwrap() = Some(Box::new(forgery));
    Endpoint {
        name: "faulty".into(),
        ..endpoint_at(&proxied.address)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn source_reads_across_epochs_and_then_follows_the_chain() {
    let mut node = node_with_blocks();
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let mut source = source(&node, &[&honest], Detail::Items);
    let heights = read(&mut source, 1).await.unwrap();
    let contents = heights
        .iter()
        .map(|height| height.contents.as_ref().unwrap());
    let found: Vec<_> = contents
        .map(|content| {
            (
                content.items.len(),
                content.validators.n(),
                content.qc.is_some(),
            )
        })
        .collect();
    assert_eq!(found, [(2, 4, true), (1, 4, true), (1, 5, true)]);
    assert_eq!(
        heights[0]
            .leaves
            .iter()
            .filter(|leaf| leaf.topic == "control.events.v1")
            .count(),
        2
    );

    node.decide(vec![node.next_validator(6)]);
    assert_eq!(numbers(&read(&mut source, 4).await.unwrap()), [4]);
    let newest = node.decide(Vec::new());
    assert_eq!(numbers(&read(&mut source, 5).await.unwrap()), [5]);
    assert_eq!(source.newest().await, Ok(newest));
    assert_eq!(numbers(&read(&mut source, 3).await.unwrap()), [3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn height_larger_than_a_message_arrives_whole() {
    let mut node = Node::new();
    node.decide_large();
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    for detail in [Detail::Records, Detail::Items, Detail::Commits] {
        let height = read(&mut source(&node, &[&honest], detail), 1)
            .await
            .unwrap()
            .remove(0);
        assert_eq!(
            height
                .leaves
                .iter()
                .filter(|leaf| leaf.event.len() > 60_000)
                .count(),
            100
        );
        assert_eq!(
            height.contents.map(|contents| contents.items.len()),
            (detail == Detail::Items).then_some(100)
        );
        assert_eq!(height.commit.is_some(), detail == Detail::Commits);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn page_needs_only_its_own_batches() {
    let mut node = Node::new();
    node.stored_batches = 24;
    node.decide_large();
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let mut client =
        pb::node_client::NodeClient::new(Channels::default().open(&honest).await.unwrap());
    let request = pb::HeightsRequest {
        from_height: 1,
        items: true,
        ..Default::default()
    };
    let mut pages = client.heights(request).await.unwrap().into_inner();
    for _ in 0..2 {
        assert!(
            pages.message().await.unwrap().unwrap().encoded_len()
                >= cybermesh_api::HEIGHTS_PAGE_BYTES
        );
    }
    assert!(
        pages.message().await.is_err(),
        "the third page needs the lost batch"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn lying_node_is_named_and_the_next_node_is_asked() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let expected = read(&mut source(&node, &[&honest], Detail::Items), 1)
        .await
        .unwrap();
    let forgeries: [fn(&mut pb::HeightsReply); 6] = [
        |page| drop(page.parts[0].leaves.pop()),
        |page| page.parts[0].leaves[0][40] ^= 1,
        |page| page.parts[0].items.swap(0, 1),
        |page| drop(page.parts.remove(0)),
        |page| page.proof = None,
        |page| *page.proof.as_mut().unwrap().certificate.last_mut().unwrap() ^= 1,
    ];
    for (number, forge) in forgeries.into_iter().enumerate() {
        let forged = move |page: Result<pb::HeightsReply, Status>| {
            let mut page = page?;
            forge(&mut page);
            Ok::<_, Status>(page)
        };
        let liar = faulty(&proxied, move |pages| pages.map(forged).boxed());
        let error = read(&mut source(&node, &[&liar], Detail::Items), 1)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("the reply of faulty failed verification"),
            "forgery {number}: {error}"
        );
        let heights = read(&mut source(&node, &[&liar, &honest], Detail::Items), 1)
            .await
            .unwrap();
        assert_eq!(
            (numbers(&heights), &heights[0].leaves),
            (vec![1, 2, 3], &expected[0].leaves)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn height_of_an_unknown_format_is_unproven_and_the_next_node_is_asked() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let raise_format = |page: Result<pb::HeightsReply, Status>| {
        let mut page = page?;
        page.proof.as_mut().unwrap().decision[1] += 1;
        Ok::<_, Status>(page)
    };
    let newer = faulty(&proxied, move |pages| pages.map(raise_format).boxed());
    let error = read(&mut source(&node, &[&newer], Detail::Records), 1)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("unproven"), "{error}");
    assert_eq!(
        numbers(
            &read(&mut source(&node, &[&newer, &honest], Detail::Records), 1)
                .await
                .unwrap()
        ),
        [1, 2, 3]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_goes_silent_does_not_stall_the_source() {
    let mut node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let silent = faulty(&proxied, |pages| pages.take(1).chain(pending()).boxed());
    let mut source = source(&node, &[&silent, &honest], Detail::Records);
    assert_eq!(numbers(&read(&mut source, 1).await.unwrap()), [1, 2, 3]);
    node.decide(vec![node.event(4)]);
    assert_eq!(numbers(&read(&mut source, 4).await.unwrap()), [4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn height_counts_as_pruned_only_if_enough_nodes_agree() {
    let (mut full, mut pruned) = (Node::new(), Node::new());
    for seq in 1..=4 {
        let event = full.event(seq);
        assert_eq!(full.decide(vec![event.clone()]), pruned.decide(vec![event]));
    }
    pruned.prune(3, 3);
    let (keeping, _stop_keeping) = serve_grpc(full.engine.clone()).await;
    let (first, _stop_first) = serve_grpc(pruned.engine.clone()).await;
    let (second, _stop_second) = serve_grpc(pruned.engine.clone()).await;
    let away = endpoint_at("127.0.0.1:1");
    let gap = pruned_below(3);

    let heights = read(
        &mut source(&full, &[&first, &second, &keeping], Detail::Records),
        1,
    )
    .await
    .unwrap();
    assert_eq!(numbers(&heights), [1, 2, 3, 4]);
    let alone = read(&mut source(&full, &[&first, &away], Detail::Records), 1)
        .await
        .unwrap_err();
    assert!(matches!(alone, SourceError::Unavailable(_)), "{alone}");
    assert_eq!(
        read(
            &mut source(&full, &[&first, &away, &second], Detail::Records),
            1
        )
        .await
        .unwrap_err(),
        gap
    );
    assert_eq!(
        read(&mut source(&full, &[&first], Detail::Records), 1)
            .await
            .unwrap_err(),
        gap
    );

    // A liar can neither deny the gap nor widen it.
    let proxied = ProxiedClient::new(&pruned).await;
    let liar = endpoint_at(&proxied.address);
    proxied.forge(claim_oldest(1));
    assert_eq!(
        read(
            &mut source(&full, &[&liar, &first, &second], Detail::Records),
            1
        )
        .await
        .unwrap_err(),
        gap
    );
    proxied.forge(claim_oldest(4));
    assert_eq!(
        read(&mut source(&full, &[&liar, &first], Detail::Records), 1)
            .await
            .unwrap_err(),
        gap
    );
    // An offer above the node's proven height does not count.
    proxied.forge(claim_oldest(6));
    let beyond = read(&mut source(&full, &[&liar], Detail::Records), 1)
        .await
        .unwrap_err();
    assert!(matches!(beyond, SourceError::Unavailable(_)), "{beyond}");
}

fn pruned_below(oldest: u64) -> SourceError {
    SourceError::Pruned {
        oldest: Height::new(oldest),
    }
}

/// Changes the oldest height in a status. Other replies pass unchanged.
fn claim_oldest(oldest: u64) -> impl Fn(&mut Vec<u8>) + Send + Sync + 'static {
    move |bytes: &mut Vec<u8>| {
        if let Ok(status) = pb::Status::decode(bytes.as_slice())
            && status.proof.is_some()
        {
            *bytes = pb::Status {
                oldest_items: oldest,
                ..status
            }
            .encode_to_vec();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_keeps_refusing_its_own_oldest_height_is_no_longer_believed() {
    let mut node = Node::new();
    for seq in 1..=8 {
        node.decide(vec![node.event(seq)]);
    }
    node.prune(7, 7);
    let (first, _stop_first) = serve_grpc(node.engine.clone()).await;
    let (second, _stop_second) = serve_grpc(node.engine.clone()).await;
    let proxied = ProxiedClient::new(&node).await;
    let mut source = source(
        &node,
        &[&endpoint_at(&proxied.address), &first, &second],
        Detail::Records,
    );
    for (from, oldest) in [(1, 2), (2, 3), (3, 4), (4, 7)] {
        proxied.forge(claim_oldest(from + 1));
        assert_eq!(
            read(&mut source, from).await.unwrap_err(),
            pruned_below(oldest)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn newest_height_is_the_highest_that_any_node_proves() {
    let (mut ahead, mut behind) = (Node::new(), Node::new());
    assert_eq!(ahead.decide(Vec::new()), behind.decide(Vec::new()));
    let newest = ahead.decide(Vec::new());
    let (old, _stop_old) = serve_grpc(behind.engine.clone()).await;
    let (new, _stop_new) = serve_grpc(ahead.engine.clone()).await;
    let away = endpoint_at("127.0.0.1:1");
    assert_eq!(
        source(&ahead, &[&old, &away, &new], Detail::Records)
            .newest()
            .await,
        Ok(newest)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_seven_nodes_that_show_an_epoch_of_four_do_not_end_the_wait_for_the_newest_height() {
    let mut behind = Node::new();
    behind.decide(Vec::new());
    let (old, _stop) = serve_grpc(behind.engine.clone()).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let slow = endpoint_at(&listener.local_addr().unwrap().to_string());

    // After an honest answer, the slow nodes would get only 1 s more.
    let mut source = source(
        &behind,
        &[&old, &old, &slow, &slow, &slow, &slow, &slow],
        Detail::Records,
    );
    let answer = timeout(Duration::from_secs(3), source.newest()).await;
    assert!(answer.is_err(), "the source has settled for an old height");
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_needs_an_unlimited_grant_and_ends_with_it() {
    let mut node = Node::new();
    let keys = [
        ("tenant", grant("auditor", "acme")),
        ("all", unlimited("auditor")),
    ];
    let keys = keys.map(|(name, grant)| node.register_key(name, vec![grant]));
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let [mut tenant, mut all] = keys.map(|key| {
        let channels = Channels::default().with_token(&key).unwrap();
        cluster(&node, &[&honest], channels).follow("test", Detail::Records)
    });
    let error = read(&mut tenant, 1).await.unwrap_err().to_string();
    assert!(
        error.contains("for tenant `*`, without limits") && error.contains("authz."),
        "{error}"
    );

    let next = read(&mut all, 1)
        .await
        .unwrap()
        .last()
        .unwrap()
        .decision
        .height
        .next();
    node.govern(vec![revoke("key:all")]);
    let error = read(&mut all, next.get()).await.unwrap_err().to_string();
    assert!(error.contains("authn."), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_for_all_tenants_with_a_limit_gets_no_heights() {
    let mut node = Node::new();
    let mut grants = [(); 3].map(|()| unlimited("auditor"));
    grants[0].clearance = 5;
    grants[1].layer = Some(3);
    grants[2].device = "detector-1".into();
    let mut keys = Vec::new();
    for (name, grant) in ["clearance", "layer", "device"].into_iter().zip(grants) {
        keys.push((name, node.register_key(name, vec![grant])));
    }
    node.decide(Vec::new());
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    for (name, key) in keys {
        let channels = Channels::default().with_token(&key).unwrap();
        let mut heights = cluster(&node, &[&honest], channels).follow("test", Detail::Records);
        let error = read(&mut heights, 1).await.unwrap_err();
        assert!(
            error.to_string().contains("authz.deny"),
            "a limit on the {name}: {error}"
        );
    }
}
