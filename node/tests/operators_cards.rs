//! Tests a cluster from cards: the refusal of bad cards, and homes that are built from a public folder.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use cybermesh_proto::hash::sha256;
use cybermesh_server::home::Home;
use cybermesh_support::reserve_ports;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::run;
use crate::documents::reader::{Block, Reader};

const CARDS: &str = "node-1.card node-2.card node-3.card node-4.card";

/// A folder with the homes and cards of four nodes, and the keys of one administrator.
struct Owners {
    folder: TempDir,
}

impl Owners {
    fn new(port: u16) -> Self {
        let owners = Self { folder: TempDir::new().unwrap() };
        for number in 1..=4 {
            owners.create(&format!("node-{number}"), port + 10 * (number - 1));
        }
        owners.json("key create ann.key --role administrator --open-keys");
        owners
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn json(&self, line: &str) -> Value {
        let line = format!("--output json {line}");
        let output = run(self.folder.path(), &Vec::from_iter(line.split(' ')), &[]);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    #[track_caller]
    fn refuses(&self, line: &str, parts: &[&str]) {
        let output = run(self.folder.path(), &Vec::from_iter(line.split(' ')), &[]);
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && parts.iter().all(|part| printed.contains(part)),
            "{line}: {printed}"
        );
    }

    fn create(&self, name: &str, port: u16) {
        self.json(&format!("cluster card {name} --host 127.0.0.1 --port {port} --home {name} --open-keys"));
    }

    /// Combines cards into a folder, and returns the genesis hash.
    fn combine(&self, cards: &str, folder: &str) -> String {
        self.json(&combine(cards, folder))["genesis"].as_str().unwrap().to_owned()
    }

    fn card(&self, file: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(file)).unwrap()).unwrap()
    }

    fn is_first_boot(&self, home: &str) -> bool {
        Home::open(&self.path(home), &[]).unwrap().stores().unwrap().found.first_boot
    }
}

fn combine(cards: &str, folder: &str) -> String {
    format!("cluster init {cards} --dir {folder} --administrator ann.key.pub --threshold 1 --open-keys")
}

