//! Tests `cybermesh cluster init` with and without brokers.

use std::fs;

use cybermesh_client::Endpoints;
use cybermesh_server::home::Home;

use crate::common::{Workspace, run};

#[test]
fn init_fixes_the_same_partitions_with_and_without_a_bridge() {
    for (options, has_bridges) in [(&["--broker", "kafka-1:9092"][..], true), (&[], false)] {
        let folder = tempfile::TempDir::new().unwrap();
        let created =
            run(folder.path(), &[&["cluster", "init", "--dir", "net", "--open-keys"], options].concat(), &[]);
        assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        let home = Home::open(&folder.path().join("net/node-1"), &[]).unwrap();
        assert_eq!(folder.path().join("net/bridge-1").exists(), has_bridges);
        let partitions: Vec<_> = home.genesis.genesis().topics.iter().map(|topic| topic.partitions).collect();
        assert_eq!(partitions, [12, 1, 12, 1, 12, 12, 12, 12, 12]);
    }
}

#[test]
fn init_with_invalid_peers_or_brokers_creates_nothing() {
    let workspace = Workspace::new();
    let join = format!("--join cluster/genesis.cbor --genesis {}", workspace.genesis());
    for (options, named) in [
        (format!("{join} --peer node-9=a:1"), "node-9"),
        (format!("{join} --peer node-1=a"), "network.peers"),
        ("--broker b".to_owned(), "--broker"),
    ] {
        let init: Vec<_> = ["cluster", "init", "--dir", "new", "--open-keys"]
            .into_iter()
            .chain(options.split(' '))
            .collect();
        let (exit, line, _) = workspace.fails(&init, &[]);
        assert!(exit == 2 && line.contains(named), "{options}: {line}");
        assert!(!workspace.folder.path().join("new").exists());
    }
}

#[test]
fn init_gives_a_bridge_all_addresses_and_a_token_with_only_its_role() {
    let folder = tempfile::TempDir::new().unwrap();
    let created = run(
        folder.path(),
        &["cluster", "init", "--dir", "net", "--open-keys", "--broker", "kafka-1:9092"],
        &[],
    );
    assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
    let read = |name: &str| fs::read(folder.path().join("net").join(name)).unwrap();

    let listed = Endpoints::from_json(&read("bridge-4/endpoints.json")).unwrap();
    assert_eq!(listed.nodes.len(), 4);
    assert_eq!(listed.brokers, ["kafka-1:9092"]);
    assert_ne!(read("bridge-4/client.token"), read("client.token"));

    let home = Home::open(&folder.path().join("net/node-1"), &[]).unwrap();
    let principals = &home.genesis.genesis().principals;
    let principal = principals.iter().find(|found| found.name.as_str() == "key:bridge-4").unwrap();
    assert_eq!(Vec::from_iter(principal.grants.iter().map(|grant| grant.role.as_str())), ["bridge"]);
}
