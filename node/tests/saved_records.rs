//! Tests the access to old data: the answers of a pruned node, and saved records.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use cybermesh_client::Endpoints;
use cybermesh_fixtures::bus::{Bus, TopicRecord};
use cybermesh_ingest::kafka::{Connection, EmbeddedBroker, Sender, TopicPartition, TopicSpec};
use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::Height;
use cybermesh_proto::commits::{Announced as _, CommitsRecord, decode_value, encode_value};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::api::http;
use cybermesh_service::listen::ApiSettings;
use cybermesh_state::StateError;
use serde_json::Value;
use tempfile::TempDir;

use crate::test_node::{Node, endpoint_at, serve_grpc};
use crate::{common, test_node};

/// Runs a command, and returns its exit code with its answer or error.
fn cli(folder: &Path, arguments: &[&str]) -> (i32, Value) {
    let home = [("CYBERMESH_HOME", folder.to_str().unwrap())];
    let output = common::run(folder, &[&["--output", "json"], arguments].concat(), &home);
    let text =
        String::from_utf8(if output.stdout.is_empty() { output.stderr } else { output.stdout }).unwrap();
    (output.status.code().unwrap(), serde_json::from_str(&text).expect(&text))
}

fn get(address: SocketAddr, path: &str) -> (u16, String) {
    request(address, &format!("GET {path}"), &[])
}