fn install(hash: &str, home: &str) -> String {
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
    let stolen = stolen.into_iter().chain((0..3).map(|index| format!("/signatures/{index}")));
    let stolen = stolen.map(|part| (other.pointer(&part).unwrap().clone(), part));
    for (value, part) in node.map(|(part, value)| (value, part.to_owned())).into_iter().chain(stolen) {
        let mut card = owners.card("node-4.card");
        *card.pointer_mut(&part).unwrap() = value;
        fs::write(owners.path("altered.card"), card.to_string()).unwrap();
        let cards = CARDS.replace("node-4", "altered");
        owners.refuses(&combine(&cards, "chain"), &["the card altered.card is refused", "card.invalid"]);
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
    let node: cybermesh_server::home::CardPlan = serde_json::from_value(card["node"].clone()).unwrap();
    let public: cybermesh_keys::PublicKeys = serde_json::from_value(card["keys"].clone()).unwrap();
    let statement = serde_json::to_vec(&("card", 1, node, public, &card["tls_request"])).unwrap();
    card["signatures"] =
        keys.unwrap().prove_possession(&statement).unwrap().iter().map(hex::encode).collect();
    fs::write(owners.path("node-4.card"), card.to_string()).unwrap();
    owners.refuses(&combine(CARDS, "chain"), &["node-4.card", "the TLS key has not signed"]);
}

#[test]
fn duplicated_and_foreign_cards_and_keys_are_refused_by_name() {
    let owners = Owners::new(7400);
    let with_fifth = combine(&format!("{CARDS} node-5.card"), "chain");
    fs::copy(owners.path("node-2.card"), owners.path("node-5.card")).unwrap();
    owners.refuses(&with_fifth, &["node-5.card is refused", "card.duplicate", "the name of node-2.card"]);
    for (options, code, cause) in [
        ("--port 7410 --home node-5", "card.duplicate", "the address of node-2.card"),
        ("--port 7440 --home node-3", "card.duplicate", "a key of node-3.card"),
        ("--port 7440 --home node-5 --network other", "card.other_network", "the network other"),
    ] {
        owners.json(&format!("cluster card node-5 --host 127.0.0.1 --open-keys {options}"));
        owners.refuses(&with_fifth, &["node-5.card is refused", code, cause]);
    }
    fs::copy(owners.path("ann.key.pub"), owners.path("bob.key.pub")).unwrap();
    let line = combine(CARDS, "chain");
    owners.refuses(
        &format!("{line} --administrator bob.key.pub"),
        &["bob.key.pub", "ann.key.pub", "key.duplicate"],
    );
    owners.refuses(&format!("{line} --operator bob.key.pub"), &["bob.key.pub has administrator keys"]);
    owners.refuses(&combine("node-1.card node-2.card node-3.card", "chain"), &["validator_set.size"]);
    assert!(!owners.path("chain").exists());
    for host in ["a,b=c", "fd00::1", "node:7400"] {
        owners.refuses(
            &format!("cluster card node-6 --host {host} --home node-6 --open-keys"),
            &["config.field"],
        );
    }
    assert!(!owners.path("node-6").exists());
}

#[test]
fn machine_refuses_a_folder_that_the_hash_or_its_keys_do_not_cover() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    // The impostor has the name and the address of node-4.
    owners.json("cluster card node-4 --host 127.0.0.1 --port 7430 --home impostor --open-keys");
    let other_hash = owners.combine(CARDS, "other");
    owners.refuses(&install(&other_hash, "node-1"), &["genesis.other", "ask the administrator"]);
    owners.refuses(&install(&hash, "impostor"), &["card.not_in_chain", "impostor/keys/validator.key"]);
    for (file, replacement, cause) in [
        ("ca.crt", "ca.crt", "ca.crt is not the CA of this genesis"),
        ("node-4.card", "node-4.card", "node-4 has other keys in the genesis"),
        ("node-1.tls.crt", "node-2.tls.crt", "the certificate does not fit this machine"),
    ] {
        let file = owners.path("chain/public").join(file);
        let genuine = fs::read(&file).unwrap();
        fs::copy(owners.path("other/public").join(replacement), &file).unwrap();
        owners.refuses(&install(&hash, "node-1"), &[cause]);
        fs::write(file, genuine).unwrap();
    }
    owners.refuses(&format!("{} --set log.levle=info", install(&hash, "node-1")), &["log.level"]);
    assert!(!owners.path("node-1/config.toml").exists());
    owners.json(&install(&hash, "node-1"));
    assert!(owners.is_first_boot("node-1"));
    owners
        .refuses(&install(&other_hash, "node-1").replace("chain/", "other/"), &["the home of another chain"]);
}

#[test]
fn certificate_of_the_authority_does_not_reveal_the_salt_of_the_genesis() {
    let owners = Owners::new(7400);
    let salts = [("chain", "node-1"), ("other", "node-2")].map(|(folder, home)| {
        let hash = owners.combine(CARDS, folder);
        owners.json(&format!("cluster install {folder}/public --genesis {hash} --home {home}"));
        let nonce = Home::open(&owners.path(home), &[]).unwrap().genesis.genesis().nonce.0;
        let (salt, binding) = nonce.split_at(16);

        let certificate = fs::read(owners.path(folder).join("public/ca.crt")).unwrap();
        assert!(!sha256(&[certificate.as_slice()]).as_bytes().starts_with(salt));
        assert!(sha256(&[salt, certificate.as_slice()]).as_bytes().starts_with(binding));
        salt.to_vec()
    });
    assert_ne!(salts[0], salts[1]);
}

