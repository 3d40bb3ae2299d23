//! The HTTP source of `cybermesh gateway`, in front of a running cluster.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use cybermesh_harness::{Cli, Dev, Process, Request, Response, Signal, Wait};
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::decode_canonical;
use insta::assert_snapshot;
use serde_json::{Value, json};

const SOURCES: &str = r#"
network = 'cybermesh'
tenant = 'acme'
[[source]]
http = '/alerts'
number = 1
preset = 'cloudevents'
[source.event]
type = '${record.?type.orValue("Scan.Detect.v1")}'
entity_kind = 'ip'
severity_id = 3
confidence_bp = 5000

[[source]]
http = '/private'
number = 2
token_file = 'token'
preset = 'sshd'
"#;
const TOKEN: &str = "0123456789abcdef";
const GATEWAY: &str = "gateway --config gateway.toml --key producers/edge-2.key";

/// A running gateway with HTTP sources. Dropping the value kills the process with SIGKILL.
pub(super) struct Gateway {
    pub(super) process: Process,
    pub(super) address: SocketAddr,
}

impl Gateway {
    /// Runs the command, and waits until the gateway listens.
    pub(super) fn start(command: &Cli) -> Self {
        let mut process = command.spawn();
        let listening = process.until_record(&json!({ "event": "gateway_listening" }));
        Self {
            process,
            address: listening["address"].as_str().unwrap().parse().unwrap(),
        }
    }

    /// Repeats a request after 503, as senders do.
    #[track_caller]
    pub(super) fn deliver(&self, request: &Request) -> Response {
        let response = despite_503(|| request.send(self.address));
        assert!(
            response.head.len() + 4 + response.body.len() < 4096,
            "Fluent Bit cannot read {response:?}"
        );
        response
    }

    /// Sends a valid record, and returns the event's ID.
    fn apply(&self) -> String {
        let response = self.deliver(&alert(&json!({ "subject": "203.0.113.9" })));
        let answer = response.json();
        assert_eq!(
            (response.status, &answer["outcomes"]),
            (200, &json!({ "event.applied": 1 })),
            "{answer}"
        );
        answer["events"][0]["id"].as_str().unwrap().to_owned()
    }
}

/// Returns the first response whose status is not 503.
#[track_caller]
pub(super) fn despite_503(send: impl Fn() -> Response) -> Response {
    let wait = Wait::begin();
    loop {
        let response = send();
        if response.status != 503 {
            return response;
        }
        wait.pause(format_args!("{response:?}"));
    }
}

fn alert(record: &Value) -> Request {
    Request::post_json("/alerts", record)
}

fn next_seq(dev: &Dev) -> u64 {
    let line = fs::read_to_string(dev.path("producers/edge-2.key.64.seq")).unwrap();
    line.split_whitespace()
        .next_back()
        .unwrap()
        .parse()
        .unwrap()
}

