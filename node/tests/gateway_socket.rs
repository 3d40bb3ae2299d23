//! Tests the socket source of the gateway, while no node runs.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, Stdio};

use crate::common::Workspace;
use cybermesh_proto::event::{Bundle, SignedEvent};
use serde_json::{Value, json};

/// Writes a configuration with one socket and these further keys, and returns the arguments that use it.
fn gateway<'a>(workspace: &Workspace, keys: &str, options: &[&'a str]) -> Vec<&'a str> {
    let number = if keys.contains("number") { "" } else { "number = 0" };
    let text = format!(
        "network = 'cybermesh'
tenant = 'acme'
[[source]]
socket = 'signer.sock'
{number}
{keys}"
    );
    fs::write(workspace.folder.path().join("gateway.toml"), text).unwrap();
    // No node listens at this address.
    [
        &[
            "gateway",
            "--config",
            "gateway.toml",
            "--key",
            "det.key",
            "--node",
            "127.0.0.1:1",
            "--genesis",
            GENESIS,
        ],
        options,
    ]
    .concat()
}

const GENESIS: &str = "1111111111111111111111111111111111111111111111111111111111111111";
const FROM_ONE: &[&str] = &["--first-seq", "1"];

/// A running gateway. Dropping the value kills the process with SIGKILL.
struct Signer {
    process: Child,
    socket: PathBuf,
    /// The pipe stays open, because the program ends when its output closes.
    stderr: BufReader<ChildStderr>,
}

impl Signer {
    fn start(workspace: &Workspace, keys: &str, options: &[&str]) -> Self {
        let folder = workspace.folder.path();
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        let mut process = command
            .args(gateway(workspace, keys, options))
            .current_dir(folder)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stderr = BufReader::new(process.stderr.take().unwrap());
        let mut log = String::new();
        while !log.contains("gateway_signing") {
            assert_ne!(stderr.read_line(&mut log).unwrap(), 0, "{log}");
        }
        Self { process, socket: folder.join("signer.sock"), stderr }
    }

    fn mode(&self) -> u32 {
        fs::metadata(&self.socket).unwrap().permissions().mode() & 0o777
    }

    /// Returns the status and the body of the response.
    fn request(&self, body: &str) -> (u16, Vec<u8>) {
        let mut socket = UnixStream::connect(&self.socket).unwrap();
        write!(socket, "POST /v1/sign HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        let mut response = Vec::new();
        socket.read_to_end(&mut response).unwrap();
        let head = response.windows(4).position(|four| four == b"\r\n\r\n").unwrap();
        let status = String::from_utf8_lossy(&response[9..12]).parse().unwrap();
        (status, response.split_off(head + 4))
    }

    /// Signs a finding, and returns its stream and sequence number.
    fn sign(&self) -> (u32, u64) {
        let (status, body) = self.request(&finding(json!({})));
        assert_eq!(status, 200, "{}", String::from_utf8_lossy(&body));
        let signed = SignedEvent::decode(&body).unwrap();
        (signed.event().stream, signed.event().seq)
    }
}

impl Drop for Signer {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn workspace() -> Workspace {
    let workspace = Workspace::new();
    workspace.json(&["key", "create", "det.key", "--open-keys"]);
    workspace
}

fn finding(changes: Value) -> String {
    let mut event = json!({
        "type": "Anomaly.Found.v1", "entity_kind": "ip", "entity_value": "203.0.113.7",
    });
    event.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    event.to_string()
}

#[test]
fn signed_event_verifies_and_refused_requests_use_no_number() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    assert_eq!(signer.mode(), 0o600);
    let (_, signed) = signer.request(&finding(json!({})));
    fs::write(workspace.folder.path().join("event.bin"), signed).unwrap();
    let verified = workspace.run(&["event", "show", "--offline", "event.bin", "--key", "det.key.pub"], &[]);
    assert_eq!(crate::common::as_read(&verified.stdout)["signatures"], "Ed25519 and ML-DSA-44");

