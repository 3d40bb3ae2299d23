//! Tests the socket source of the gateway, while no node runs.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use cybermesh_harness::{Cli, Process, Request, Response, Workspace, until};
use cybermesh_proto::event::{Bundle, SignedEvent};
use insta::assert_snapshot;
use serde_json::{Value, json};

const GENESIS: &str = "1111111111111111111111111111111111111111111111111111111111111111";
const FROM_ONE: &str = "--first-seq 1";

/// Writes a configuration with one socket and these further keys, and returns the command that uses
/// it.
fn gateway(workspace: &Workspace, keys: &str, options: &str) -> Cli {
    let number = if keys.contains("number") {
        ""
    } else {
        "number = 0"
    };
    let text = format!(
        "network = 'cybermesh'\ntenant = 'acme'\nhome_networks = ['2001:db8:1::/48']\n\
         [[source]]\nsocket = 'signer.sock'\n{number}\n{keys}"
    );
    fs::write(workspace.path("gateway.toml"), text).unwrap();

    // No node listens at this address.
    let cluster = format!("--node 127.0.0.1:1 --genesis {GENESIS}");
    workspace.cli(format!(
        "gateway --config gateway.toml --key det.key {cluster} {options}"
    ))
}

/// Returns the error and the exit code of a gateway that does not start, without its log.
fn refusal(gateway: &Cli) -> String {
    let printed = gateway.run().masked();
    let error = printed
        .find("\nerror: ")
        .unwrap_or_else(|| panic!("{printed}"));
    printed[error + 1..].to_owned()
}

/// A running gateway. Dropping the value kills the process with SIGKILL.
struct Signer {
    process: Process,
    socket: PathBuf,
}

impl Signer {
    fn start(workspace: &Workspace, keys: &str, options: &str) -> Self {
        let mut process = gateway(workspace, keys, options).spawn();
        process.until_logged("gateway_signing");
        Self {
            process,
            socket: workspace.path("signer.sock"),
        }
    }

    fn mode(&self) -> u32 {
        fs::metadata(&self.socket).unwrap().permissions().mode() & 0o777
    }

    fn request(&self, body: &str) -> Response {
        Request::post("/v1/sign", body).send_to_socket(&self.socket)
    }

    /// Signs a finding, and returns its stream and sequence number.
    fn sign(&self) -> (u32, u64) {
        let response = self.request(&finding(json!({})));
        assert_eq!(response.status, 200, "{response:?}");
        let signed = SignedEvent::decode(&response.body).unwrap();
        (signed.event().stream, signed.event().seq)
    }
}

#[test]
fn client_of_a_socket_sets_no_geo_label() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    let response = signer.request(&finding(
        json!({"labels": {"geo_asn": "64500", "model": "m"}}),
    ));
    let signed = SignedEvent::decode(&response.body).unwrap();
    assert_eq!(
        signed
            .event()
            .labels
            .iter()
            .map(|label| label.name.as_str())
            .collect::<Vec<_>>(),
        ["model"]
    );
}

fn workspace() -> Workspace {
    let workspace = Workspace::new();
    workspace.cli("key create det.key --open-keys").ok();
    workspace
}

fn finding(changes: Value) -> String {
    let mut event = json!({
        "type": "Anomaly.Found.v1", "entity_kind": "ip", "entity_value": "203.0.113.7", "confidence": 0,
    });
    event
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    event.to_string()
}

#[test]
fn signed_event_verifies_and_refused_requests_use_no_number() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    assert_eq!(signer.mode(), 0o600);
    fs::write(
        workspace.path("event.bin"),
        signer.request(&finding(json!({}))).body,
    )
    .unwrap();
    let verified = workspace
        .cli("event show --offline event.bin --key det.key.pub")
        .ok();
    assert_snapshot!(verified.masked(), @"
    verified: event [ID] is signed by its producer
      type  Anomaly.Found.v1
      subject  ip 203.0.113.7
      severity  unknown
      confidence  0 %
      seq  1
      created at  [TIME]
      marking  none
      payload  0 bytes
      network  cybermesh
      tenant  acme
      producer  [ID]
      stream  0
      signatures  Ed25519 and ML-DSA-44
    ");

    let changes = [
        json!({"seq": 1}),
        json!({"stream": 1}),
        json!({"producer": "00"}),
        json!({"type": "anomaly"}),
    ];
    for body in changes.map(finding).into_iter().chain(["junk".to_owned()]) {
        assert_eq!(signer.request(&body).status, 400, "{body}");
    }
    assert_eq!(signer.request(&" ".repeat(6 * 64 * 1024 + 1)).status, 413);
    assert_eq!(signer.sign(), (0, 2));
}

