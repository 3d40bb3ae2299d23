//! One gateway with several keys and kinds of sources, under a policy that changes while the gateway runs.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Instant;

use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender};
use cybermesh_support::Wait;
use serde_json::{Value, json};

use super::{Dev, TIMEOUT};

const POLICY: &str = r#"policy:
  name: private
  version: 1.0.0
  tenant: acme
  rules:
    - {name: pii, condition: event.labels.service == "crm", action: deny, message: No personal data}
"#;
const MAPPING: &str = "begin = 'oldest'\nlabels = { service = '${record.service}' }
[source.event]\ntype = 'Scan.Detect.v1'\nentity_kind = 'ip'\nentity_value = '${record.ip}'
severity_id = 5\nconfidence_bp = 10000\ncreated_at = '${record.time}'";
const DENIAL: &str = "policy acme/private revision 1, clause pii: No personal data";

/// A running gateway and its log. Dropping the value kills the process.
pub(super) struct Gateway {
    process: Child,
    lines: Receiver<Value>,
    seen: Vec<Value>,
}

impl Gateway {
    fn start(dev: &Dev) -> Self {
        let settings = format!(
            "network = 'cybermesh'\ntenant = 'acme'
            [[source]]\nsocket = 'sign.sock'\nnumber = 0\nkey = 'producers/edge-2.key'
            [[source]]\nfile = 'alerts.log'\nnumber = 1\nkey = 'producers/edge-1.key'\n{MAPPING}
            [[source]]\ntopic = 'alerts'\nnumber = 2\nkey = 'producers/edge-2.key'\n{MAPPING}"
        );
        fs::write(dev.path("gateway.toml"), settings).unwrap();
        Self::run(dev, "gateway --config gateway.toml")
    }

    pub(super) fn run(dev: &Dev, line: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(line.split(' ')).current_dir(dev.path(""));
        let mut process = command.env("CYBERMESH_HOME", dev.path("")).stderr(Stdio::piped()).spawn().unwrap();
        let stderr = BufReader::new(process.stderr.take().unwrap());
        let (sender, lines) = sync_channel(4096);
        let parsed = stderr.lines().map_while(Result::ok);
        let mut parsed = parsed.map(|line| serde_json::from_str(&line).unwrap_or(Value::String(line)));
        std::thread::spawn(move || parsed.try_for_each(|line| sender.send(line)));
        Self { process, lines, seen: Vec::new() }
    }

    /// Waits for a line of the log that has all these members, and returns it.
    pub(super) fn logged(&mut self, members: Value) -> Value {
        let has_all =
            |line: &&Value| members.as_object().unwrap().iter().all(|(name, value)| line[name] == *value);
        let begun = Instant::now();
        loop {
            if let Some(line) = self.seen.iter().find(has_all) {
                return line.clone();
            }
            let line = self.lines.recv_timeout(TIMEOUT.saturating_sub(begun.elapsed()));
            let line = line.unwrap_or_else(|_| panic!("no line has {members}: {:#?}", self.seen));
            self.seen.push(line);
        }
    }

    /// Kills the process with SIGKILL, and returns its whole log.
    pub(super) fn kill(mut self) -> Vec<Value> {
        self.process.kill().unwrap();
        self.seen.drain(..).chain(self.lines.iter()).collect()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Returns the socket's response to an event that the policy denies.
fn sign_private_event(dev: &Dev) -> String {
    let event = json!({
        "type": "Scan.Detect.v1", "entity_kind": "ip", "entity_value": "203.0.113.5", "labels": {"service": "crm"},
    });
    let mut socket = UnixStream::connect(dev.path("sign.sock")).unwrap();
    write!(socket, "POST /v1/sign HTTP/1.0\r\nContent-Length: {}\r\n\r\n{event}", event.to_string().len())
        .unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

#[test]
fn sources_obey_a_new_denying_clause_and_two_keys_count_as_two_producers() {
    let dev = Dev::start();
    let bootstrap = dev.endpoints.brokers.join(",");
    let sender = Sender::new(&Connection { bootstrap, ..Connection::default() }).unwrap();
    let send = |line: &str| {
        sender.send("alerts", &Record { value: Some(line.into()), ..Record::default() }, 0).unwrap();
        cybermesh_support::until("the broker has the record", || !sender.delivery_reports().is_empty());
    };
    let filtered = r#"{"service":"ssh"}"#;
    send(filtered);
    fs::write(dev.path("alerts.log"), format!("{filtered}\n")).unwrap();
    let mut gateway = Gateway::start(&dev);
    gateway.logged(json!({ "event": "gateway_signing" }));
    assert!(sign_private_event(&dev).starts_with("HTTP/1.0 200"));
    gateway.logged(json!({ "event": "gateway_started", "version": cybermesh_service::process::VERSION }));
    gateway.logged(json!({ "event": "gateway_resume", "topic": "alerts" }));

    fs::write(dev.path("private.yaml"), POLICY).unwrap();
    let keys = "--key administrators/admin-1.key --key administrators/admin-2.key";
    dev.expect(&format!("policy add private.yaml {keys}"), "outcome", "governance.applied");
    let wait = Wait::begin();
    while !sign_private_event(&dev).contains(DENIAL) {
        wait.pause("the socket still signs");
    }

    let mut log = fs::OpenOptions::new().append(true).open(dev.path("alerts.log")).unwrap();
    let old = r#"{"ip":"203.0.113.7","time":1700000000}"#;
    for line in [r#"{"ip":"203.0.113.5","service":"crm"}"#, old, r#"{"ip":"203.0.113.66"}"#] {
        writeln!(log, "{line}").unwrap();
        send(line);
    }
    dev.until(&["rule", "list"], |list| list.to_string().contains("203.0.113.66"));
    for source in ["alerts.log", "alerts"] {
        gateway.logged(json!({ "event": "gateway_clock", "source": source }));
        gateway.logged(
            json!({ "event": "gateway_counts", "source": source, "events": 2, "filtered": 1, "refused": 1 }),
        );
    }
    dev.until(&["gateway", "list"], |list| {
        (0..3).all(|number| list.to_string().contains(&format!("/source-{number}")))
    });
    let dead_letter = gateway.logged(json!({ "event": "gateway_dead_letters", "source": "alerts" }));
    assert!(dead_letter["first"].as_str().unwrap().contains(DENIAL), "{dead_letter}");
}
