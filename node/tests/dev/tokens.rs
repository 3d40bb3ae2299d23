//! A gateway whose key is in a token.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use cybermesh_fixtures::softhsm::{PIN, SoftToken, VARIABLE};
use serde_json::Value;

use super::{Dev, TIMEOUT};

const SOURCES: &str = "listen = '127.0.0.1:0'
network = 'cybermesh'
tenant = 'acme'
[[source]]
http = '/alerts'
number = 1
[source.event]
type = 'Scan.Detect.v1'
entity_kind = 'ip'
entity_value = '${record.address}'
severity_id = 3
confidence_bp = 5000
";

/// Kills the gateway at the end of the test.
struct Gateway(Child);

impl Drop for Gateway {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn gateway_waits_while_its_token_is_away() {
    let dev = Dev::start();
    let token = SoftToken::create(&dev.path("token"));
    let command = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command
            .args(arguments)
            .args(["--passphrase-command", &format!("echo {PIN}")])
            .current_dir(dev.path(""));
        command.env("CYBERMESH_HOME", dev.path("")).env(VARIABLE, token.settings());
        command
    };
    let key = "producers/edge-2.key";
    let moved = command(&["key", "move", key, "--pkcs11", &SoftToken::uri("edge")]).output().unwrap();
    assert!(moved.status.success(), "{moved:?}");
    std::fs::write(dev.path("gateway.toml"), SOURCES).unwrap();
    let mut start = command(&["gateway", "--config", "gateway.toml", "--key", key]);
    let mut gateway = Gateway(start.stderr(Stdio::piped()).spawn().unwrap());
    let mut log = BufReader::new(gateway.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let mut line_with = |words: &str| log.find(|line| line.contains(words)).expect("the gateway has ended");
    let listening: Value = serde_json::from_str(&line_with("gateway_listening")).unwrap();
    let post = |address: &str| {
        let mut socket = TcpStream::connect(listening["address"].as_str().unwrap()).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let body = format!(r#"{{"address":"{address}"}}"#);
        let head = "POST /alerts HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json";
        write!(socket, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        socket
    };
    let answer = |mut socket: TcpStream| {
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    };
    assert!((0..20).any(|_| answer(post("203.0.113.1")).contains("event.applied")));

    token.unplug();
    let waiting = post("203.0.113.2");
    line_with("the token is absent");
    token.plug_in();
    let response = answer(waiting);
    assert!(response.contains("event.applied"), "{response}");
}