#[test]
fn address_at_home_does_not_count_for_its_prefix() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    let subject = |address: &str| {
        let bundle = signer
            .request(&finding(json!({"entity_value": address})))
            .body;
        workspace.cli("event show --offline -").stdin(bundle).json()["entity_value"].clone()
    };
    assert_eq!(
        [subject("2001:db8:1::7"), subject("2001:db8:2::7")],
        ["2001:db8:1::7", "2001:db8:2::7/64"]
    );
}

#[test]
fn client_that_closes_its_half_before_it_reads_gets_an_answer() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    let mut socket = UnixStream::connect(&signer.socket).unwrap();
    socket
        .write_all(&Request::post("/v1/sign", finding(json!({}))).to_bytes())
        .unwrap();
    socket.shutdown(Shutdown::Write).unwrap();

    let mut status = String::new();
    BufReader::new(socket).read_line(&mut status).unwrap();
    assert_eq!(status, "HTTP/1.0 200 OK\r\n");
}

#[test]
fn events_of_one_request_share_a_bundle_or_are_all_refused() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "", FROM_ONE);
    let (small, large) = (
        finding(json!({})),
        finding(json!({ "payload_text": "x".repeat(50_000) })),
    );
    let with_rule = small.clone() + &finding(json!({ "type": "Rule.Deny.v1" }));
    for body in [String::new(), with_rule, small.repeat(257), large.repeat(3)] {
        assert_eq!(signer.request(&body).status, 400, "{} bytes", body.len());
    }
    let response = signer.request(&[small.as_str(); 3].join("\n"));
    let bundle = Bundle::decode(response.body.clone()).unwrap();
    let first_id = bundle.first().id().to_string();
    assert_eq!(
        response.header("Cybermesh-Event-Id"),
        Some(first_id.as_str())
    );
    assert_eq!(response.header("Cybermesh-Seq"), Some("1"));
    assert_eq!(
        bundle
            .events()
            .iter()
            .map(|signed| signed.event().seq)
            .collect::<Vec<_>>(),
        [1, 2, 3]
    );
    assert_eq!(signer.sign(), (0, 4));
    let log = signer.process.log();
    assert!(
        bundle
            .events()
            .iter()
            .all(|signed| log.contains(&signed.id().to_string())),
        "{log}"
    );
}

#[test]
fn signer_signs_only_the_listed_types_and_logs_each_signature() {
    let workspace = workspace();
    let statuses = |signer: &Signer| {
        ["Rule.Deny.v1", "Verdict.Confirm.v1", "Anomaly.Found.v1"]
            .map(|name| signer.request(&finding(json!({ "type": name }))).status)
    };
    assert_eq!(
        statuses(&Signer::start(&workspace, "", FROM_ONE)),
        [400, 400, 200]
    );
    let signer = Signer::start(&workspace, "types = ['Rule.Deny.v1', 'Scan.*']", "");
    assert_eq!(statuses(&signer), [200, 400, 400]);
    let log = signer.process.log();
    let after_start = log
        .lines()
        .skip_while(|line| !line.contains("gateway_signing"))
        .skip(1);
    let line: String = after_start
        .filter(|line| !line.contains("gateway_unreported"))
        .collect();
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
fn gateway_that_reaches_no_node_says_so_in_its_metrics() {
    let workspace = workspace();
    let mut signer = Signer::start(&workspace, "", "--first-seq 1 --metrics 127.0.0.1:0");
    let record = signer
        .process
        .until_record(&json!({ "event": "gateway_metrics" }));
    let address = record["address"].as_str().unwrap().parse().unwrap();

    until("the report has failed", || {
        let page = Request::get("/metrics").send(address).text();
        page.lines()
            .any(|line| line.starts_with("cybermesh_gateway_unreported{") && line.ends_with(" 1"))
    });
}

#[test]
fn numbers_are_unique_across_clients_and_a_kill() {
    let workspace = workspace();
    let signer = Signer::start(&workspace, "number = 7", "--first-seq 41");
    let mut numbers = std::thread::scope(|scope| {
        let clients = [(); 8].map(|()| scope.spawn(|| signer.sign().1));
        clients.map(|client| client.join().unwrap())
    });
    numbers.sort_unstable();
    assert_eq!(numbers, [41, 42, 43, 44, 45, 46, 47, 48]);
    drop(signer);
    let signer = Signer::start(&workspace, "number = 7\ngroup_access = true", "");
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
        let is_closed = lines
            .take_while(|line| !line.is_empty())
            .any(|line| line == "connection: close");
        assert_eq!(is_closed, count == 64, "connection {count}");
        flood.push(socket);
    }
    assert_eq!(signer.sign(), (0, 1));
}

