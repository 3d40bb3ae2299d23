//! What is gossiped reaches those without a link, if everybody on the way finds it good.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)]

mod common;

use cybermesh_proto::network::{Destination, MessageAcceptance, Network as _};
use cybermesh_proto::peer::Kind;

use common::{Node, Plan};

/// Three in a row: the first and the last have no link.
async fn row() -> [Node; 3] {
    let first = Plan::new(0).start().await;
    let middle = Plan::new(1).knows([&first]).start().await;
    let last = Plan::new(2).knows([&middle]).start().await;
    first.linked(1).await;
    last.linked(1).await;
    middle.linked(2).await;
    [first, middle, last]
}

/// Sends messages with growing numbers from the first on, until one has come by gossip and not straight; answers its number.
async fn until_gossiped(first: &Node, middle: &mut Node, verdict: MessageAcceptance, number: &mut u8) -> u8 {
    loop {
        *number += 1;
        first.links.send(Destination::All, Kind::Proposal, vec![*number].into());
        if let (_, _, bytes, Some(gossip_id)) = middle.message().await {
            middle.links.report_validation(gossip_id, verdict);
            return bytes[0];
        }
    }
}

#[tokio::test]
async fn only_what_was_judged_good_is_passed_on() {
    let [first, mut middle, mut last] = row().await;
    let mut number = 0;
    let unclear = until_gossiped(&first, &mut middle, MessageAcceptance::Ignore, &mut number).await;
    let bad = until_gossiped(&first, &mut middle, MessageAcceptance::Reject, &mut number).await;
    let good = until_gossiped(&first, &mut middle, MessageAcceptance::Accept, &mut number).await;
    let (from, kind, bytes, _) = last.message().await;
    assert_eq!((from, kind), (last.number(1), Kind::Proposal));
    assert_eq!(bytes, [good], "{unclear} was unclear and {bad} bad");
    middle.until(|peers| peers.iter().any(|peer| peer.penalty > 0.0)).await;
}

#[tokio::test]
async fn the_same_bytes_sent_again_go_straight() {
    let [first, mut middle, _last] = row().await;
    let mut number = 0;
    let known = until_gossiped(&first, &mut middle, MessageAcceptance::Accept, &mut number).await;
    first.links.send(Destination::All, Kind::Proposal, vec![known].into());
    let (_, _, bytes, gossip_id) = middle.message().await;
    assert_eq!((bytes, gossip_id), (vec![known], None));
}

#[tokio::test]
async fn a_heartbeat_arrives_by_gossip_and_straight_from_its_author() {
    let [first, mut middle, _last] = row().await;
    until_gossiped(&first, &mut middle, MessageAcceptance::Accept, &mut 0).await;
    first.links.send(Destination::All, Kind::Heartbeat, vec![0].into());
    let mut gossiped = [middle.message().await.3.is_some(), middle.message().await.3.is_some()];
    gossiped.sort_unstable();
    assert_eq!(gossiped, [false, true]);
}

#[tokio::test]
async fn what_follows_on_the_heels_of_a_message_of_full_length_arrives() {
    let [first, mut middle, _last] = row().await;
    until_gossiped(&first, &mut middle, MessageAcceptance::Ignore, &mut 0).await;
    for round in 0..8 {
        let lengths = [Kind::Proposal.bytes_max(), 4000, 4001, 4002, 4003];
        for length in lengths {
            first.links.send(Destination::All, Kind::Proposal, vec![round; length].into());
        }
        for length in lengths {
            let (_, _, bytes, gossip_id) = middle.message().await;
            assert_eq!((bytes.len(), gossip_id.is_some()), (length, true));
        }
    }
}

#[tokio::test]
async fn gossip_of_a_doubted_peer_is_not_taken_and_what_it_sends_straight_is() {
    let [first, mut middle, _last] = row().await;
    let mut number = 0;
    until_gossiped(&first, &mut middle, MessageAcceptance::Accept, &mut number).await;
    for _ in 0..3 {
        middle.links.penalize(middle.number(0));
    }
    middle.until(|peers| peers.iter().any(|peer| peer.penalty > 2.5)).await;
    let bytes = vec![number + 1];
    for _ in 0..2 {
        first.links.send(Destination::All, Kind::Proposal, bytes.clone().into());
    }
    let (_, _, arrived, gossip_id) = middle.message().await;
    assert_eq!((arrived, gossip_id), (bytes, None));
}
