//! The HTTP source of `cybermesh gateway`, in front of a running cluster.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use super::{Dev, TIMEOUT};

const SOURCES: &str = "
network = 'cybermesh'
tenant = 'acme'
[[source]]
http = '/alerts'
number = 1
format = 'cloudevents'
[source.event]
type = { at = '/type', otherwise = 'Scan.Detect.v1' }
entity_kind = 'ip'
severity_id = 3
confidence_bp = 5000
";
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

    /// Returns the status and the body of the response.
    fn request(&self, headers: &str, body: &Value) -> (u16, Value) {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let body = body.to_string();
        let request =
            format!("POST /alerts HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        socket.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap())
    }

    /// Sends a valid record, and returns the event's ID.
    fn apply(&self) -> String {
        let (status, answer) = self.request(JSON, &json!({ "subject": "203.0.113.9" }));
        assert_eq!((status, answer["outcome"]["code"].as_str()), (200, Some("event.applied")), "{answer}");
        answer["id"].as_str().unwrap().to_owned()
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
    let dev = Dev::start("22400");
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
    let binary = format!("{JSON}\r\nce-specversion: 1.0\r\nce-subject: 203%2E0.113.10");
    assert_eq!(gateway.request(&binary, &json!({})).1["outcome"]["code"], "event.applied");
    assert_eq!(
        gateway.request(JSON, &json!({ "subject": "no address" })).1["outcome"]["code"],
        "event.subject"
    );

    let valid = json!({ "subject": "203.0.113.9" });
    for (headers, record, status, code) in [
        (JSON, json!({}), 422, "event.field"),
        (JSON, json!({ "subject": "203.0.113.9", "type": "Rule.Deny.v1" }), 422, "authz.deny.type"),
        ("Host: localhost\r\nContent-Type: text/plain", valid.clone(), 415, "api.argument"),
        ("Host: evil.example\r\nContent-Type: application/json", valid, 403, "api.host"),
    ] {
        let (answered, problem) = gateway.request(headers, &record);
        assert_eq!((answered, problem["code"].as_str()), (status, Some(code)), "{problem}");
    }
    assert_eq!(next_seq(&dev), 43, "a refused record uses no number");

    drop(gateway);
    Gateway::start(&dev).apply();
    assert_eq!(next_seq(&dev), 44, "a restart leaves no gap");
    fs::remove_file(dev.path("producers/edge-2.key.64.seq")).unwrap();
    Gateway::start(&dev).apply();
    assert_eq!(next_seq(&dev), 43 + 256 + 2, "a lost counter skips one batch");
}