    let changes =
        [json!({"seq": 1}), json!({"stream": 1}), json!({"producer": "00"}), json!({"type": "anomaly"})];
    for body in changes.map(finding).into_iter().chain(["junk".to_owned()]) {
        assert_eq!(signer.request(&body).0, 400, "{body}");
    }
    assert_eq!(signer.request(&" ".repeat(6 * 64 * 1024 + 1)).0, 413);
    assert_eq!(signer.sign(), (0, 2));
}

#[test]
fn events_of_one_request_share_a_bundle_or_are_all_refused() {
    let workspace = workspace();
    let mut signer = Signer::start(&workspace, "", FROM_ONE);
    let (small, large) = (finding(json!({})), finding(json!({ "payload_text": "x".repeat(50_000) })));
    let with_rule = small.clone() + &finding(json!({ "type": "Rule.Deny.v1" }));
    for body in [String::new(), with_rule, small.repeat(257), large.repeat(3)] {
        assert_eq!(signer.request(&body).0, 400, "{} bytes", body.len());
    }
    let bundle = Bundle::decode(signer.request(&[small.as_str(); 3].join("\n")).1).unwrap();
    assert_eq!(Vec::from_iter(bundle.events().iter().map(|signed| signed.event().seq)), [1, 2, 3]);
    assert_eq!(signer.sign(), (0, 4));
    let mut log = String::new();
    signer.process.kill().unwrap();
    signer.stderr.read_to_string(&mut log).unwrap();
    assert!(bundle.events().iter().all(|signed| log.contains(&signed.id().to_string())), "{log}");
}

#[test]
fn signer_signs_only_the_listed_types_and_logs_each_signature() {
    let workspace = workspace();
    let statuses = |signer: &Signer| {
        ["Rule.Deny.v1", "Verdict.Confirm.v1", "Anomaly.Found.v1"]
            .map(|name| signer.request(&finding(json!({ "type": name }))).0)
    };
    assert_eq!(statuses(&Signer::start(&workspace, "", FROM_ONE)), [400, 400, 200]);
    let mut signer = Signer::start(&workspace, "types = ['Rule.Deny.v1', 'Scan.*']", &[]);
    assert_eq!(statuses(&signer), [200, 400, 400]);
    let mut line = String::new();
    signer.process.kill().unwrap();
    signer.stderr.read_to_string(&mut line).unwrap();
    let line: String = line.lines().filter(|line| !line.contains("gateway_unreported")).collect();
    let line: Value = serde_json::from_str(&line).unwrap();
    assert!(
        line["type"] == "Rule.Deny.v1"
            && line["subject"] == "ip 203.0.113.7"
            && line["seq"] == 2
            && line["tenant"] == "acme",
        "{line}"
    );
}

#[test]
fn numbers_are_unique_across_clients_and_a_kill() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "number = 7", &["--first-seq", "41"]);
    let mut numbers = std::thread::scope(|scope| {
        let clients = [(); 8].map(|()| scope.spawn(|| signer.sign().1));
        clients.map(|client| client.join().unwrap())
    });
    numbers.sort_unstable();
    assert_eq!(numbers, [41, 42, 43, 44, 45, 46, 47, 48]);
    drop(signer);
    let signer = Signer::start(&workspace, "number = 7\ngroup_access = true", &[]);
    assert_eq!((signer.sign(), signer.mode()), ((7 * 64, 49), 0o660));
}

#[test]
fn client_with_every_connection_loses_one_after_a_response() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    let mut flood = Vec::new();
    for count in 1..=64 {
        let mut socket = UnixStream::connect(&signer.socket).unwrap();
        socket.write_all(b"GET /v1/sign HTTP/1.1\r\n\r\n").unwrap();
        let lines = BufReader::new(&socket).lines().map(Result::unwrap);
        let is_closed = lines.take_while(|line| !line.is_empty()).any(|line| line == "connection: close");
        assert_eq!(is_closed, count == 64, "connection {count}");
        flood.push(socket);
    }
    assert_eq!(signer.sign(), (0, 1));
}

#[test]
fn signer_does_not_start_where_it_could_reuse_a_number() {
    let workspace = workspace();
    let refusal = |keys: &str, options: &[&str]| {
        let output = workspace.run(&gateway(&workspace, keys, options), &[]);
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(refusal("", &[]).contains("no node shows a recent state"));
    let signer = Signer::start(&workspace, "", FROM_ONE);
    assert!(refusal("", &[]).contains("det.key.0.seq"), "the counter is locked");
    assert!(refusal("number = 1", FROM_ONE).contains("signer.sock"), "the socket is in use");
    assert_eq!(signer.sign(), (0, 1));
    drop(signer);
    assert!(refusal("", FROM_ONE).contains("0 are missing"));
    let second = "[[source]]\nsocket = 'missing/second.sock'\nnumber = 4";
    assert!(refusal(&format!("number = 3\n{second}"), FROM_ONE).contains("2 are missing"));
    assert!(refusal(&format!("number = 0\n{second}"), FROM_ONE).contains("second.sock"));
    assert!(!workspace.folder.path().join("signer.sock").exists(), "a failed start leaves no socket");
    assert!(
        refusal(
            "number = 2
counter = 'det.key.0.seq'",
            &[]
        )
        .contains("not the counter")
    );
    fs::write(workspace.folder.path().join("det.key.0.seq"), "").unwrap();
    assert!(refusal("", &[]).contains("not the counter"));
}

#[test]
fn key_of_an_administrator_is_refused() {
    let workspace = Workspace::new();
    let folder = workspace.folder.path();
    fs::copy(folder.join("cluster/administrators/admin-1.key"), folder.join("det.key")).unwrap();
    assert!(workspace.fails(&gateway(&workspace, "", FROM_ONE), &[]).1.contains("administrator keys"));
}
