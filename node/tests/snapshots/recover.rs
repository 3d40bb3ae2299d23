//! `cybermesh cluster recover`. The scenario `drill` runs the continued chain.

use std::fs;

use cybermesh_keys::Signer as _;
use cybermesh_model::rows::{ProducerId, Stream, keys, read};
use cybermesh_server::home::Home;
use serde_json::json;

use crate::common::Workspace;
use crate::snapshots::commands::save;
use crate::snapshots::source::node_in_second_epoch;
use crate::test_node::Node;

/// Writes the genesis `out`, and returns its hash.
fn recover(workspace: &Workspace, node: &Node, out: &str) -> String {
    let answer = workspace.json(&[
        "cluster",
        "recover",
        "backup",
        "--genesis",
        &node.chain_id().to_string(),
        "--out",
        out,
    ]);
    answer["genesis"].as_str().unwrap().to_owned()
}

fn install<'a>(file: &'a str, hash: &'a str, home: &'a str) -> [&'a str; 9] {
    ["cluster", "recover", file, "--install", "genesis.new.cbor", "--genesis", hash, "--home", home]
}

#[tokio::test(flavor = "multi_thread")]
async fn home_continues_the_snapshot_and_has_only_one_first_boot() {
    let node = node_in_second_epoch();
    let workspace = Workspace::new();
    save(&workspace, &node).await;
    let hash = recover(&workspace, &node, "genesis.new.cbor");
    assert_ne!(recover(&workspace, &node, "other"), hash);
    let folder = workspace.folder.path().join("new");
    for first_boot in [true, false] {
        assert!(workspace.fails(&install("backup", &hash, "new"), &[]).1.contains("instance exists"));
        fs::remove_dir_all(folder.join("data")).unwrap();
        let installed = workspace.json(&install("backup", &hash, "new"));
        let home = Home::open(&folder, &[]).unwrap();
        assert_eq!(home.genesis.chain().to_string(), hash);
        assert_eq!(home.genesis.genesis().validators.n(), 5, "the validators of the snapshot go on");
        let stores = home.stores().unwrap();
        assert_eq!((stores.found.first_boot, stores.lost.is_set()), (first_boot, !first_boot));
        let state = stores.state.reader();
        let producer = ProducerId { tenant: "acme", kid: node.producer.key_list().kid() };
        assert_eq!(installed["state_root"], state.newest().state_root.to_string());
        assert_eq!(read::<Stream>(state, &keys::stream(producer, 0)).unwrap().unwrap().top, 4);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_validators_take_over_with_equal_states() {
    let node = node_in_second_epoch();
    let workspace = Workspace::new();
    save(&workspace, &node).await;
    let old = node.chain_id().to_string();
    let flags = [1, 2, 3, 4].map(|n| format!("--validator=node-{n}=cluster/node-{n}/keys/validator.key.pub"));
    let command =
        [&["cluster", "recover", "backup", "--genesis", &old][..], &flags.each_ref().map(String::as_str)]
            .concat();
    assert_eq!(workspace.fails(&command[..8], &[]).2, "validator_set.size");
    let answer = workspace.json(&command);
    assert_eq!(answer["validators"], json!(["node-1", "node-2", "node-3", "node-4"]));
    let [one, other] = [1, 2].map(|number| {
        let home = workspace.home(number);
        fs::remove_dir_all(home.join("data")).unwrap();
        workspace.json(&install("backup", answer["genesis"].as_str().unwrap(), home.to_str().unwrap()));
        let home = Home::open(&home, &[]).unwrap();
        assert!(home.member().is_some());
        home.stores().unwrap().state.reader().newest()
    });
    assert_eq!(one, other);
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_or_later_snapshot_and_old_hash_are_refused_and_change_nothing() {
    let mut node = node_in_second_epoch();
    let workspace = Workspace::new();
    save(&workspace, &node).await;
    let path = |name: &str| workspace.folder.path().join(name);
    let bytes = fs::read(path("backup")).unwrap();
    fs::write(path("cut"), &bytes[..bytes.len() - 1]).unwrap();
    let old = node.chain_id().to_string();
    let cut = workspace.fails(&["cluster", "recover", "cut", "--genesis", &old], &[]).2;
    let hash = recover(&workspace, &node, "genesis.new.cbor");
    node.decide(Vec::new());
    let later = Workspace::new();
    save(&later, &node).await;
    fs::copy(later.folder.path().join("backup"), path("later")).unwrap();

    fs::remove_dir_all(path("new/data")).unwrap();
    for (file, hash, code) in
        [("cut", &hash, cut.as_str()), ("later", &hash, "genesis.other"), ("backup", &old, "genesis.other")]
    {
        assert_eq!(workspace.fails(&install(file, hash, "new"), &[]).2, code, "{file}");
        assert!(!path("new/data").exists());
        assert_eq!(Home::open(&path("new"), &[]).unwrap().genesis.chain(), node.chain_id());
    }
}
