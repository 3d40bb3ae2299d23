//! `cybermesh node backup` and `node restore`, against an in-process API server.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use cybermesh_api::pb::SnapshotRequest;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_harness::{Wait, Workspace};
use cybermesh_proto::Code;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::Home;
use cybermesh_server::snapshot::SnapshotFile;
use cybermesh_service::Failure;
use insta::assert_snapshot;
use serde_json::Value;
use tonic::transport::Channel;

use crate::api::test_node::{Node, serve_grpc};
use crate::operations::snapshots::source::{findings, node_in_second_epoch};

/// Saves a snapshot as `backup`, and creates the home `new` for the node's chain.
pub async fn save(workspace: &Workspace, node: &Node) -> Value {
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let chain = node.chain_id().to_string();
    fs::write(
        workspace.path("genesis"),
        encode_canonical(node.genesis.genesis()),
    )
    .unwrap();
    let join = format!("cluster init --join genesis --genesis {chain} --dir new --open-keys");
    workspace
        .cli(join)
        .args(["--peer", "node-1=127.0.0.1:7400"])
        .ok();

    let save = workspace.cli(format!(
        "node backup backup --genesis {chain} --node {}",
        endpoint.grpc
    ));
    let saved = save.json();
    let again = save.json_exits(1);
    assert!(
        again["error"].as_str().unwrap().contains("exists"),
        "{again}"
    );
    // The blocks are dated long ago, and the warning about that is JSON too.
    let printed = save.clone().as_json().run().stderr;
    let warning: Value = serde_json::from_str(printed.lines().next().unwrap()).unwrap();
    assert!(warning["warning"].is_string(), "{printed}");
    saved
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_snapshot_verifies_and_loads_with_the_same_root() {
    let mut node = node_in_second_epoch();
    node.decide(findings(&node, 1001..=2000));
    let certified = node.decide(findings(&node, 2001..=3000));
    node.apply(findings(&node, 5..=6));
    let workspace = Workspace::new();
    let saved = save(&workspace, &node).await;
    assert!(
        saved["rows"].as_u64() > Some(4096),
        "the snapshot has several parts: {saved}"
    );
    let verified = workspace
        .cli(format!(
            "proof verify --snapshot backup --genesis {}",
            node.chain_id()
        ))
        .json();
    let home = workspace.path("new");
    fs::remove_dir_all(home.join("data")).unwrap();
    let load = workspace.cli("node restore backup --home new");
    for answer in [saved, verified, load.json()] {
        assert_eq!(answer["state_root"], certified.state_root.to_string());
    }
    assert_snapshot!(load.run(), @"
    --- stderr
    error: new/data/state exists
      code     config.home (551)
      meaning  A file or directory is missing, in use or already there, or does not fit the other files of the home.
      because  this command replaces no store; move the directory away, and run the command again
      do       Check the named path. Never restore an old copy of a node's `data/`.
    --- exit code 1
    ");

    let stores = Home::open(&home, &[]).unwrap().stores().unwrap();
    assert_eq!(
        stores.state.reader().newest().state_root,
        certified.state_root
    );
    assert!(
        stores.lost.is_set() && !stores.found.first_boot,
        "R15: the node must ask its peers first"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_file_equals_the_frozen_vector_and_loads() {
    let workspace = Workspace::new();
    save(&workspace, &node_in_second_epoch()).await;
    let saved = fs::read(workspace.path("backup")).unwrap();
    let saved: String = saved
        .chunks(256)
        .map(|line| hex::encode(line) + "\n")
        .collect();
    let frozen = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/vectors/snapshot.hex");
    if saved != fs::read_to_string(frozen).unwrap() {
        let changed = Path::new(env!("CARGO_TARGET_TMPDIR")).join("snapshot.hex");
        fs::write(&changed, saved).unwrap();
        panic!(
            "the frozen file has changed, so old backups may not load; only if the test's chain \
             has changed, and the product has not, copy {} to proto/vectors",
            changed.display()
        );
    }
    fs::remove_dir_all(workspace.path("new/data")).unwrap();
    assert_eq!(
        workspace.cli("node restore backup --home new").json()["height"],
        3
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_files_are_refused_and_change_nothing() {
    let node = node_in_second_epoch();
    let workspace = Workspace::new();
    save(&workspace, &node).await;
    let path = |name: &str| workspace.path(name);
    let good = fs::read(path("backup")).unwrap();
    let flipped = |position: usize| {
        let mut bytes = good.clone();
        bytes[position] ^= 1;
        bytes
    };
    let bad_files = [
        (good[..good.len() - 1].to_vec(), "new", "snapshot.damaged"),
        (flipped(good.len() - 1), "new", "snapshot.damaged"),
        ([&good[..], &[0]].concat(), "new", "snapshot.damaged"),
        (flipped(19), "new", "snapshot.format"),
        (good.clone(), "cluster/node-1", "snapshot.other_chain"),
    ];
    for (bytes, home, expected) in bad_files {
        let entries = || {
            fs::read_dir(path(home).join("data"))
                .unwrap()
                .map(|entry| entry.unwrap().path())
        };
        let before: BTreeSet<_> = entries().collect();
        fs::write(path("bad"), bytes).unwrap();
        assert_eq!(
            workspace
                .cli(format!("node restore bad --home {home}"))
                .json_exits(6)["code"],
            expected
        );
        assert_eq!(entries().collect::<BTreeSet<_>>(), before);
    }

    let read = |bytes: &[u8]| -> Result<(), Failure> {
        fs::write(path("bad"), bytes).unwrap();
        let mut file = SnapshotFile::open(&path("bad"), node.chain_id())?;
        while file.next_part()?.is_some() {}
        Ok(())
    };
    read(&good).unwrap();
    for (bytes, fault) in [
        (&b""[..], "is empty"),
        (b"age-encryption.org/v1\n", "is encrypted with age"),
    ] {
        assert!(read(bytes).unwrap_err().what.ends_with(fault), "{fault}");
    }
    for position in (21..good.len()).step_by(good.len() / 200) {
        for bytes in [&good[..position], &flipped(position)] {
            assert_eq!(
                read(bytes).map_err(|error| error.refusal_code().unwrap()),
                Err(Code::SnapshotDamaged),
                "{position}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipes_carry_the_same_bytes_and_a_bad_stream_changes_nothing() {
    let node = node_in_second_epoch();
    let workspace = Workspace::new();
    let saved = save(&workspace, &node).await;
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let chain = node.chain_id().to_string();
    let piped = workspace
        .cli(format!(
            "node backup - --genesis {chain} --node {}",
            endpoint.grpc
        ))
        .ok();
    let good = piped.bytes;
    assert!(good == fs::read(workspace.path("backup")).unwrap());
    assert!(piped.stderr.contains(saved["state_root"].as_str().unwrap()));

    let home = workspace.path("new");
    fs::remove_dir_all(home.join("data")).unwrap();
    // A copy in the temporary directory would fail.
    let load = workspace
        .cli("node restore - --home new")
        .env("TMPDIR", "/nowhere");
    let load = |bytes: &[u8]| {
        load.clone()
            .through(["sh", "-c", r#"cat | "$0" "$@""#])
            .stdin(bytes)
    };
    let entries = || {
        fs::read_dir(&home)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect::<BTreeSet<_>>()
    };
    let before = entries();
    let (last, cut) = good.split_last().unwrap();
    for bytes in [
        &[][..],
        cut,
        &[cut, &[last ^ 1]].concat(),
        &[&good[..], &[0]].concat(),
    ] {
        load(bytes).exits(6);
        assert_eq!(entries(), before);
    }
    assert_eq!(load(&good).json()["state_root"], saved["state_root"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_save_leaves_no_file() {
    let node = Node::new();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let workspace = Workspace::new();
    let chain = node.chain_id().to_string();
    let save = workspace.cli(format!(
        "node backup backup --genesis {chain} --node {}",
        endpoint.grpc
    ));
    assert_eq!(save.json_exits(3)["code"], "node.not_ready");
    assert_eq!(
        fs::read_dir(workspace.directory.path()).unwrap().count(),
        1,
        "only the cluster is there"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_gets_one_stream_and_a_third_client_is_refused_until_another_leaves() {
    let mut node = Node::new();
    // The blocks of these heights exceed the buffers of a connection.
    for _ in 0..260 {
        node.decide(Vec::new());
    }
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let address = Channel::from_shared(format!("http://{}", endpoint.grpc)).unwrap();
    let address = address.initial_stream_window_size(0);
    let [mut greedy, mut other, mut third] =
        [(); 3].map(|()| NodeClient::new(address.connect_lazy()));
    let full = tonic::Code::ResourceExhausted;
    let first = greedy.snapshot(SnapshotRequest {}).await.unwrap();
    assert_eq!(
        greedy
            .snapshot(SnapshotRequest {})
            .await
            .unwrap_err()
            .code(),
        full
    );
    let _second = other.snapshot(SnapshotRequest {}).await.unwrap();
    assert_eq!(
        third.snapshot(SnapshotRequest {}).await.unwrap_err().code(),
        full
    );
    drop(first);
    let wait = Wait::begin();
    while let Err(status) = third.snapshot(SnapshotRequest {}).await {
        assert!(wait.goes_on().await, "{status}");
    }
}
