//! Tests a cluster from cards: the refusal of bad cards, and homes that are built from a public
//! directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use cybermesh_harness::{Cli, cli};
use cybermesh_proto::hash::sha256;
use cybermesh_server::home::Home;
use insta::assert_snapshot;
use serde_json::Value;
use tempfile::TempDir;

use super::data_lock::{open_stores, until_unlocked};

pub const CARDS: &str = "node-1.card node-2.card node-3.card node-4.card";

/// A directory with the homes and cards of four nodes, and the keys of one administrator.
pub struct Owners {
    directory: TempDir,
}

impl Owners {
    pub fn new(port: u16) -> Self {
        let owners = Self {
            directory: TempDir::new().unwrap(),
        };
        for number in 1..=4 {
            owners.create(&format!("node-{number}"), port + 10 * (number - 1));
        }
        owners
            .cli("key create ann.key --role administrator --open-keys")
            .ok();
        owners
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn cli(&self, line: impl AsRef<str>) -> Cli {
        cli(&self.directory, line)
    }

    fn create(&self, name: &str, port: u16) {
        self.cli(format!(
            "cluster card {name} --host 127.0.0.1 --port {port} --home {name} --open-keys"
        ))
        .ok();
    }

    /// Combines cards into a directory, and returns the genesis hash.
    pub fn combine(&self, cards: &str, directory: &str) -> String {
        self.cli(combine(cards, directory)).json()["genesis"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    fn card(&self, file: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(file)).unwrap()).unwrap()
    }

    fn is_first_boot(&self, home: &str) -> bool {
        let home = Home::open(&self.path(home), &[]).unwrap();
        let is_first_boot = open_stores(&home).found.first_boot;
        until_unlocked(&home);
        is_first_boot
    }
}

fn combine(cards: &str, directory: &str) -> String {
    format!(
        "cluster init {cards} --dir {directory} --administrator ann.key.pub --threshold 1 --open-keys"
    )
}

pub fn install(hash: &str, home: &str) -> String {
    format!("cluster install chain/public --genesis {hash} --home {home}")
}

fn set_mode(file: &Path, mode: u32) {
    fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn card_with_any_altered_part_is_refused_by_name() {
    let owners = Owners::new(7400);
    let other = owners.card("node-1.card");
    let node = [
        ("/node/name", "node-9".into()),
        ("/node/network", "other".into()),
        ("/node/host", "192.0.2.1".into()),
        ("/node/port", 7500.into()),
        ("/signatures", Value::Array(Vec::new())),
    ];
    let stolen = ["/keys", "/keys/keys/1", "/keys/keys/2", "/tls_request"].map(String::from);
    let stolen = stolen
        .into_iter()
        .chain((0..3).map(|index| format!("/signatures/{index}")));
    let stolen = stolen.map(|part| (other.pointer(&part).unwrap().clone(), part));
    for (value, part) in node
        .map(|(part, value)| (value, part.to_owned()))
        .into_iter()
        .chain(stolen)
    {
        let mut card = owners.card("node-4.card");
        *card.pointer_mut(&part).unwrap() = value;
        fs::write(owners.path("altered.card"), card.to_string()).unwrap();
        let cards = CARDS.replace("node-4", "altered");
        let refused = owners.cli(combine(&cards, "chain")).json_exits(1);
        assert_eq!(
            refused["error"], "the card altered.card is refused",
            "{part}"
        );
        assert_eq!(refused["code"], "card.invalid", "{part}");
    }
    assert!(!owners.path("chain").exists());
}

#[test]
fn card_with_the_certificate_request_of_another_machine_is_refused() {
    let owners = Owners::new(7400);
    let mut card = owners.card("node-4.card");
    card["tls_request"] = owners.card("node-1.card")["tls_request"].clone();
    let keys = cybermesh_server::home::open_keys(&owners.path("node-4/keys/validator.key"), || {
        Ok::<_, cybermesh_service::Failure>(String::new())
    });
    let node: cybermesh_server::home::CardPlan =
        serde_json::from_value(card["node"].clone()).unwrap();
    let public: cybermesh_keys::PublicKeys = serde_json::from_value(card["keys"].clone()).unwrap();
    let statement = serde_json::to_vec(&("card", 1, node, public, &card["tls_request"])).unwrap();
    card["signatures"] = keys
        .unwrap()
        .prove_possession(&statement)
        .unwrap()
        .iter()
        .map(hex::encode)
        .collect();
    fs::write(owners.path("node-4.card"), card.to_string()).unwrap();
    assert_snapshot!(owners.cli(combine(CARDS, "chain")).run(), @"
    --- stderr
    error: the card node-4.card is refused
      code     card.invalid (350)
      meaning  The card is malformed, or was altered after its keys signed it.
      because  the TLS key has not signed for this validator
      do       Get the card again from its machine, where `cybermesh cluster card` writes it.
    --- exit code 1
    ");
}

#[test]
fn duplicated_and_foreign_cards_and_keys_are_refused_by_name() {
    let owners = Owners::new(7400);
    let with_fifth = owners.cli(combine(&format!("{CARDS} node-5.card"), "chain"));
    fs::copy(owners.path("node-2.card"), owners.path("node-5.card")).unwrap();
    assert_snapshot!(with_fifth.run(), @"
    --- stderr
    error: the card node-5.card is refused
      code     card.duplicate (351)
      meaning  The card repeats the name, the address or a key of another card.
      because  node-2 repeats the name of node-2.card
      do       Pass each card once. Each machine needs its own name, address and keys.
    --- exit code 1
    ");
    let with_card = |options: &str| {
        owners
            .cli(format!(
                "cluster card node-5 --host 127.0.0.1 --open-keys {options}"
            ))
            .ok();
        with_fifth.run()
    };
    assert_snapshot!(with_card("--port 7410 --home node-5"), @"
    --- stderr
    error: the card node-5.card is refused
      code     card.duplicate (351)
      meaning  The card repeats the name, the address or a key of another card.
      because  node-5 repeats the address of node-2.card
      do       Pass each card once. Each machine needs its own name, address and keys.
    --- exit code 1
    ");
    assert_snapshot!(with_card("--port 7440 --home node-3"), @"
    --- stderr
    error: the card node-5.card is refused
      code     card.duplicate (351)
      meaning  The card repeats the name, the address or a key of another card.
      because  node-5 repeats a key of node-3.card
      do       Pass each card once. Each machine needs its own name, address and keys.
    --- exit code 1
    ");
    assert_snapshot!(with_card("--port 7440 --home node-5 --network other"), @"
    --- stderr
    error: the card node-5.card is refused
      code     card.other_network (352)
      meaning  The card was made for another network.
      because  node-5 belongs to the network other, not to cybermesh
      do       Give `cybermesh cluster card` and `cybermesh cluster init` the same --network.
    --- exit code 1
    ");

    fs::copy(owners.path("ann.key.pub"), owners.path("bob.key.pub")).unwrap();
    let line = combine(CARDS, "chain");
    assert_snapshot!(owners.cli(format!("{line} --administrator bob.key.pub")).run(), @"
    --- stderr
    error: bob.key.pub is not accepted
      code     key.duplicate (303)
      meaning  The same public key appears twice.
      because  ann.key.pub has the same keys
      do       Generate separate keys for every party and role.
    --- exit code 1
    ");
    assert_snapshot!(owners.cli(format!("{line} --operator bob.key.pub")).run(), @"
    --- stderr
    error: bob.key.pub has administrator keys
      do       pass the .pub file of `key create --role producer`
    --- exit code 2
    ");
    let three = owners.cli(combine("node-1.card node-2.card node-3.card", "chain"));
    assert_eq!(three.json_exits(1)["code"], "validator_set.size");
    assert!(!owners.path("chain").exists());

    for host in ["a,b=c", "fd00::1", "node:7400"] {
        let card = owners.cli(format!(
            "cluster card node-6 --host {host} --home node-6 --open-keys"
        ));
        assert_eq!(card.json_exits(2)["code"], "config.field", "{host}");
    }
    assert!(!owners.path("node-6").exists());
}

#[test]
fn machine_refuses_a_directory_that_the_hash_or_its_keys_do_not_cover() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    // The impostor has the name and the address of node-4.
    owners
        .cli("cluster card node-4 --host 127.0.0.1 --port 7430 --home impostor --open-keys")
        .ok();
    let other_hash = owners.combine(CARDS, "other");
    assert_snapshot!(owners.cli(install(&other_hash, "node-1")).run(), @"
    --- stderr
    error: the genesis chain/public/genesis.cbor is refused
      code     genesis.other (340)
      meaning  The genesis does not match the trusted hash, so it belongs to a different chain.
      because  the file has another hash; ask the administrator for the hash again
      do       Get the genesis and its hash from a source that you trust.
    --- exit code 1
    ");
    assert_snapshot!(owners.cli(install(&hash, "impostor")).run(), @"
    --- stderr
    error: the genesis does not have the keys of impostor/keys/validator.key
      code     card.not_in_chain (353)
      meaning  The keys of a card or of this machine are not those of the genesis.
      because  the card of this machine was left out or exchanged; a later node needs --join NAME
      do       Do not start the node. Compare the kid of each card with its owner, and combine the cards again.
    --- exit code 1
    ");

    let first = owners.cli(install(&hash, "node-1"));
    let with_foreign = |file: &str, replacement: &str| {
        let file = owners.path("chain/public").join(file);
        let genuine = fs::read(&file).unwrap();
        fs::copy(owners.path("other/public").join(replacement), &file).unwrap();
        let output = first.run();
        fs::write(file, genuine).unwrap();
        output
    };
    assert_snapshot!(with_foreign("ca.crt", "ca.crt"), @"
    --- stderr
    error: chain/public/ca.crt is not the CA of this genesis
      code     genesis.other (340)
      meaning  The genesis does not match the trusted hash, so it belongs to a different chain.
      because  the file was altered or exchanged; if the administrators have replaced the CA, ask them for --ca-hash
      do       Get the genesis and its hash from a source that you trust.
    --- exit code 1
    ");
    assert_snapshot!(with_foreign("node-4.card", "node-4.card"), @"
    --- stderr
    error: the card chain/public/node-4.card is refused
      code     card.not_in_chain (353)
      meaning  The keys of a card or of this machine are not those of the genesis.
      because  node-4 has other keys in the genesis
      do       Do not start the node. Compare the kid of each card with its owner, and combine the cards again.
    --- exit code 1
    ");
    assert_snapshot!(with_foreign("node-1.tls.crt", "node-2.tls.crt"), @"
    --- stderr
    error: the certificate does not fit this machine
      code     config.field (550)
      meaning  The configuration has an unknown key or an invalid value.
      because  chain/public/node-1.tls.crt: keys may not be consistent: KeyMismatch
      do       Correct the named key. `cybermesh node config` lists all settings.
    --- exit code 2
    ");
    assert_snapshot!(first.clone().arg("--set=log.levle=info").run(), @"
    --- stderr
    error: log.levle is not a setting
      code     config.field (550)
      meaning  The configuration has an unknown key or an invalid value.
      because  did you mean log.level?
      do       Correct the named key. `cybermesh node config` lists all settings.
    --- exit code 2
    ");
    assert!(!owners.path("node-1/config.toml").exists());

    first.ok();
    assert!(owners.is_first_boot("node-1"));
    let other_chain = owners.cli(install(&other_hash, "node-1").replace("chain/", "other/"));
    assert_snapshot!(other_chain.run().masked(), @"
    --- stderr
    error: node-1 is the home of another chain
      code  genesis.other (340)
      meaning  The genesis does not match the trusted hash, so it belongs to a different chain.
      because  a new chain needs a new home with new keys
      do  Get the genesis and its hash from a source that you trust.
    --- exit code 1
    ");
}

#[test]
fn certificate_of_the_authority_does_not_reveal_the_salt_of_the_genesis() {
    let owners = Owners::new(7400);
    let salts = [("chain", "node-1"), ("other", "node-2")].map(|(directory, home)| {
        let hash = owners.combine(CARDS, directory);
        owners
            .cli(format!(
                "cluster install {directory}/public --genesis {hash} --home {home}"
            ))
            .ok();
        let nonce = Home::open(&owners.path(home), &[])
            .unwrap()
            .genesis
            .genesis()
            .nonce
            .0;
        let (salt, binding) = nonce.split_at(16);

        let certificate = fs::read(owners.path(directory).join("public/ca.crt")).unwrap();
        assert!(
            !sha256(&[certificate.as_slice()])
                .as_bytes()
                .starts_with(salt)
        );
        assert!(
            sha256(&[salt, certificate.as_slice()])
                .as_bytes()
                .starts_with(binding)
        );
        salt.to_vec()
    });
    assert_ne!(salts[0], salts[1]);
}

#[test]
fn home_from_saved_keys_recovers_unless_the_start_is_the_first() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    fs::create_dir(owners.path("secret")).unwrap();
    for (file, copy) in [
        ("keys/validator.key", "secret/validator.key"),
        ("tls/tls.key", "secret/tls.key"),
    ] {
        fs::copy(owners.path("node-2").join(file), owners.path(copy)).unwrap();
        set_mode(&owners.path(copy), 0o444);
    }
    owners
        .cli(format!(
            "{} --keys secret --first-start",
            install(&hash, "first")
        ))
        .ok();
    assert!(owners.is_first_boot("first"));
    owners
        .cli(format!("{} --keys secret", install(&hash, "later")))
        .ok();
    assert!(!owners.is_first_boot("later"));

    set_mode(&owners.path("later/keys/validator.key"), 0o660);
    let again = owners
        .cli(install(&hash, "later") + " --keys secret --first-start --set log.level=debug")
        .json();
    assert!(
        again["warning"]
            .as_str()
            .unwrap()
            .starts_with("--set changed nothing")
    );
    assert!(!owners.is_first_boot("later"));
    assert!(
        !fs::read_to_string(owners.path("later/config.toml"))
            .unwrap()
            .contains("debug")
    );

    fs::remove_dir_all(owners.path("node-2/data")).unwrap();
    owners.cli(install(&hash, "node-2")).ok();
    assert!(!owners.is_first_boot("node-2"));
}

#[test]
fn later_card_gets_a_certificate_but_not_the_name_of_a_validator() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    owners.create("node-5", 7440);
    owners.cli("cluster certify node-5.card --dir chain").ok();
    assert_eq!(
        owners.cli(install(&hash, "node-5")).json_exits(1)["code"],
        "card.not_in_chain"
    );
    owners
        .cli(format!("{} --join node-5", install(&hash, "node-5")))
        .ok();
    let home = Home::open(&owners.path("node-5"), &[]).unwrap();
    assert!(
        home.member().is_none()
            && home.peers().unwrap().len() == 4
            && home.tls().unwrap().is_some()
    );

    owners
        .cli("cluster card node-5 --host moved.example.org --port 7440 --home node-5 --open-keys")
        .ok();
    owners.cli("cluster certify node-5.card --dir chain").ok();
    owners
        .cli(format!("{} --join node-5", install(&hash, "node-5")))
        .ok();
    let issued = home
        .tls()
        .unwrap()
        .unwrap()
        .first_to_expire()
        .unwrap()
        .unwrap();
    assert_eq!(issued.hosts[0], "moved.example.org");
    let nodes = &owners.card("chain/endpoints.json")["nodes"];
    assert_eq!(
        (&nodes[4]["grpc"], &nodes[5]),
        (&"moved.example.org:7441".into(), &Value::Null)
    );

    let certify = |options: &str| {
        owners
            .cli(format!("cluster card node-6 {options} --open-keys"))
            .ok();
        owners.cli("cluster certify node-6.card --dir chain").run()
    };
    assert_snapshot!(certify("--host MOVED.example.org --port 7450 --home node-6"), @"
    --- stderr
    error: the card node-6.card is refused
      code     card.duplicate (351)
      meaning  The card repeats the name, the address or a key of another card.
      because  node-6 repeats the host of chain/public/node-5.card
      do       Pass each card once. Each machine needs its own name, address and keys.
    --- exit code 1
    ");
    assert_snapshot!(certify("--host 127.0.0.1 --port 7450 --home node-2"), @"
    --- stderr
    error: the card node-6.card is refused
      code     card.duplicate (351)
      meaning  The card repeats the name, the address or a key of another card.
      because  node-6 repeats a key of chain/public/node-2.card
      do       Pass each card once. Each machine needs its own name, address and keys.
    --- exit code 1
    ");
    assert!(!owners.path("chain/public/node-6.tls.crt").exists());

    owners
        .cli("cluster card node-1 --host 127.0.0.1 --home impostor --open-keys")
        .ok();
    assert_snapshot!(owners.cli("cluster certify node-1.card --dir chain").run(), @"
    --- stderr
    error: the card node-1.card is refused
      code     card.duplicate (351)
      meaning  The card repeats the name, the address or a key of another card.
      because  node-1 has other keys in chain/public/node-1.card
      do       Pass each card once. Each machine needs its own name, address and keys.
    --- exit code 1
    ");
}

#[test]
fn replaced_authority_needs_its_hash_and_the_old_one_never_returns() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    let install = |options: &str| owners.cli(format!("{} {options}", install(&hash, "node-1")));
    install("").ok();
    cybermesh_harness::copy_directory(&owners.path("chain/public"), &owners.path("stolen"));

    owners
        .cli("cluster certify --new-ca new/ca.key --open-keys")
        .ok();
    for (file, directory) in [
        ("ca.key", "administrators"),
        ("ca.crt", "administrators"),
        ("ca.crt", "public"),
    ] {
        fs::copy(
            owners.path("new").join(file),
            owners.path("chain").join(directory).join(file),
        )
        .unwrap();
    }
    owners.cli("cluster certify node-1.card --dir chain").ok();
    let authority = fs::read(owners.path("new/ca.crt")).unwrap();
    let with_hash = format!("--ca-hash {}", cybermesh_proto::hash::sha256(&[&authority]));
    assert_eq!(install("").json_exits(1)["code"], "genesis.other");
    install(&with_hash).ok();
    install("").ok();

    fs::remove_dir_all(owners.path("chain/public")).unwrap();
    fs::rename(owners.path("stolen"), owners.path("chain/public")).unwrap();
    for options in ["", with_hash.as_str()] {
        assert_eq!(install(options).json_exits(1)["code"], "genesis.other");
    }
    assert_eq!(
        fs::read(owners.path("node-1/tls/ca.crt")).unwrap(),
        authority
    );
}

/// Returns owners whose first node has another name for its clients.
fn owners_with_client_host() -> Owners {
    let owners = Owners::new(7400);
    let hosts = "--host inside.example --client-host outside.example";
    owners
        .cli(format!(
            "cluster card node-1 {hosts} --home node-1 --open-keys"
        ))
        .ok();
    owners
}

#[test]
fn client_host_is_in_the_certificate_and_the_endpoints_but_not_among_the_peers() {
    let owners = owners_with_client_host();

    let hash = owners.combine(CARDS, "chain");
    owners.cli(install(&hash, "node-1")).ok();

    let home = Home::open(&owners.path("node-1"), &[]).unwrap();
    let tls = home.tls().unwrap().unwrap();
    let certificate = tls.first_to_expire().unwrap().unwrap();
    assert_eq!(
        certificate.hosts[..2],
        ["inside.example", "outside.example"]
    );
    let listed = &owners.card("chain/endpoints.json")["nodes"][0];
    assert_eq!(listed["grpc"], "outside.example:7401");
    assert_eq!(listed["http"], "outside.example:7402");
    assert_eq!(listed["p2p"], "inside.example:7400");
}

#[test]
fn card_cannot_claim_a_host_of_another_node_as_its_client_host() {
    let owners = Owners::new(7400);
    for line in [
        "node-1 --host one.example --home node-1",
        "node-2 --host two.example --client-host ONE.example --home node-2",
    ] {
        owners.cli(format!("cluster card {line} --open-keys")).ok();
    }

    let refused = owners.cli(combine(CARDS, "chain")).json_exits(1);

    assert_eq!(refused["code"], "card.duplicate");
}

#[test]
fn administrator_sees_each_host_that_a_card_gets_certified() {
    let owners = owners_with_client_host();

    let combined = owners.cli(combine(CARDS, "chain")).ok();
    let renewed = owners.cli("cluster certify node-1.card --dir chain").ok();

    for shown in [combined.stdout, renewed.stdout] {
        assert!(shown.contains("inside.example"), "{shown}");
        assert!(shown.contains("outside.example"), "{shown}");
    }
}