#[test]
fn posted_records_become_events_and_no_number_is_used_twice() {
    let mut dev = Dev::start_with("--bus none");
    fs::write(dev.path("token"), format!("{TOKEN}\n")).unwrap();
    fs::write(
        dev.path("gateway.toml"),
        format!("listen = '0.0.0.0:0'{SOURCES}"),
    )
    .unwrap();
    let start = dev.cli(GATEWAY);
    // Another thread warns about the policies, unless the gateway has ended before.
    let volatile = [
        (r#""version":"[^"]*""#, r#""version":"[VERSION]""#),
        (r"(?m)^.*gateway_no_policy.*\n", ""),
    ];
    assert_snapshot!(start.run().masked_with(&volatile), @r#"
    --- stderr
    {"event":"gateway_started","level":"info","part":"cybermesh_gateway::serve","time":"[TIME]","version":"[VERSION]"}
    {"error":"the gateway cannot listen on 0.0.0.0:0: config.unsafe: listen 0.0.0.0:0 is not loopback, so it requires TLS and a CA for client certificates","event":"gateway_stopped","level":"error","part":"cybermesh_gateway::serve","time":"[TIME]"}
    error: the gateway cannot listen on 0.0.0.0:0
      code  config.unsafe (552)
      meaning  A setting would weaken the node's security.
      because  listen 0.0.0.0:0 is not loopback, so it requires TLS and a CA for client certificates
      do  choose a free port on 127.0.0.1, or set `listen` and `tls` in the file of --config
    --- exit code 6
    "#);
    fs::write(
        dev.path("gateway.toml"),
        format!("listen = '127.0.0.1:0'{SOURCES}"),
    )
    .unwrap();
    let gateway = Gateway::start(&start);

    // The 40 events fill more than one group of marks.
    let ids = std::thread::scope(|scope| {
        [(); 40]
            .map(|()| scope.spawn(|| gateway.apply()))
            .map(|client| client.join().unwrap())
    });
    let shown = Request::get(format!("/v1/events/{}", ids[39])).send(dev.http(0));
    assert_eq!(
        shown.json()["outcome"]["code"],
        "event.applied",
        "{shown:?}"
    );
    let binary = alert(&json!([1, 2]))
        .header("ce-specversion", "1.0")
        .header("ce-subject", "203%2E0.113.10");
    assert_eq!(
        gateway.deliver(&binary).json()["events"][0]["outcome"],
        "event.applied"
    );
    let no_address = alert(&json!({ "subject": "no address" }));
    assert_eq!(
        gateway.deliver(&no_address).json()["events"][0]["outcome"],
        "event.subject"
    );

    bad_requests_are_refused(&gateway);
    assert_eq!(next_seq(&dev), 43, "a refused record uses no number");

    drop(gateway);
    Gateway::start(&start).apply();
    assert_eq!(next_seq(&dev), 44, "a restart leaves no gap");
    fs::remove_file(dev.path("producers/edge-2.key.64.seq")).unwrap();
    let gateway = Gateway::start(&start);
    gateway.apply();
    assert_eq!(
        next_seq(&dev),
        43 + 4096 + 2,
        "a lost counter skips one window"
    );

    bad_records_leave_the_rest_of_a_batch_alone(&dev, &gateway);
    only_the_token_of_a_source_admits(&gateway);

    dev.process.stop(Signal::KILL);
    // The nodes follow their parent a moment later, so the first requests may still be accepted.
    let wait = Wait::begin();
    let response = loop {
        let response = alert(&json!({})).send(gateway.address);
        if response.status == 503 {
            break response;
        }
        wait.pause(format_args!("{response:?}"));
    };
    assert_eq!(response.header("retry-after"), Some("1"), "{response:?}");
}

fn bad_requests_are_refused(gateway: &Gateway) {
    let valid = json!({ "subject": "203.0.113.9" });
    let typed = |content_type: &str| {
        Request::post("/alerts", valid.to_string()).header("content-type", content_type)
    };
    let cross_site = typed("text/plain")
        .without_header("host")
        .header("origin", "http://evil.example");

    for (request, status, code) in [
        (
            alert(&json!({ "subject": "203.0.113.9", "time": "noon" })),
            422,
            "event.field",
        ),
        (
            alert(&json!({ "subject": "203.0.113.9", "type": "Rule.Deny.v1" })),
            422,
            "authz.deny.type",
        ),
        (typed("application/msgpack"), 415, "api.argument"),
        (cross_site, 403, "authz.deny.cross_site"),
        (
            alert(&valid).header("host", "evil.example"),
            403,
            "api.host",
        ),
    ] {
        let response = gateway.deliver(&request);
        assert_eq!(
            (response.status, response.json()["code"].as_str()),
            (status, Some(code)),
            "{response:?}"
        );
    }
}

fn bad_records_leave_the_rest_of_a_batch_alone(dev: &Dev, gateway: &Gateway) {
    let first_seq = next_seq(dev);
    let (valid, filtered) = (
        r#"{"subject":"203.0.113.9"}"#,
        format!(r#"{{"pad":"{}"}}"#, "x".repeat(40_000)),
    );
    // The events need two batches, and the inflated body has more than 10 MB.
    fs::write(
        dev.path("batch"),
        format!("{valid}\n{{\"subject\n{filtered}\n").repeat(260),
    )
    .unwrap();
    let body = Command::new("gzip")
        .arg("-1c")
        .arg(dev.path("batch"))
        .output()
        .unwrap()
        .stdout;
    let request = Request::post("/alerts", body)
        .without_header("host")
        .header("content-type", "application/x-ndjson");
    let response = gateway.deliver(&request.header("content-encoding", "gzip"));
    let report = response.json();
    assert!(matches!(response.status, 200 | 202), "{report}");
    assert_eq!(
        (&report["records"], &report["refusals"][1]["record"]),
        (&json!(780), &json!(4)),
        "{report}"
    );

    // A source numbers its requests in order.
    let array = format!(
        r#"[{valid}, {{"subject": "203.0.113.9", "type": "Rule.Deny.v1"}}, {{}}, {valid}]"#
    );
    let response = gateway
        .deliver(&Request::post("/alerts", array).header("content-type", "application/json"));
    let report = response.json();
    let counts = ["filtered", "refused", "pending", "outcomes"].map(|name| report[name].clone());
    assert_eq!(
        (response.status, json!(counts)),
        (200, json!([1, 1, 0, { "event.applied": 2 }])),
        "{report}"
    );
    assert_eq!(
        (
            &report["refusals"][0]["record"],
            &report["events"][1]["record"]
        ),
        (&json!(1), &json!(3))
    );
    dev.cli("proof save --out bundled.cmr")
        .arg(report["events"][1]["id"].as_str().unwrap())
        .ok();
    let receipt: Receipt = decode_canonical(&fs::read(dev.path("bundled.cmr")).unwrap()).unwrap();
    assert!(
        receipt.leaf.item.event().unwrap().seal().count() >= 2,
        "the events of a request share a bundle"
    );
    assert_eq!(
        gateway.deliver(&alert(&json!({}))).status,
        200,
        "a filtered record is a success"
    );
    assert_eq!(next_seq(dev), first_seq + 262);
}

fn only_the_token_of_a_source_admits(gateway: &Gateway) {
    let entry = json!({
        "MESSAGE": "Invalid user a from 203.0.113.9 port 1", "_UID": "0", "_TRANSPORT": "syslog", "SYSLOG_IDENTIFIER": "sshd",
    });
    let send = |authorization: &str| {
        let request = Request::post("/private", format!("{entry}\nother\n")).without_header("host");
        gateway.deliver(
            &request
                .header("content-type", "text/plain")
                .header("authorization", authorization),
        )
    };
    for wrong in [
        "",
        "Bearer ",
        "Bearer 0123456789abcde",
        &format!("Basic {TOKEN}"),
    ] {
        assert_eq!(send(wrong).status, 401, "{wrong}");
    }
    assert_eq!(
        send(&format!("Bearer {TOKEN}")).json()["outcomes"],
        json!({ "event.applied": 1 })
    );
}

#[test]
fn sender_with_the_token_does_not_wait_for_strangers_on_a_port_without_tls() {
    let dev = Dev::start_with("--bus none");
    fs::write(dev.path("token"), TOKEN).unwrap();
    let settings = "listen = '127.0.0.1:0'\nnetwork = 'cybermesh'\ntenant = 'acme'
        [[source]]\nhttp = '/private'\nnumber = 2\ntoken_file = 'token'\npreset = 'sshd'";
    fs::write(dev.path("gateway.toml"), settings).unwrap();
    let gateway = Gateway::start(&dev.cli(GATEWAY));

    // Each stranger keeps its slot after its refusal.
    let mut strangers = Vec::new();
    for _ in 0..256 {
        let mut socket = TcpStream::connect(gateway.address).unwrap();
        socket
            .write_all(b"GET /private HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .unwrap();
        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 401");
        strangers.push(socket);
    }

    // A server that lets clients wait would close this connection after the answer.
    let mut sender = TcpStream::connect(gateway.address).unwrap();
    let request = format!(
        "HEAD /private HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {TOKEN}\r\n\r\n"
    );
    sender.write_all(request.repeat(2).as_bytes()).unwrap();
    let lines = BufReader::new(sender).lines().map_while(Result::ok);
    let answers = lines.filter(|line| line.starts_with("HTTP/1.1 405"));
    assert_eq!(answers.take(2).count(), 2);
}
