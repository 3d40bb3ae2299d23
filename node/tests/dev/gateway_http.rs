//! The HTTP source of `cybermesh gateway`, in front of a running cluster.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::decode_canonical;
use serde_json::{Value, json};

use super::{Dev, TIMEOUT};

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

[[source]]
http = '/crowdsec'
number = 3
watcher = true
token_file = 'crowdsec.yaml'
preset = 'crowdsec'
"#;
const TOKEN: &str = "0123456789abcdef";
const ARGUMENTS: [&str; 5] = ["gateway", "--config", "gateway.toml", "--key", "producers/edge-2.key"];
const JSON: &str = "Host: localhost\r\nContent-Type: application/json";

/// A running gateway. Dropping the value kills the process with SIGKILL.
struct Gateway {
    process: Child,
    address: String,
}

impl Gateway {
    fn start(dev: &Dev) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(ARGUMENTS).current_dir(dev.path("")).env("CYBERMESH_HOME", dev.path(""));
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr = BufReader::new(process.stderr.take().unwrap());
        let mut log = String::new();
        while !log.contains("gateway_listening") {
            assert_ne!(stderr.read_line(&mut log).unwrap(), 0, "the gateway exited early: {log}");
        }
        // A thread drains the remaining log, because a full pipe would block the process.
        std::thread::spawn(move || stderr.read_to_string(&mut String::new()));
        let line: Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
        Self { process, address: line["address"].as_str().unwrap().to_owned() }
    }

    /// Returns the head and the body of the response.
    fn post(&self, path: &str, headers: &str, body: &[u8]) -> (String, Value) {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let head = format!("POST {path} HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n", body.len());
        socket.write_all(&[head.as_bytes(), body].concat()).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        assert!(response.len() < 4096, "Fluent Bit cannot read this response: {response}");
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.trim_start_matches("HTTP/1.0 ").to_owned(), serde_json::from_str(body).unwrap())
    }

    /// Repeats a request after 503, as senders do. Returns the status and the body of the response.
    fn request(&self, path: &str, headers: &str, body: impl ToString) -> (u16, Value) {
        self.request_bytes(path, headers, body.to_string().as_bytes())
    }

    fn request_bytes(&self, path: &str, headers: &str, body: &[u8]) -> (u16, Value) {
        let mut responses = (0..20).map(|_| self.post(path, headers, body));
        let (head, body) = responses.find(|(head, _)| !head.starts_with("503")).unwrap();
        (head[..3].parse().unwrap(), body)
    }

    /// Sends a valid record, and returns the event's ID.
    fn apply(&self) -> String {
        let (status, answer) = self.request("/alerts", JSON, json!({ "subject": "203.0.113.9" }));
        assert_eq!((status, &answer["outcomes"]), (200, &json!({ "event.applied": 1 })), "{answer}");
        answer["events"][0]["id"].as_str().unwrap().to_owned()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn next_seq(dev: &Dev) -> u64 {
    let line = fs::read_to_string(dev.path("producers/edge-2.key.64.seq")).unwrap();
    line.split_whitespace().next_back().unwrap().parse().unwrap()
}

#[test]
fn posted_records_become_events_and_no_number_is_used_twice() {
    let mut dev = Dev::start();
    fs::write(dev.path("token"), format!("{TOKEN}\n")).unwrap();
    fs::write(dev.path("gateway.toml"), format!("listen = '0.0.0.0:0'{SOURCES}")).unwrap();
    let refused = crate::common::run(&dev.path(""), &ARGUMENTS, &[]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("requires TLS"), "{refused:?}");
    fs::write(dev.path("gateway.toml"), format!("listen = '127.0.0.1:0'{SOURCES}")).unwrap();
    let gateway = Gateway::start(&dev);

    // The 40 events fill more than one group of marks.
    let ids = std::thread::scope(|scope| {
        [(); 40].map(|()| scope.spawn(|| gateway.apply())).map(|client| client.join().unwrap())
    });
    let path = format!("/v1/events/{}", ids[39]);
    assert!(dev.get(&path).to_string().contains("event.applied"));
    let outcome = |headers, record: Value| {
        gateway.request("/alerts", headers, record).1["events"][0]["outcome"].clone()
    };
    let binary = format!("{JSON}\r\nce-specversion: 1.0\r\nce-subject: 203%2E0.113.10");
    assert_eq!(outcome(binary.as_str(), json!([1, 2])), "event.applied");
    assert_eq!(outcome(JSON, json!({ "subject": "no address" })), "event.subject");

    let valid = json!({ "subject": "203.0.113.9" });
    for (headers, record, status, code) in [
        (JSON, json!({ "subject": "203.0.113.9", "time": "noon" }), 422, "event.field"),
        (JSON, json!({ "subject": "203.0.113.9", "type": "Rule.Deny.v1" }), 422, "authz.deny.type"),
        ("Host: localhost\r\nContent-Type: application/msgpack", valid.clone(), 415, "api.argument"),
        (
            "Origin: http://evil.example\r\nContent-Type: text/plain",
            valid.clone(),
            403,
            "authz.deny.cross_site",
        ),
        ("Host: evil.example\r\nContent-Type: application/json", valid, 403, "api.host"),
    ] {
        let (answered, problem) = gateway.request("/alerts", headers, record);
        assert_eq!((answered, problem["code"].as_str()), (status, Some(code)), "{problem}");
    }
    assert_eq!(next_seq(&dev), 43, "a refused record uses no number");

    drop(gateway);
    Gateway::start(&dev).apply();
    assert_eq!(next_seq(&dev), 44, "a restart leaves no gap");
    fs::remove_file(dev.path("producers/edge-2.key.64.seq")).unwrap();
    let gateway = Gateway::start(&dev);
    gateway.apply();
    assert_eq!(next_seq(&dev), 43 + 512 + 2, "a lost counter skips one window");

    bad_records_leave_the_rest_of_a_batch_alone(&dev, &gateway);
    only_the_token_of_a_source_admits(&gateway);
    watcher_logs_in_with_the_written_credentials(&dev, &gateway);

    dev.0.process.kill().unwrap();
    dev.0.process.wait().unwrap();
    // The nodes follow their parent a moment later, so the first requests may still be accepted.
    let mut heads = (0..20).map(|_| gateway.post("/alerts", JSON, b"{}").0);
    assert!(heads.any(|head| head.starts_with("503") && head.contains("retry-after: 1")));
}

fn bad_records_leave_the_rest_of_a_batch_alone(dev: &Dev, gateway: &Gateway) {
    let first_seq = next_seq(dev);
    let (valid, filtered) =
        (r#"{"subject":"203.0.113.9"}"#, format!(r#"{{"pad":"{}"}}"#, "x".repeat(40_000)));
    // The events need two batches, and the inflated body has more than 10 MB.
    fs::write(dev.path("batch"), format!("{valid}\n{{\"subject\n{filtered}\n").repeat(260)).unwrap();
    let body = Command::new("gzip").arg("-1c").arg(dev.path("batch")).output().unwrap().stdout;
    let (status, report) = gateway.request_bytes(
        "/alerts",
        "Content-Type: application/x-ndjson\r\nContent-Encoding: gzip",
        &body,
    );
    assert!(matches!(status, 200 | 202), "{report}");
    assert_eq!((&report["records"], &report["refusals"][1]["record"]), (&json!(780), &json!(4)), "{report}");

    // A source numbers its requests in order.
    let array = format!(r#"[{valid}, {{"subject": "203.0.113.9", "type": "Rule.Deny.v1"}}, {{}}, {valid}]"#);
    let (status, report) = gateway.request("/alerts", JSON, &array);
    let counts = ["filtered", "refused", "pending", "outcomes"].map(|name| report[name].clone());
    assert_eq!((status, json!(counts)), (200, json!([1, 1, 0, { "event.applied": 2 }])), "{report}");
    assert_eq!((&report["refusals"][0]["record"], &report["events"][1]["record"]), (&json!(1), &json!(3)));
    dev.line(&format!("proof save {} --out bundled.cmr", report["events"][1]["id"].as_str().unwrap()));
    let receipt: Receipt = decode_canonical(&fs::read(dev.path("bundled.cmr")).unwrap()).unwrap();
    assert!(receipt.leaf.item.event().unwrap().seal().count() >= 2, "the events of a request share a bundle");
    assert_eq!(gateway.request("/alerts", JSON, "{}").0, 200, "a filtered record is a success");
    assert_eq!(next_seq(dev), first_seq + 262);
}

fn only_the_token_of_a_source_admits(gateway: &Gateway) {
    let entry = json!({
        "MESSAGE": "Invalid user a from 203.0.113.9 port 1", "_UID": "0", "_TRANSPORT": "syslog", "SYSLOG_IDENTIFIER": "sshd",
    });
    let send = |authorization: &str| {
        let headers = format!("Content-Type: text/plain\r\nAuthorization: {authorization}");
        gateway.request("/private", &headers, format!("{entry}\nother\n"))
    };
    for wrong in ["", "Bearer ", "Bearer 0123456789abcde", &format!("Basic {TOKEN}")] {
        assert_eq!(send(wrong).0, 401, "{wrong}");
    }
    assert_eq!(send(&format!("Bearer {TOKEN}")).1["outcomes"], json!({ "event.applied": 1 }));
}

fn watcher_logs_in_with_the_written_credentials(dev: &Dev, gateway: &Gateway) {
    let credentials = fs::read_to_string(dev.path("crowdsec.yaml")).unwrap();
    let login =
        |password| gateway.request("/crowdsec/v1/watchers/login", JSON, json!({ "password": password }));
    let (status, problem) = login(TOKEN);
    assert!(status == 401 && problem["message"].is_string(), "{problem}");
    let token = login(credentials.split('"').nth(1).unwrap()).1["token"].as_str().unwrap().to_owned();
    let send = |route: &str, token: &str| {
        let alerts = json!([{ "scenario": "ssh-bf", "source": { "scope": "Ip", "value": "203.0.113.9" } }]);
        gateway.request(
            &format!("/crowdsec/v1/{route}"),
            &format!("{JSON}\r\nAuthorization: Bearer {token}"),
            alerts,
        )
    };
    assert_eq!(
        [send("alerts", TOKEN).0, send("heartbeat", TOKEN).0, send("heartbeat", &token).0],
        [401, 401, 200]
    );
    let (status, ids) = send("alerts", &token);
    assert!(status == 201 && ids[0].is_string(), "{ids}");
}
