//! A new program checks the stored results before it runs, and `cybermesh node rollback` undoes the uncertified ones.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use cybermesh_consensus::record::Writer;
use cybermesh_consensus::{Generation, Pledge, SafetyRecord};
use cybermesh_executor::block::{Parent, apply};
use cybermesh_fixtures::fake;
use cybermesh_keys::Fast;
use cybermesh_model::chain::Chain;
use cybermesh_proto::consensus::{Decision, DecisionCertificate, Header, QuorumSignatures};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{DecisionHash, Digest, Height, TimeUs, ValidatorIndex, View};
use cybermesh_server::home::Home;
use cybermesh_state::{Commit, Payload, damage};

use crate::common::Workspace;

const PROGRAM: &str = env!("CARGO_BIN_EXE_cybermesh");

/// A stopped node with five results, of which three are certified.
struct Node {
    workspace: Workspace,
    home: Home,
}

impl Node {
    /// The result of the height `wrong` is that of another build.
    fn new(wrong: Option<u64>) -> Self {
        let workspace = Workspace::new();
        let home = Home::open(&workspace.home(1), &[]).unwrap();
        let mut stores = home.stores().unwrap();
        let first = home.genesis.genesis().first_header();
        for height in 1..=5 {
            let newest = stores.state.reader().newest();
            let parent =
                Parent { height: newest.height, decision: newest.decision, state_root: newest.state_root };
            let header = Header {
                height: Height::new(height),
                view: View::new(height),
                parent: newest.block,
                anchor_height: newest.height,
                anchor_hash: newest.decision,
                time_us: TimeUs::new(first.time_us.get() + height),
                ..first.clone()
            };
            let mut applied =
                apply(&stores.state, &Chain::new(&home.genesis), &Fast, &parent, &header, &[]).unwrap();
            if wrong == Some(height) {
                applied.decision.tx.root = Digest::ZERO;
            }
            let commit = Commit {
                applied: &applied,
                header: &header,
                batches: &[],
                synced_generation: 8,
                certified: Height::ZERO,
            };
            stores.state.commit(&commit).unwrap();
        }
        // A lost state store can leave certificates of other results, and certificates above the results.
        let own = stores.state.reader().decision(Height::new(3)).unwrap().unwrap();
        for (height, decision) in [(3, own.hash()), (5, DecisionHash(Digest::ZERO)), (9, own.hash())] {
            let signers = (0..3).map(|index| (ValidatorIndex::new(index).unwrap(), fake::signature()));
            let attestations = QuorumSignatures::new(signers.collect()).unwrap();
            let (Decision { epoch, view, .. }, height) = (own.clone(), Height::new(height));
            let certificate =
                encode_canonical(&DecisionCertificate { epoch, view, height, decision, attestations });
            stores.payload.put(&[Payload::Certificate(height, &certificate)]).unwrap();
        }
        drop(stores);
        Self { workspace, home }
    }

    fn data(&self, name: &str) -> PathBuf {
        self.home.folder.join("data").join(name)
    }

    fn start(&self, program: impl AsRef<Path>, options: &[&str]) -> String {
        start_without_network(Command::new(program.as_ref()), &self.home.folder, options)
    }

    fn roll_back(&self, options: &[&str]) -> String {
        let answer =
            self.workspace.json(&[&["node", "rollback", "--home", "cluster/node-1"], options].concat());
        answer["result"].as_str().unwrap().to_owned()
    }

    fn height(&self) -> u64 {
        self.home.stores().unwrap().state.reader().newest().height.get()
    }

    fn record(&self) -> SafetyRecord {
        *Writer::open(&self.home.stores().unwrap().found.bytes).0.unwrap()
    }

    /// Writes a safety record with a vote and a pledge.
    fn pledge(&self, generation: u64) -> SafetyRecord {
        let mut stores = self.home.stores().unwrap();
        let newest = stores.state.reader().newest();
        let record = SafetyRecord {
            last_voted_view: View::new(6),
            pledge: Some(Pledge {
                height: newest.height,
                block: newest.block,
                decision: newest.decision,
                early: Default::default(),
            }),
            ..SafetyRecord::fresh(&self.home.genesis.committee(), Generation(generation))
        };
        let slot = Writer::open(&stores.found.bytes).1.write(&record);
        stores.record.write(slot.offset, &slot.bytes).unwrap();
        record
    }
}

/// Starts a program on a home, and returns its log. An occupied port ends a start that has passed the replay check.
pub fn start_without_network(mut program: Command, home: &Path, options: &[&str]) -> String {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    program.args(["start", "--with-parent", "--home"]).arg(home).args(options);
    for listener in ["api", "http", "admin"] {
        program.args(["--set", &format!("{listener}.listen=127.0.0.1:0")]);
    }
    let output = program.args(["--set", &format!("network.listen={}", taken.local_addr().unwrap())]).output();
    String::from_utf8(output.unwrap().stderr).unwrap()
}