#[test]
fn signer_does_not_start_where_it_could_reuse_a_number() {
    let workspace = workspace();
    let start = |keys: &str, options: &str| refusal(&gateway(&workspace, keys, options));
    assert_snapshot!(start("", ""), @"
    error: 127.0.0.1:1 is unreachable: Connection refused (os error 111)
      do  det.key.0.seq is missing: name a node that is up to date, or pass --first-seq
    --- exit code 3
    ");

    // A running gateway holds its counter and its socket.
    let signer = Signer::start(&workspace, "", FROM_ONE);
    assert_snapshot!(start("", ""), @"
    error: another process has locked det.key.0.seq
      do  stop the other gateway, or give the source another `number`
    --- exit code 1
    ");
    assert_snapshot!(start("number = 1", FROM_ONE), @"
    error: signer.sock: Address already in use (os error 98)
      do  give `socket` a path that is free, in a directory that the gateway may write
    --- exit code 1
    ");
    assert_eq!(signer.sign(), (0, 1));
    drop(signer);

    assert_snapshot!(start("", FROM_ONE), @"
    error: --first-seq begins one counter file, but 0 are missing
      do  leave --first-seq out, or add the sockets one at a time
    --- exit code 2
    ");
    let second = "[[source]]\nsocket = 'missing/second.sock'\nnumber = 4";
    assert_snapshot!(start(&format!("number = 3\n{second}"), FROM_ONE), @"
    error: --first-seq begins one counter file, but 2 are missing
      do  leave --first-seq out, or add the sockets one at a time
    --- exit code 2
    ");
    assert_snapshot!(start(&format!("number = 0\n{second}"), FROM_ONE), @"
    error: missing/second.sock: No such file or directory (os error 2)
      do  give `socket` a path that is free, in a directory that the gateway may write
    --- exit code 5
    ");
    assert!(
        !workspace.path("signer.sock").exists(),
        "a failed start leaves no socket"
    );

    assert_snapshot!(start("number = 2\ncounter = 'det.key.0.seq'", ""), @"
    error: det.key.0.seq is not the counter of this key and stream 128
      do  name the right file as the `counter` of the source, or move a damaged file away
    --- exit code 2
    ");
    fs::write(workspace.path("det.key.0.seq"), "").unwrap();
    assert_snapshot!(start("", ""), @"
    error: det.key.0.seq is not the counter of this key and stream 0
      do  name the right file as the `counter` of the source, or move a damaged file away
    --- exit code 2
    ");
}

#[test]
fn key_of_an_administrator_is_refused() {
    let workspace = Workspace::new();
    fs::copy(
        workspace.path("cluster/administrators/admin-1.key"),
        workspace.path("det.key"),
    )
    .unwrap();
    assert_snapshot!(refusal(&gateway(&workspace, "", FROM_ONE)), @"
    error: det.key contains administrator keys
      do  name the key file of a registered producer with --key, or with `key` in the source
    --- exit code 2
    ");
}