fn request(address: SocketAddr, line: &str, body: &[u8]) -> (u16, String) {
    let mut socket = TcpStream::connect(address).unwrap();
    let head = format!("{line} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len());
    socket.write_all(&[head.as_bytes(), body].concat()).unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    (answer[9..12].parse().unwrap(), answer)
}

async fn serve_http(node: &Node) -> SocketAddr {
    let listener =
        http::bind(&ApiSettings { listen: "127.0.0.1:0".parse().unwrap(), tls: None }, &test_node::shared())
            .await
            .unwrap();
    let address = listener.address();
    tokio::spawn(http::serve(
        node.engine.clone(),
        http::AnsweringNode::alone("node-1"),
        listener,
        std::future::pending(),
    ));
    address
}

/// Returns a node that has decided event n at height n, up to height 8.
fn node_with_events() -> Node {
    let mut node = Node::new();
    for seq in 1..=8 {
        node.decide(vec![node.event(seq)]);
    }
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_data_gives_410_with_the_oldest_height_and_its_time() {
    let mut node = node_with_events();
    // The rows of a height stay for 10 s after the next block, so height 6 becomes the oldest version.
    for _ in 9..=17 {
        node.decide(Vec::new());
    }
    node.prune(6, 4);
    let address = serve_http(&node).await;
    let event = |seq| format!("/v1/events/{}", node.event(seq).identity().unwrap());
    let search = "/v1/events?kind=ip&subject=203.0.113.7";
    for (path, oldest) in [
        (event(3).as_str(), 4),
        ("/v1/blocks/3", 4),
        ("/v1/decisions/1", node.engine.state.oldest_decision().get()),
        ("/v1/events/stream?after=2-0", 4),
        (&format!("{search}&oldest_first=true&page_token=2-0"), 4),
        ("/v1/state/parameters?height=5", 6),
        ("/v1/rules?height=5", 6),
    ] {
        let (status, answer) = get(address, path);
        assert_eq!(status, 410, "{path}: {answer}");
        // The genesis has a full minute as its time, and each height takes a second.
        let named =
            answer.contains(&format!("kept height is {oldest} (")) && answer.contains(&format!(":0{oldest}"));
        let code =
            if path.contains("/stream") { "last_event_id_outside_replay_window" } else { "api.pruned" };
        assert!(named && answer.contains(&format!(r#""code":"{code}""#)), "{path}: {answer}");
    }
    for path in [&format!("{}?proof=true", event(4)), "/v1/blocks/4", "/v1/rules?height=6", search] {
        assert_eq!(get(address, path).0, 200, "{path}");
    }
    assert_eq!(get(address, &format!("{}?wait_ms=1", event(9))).0, 404, "a new event is not gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn submitted_event_is_not_gone_before_its_outcome_is_pruned() {
    let mut node = node_with_events();
    node.prune(6, 4);
    let address = serve_http(&node).await;
    let event = node.event(9);
    let path = format!("/v1/events/{}", event.identity().unwrap());
    let (status, answer) = get(address, &path);
    assert!(status == 410 && answer.contains("not decided yet") && answer.contains("no-store"), "{answer}");

    let Item::Event(bytes) = event.clone() else { unreachable!() };
    let posted = std::thread::spawn(move || request(address, "POST /v1/events", bytes.as_slice()));
    node.admit_only().await;
    assert_eq!(posted.join().unwrap().0, 202);
    let (status, answer) = get(address, &path);
    assert!(status == 404 && answer.contains("kept heights 4 to 8"), "{answer}");

    node.decide(vec![event]);
    node.decide(Vec::new());
    node.prune(10, 10);
    assert_eq!(get(address, &path).0, 410);
}

#[test]
fn read_that_meets_pruning_midway_keeps_its_version() {
    let mut node = node_with_events();
    let state = node.engine.state.clone();
    let version = state.at(Height::new(5)).unwrap();
    let key = keys::single(Space::Logs);
    let before = version.proof(&key).unwrap().unwrap();
    for _ in 9..=17 {
        node.decide(Vec::new());
    }
    node.prune(6, 4);
    let pruned = StateError::Pruned { height: Height::new(5), oldest: Height::new(6) };
    assert_eq!(state.at(Height::new(5)).err(), Some(pruned));
    assert_eq!(version.proof(&key).unwrap(), Some(before));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_ask_the_next_node_for_pruned_data() {
    let (mut first, mut second) = (node_with_events(), node_with_events());
    first.prune(6, 4);
    let (one, _stop_one) = serve_grpc(first.engine.clone()).await;
    let (other, _stop_other) = serve_grpc(second.engine.clone()).await;
    let folder = TempDir::new().unwrap();
    let endpoints = Endpoints::new(first.chain_id(), vec![one, other]);
    endpoints.write(folder.path()).unwrap();
    let id = first.event(1).identity().unwrap().to_string();
    let commands: [&[&str]; 3] =
        [&["event", "why", &id], &["receipt", "save", &id, "--out", "event.cmr"], &["block", "show", "1"]];
    for command in commands {
        let (exit, answer) = cli(folder.path(), command);
        assert_eq!(exit, 0, "{command:?}: {answer}");
    }
    second.prune(2, 2);
    for command in commands {
        let (exit, error) = cli(folder.path(), command);
        assert_eq!((exit, error["code"].as_str()), (5, Some("api.pruned")), "{command:?}");
    }
}

#[test]
fn each_decision_names_the_previous_decision_with_records() {
    let mut node = Node::new();
    let mut previous = node.chain_id().0;
    for (seq, sends) in (1..).zip([false, true, true, false, false, true, false]) {
        let decision = node.decide(if sends { vec![node.event(seq)] } else { Vec::new() });
        assert_eq!((decision.outbox.previous.0, decision.outbox.count.get() > 0), (previous, sends));
        if sends {
            previous = decision.hash().0;
        }
    }
}

/// A folder and its broker. Each height of a [`Bus`] has four records, and the commits record is the first.
struct Folder {
    home: TempDir,
    chain: String,
    writer: Sender,
    _broker: EmbeddedBroker,
}

impl Folder {
    fn new(bus: &Bus) -> Self {
        let (home, broker) = (TempDir::new().unwrap(), EmbeddedBroker::start().unwrap());
        let genesis = &bus.chain.genesis;
        for topic in genesis.genesis().topics.iter() {
            let name = topic.topic.as_str().to_owned();
            let spec = TopicSpec {
                name,
                partitions: topic.partitions,
                exact_partitions: true,
                retain_forever: true,
            };
            broker.create(&[spec]).unwrap();
        }
        let (nodes, brokers) = (vec![endpoint_at("127.0.0.1:1")], vec![broker.address()]);
        Endpoints { genesis: genesis.chain(), nodes, brokers, tls: None, producer: None }
            .write(home.path())
            .unwrap();
        fs::create_dir(home.path().join("saved")).unwrap();
        fs::write(home.path().join("saved/genesis.cbor"), encode_canonical(genesis.genesis())).unwrap();
        let connection =
            Connection { bootstrap: broker.address(), properties: Default::default(), embedded: true };
        let writer = Sender::new(&connection).unwrap();
        Self { home, chain: genesis.chain().to_string(), writer, _broker: broker }
    }

    fn publish(&self, records: &[TopicRecord]) {
        let outbound = |one: &TopicRecord| {
            (TopicPartition { topic: one.topic.to_owned(), partition: one.partition }, one.value.clone())
        };
        self.writer.write_all(&records.iter().map(outbound).collect::<Vec<_>>()).unwrap();
    }

    fn file(&self, name: &str) -> PathBuf {
        self.home.path().join("saved").join(name)
    }

    /// Copies the files to a new folder, whose broker has only these records.
    fn with_new_broker(&self, bus: &Bus, records: &[TopicRecord]) -> Self {
        let next = Self::new(bus);
        common::copy(&self.file(""), &next.file(""));
        next.publish(records);
        next
    }

    fn save(&self, more: &[&str]) -> Value {
        cli(self.home.path(), &[&["records", "save", "saved", "--heights-per-file", "2"], more].concat()).1
    }

    fn verify(&self, more: &[&str]) -> (i32, Value) {
        cli(self.home.path(), &[&["verify", "records", "saved", "--genesis", &self.chain], more].concat())
    }
}

#[test]
fn saved_records_grow_and_verify_after_two_replacements_of_all_validators() {
    let bus = Bus::new(3, 2);
    let folder = Folder::new(&bus);
    folder.publish(&bus.published[..12]);
    assert_eq!(folder.save(&[])["records"], 12);
    assert_eq!(folder.save(&[])["records"], 0);
    folder.publish(&bus.published[12..]);
    assert_eq!(folder.save(&[])["records"], 10);

    let rules = folder.verify(&["--subject", "203.0.113.2"]).1["rules"].clone();
    let changes =
        Vec::from_iter(rules.as_array().unwrap().iter().map(|rule| rule["change"].as_str().unwrap()));
    let reason =
        "policy */score revision 2, clause address: 1 event at a score of 90 % by 2 producers, offence 1";
    assert_eq!((changes, &rules[0]["reason"]), (vec!["made", "lifted"], &reason.into()), "{rules}");
    let (exit, answer) = folder.verify(&["--event", &format!("{:064x}", 3)]);
    assert_eq!((exit, answer["result"].as_str()), (0, Some("verified: 22 records up to height 7")));
    assert_eq!(
        (answer["outcome"].as_str(), answer["event_height"].as_u64()),
        (Some("event.applied"), Some(2))
    );
    assert_eq!(folder.verify(&["--event", &format!("{:064x}", 99)]).0, 5);

    fs::remove_file(folder.file(&format!("{:020}.records", 3))).unwrap();
    let (exit, answer) = folder.verify(&[]);
    assert_eq!((exit, answer["findings"][0]["code"].as_str()), (6, Some("record.missing")));
}

#[test]
fn save_takes_an_epoch_change_that_the_brokers_lost_from_the_folder() {
    let bus = Bus::new(1, 2);
    let folder = Folder::new(&bus);
    folder.publish(&bus.published[..9]);
    assert_eq!(folder.save(&[])["records"], 9);
    let mut kept = bus.published.clone();
    assert_eq!(kept.remove(4).topic, "control.epochs.v1");

    let complete = folder.with_new_broker(&bus, &kept);
    assert_eq!(complete.save(&[])["records"], 5);
    assert_eq!(complete.verify(&[]).1["result"], "verified: 14 records up to height 5");

    let emptied = folder.with_new_broker(&bus, &kept);
    fs::remove_file(emptied.file(&format!("{:020}.records", 1))).unwrap();
    assert_eq!(emptied.save(&[])["code"], "record.missing");
}

#[test]
fn upgrade_stops_an_old_program_as_too_new_and_a_newer_one_continues() {
    let mut bus = Bus::new(1, 0);
    bus.upgrade(18);
    let folder = Folder::new(&bus);
    folder.publish(&bus.published);
    let save = ["records", "save", "saved", "--accept-gap"];
    let (exit, error) = cli(folder.home.path(), &save);
    assert_eq!((exit, error["code"].as_str()), (7, Some("protocol.too_new")), "{error}");

    let newer =
        [("CYBERMESH_HOME", folder.home.path().to_str().unwrap()), ("CYBERMESH_TEST_PROTOCOL_MAX", "18")];
    let printed = |arguments: &[&str]| {
        String::from_utf8(common::run(folder.home.path(), arguments, &newer).stdout).unwrap()
    };
    assert!(printed(&save).starts_with("saved 4 new records"));
    let verdict = printed(&["verify", "records", "saved", "--genesis", &folder.chain]);
    assert!(verdict.starts_with("verified: 9 records up to height 3"), "{verdict}");
    let (exit, error) = folder.verify(&[]);
    assert_eq!((exit, error["code"].as_str()), (7, Some("protocol.too_new")), "{error}");
}

#[test]
fn record_that_only_claims_a_newer_format_does_not_stop_the_save() {
    let bus = Bus::new(2, 0);
    let folder = Folder::new(&bus);
    // The arrays of the record and of its decision each begin with one byte, and the decision's format follows.
    let mut claim = bus.published[4].clone();
    let mut commit = decode_value::<CommitsRecord>(&claim.value).unwrap().value();
    commit.proof[2] += 1;
    claim.value = prost::Message::encode_to_vec(&commit);
    assert_eq!(decode_value::<CommitsRecord>(&claim.value).unwrap_err().code.name(), "protocol.too_new");
    folder.publish(&[&[claim], &bus.published[..]].concat());
    assert_eq!(folder.save(&[])["records"], 8);
    assert_eq!(folder.verify(&[]).0, 0);
}

#[test]
fn forged_early_and_repeated_records_stay_out_of_the_folder() {
    let bus = Bus::new(2, 0);
    let (first, second) = bus.published.split_at(4);
    let forged = [TopicRecord { value: vec![1, 2, 3], ..first[1].clone() }];
    for flags in [&[][..], &["--accept-gap"]] {
        let folder = Folder::new(&bus);
        folder.publish(&[&forged[..], second, first, first, second].concat());
        assert_eq!(folder.save(flags)["records"], 8);
        assert_eq!(folder.verify(&[]).0, 0);
    }
}

#[test]
fn false_proof_after_an_early_copy_stays_out_of_the_folder() {
    let bus = Bus::new(2, 0);
    let folder = Folder::new(&bus);
    let (first, second) = bus.published.split_at(4);
    let [other, own] = [first, second].map(|height| decode_value::<CommitsRecord>(&height[0].value).unwrap());
    let value = encode_value(&CommitsRecord { decision_proof: other.decision_proof, ..own });
    folder.publish(&[&second[..1], first, &[TopicRecord { value, ..second[0].clone() }], second].concat());
    assert_eq!(folder.save(&[])["records"], 8);
    assert_eq!(folder.verify(&[]).0, 0);
}

#[test]
fn accepted_gap_ends_at_the_lowest_record_that_the_brokers_have() {
    let bus = Bus::new(6, 0);
    let folder = Folder::new(&bus);
    // The gap is longer than a segment, and an early copy of the last height precedes its end.
    folder.publish(&[&bus.published[20..], &bus.published[12..]].concat());
    let saved = folder.save(&["--accept-gap"]);
    assert_eq!((saved["records"].as_u64(), saved["missing"].as_u64()), (Some(12), Some(12)));
    assert_eq!(folder.verify(&["--part"]).0, 0);
}

#[test]
fn replay_of_a_deleted_record_does_not_widen_an_accepted_gap() {
    let bus = Bus::new(6, 0);
    let folder = Folder::new(&bus);
    folder.publish(&[&bus.published[12..20], &bus.published[4..8], &bus.published[20..]].concat());
    let saved = folder.save(&["--accept-gap"]);
    assert_eq!((saved["records"].as_u64(), saved["missing"].as_u64()), (Some(16), Some(8)));
    assert_eq!(folder.verify(&[]).1["records"], 16);
}

#[test]
fn interrupted_save_neither_loses_nor_repeats_records() {
    let bus = Bus::new(3, 0);
    let folder = Folder::new(&bus);
    folder.publish(&bus.published[..3]);
    assert_eq!(folder.save(&[])["code"], "record.missing", "the height is not complete");
    let cursors = fs::read(folder.file(".cursors.json")).unwrap();
    folder.publish(&bus.published[3..4]);
    assert_eq!(folder.save(&[])["records"], 4);
    // A crash between the segment and the cursors leaves the old cursors.
    fs::write(folder.file(".cursors.json"), cursors).unwrap();
    let expired = folder.with_new_broker(&bus, &bus.published[4..]);
    folder.publish(&bus.published[4..]);
    for (folder, flags) in [(expired, &["--accept-gap"][..]), (folder, &[])] {
        let saved = folder.save(flags);
        assert_eq!(folder.verify(&[]).1["result"], "verified: 12 records up to height 3");
        assert_eq!((saved["records"].as_u64(), saved["missing"].as_u64()), (Some(8), Some(0)));
    }
}

#[test]
fn recovered_cursors_cover_an_epoch_change_beyond_the_heads() {
    let bus = Bus::new(1, 1);
    let folder = Folder::new(&bus);
    folder.publish(&bus.published[..5]);
    assert_eq!(folder.save(&[])["records"], 5);
    fs::write(folder.file(".cursors.json"), "{}").unwrap();
    folder.publish(&bus.published[5..]);
    assert_eq!(folder.save(&[])["records"], 4);
    assert_eq!(folder.verify(&[]).0, 0);
}

#[test]
fn expired_records_stop_the_save_until_the_gap_is_accepted() {
    let bus = Bus::new(3, 0);
    let folder = Folder::new(&bus);
    folder.publish(&bus.published[4..]);
    assert_eq!(folder.save(&[])["code"], "record.missing");
    let saved = folder.save(&["--accept-gap"]);
    assert_eq!((saved["records"].as_u64(), saved["missing"].as_u64()), (Some(8), Some(4)));
    assert_eq!((folder.verify(&[]).0, folder.verify(&["--part"]).0), (6, 0));
}