#[track_caller]
fn expect(log: &str, texts: &[&str]) {
    assert!(texts.iter().all(|text| log.contains(text)), "{log}");
}

#[test]
fn only_the_first_start_of_a_program_executes_blocks_again() {
    let node = Node::new(None);
    expect(&node.start(PROGRAM, &[]), &["replay_check_passed", "the network cannot start"]);
    assert!(!node.start(PROGRAM, &[]).contains("replay_check"));
    // The copy has the same version, size and modification time, as a patched program may have.
    let copy = node.workspace.folder.path().join("patched");
    assert!(Command::new("cp").args(["-p", PROGRAM]).arg(&copy).status().unwrap().success());
    expect(&node.start(&copy, &[]), &["replay_check_passed"]);
}

#[test]
fn program_with_another_certified_result_starts_only_with_the_option() {
    let node = Node::new(Some(3));
    for _ in 0..2 {
        expect(&node.start(PROGRAM, &[]), &["build.differs", "for the certified height 3"]);
    }
    assert_eq!(node.height(), 5);
    expect(
        &node.start(PROGRAM, &["--skip-replay-check"]),
        &["replay_check_skipped", "the network cannot start"],
    );
    expect(&node.start(PROGRAM, &[]), &["the network cannot start"]);
}

#[test]
fn other_uncertified_result_needs_a_rollback_which_changes_only_the_pledge_of_the_record() {
    let node = Node::new(Some(4));
    let pledged = node.pledge(8);
    expect(
        &node.start(PROGRAM, &[]),
        &["build.rollback_needed", "uncertified height 4", "node rollback --yes"],
    );
    assert_eq!(node.roll_back(&[]), "would undo 2 results above the certified height 3");
    let warning = &node.workspace.json(&["node", "rollback", "--home", "cluster/node-1"])["warning"];
    expect(warning.as_str().unwrap(), &["a block names height 4 as certified"]);
    assert_eq!((node.height(), node.record()), (5, pledged.clone()));

    assert_eq!(node.roll_back(&["--yes"]), "undid 2 results above the certified height 3");
    let released = SafetyRecord { pledge: None, generation: Generation(9), ..pledged };
    assert_eq!((node.height(), node.record()), (3, released));
    expect(&node.start(PROGRAM, &[]), &["replay_check_passed"]);

    // A crash between the stores and the record leaves only the pledge.
    node.pledge(10);
    assert_eq!(node.roll_back(&["--yes"]), "undid 0 results above the certified height 3");
    assert_eq!(node.record().pledge, None);
}

#[test]
fn rollback_refuses_a_running_node_and_never_makes_an_outdated_record_current() {
    let node = Node::new(None);
    let outdated = node.pledge(7);
    let running = node.home.lock_data().unwrap();
    let (_, message, _) =
        node.workspace.fails(&["node", "rollback", "--home", "cluster/node-1", "--yes"], &[]);
    assert!(message.ends_with("is in use"), "{message}");
    drop(running);
    node.roll_back(&["--yes"]);
    assert_eq!(node.record(), outdated);
}

#[test]
fn new_program_replaces_no_store_that_looks_damaged_to_it() {
    let node = Node::new(None);
    fs::write(node.data("program"), "the previous program\n").unwrap();
    damage::delete_row(node.data("state"), "rows", 0).unwrap();
    expect(&node.start(PROGRAM, &[]), &["build.differs", "data/state is damaged"]);
    assert!(!node.data("state/DAMAGED").exists());
    expect(&node.start(PROGRAM, &["--skip-replay-check"]), &["the network cannot start"]);
}

#[test]
fn copy_of_the_same_build_takes_damage_for_damage() {
    let node = Node::new(None);
    node.start(PROGRAM, &[]);
    let program = fs::read_to_string(node.data("program")).unwrap();
    fs::write(node.data("program"), program.replace(", inode ", ", inode 1")).unwrap();
    damage::delete_row(node.data("state"), "rows", 0).unwrap();
    expect(&node.start(PROGRAM, &[]), &["the network cannot start"]);
}

#[test]
fn store_of_a_newer_program_is_refused_unchanged_with_the_version_that_it_needs() {
    let node = Node::new(None);
    fs::write(node.data("state/FORMAT"), "12\nprotocol 23\n").unwrap();
    let contents = || {
        let files = ["state", "payload", "safety"]
            .into_iter()
            .flat_map(|name| fs::read_dir(node.data(name)).unwrap());
        let paths = files.map(|file| file.unwrap().path());
        std::collections::BTreeSet::from_iter(paths.map(|path| (fs::read(&path).unwrap(), path)))
    };
    let before = contents();
    expect(&node.start(PROGRAM, &["--skip-replay-check"]), &["store.too_new", "protocol version 23"]);
    let (exit, _, code) =
        node.workspace.fails(&["node", "rollback", "--home", "cluster/node-1", "--yes"], &[]);
    assert_eq!((exit, code.as_str()), (7, "store.too_new"));
    assert!(contents() == before, "the refusal changed a file");
}
