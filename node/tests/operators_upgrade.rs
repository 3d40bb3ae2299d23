//! Activates a protocol version on four real nodes, of which one is too old.
#![cfg(debug_assertions)]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use cybermesh_proto::genesis::Genesis;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_support::{Wait, reserve_ports};
use serde_json::Value;

use crate::common::Workspace;

const NEWEST: &str = "CYBERMESH_TEST_PROTOCOL_MAX";
const PROPOSE: &str = "gov upgrade 2 --reason test --motion upgrade.gov";
const EVENT: &str = r#"{"type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "seq": 1,
    "entity_kind": "ip", "entity_value": "203.0.113.7", "severity_id": 4, "confidence_bp": 9000}"#;

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

struct Net {
    workspace: Workspace,
    port: u16,
}

impl Net {
    fn new() -> Self {
        let net = Self { workspace: Workspace::new(), port: reserve_ports() };
        net.ask(&format!(
            "cluster init --dir net --port {} --open-keys --producer sensor --tenant acme",
            net.port
        ));
        net
    }

    fn start(&self, node: u16, is_new: bool) -> Node {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(["start", "--home", &format!("net/node-{node}"), "--set", "storage.reserve_mib=256"]);
        command.envs(is_new.then_some((NEWEST, "2"))).current_dir(self.workspace.folder.path());
        Node(command.stderr(Stdio::null()).spawn().unwrap())
    }

    fn ask(&self, line: &str) -> Value {
        self.ask_as("2", line)
    }

    /// Runs a command of the program with this newest version, and returns its result or its error.
    fn ask_as(&self, newest: &str, line: &str) -> Value {
        let words = Vec::from_iter(["--output", "json"].into_iter().chain(line.split(' ')));
        let output = self.workspace.run(&words, &[("CYBERMESH_HOME", "net"), (NEWEST, newest)]);
        let printed = if output.stdout.is_empty() { output.stderr } else { output.stdout };
        serde_json::from_slice(&printed).unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&printed)))
    }

    /// Returns a page of a node's admin port, or nothing if the node is down.
    fn admin(&self, node: u16, path: &str) -> String {
        let mut answer = String::new();
        if let Ok(mut socket) = TcpStream::connect(("127.0.0.1", self.port + 10 * (node - 1) + 3)) {
            write!(socket, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
            drop(socket.read_to_string(&mut answer));
        }
        answer
    }
}

/// Repeats `read` until its result contains `words`, and returns that result.
fn until<T: ToString>(words: &str, read: impl Fn() -> T) -> T {
    let wait = Wait::begin();
    loop {
        let found = read();
        if found.to_string().contains(words) {
            return found;
        }
        wait.pause(format_args!("no {words:?} in {}", found.to_string()));
    }
}

#[test]
fn old_validator_blocks_an_upgrade_serves_after_a_forced_one_and_votes_again_with_a_new_program() {
    let net = Net::new();
    let [_first @ .., fourth] = [1, 2, 3, 4].map(|node| net.start(node, true));
    until("200 OK", || net.admin(1, "/readyz"));
    assert_eq!(net.ask("status --validators")["epoch"], 0);
    until("not in force yet: activate protocol version 2", || net.ask(PROPOSE));
    let path = |name: &str| net.workspace.folder.path().join(name);

    // The chain learns of a node that has gone back.
    drop(fourth);
    let fourth = net.start(4, false);
    let refused = until("version 2: node-4 (supports 1)", || net.ask(PROPOSE));
    assert_eq!(refused["code"], "governance.upgrade_unsupported");
    let status = until("4 of 4 nodes ready", || net.ask("status"));
    let nodes = &status["nodes"];
    assert!(status["protocol"] == 1 && nodes[0]["protocol_max"] == 2 && nodes[3]["protocol_max"] == 1);
    let build = nodes[3]["build"].as_str().unwrap();
    assert!(build.starts_with(concat!(env!("CARGO_PKG_VERSION"), "+")), "{build}");
    until(build, || net.ask("status --peers --node node-1"));

    fs::remove_file(path("upgrade.gov")).unwrap();
    let forced = net.ask(&format!("{PROPOSE} --force"));
    let risk = "no vote from node-4 (supports 1); the chain tolerates 0 further faults, counting liars";
    assert_eq!(forced["afterwards"], risk);
    net.ask("gov sign --offline upgrade.gov --key net/administrators/admin-1.key");
    net.ask("gov sign --offline upgrade.gov --key net/administrators/admin-2.key");
    assert_eq!(net.ask("gov submit upgrade.gov")["outcome"], "governance.applied");
    let status = until("upgrade needed", || net.ask("status"));
    assert!(status["protocol"] == 2 && status["nodes"][3]["linked"][2].is_string(), "{status}");
    assert_eq!(net.ask(PROPOSE)["code"], "governance.upgrade_old");
    assert_eq!(net.ask("status --validators --node node-4")["epoch"], 1);
    until("runbooks.md#upgradeneeded", || net.ask("node doctor --home net/node-4"));
    until("\"epoch\":1", || net.ask("proof show block"));

    // An old client goes on, although the old node refuses its event.
    fs::write(path("event.json"), EVENT).unwrap();
    net.ask("event sign event.json --key net/producers/sensor.key --out event.bin");
    assert_eq!(net.ask_as("1", "event send event.bin")["outcome"], "event.applied");
    until("3 of 4 nodes ready", || net.ask_as("1", "status"));

    // The program is also too old for a snapshot.
    drop(fourth);
    for store in ["state", "payload"] {
        fs::remove_dir_all(path("net/node-4/data").join(store)).unwrap();
    }
    let fourth = net.start(4, false);
    until("\"join\":\"upgrade needed", || net.admin(4, "/readyz"));
    until("\"reason\":\"upgrade needed", || net.admin(4, "/readyz"));
    assert!(net.admin(4, "/metrics").contains("cybermesh_join_refused_total 0"));

    drop(fourth);
    let _fourth = net.start(4, true);
    until("4 of 4 nodes ready", || net.ask("status"));
    until("cybermesh_engine_protocol_version 2", || net.admin(4, "/metrics"));

    net.ask("node backup backup.snapshot");
    let arguments = format!("backup.snapshot --genesis {}", status["chain"].as_str().unwrap());
    for command in ["proof verify --snapshot", "cluster recover"] {
        assert_eq!(net.ask_as("1", &format!("{command} {arguments}"))["code"], "protocol.too_new");
    }
    net.ask(&format!("cluster recover {arguments}"));
    let continued: Genesis = decode_canonical(&fs::read(path("genesis.new.cbor")).unwrap()).unwrap();
    assert_eq!(continued.protocol_version, 2);
}