#[test]
fn home_from_saved_keys_recovers_unless_the_start_is_the_first() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    fs::create_dir(owners.path("secret")).unwrap();
    for (file, copy) in [("keys/validator.key", "secret/validator.key"), ("tls/tls.key", "secret/tls.key")] {
        fs::copy(owners.path("node-2").join(file), owners.path(copy)).unwrap();
        set_mode(&owners.path(copy), 0o444);
    }
    owners.json(&format!("{} --keys secret --first-start", install(&hash, "first")));
    assert!(owners.is_first_boot("first"));
    owners.json(&format!("{} --keys secret", install(&hash, "later")));
    assert!(!owners.is_first_boot("later"));

    set_mode(&owners.path("later/keys/validator.key"), 0o660);
    let again = owners
        .json(&format!("{} --keys secret --first-start --set log.level=debug", install(&hash, "later")));
    assert!(again["warning"].as_str().unwrap().starts_with("--set changed nothing"));
    assert!(!owners.is_first_boot("later"));
    assert!(!fs::read_to_string(owners.path("later/config.toml")).unwrap().contains("debug"));

    fs::remove_dir_all(owners.path("node-2/data")).unwrap();
    owners.json(&install(&hash, "node-2"));
    assert!(!owners.is_first_boot("node-2"));
}

#[test]
fn later_card_gets_a_certificate_but_not_the_name_of_a_validator() {
    let owners = Owners::new(7400);
    let hash = owners.combine(CARDS, "chain");
    owners.create("node-5", 7440);
    owners.json("cluster certify node-5.card --dir chain");
    owners.refuses(&install(&hash, "node-5"), &["card.not_in_chain"]);
    owners.json(&format!("{} --join node-5", install(&hash, "node-5")));
    let home = Home::open(&owners.path("node-5"), &[]).unwrap();
    assert!(home.member().is_none() && home.peers().unwrap().len() == 4 && home.tls().unwrap().is_some());

    owners.json("cluster card node-5 --host moved.example.org --port 7440 --home node-5 --open-keys");
    owners.json("cluster certify node-5.card --dir chain");
    owners.json(&format!("{} --join node-5", install(&hash, "node-5")));
    assert_eq!(home.tls().unwrap().unwrap().check().unwrap().names[0], "moved.example.org");
    let nodes = &owners.card("chain/endpoints.json")["nodes"];
    assert_eq!((&nodes[4]["grpc"], &nodes[5]), (&"moved.example.org:7441".into(), &Value::Null));

    for (options, cause) in [
        ("--host MOVED.example.org --port 7450 --home node-6", "the host of"),
        ("--host 127.0.0.1 --port 7450 --home node-2", "a key of"),
    ] {
        owners.json(&format!("cluster card node-6 {options} --open-keys"));
        owners.refuses("cluster certify node-6.card --dir chain", &["node-6.card is refused", cause]);
    }
    assert!(!owners.path("chain/public/node-6.tls.crt").exists());

    owners.json("cluster card node-1 --host 127.0.0.1 --home impostor --open-keys");
    owners.refuses("cluster certify node-1.card --dir chain", &["node-1.card is refused", "card.duplicate"]);
}

#[test]
fn nodes_of_four_cards_start_and_serve_the_client_certificate() {
    let port = reserve_ports();
    let owners = Owners::new(port);
    fs::remove_dir_all(owners.path("node-1")).unwrap();
    fs::write(owners.path("passphrase"), "only the first owner knows\n").unwrap();
    owners.json(&format!(
        "cluster card node-1 --host localhost --port {port} --home node-1 --passphrase-file passphrase"
    ));
    let hash = owners.combine(CARDS, "chain");
    owners.json(&format!("{} --passphrase-file passphrase", install(&hash, "node-1")));
    for home in ["node-2", "node-3", "node-4"] {
        owners.json(&install(&hash, home));
    }
    let mut reader = Reader::new();
    let folder = owners.folder.path().display();
    reader.run(&format!("for n in 1 2 3 4; do cybermesh start --home '{folder}'/node-$n & done"));
    let commands = &format!("CYBERMESH_HOME='{folder}/chain' cybermesh status");
    reader.follow(&Block { commands, shown: Some("4 of 4 nodes ready; certified up to height …") });
}
