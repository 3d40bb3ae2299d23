//! A node lies about the administrators, or about the outcome of a motion.

use cybermesh_api::pb;
use cybermesh_client::{Channels, Cluster};
use cybermesh_fixtures::keys::NamedSigner;
use cybermesh_keys::Signer as _;
use cybermesh_operator::motion::{Motion, Stage};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::ChangeAdministrators;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::wire::encode_canonical;
use prost::Message as _;

use super::ProxiedClient;
use crate::api::test_node::{Node, endpoint_at};

/// Returns a motion that makes `new-1` and `new-2` the administrators.
fn handover(node: &Node, signers: &[&str]) -> Motion {
    let mut new = ["new-1", "new-2"].map(NamedSigner::validator);
    new.sort_by_key(|signer| signer.key_list().kid());
    let key_lists = new
        .iter()
        .map(|signer| encode_canonical(signer.key_list()))
        .collect();
    let action = Action::ChangeAdministrators(ChangeAdministrators {
        threshold: 2,
        key_lists,
    });

    let mut motion = Motion::new(
        node.chain_id(),
        node.began_us / 1000 + 86_400_000,
        "handover",
        action,
    )
    .unwrap();
    for name in signers {
        let signer = NamedSigner::validator(name);
        let signatures = signer.sign(&motion.signed.signing_bytes()).unwrap();
        motion.bytes = motion.signed.signed_by(signer.key_list().kid(), signatures);
        motion.signed = SignedGovernance::decode_proposed(&motion.bytes).unwrap();
    }
    motion
}

async fn stage(motion: &Motion, nodes: &[&ProxiedClient]) -> Stage {
    let cluster = Cluster::new(
        motion.chain(),
        nodes
            .iter()
            .map(|node| endpoint_at(&node.address))
            .collect(),
        Channels::default(),
    );
    motion.advance(&cluster, 1).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_hides_neither_the_administrators_nor_an_outcome() {
    let mut node = Node::new();
    let mut behind = Node::new();
    node.decide(Vec::new());
    behind.decide(Vec::new());
    let decided = handover(&node, &["admin-1", "admin-2"]);
    node.decide(vec![
        ItemKind::Governance.item(decided.bytes.clone()).unwrap(),
    ]);
    let honest = ProxiedClient::new(&node).await;
    let stale = ProxiedClient::new(&behind).await;
    let mut liar = ProxiedClient::new(&node).await;

    liar.forge(|bytes| {
        if let Ok(mut reply) = pb::SubtreeReply::decode(bytes.as_slice())
            && reply.rows.pop().is_some()
        {
            *bytes = reply.encode_to_vec();
        }
    });
    assert!(liar.client.administrators().await.is_err());
    let open = handover(&node, &["new-1"]);
    for first in [&liar, &stale] {
        assert!(matches!(
            stage(&open, &[first, &honest]).await,
            Stage::NeedsSignatures(2)
        ));
    }

    // Only the receipt contains the motion's reason.
    liar.forge(|bytes| {
        if bytes.windows(8).any(|window| window == b"handover") {
            bytes.clear();
        }
    });
    assert!(matches!(
        stage(&decided, &[&liar, &honest]).await,
        Stage::Decided(_)
    ));
    assert!(matches!(
        stage(&decided, &[&stale, &liar]).await,
        Stage::Unreadable(2)
    ));
}
