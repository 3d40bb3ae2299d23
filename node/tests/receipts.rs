//! Tests what the receipt of four real nodes tells a stranger.

use std::fs;
use std::process::{Child, Command, Stdio};

use cybermesh_support::reserve_ports;

use crate::common::Workspace;

const EVENT: &str = r#"{"type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "initech", "seq": 1,
    "entity_kind": "ip", "entity_value": "203.0.113.7", "severity_id": 4, "confidence_bp": 9000}"#;

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn count(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).filter(|window| *window == text.as_bytes()).count()
}

#[test]
fn receipt_names_only_its_event_and_the_validators() {
    let workspace = Workspace::new();
    let folder = workspace.folder.path();
    let run = |line: &str| {
        let output = workspace.run(&Vec::from_iter(line.split(' ')), &[("CYBERMESH_HOME", "net")]);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    };
    let port = reserve_ports();
    // The broker gives the genesis the principals of bridges.
    run(&format!(
        "cluster init --dir net --port {port} --open-keys --producer sensor --producer honeypot --tenant initech \
         --protect ip=192.0.2.1 --broker 127.0.0.1:1"
    ));
    let _nodes = ["net/node-1", "net/node-2", "net/node-3", "net/node-4"].map(|home| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(["start", "--home", home, "--set", "storage.reserve_mib=256"]).current_dir(folder);
        Node(command.stderr(Stdio::null()).spawn().unwrap())
    });

    fs::write(folder.join("event.json"), EVENT).unwrap();
    run("event sign event.json --key net/producers/sensor.key --out event.bin");
    run("event send event.bin --within 120 --receipt event.cmr");
    let bytes = fs::read(folder.join("event.cmr")).unwrap();
    assert!(bytes.len() <= 24_000, "the receipt has {} bytes", bytes.len());

    let genesis = fs::read(folder.join("net/node-1/genesis.cbor")).unwrap();
    for name in ["192.0.2.1", "key:bridge", "honeypot", "sensor", "control."] {
        assert!(count(&genesis, name) > 0 && count(&bytes, name) == 0, "{name}");
    }
    assert_eq!(count(&bytes, "initech"), 1, "only the event names a tenant");
}
