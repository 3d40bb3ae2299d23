//! `/v1/health` and `/v1/history` of a running node.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use cybermesh_local::produce::Producer;
use cybermesh_server::home::open_keys;
use cybermesh_support::Wait;
use serde_json::Value;

use super::{Dev, finding};

/// Submits an event to the first node, because a node measures only the events that it has admitted.
fn submit(dev: &Dev, event: &[u8]) {
    let address = dev.endpoints.nodes[0].http.as_ref().unwrap();
    let mut socket = TcpStream::connect(address.trim_start_matches("http://")).unwrap();
    let head = "POST /v1/events HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/octet-stream";
    write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n", event.len()).unwrap();
    socket.write_all(event).unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    assert_eq!(answer.split(' ').nth(1), Some("202"), "{answer}");
}

/// Asks the first node until its answer meets the condition.
fn get_until(dev: &Dev, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let wait = Wait::begin();
    loop {
        let answer = dev.get(path);
        if condition(&answer) {
            return answer;
        }
        wait.pause(format_args!("{path}: {answer}"));
    }
}

fn rows<'a>(answer: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    answer[list].as_array().unwrap().iter()
}

#[test]
fn node_reports_its_checks_and_its_finality() {
    let dev = Dev::start();
    let passes = |health: &Value, check: &str| {
        rows(health, "checks").any(|row| row["check"] == check && row["state"] == "ok")
    };
    let checks = ["node", "home", "peer node-2", "alarms"];
    let idle = get_until(&dev, "/v1/health", |health| checks.iter().all(|check| passes(health, check)));
    assert_eq!(idle["node"], "node-1");
    assert!(rows(&idle, "checks").all(|row| row["command"].is_null() == (row["state"] == "ok")), "{idle}");
    assert!(idle["current"]["finality_p50_ms"].is_null(), "system items are not events: {idle}");

    let keys = open_keys(&dev.path("producers/edge-1.key"), || panic!("the key is not encrypted")).unwrap();
    let mut producer = Producer::new(keys, "cybermesh", "acme");
    submit(&dev, &producer.sign(finding("198.51.100.1", 0)).unwrap());
    get_until(&dev, "/v1/health", |health| health["current"]["finality_p99_ms"].is_u64());
    get_until(&dev, "/v1/history", |history| {
        rows(history, "rows")
            .any(|row| row["events_per_s"].as_f64() > Some(0.0) && row["height"].as_u64() > Some(0))
    });
}
