//! The worked example of `docs/verify.md`: one receipt and one state proof, with every hash on the way to the genesis.

use cybermesh_proto::Digest;
use cybermesh_proto::agree::{AttestationStatement, Decision, Statement as _};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::merkle::{leaf_hash, node_hash};
use cybermesh_proto::receipt::Grounds;
use cybermesh_proto::state_proof::StateLeaf;
use cybermesh_proto::wire::encode_canonical;
use serde_json::{Value, json};

use super::samples::story;
use super::states::{Rows, leaves, proof, subtree};
use super::{Case, Suite, hex};

pub(super) fn suite() -> Suite {
    let chain = &story().chain;
    // The hashes of these keys begin with the bits 11, 00 and 10.
    let rows: Rows =
        [(b"a", b"1"), (b"b", b"2"), (b"k", b"3")].map(|(key, value)| (key.to_vec(), value.to_vec())).into();
    let state = proof(&rows, b"a", 4);
    let mut receipt = chain.receipt_under_newest(1, 1);
    let Grounds::History(top) = &mut receipt.grounds else { panic!("a proof through the history") };
    top.decision.state_root = subtree(&leaves(&rows), 0);
    top.certificate = chain.certify(&top.decision);
    let end = &chain.epoch_changes[0].decision;
    let tx_leaf = leaf_hash(&encode_canonical(&receipt.leaf));
    let history_leaf = leaf_hash(receipt.decision.hash().0.as_bytes());
    let row = StateLeaf::of(b"a", b"1");
    let signed = |decision: &Decision| sha256(&[&AttestationStatement::of(decision).signing_bytes()]);
    let steps: [(&str, Digest); 26] = [
        ("chain", chain.genesis.chain().0),
        ("set 0", end.validator_set_hash),
        ("event id", receipt.leaf.item.identity().unwrap().0),
        ("tx leaf", tx_leaf),
        ("tx path 0", receipt.path[0]),
        ("tx node", node_hash(&receipt.path[0], &tx_leaf)),
        ("tx path 1", receipt.path[1]),
        ("tx root", receipt.decision.tx.root),
        ("decision 1", receipt.decision.hash().0),
        ("history leaf", history_leaf),
        ("history path 0", top.path[0]),
        ("history node", node_hash(&top.path[0], &history_leaf)),
        ("history path 1", top.path[1]),
        ("history root", top.decision.history_root),
        ("decision 2", end.hash().0),
        ("signed 2", signed(end)),
        ("set 1", end.next_validator_set_hash),
        ("decision 4", top.decision.hash().0),
        ("signed 4", signed(&top.decision)),
        ("key hash", row.key),
        ("value hash", row.value),
        ("state leaf", subtree(&[row], 2)),
        ("sibling 0", state.siblings[0]),
        ("state node", subtree(&leaves(&rows)[1..], 1)),
        ("sibling 1", state.siblings[1]),
        ("state root", top.decision.state_root),
    ];
    let case = Case::new("a receipt and a state proof")
        .bytes("chain", chain.genesis.chain().0.as_bytes())
        .bytes("receipt", &encode_canonical(&receipt))
        .bytes("state_proof", &encode_canonical(&state))
        .with(
            "steps",
            steps.iter().map(|(name, hash)| json!([name, hex(hash.as_bytes())])).collect::<Value>(),
        )
        .with("expect", "verified");
    Suite::new("example", vec![case])
}
