//! A node claims to refuse a redrive that the chain applies.

use std::sync::Mutex;

use cybermesh_api::pb;
use cybermesh_bridge::dlq::redrive::{self, Candidate, RedriveResult};
use cybermesh_client::Cluster;
use cybermesh_keys::{KeyRole, KeySet, Signer as _};
use cybermesh_proto::Code;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{RegisterKey, Role};
use cybermesh_proto::wire::encode_canonical;
use prost::Message as _;

use super::ProxiedClient;
use super::forged_loads::cluster_of;
use crate::api::test_node::{Node, endpoint_at};

/// Returns an event that a block has rejected as dated a day ahead. That day has since passed.
fn rejected_event(node: &mut Node) -> SignedEvent {
    let item = node.event_with(1, |event| event.created_at_ms += 86_400_000);
    node.decide(vec![item.clone()]);
    node.began_us += 86_400_000_000;
    node.decide(Vec::new());
    item.bundle().unwrap().first().clone()
}

fn register_operator(node: &mut Node) -> KeySet {
    let operator = KeySet::generate(KeyRole::Service, Algorithm::MlDsa65).unwrap();
    node.govern(vec![Action::RegisterKey(RegisterKey {
        role: Role::Service.into(),
        key_list: encode_canonical(operator.key_list()),
        tenant: "acme".into(),
        subject: "operator".into(),
        ..Default::default()
    })]);
    operator
}

async fn result_of_redrive(
    cluster: &Cluster,
    operator: &KeySet,
    event: &SignedEvent,
) -> RedriveResult {
    let mut candidates = [Candidate::new(event.clone(), "event.dated_ahead".into())];
    redrive::run(cluster, operator, &mut candidates)
        .await
        .unwrap();
    candidates[0].outcome.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn row_that_proves_success_outweighs_a_failed_submission() {
    let mut node = Node::new();
    let operator = register_operator(&mut node);
    let event = rejected_event(&mut node);
    let proxied = ProxiedClient::new(&node).await;
    let cluster = cluster_of(&node, vec![endpoint_at(&proxied.address)]);

    // The proxy refuses every submission, and keeps it.
    let first = result_of_redrive(&cluster, &operator, &event).await;
    assert!(matches!(first, RedriveResult::Failed(_)), "{first:?}");
    let withheld = proxied.withheld.lock().unwrap().remove(0);
    let Some(pb::submit_request::Item::Redrive(bytes)) = withheld.item else {
        panic!("no redrive was sent")
    };
    let redrive = ItemKind::Redrive.item(bytes).unwrap();

    // A block applies that redrive during the next attempt, once the client has the proof of the
    // rejection.
    let node = Mutex::new(node);
    proxied.forge(move |bytes| {
        if pb::ItemReply::decode(bytes.as_slice()).is_ok_and(|reply| reply.decided.is_some()) {
            node.lock().unwrap().decide(vec![redrive.clone()]);
        }
    });
    let second = result_of_redrive(&cluster, &operator, &event).await;
    assert!(
        matches!(second, RedriveResult::Decided(Code::RedriveApplied)),
        "{second:?}"
    );
}
