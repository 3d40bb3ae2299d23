//! Tests commands against a real `cybermesh dev` cluster with its embedded broker.

mod after_demo;
mod agent_faults;
mod agents;
mod backups;
mod bench;
mod bridges;
mod corrections;
mod dead_letters;
mod encryption;
mod four_commands;
mod gateway_http;
mod gateway_policies;
mod gateway_secrets;
mod lists;
mod monitoring;
mod motions;
mod pending_rules;
mod person_commands;
mod questions;
mod resume;
mod security_metrics;
mod short_ids;
mod source_states;
mod tokens;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use cybermesh_e2e::launch;
use cybermesh_kafka::source::{Record, dead_letter};
use cybermesh_kafka::{Connection, Sender};
use cybermesh_keys::Signer as _;
use cybermesh_local::produce::Producer;
use cybermesh_model::rows::CHUNK_SEQS;
use cybermesh_proto::message::pb::event::v1::{Event, Trace};
use cybermesh_proto::{Code, Refusal};
use cybermesh_server::home::open_keys;
use cybermesh_support::{TIMEOUT, Wait};
use serde_json::Value;

use crate::common::run;

/// A cluster, with the questions that the tests ask it.
struct Dev(launch::Dev);

impl Deref for Dev {
    type Target = launch::Dev;

    fn deref(&self) -> &launch::Dev {
        &self.0
    }
}

impl Dev {
    fn start() -> Self {
        Self::start_with(&[])
    }

    fn start_with(options: &[&str]) -> Self {
        Self(launch::dev(env!("CARGO_BIN_EXE_cybermesh"), options).unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("cluster").join(name)
    }

    /// Opens a key of acme, whose numbers begin at 1.
    fn producer(&self, file: &str) -> Producer {
        let keys = open_keys(&self.path(file), || panic!("the key is not encrypted")).unwrap();
        Producer::new(keys, "cybermesh", "acme")
    }

    /// Runs a command and returns its JSON result or error.
    fn ask(&self, arguments: &[&str]) -> Value {
        self.ask_with_exit(arguments).1
    }

    fn ask_with_exit(&self, arguments: &[&str]) -> (Option<i32>, Value) {
        let home = self.path("");
        let arguments = [&["--output", "json"], arguments].concat();
        let genesis = self.endpoints.genesis.0.to_string();
        let variables = [("CYBERMESH_HOME", home.to_str().unwrap()), ("CYBERMESH_GENESIS", &genesis)];
        let output = run(&home, &arguments, &variables);
        let printed = if output.stdout.is_empty() { output.stderr } else { output.stdout };
        let answer = serde_json::from_slice(&printed)
            .unwrap_or_else(|_| panic!("{arguments:?}: {}", String::from_utf8_lossy(&printed)));
        (output.status.code(), answer)
    }

    /// Fetches JSON from the HTTP API of the first node.
    fn get(&self, path: &str) -> Value {
        let address = self.endpoints.nodes[0].http.as_ref().unwrap();
        let mut socket = TcpStream::connect(address.trim_start_matches("http://")).unwrap();
        write!(socket, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        let body = answer.split_once("\r\n\r\n").map(|(_, body)| serde_json::from_str(body).unwrap());
        body.unwrap_or_else(|| panic!("{path}: {answer}"))
    }

    fn until(&self, arguments: &[&str], condition: impl Fn(&Value) -> bool) -> Value {
        let wait = Wait::begin();
        loop {
            let answer = self.ask(arguments);
            if condition(&answer) {
                return answer;
            }
            wait.pause(format_args!("{arguments:?}: {answer}"));
        }
    }

    /// Applies a change with the keys of two administrators.
    fn govern(&self, change: &[&str]) {
        let keys = ["--key", "administrators/admin-1.key", "--key", "administrators/admin-2.key"];
        let answer = self.ask(&[change, &keys].concat());
        assert_eq!(answer["outcome"], "governance.applied", "{change:?}: {answer}");
    }
}

fn finding(subject: &str, ahead_ms: u64) -> Event {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    Event {
        r#type: "Anomaly.Found.v1".into(),
        created_at_ms: u64::try_from(now).unwrap() + ahead_ms,
        entity_kind: "ip".into(),
        entity_value: subject.into(),
        severity_id: 4,
        confidence_bp: 9000,
        ..Event::default()
    }
}

fn of_case(event: Event, correlation_id: &str) -> Event {
    Event { trace: Some(Trace { correlation_id: correlation_id.into(), ..Trace::default() }), ..event }
}

#[test]
fn dead_letters_are_listed_inspected_and_retried() {
    let dev = Dev::start();
    let mut producer = dev.producer("producers/edge-1.key");
    let ahead = producer.sign(of_case(finding("198.51.100.1", 1_800_000), "redriven")).unwrap();
    let valid = producer.sign(finding("198.51.100.2", 0)).unwrap();
    let mut forged = valid.clone();
    *forged.last_mut().unwrap() ^= 1;
    let bootstrap = dev.endpoints.brokers.join(",");
    let sender = Sender::new(&Connection { bootstrap, ..Connection::default() }).unwrap();
    // A dead letter that names a foreign topic must be ignored, or a retry would write to that topic.
    let refusal = Refusal::new(Code::EventUnsigned, "made up");
    let trap = dead_letter("control.policy.v1", 0, &Record::default(), &refusal);
    sender.send("ai.anomalies.v1.dlq", &trap, 0).unwrap();
    cybermesh_support::until("the broker has the record", || !sender.delivery_reports().is_empty());
    for (number, value) in [ahead, forged, br#"{"class_uid":2004}"#.to_vec()].into_iter().enumerate() {
        let record = Record { value: Some(value), ..Record::default() };
        sender.send("ai.anomalies.v1", &record, number).unwrap();
    }
    let list = dev.until(&["dlq", "list"], |answer| answer["result"] == "3 dead letters");
    let with =
        |code: &str| list["dead_letters"].as_array().unwrap().iter().find(|row| row["code"] == code).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();

    let dead_letter = with("authn.deny.signature");
    let shown = dev.ask(&["dlq", "show", &text(&dead_letter["name"])]);
    assert_eq!(shown["current_outcome"], "the event is in no block");
    assert_eq!(dev.ask(&["event", "show", &text(&dead_letter["event"])])["code"], "authn.deny.signature");
    // The same event is accepted with a valid signature.
    std::fs::write(dev.path("valid.bin"), valid).unwrap();
    assert_eq!(dev.ask(&["event", "send", "valid.bin"])["outcome"], "event.applied");
    let shown = dev.ask(&["dlq", "show", &text(&dead_letter["name"])]);
    assert!(text(&shown["current_outcome"]).starts_with("event.applied"), "{shown}");

    let listed = dev.ask(&["dlq", "list", "--code", "authn.deny.signature"]);
    assert_eq!(listed["dead_letters"][0]["outcome"], "event.applied", "{listed}");

    // A record without an event is retried only by name, and fails again. `--all` counts its two dead letters
    // once.
    let again = dev.ask(&["dlq", "retry", &text(&with("event.unsigned")["name"])]);
    assert_eq!(again["result"], "records written again: 1");
    dev.until(&["dlq", "stats", "--code", "event.unsigned"], |answer| answer["result"] == "2 dead letters");
    let all = dev.ask(&["dlq", "retry", "--all"]);
    assert!(all["result"] == "records written again: 0" && text(&all["skipped"]).starts_with("1:"), "{all}");
    let purged = dev.ask(&["dlq", "purge", "--older-than", "1m"]);
    assert_eq!(purged["error"], "the broker of `cybermesh dev` cannot delete records");

    // A rejected event has used its sequence number. A redrive succeeds only after the cause is removed.
    dev.ask(&["key", "create", "ops.key", "--role", "service", "--open-keys"]);
    dev.govern(&["key", "register", "ops.key.pub", "--tenant", "acme", "--owner", "ops"]);
    analyst_redrives_after_the_cause_is_removed(&dev, &text(&with("event.dated_ahead")["name"]));

    // Every query now reports the redrive as the event's outcome.
    let event = text(&with("event.dated_ahead")["event"]);
    let why = dev.read(&format!("event show {event}"));
    assert_eq!(
        (&why["outcome"], &why["subject"]),
        (&"redrive.applied".into(), &"ip 198.51.100.1".into()),
        "{why}"
    );
    assert!(text(&why["result"]).starts_with(&format!("event {event} ended")), "{why}");
    let shown = dev.ask(&["dlq", "show", &text(&with("event.dated_ahead")["name"])]);
    assert!(text(&shown["current_outcome"]).starts_with("redrive.applied"), "{shown}");
    let answer = dev.get(&format!("/v1/events/{event}"));
    assert_eq!(
        (&answer["outcome"]["code"], &answer["event"]["id"]),
        (&"redrive.applied".into(), &event.into())
    );
    let timeline = dev.get("/events/redriven");
    let outcomes: Vec<_> =
        timeline["events"].as_array().unwrap().iter().map(|event| text(&event["outcome"]["code"])).collect();
    assert_eq!(outcomes, ["event.dated_ahead", "redrive.applied"]);

    event_in_a_closed_gap_is_redriven(&dev, &sender, &mut producer);
    misconfigured_gateway_exits_and_logs_the_reason(&dev);
    a_rejected_redrive_names_the_revoked_key(&dev, &sender, &mut producer);
}

fn analyst_redrives_after_the_cause_is_removed(dev: &Dev, dead_letter: &str) {
    let register = "auth register analyst --role analyst --tenant acme --node node-1 \
        --key administrators/admin-1.key --key administrators/admin-2.key";
    assert_eq!(dev.ask_with_exit(&register.split(' ').collect::<Vec<_>>()).0, Some(0));
    let with_key_of_dev = dev.ask(&["dlq", "retry", dead_letter]);
    assert_eq!(with_key_of_dev["redrives"][0]["outcome"], "redrive.rejected", "{with_key_of_dev}");
    let redrive = ["dlq", "retry", dead_letter, "--key", "ops.key", "--token-file", "analyst/client.token"];
    let (exit, rejected) = dev.ask_with_exit(&redrive);
    assert!(exit == Some(1) && rejected["redrives"][0]["outcome"] == "redrive.rejected", "{rejected}");
    assert!(rejected["redrives"][0]["because"].to_string().contains("event.dated_ahead"), "{rejected}");
    dev.govern(&["gov", "set", "ahead_ms=3600000"]);
    for outcome in ["redrive.applied", "not needed"] {
        let (exit, answer) = dev.ask_with_exit(&redrive);
        assert!(exit == Some(0) && answer["redrives"][0]["outcome"] == outcome, "{answer}");
    }
}

fn a_rejected_redrive_names_the_revoked_key(dev: &Dev, sender: &Sender, producer: &mut Producer) {
    let value = Some(producer.sign(Event { stream: 8, ..finding("198.51.100.6", 172_800_000) }).unwrap());
    sender.send("ai.anomalies.v1", &Record { value, ..Record::default() }, 0).unwrap();
    let listed = dev.until(&["dlq", "list", "--code", "event.dated_ahead"], |answer| {
        answer["dead_letters"][0].to_string().contains("198.51.100.6")
    });
    dev.govern(&["key", "revoke", &producer.keys.key_list().kid().to_string()]);
    let dead_letter = listed["dead_letters"][0]["name"].as_str().unwrap();
    let tried = dev.ask(&["dlq", "retry", dead_letter, "--key", "ops.key"]);
    assert_eq!(tried["redrives"][0]["outcome"], "redrive.rejected", "{tried}");
    assert!(tried["redrives"][0]["because"].to_string().contains("authn.deny.revoked"), "{tried}");
}

/// The last number of the chunks that stream 7 skips.
const JUMP: u64 = 1 << 40;

fn event_in_a_closed_gap_is_redriven(dev: &Dev, sender: &Sender, producer: &mut Producer) {
    let stream = format!("{}/7", producer.keys.key_list().kid());
    let mut send = |seq, subject| {
        producer.seq = seq;
        let value = Some(producer.sign(Event { stream: 7, ..finding(subject, 0) }).unwrap());
        sender
            .send("ai.anomalies.v1", &Record { key: Some(vec![7]), value, ..Record::default() }, 0)
            .unwrap();
    };
    // The jump is applied at once, and fills the window. The next chunk waits for `gap_ms`, and then closes the gap.
    dev.govern(&["gov", "set", "chunks_max=1", "gap_ms=60000"]);
    send(2, "198.51.100.3");
    send(JUMP + 2, "198.51.100.3");
    let wait = Wait::begin();
    while dev.ask_with_exit(&["proof", "show", "stream", &stream]).1["numbers"]["highest_seq"] != JUMP + 2 {
        wait.pause(format_args!("the jump of {stream}"));
    }
    send(JUMP + CHUNK_SEQS + 1, "198.51.100.3");
    dev.until(&["dlq", "stats", "--code", "event.window_full"], |answer| answer["result"] == "1 dead letter");
    let waited = dev.ask(&["dlq", "retry", "--all", "--code", "event.window_full", "--within", "180"]);
    assert_eq!(
        dev.ask(&["proof", "show", "stream", &stream])["numbers"]["highest_seq"],
        JUMP + CHUNK_SEQS + 1,
        "{waited}"
    );
    send(1, "198.51.100.4");
    send(2, "198.51.100.5");
    dev.until(&["dlq", "list", "--code", "event.seq_used"], |answer| {
        ["198.51.100.4", "198.51.100.5"].iter().all(|subject| answer.to_string().contains(subject))
    });
    let redrive = ["dlq", "retry", "--all", "--code", "event.seq_used", "--key", "ops.key"];
    let (exit, denied) =
        dev.ask_with_exit(&[&redrive[..], &["--token-file", "analyst/client.token"]].concat());
    assert!(exit == Some(1) && denied["redrives"][0]["because"].to_string().contains("`audit`"), "{denied}");
    // These forgeries would use all attempts of number 1.
    for host in 10..15 {
        producer.seq = 1;
        let mut value =
            producer.sign(Event { stream: 7, ..finding(&format!("198.51.100.{host}"), 0) }).unwrap();
        *value.last_mut().unwrap() ^= 1;
        let record = Record { value: Some(value), ..Record::default() };
        let forged = dead_letter("ai.anomalies.v1", 0, &record, &Refusal::new(Code::EventSeqUsed, "made up"));
        sender.send("ai.anomalies.v1.dlq", &forged, 0).unwrap();
    }
    dev.until(&["dlq", "list", "--code", "event.seq_used"], |answer| {
        (10..15).all(|host| answer.to_string().contains(&format!("198.51.100.{host}")))
    });
    let tried = dev.ask(&redrive);
    let forged = &tried["redrives"][0];
    assert!(forged["events"] == "5" && forged["because"].to_string().contains("has not signed"), "{tried}");
    assert!(tried["redrives"][1]["because"].to_string().contains("its sequence number was used"), "{tried}");
    assert_eq!(tried["redrives"][2]["outcome"], "redrive.applied", "{tried}");
    bundle_across_the_end_of_a_closed_gap_loses_no_event(dev, sender, producer);
}

/// Stream 7 is closed up to [`JUMP`], so a block applies only the second event.
fn bundle_across_the_end_of_a_closed_gap_loses_no_event(dev: &Dev, sender: &Sender, producer: &mut Producer) {
    producer.seq = JUMP;
    let events = ["198.51.100.20", "198.51.100.21"].map(|subject| Event { stream: 7, ..finding(subject, 0) });
    let value = Some(producer.sign_bundle(events).unwrap());
    sender.send("ai.anomalies.v1", &Record { key: Some(vec![7]), value, ..Record::default() }, 0).unwrap();
    let listed = dev.until(&["dlq", "list", "--code", "event.seq_used"], |answer| {
        answer["dead_letters"][0]["subject"] == "ip 198.51.100.20 and 1 more"
    });
    let name = listed["dead_letters"][0]["name"].as_str().unwrap();
    let tried = dev.ask(&["dlq", "retry", name, "--key", "ops.key"]);
    assert_eq!(tried["redrives"][0]["outcome"], "redrive.applied", "{tried}");
    assert!(tried["already_decided"].to_string().contains("1: "), "{tried}");
}

fn misconfigured_gateway_exits_and_logs_the_reason(dev: &Dev) {
    dev.ask(&["key", "create", "unknown.key", "--open-keys"]);
    for (network, tenant, key, why) in [
        ("cybermesh", "other", "producers/edge-1.key", "tenant other, but the key is registered for acme"),
        ("other", "acme", "producers/edge-1.key", "network other, but the key is registered for cybermesh"),
        ("cybermesh", "acme", "unknown.key", "is not registered"),
    ] {
        let source = "{ topic = 'alerts', number = 0, preset = 'ocsf' }";
        let settings = format!("network = '{network}'\ntenant = '{tenant}'\nsource = [{source}]");
        std::fs::write(dev.path("gateway.toml"), settings).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(["gateway", "--config", "gateway.toml", "--key", key]).current_dir(dev.path(""));
        let mut gateway = command.env_clear().stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(gateway.stderr.take().unwrap()).lines().map(Result::unwrap);
        let first = log
            .find(|line| {
                line.contains("gateway_")
                    && !line.contains("gateway_started")
                    && !line.contains("gateway_no_policy")
            })
            .unwrap_or_default();
        gateway.kill().unwrap();
        gateway.wait().unwrap();
        assert!(first.contains("gateway_stopped") && first.contains(why), "{first}");
    }
}

#[test]
fn running_node_passes_doctor_and_exports_all_dashboard_metrics() {
    let dev = Dev::start();
    let node = ["--home", "node-1"];
    let doctor = [&["node", "doctor"][..], &node].concat();
    let state = |answer: &Value, check: &str| {
        let checks = answer["checks"].as_array().unwrap();
        checks.iter().find(|row| row["check"] == check).map(|row| row["state"].clone())
    };
    let doctor_output = dev.until(&doctor, |answer| state(answer, "node").is_some_and(|state| state == "ok"));
    assert!(
        ["home", "peer node-2"].into_iter().all(|check| state(&doctor_output, check).unwrap() == "ok"),
        "{doctor_output}"
    );
    security_metrics::count_an_attack(&dev);
    security_metrics::count_the_periods_of_a_reader(&dev);
    let report = dev.ask(&[&["node", "doctor", "--report", "-"][..], &node].concat());
    let metrics = report["metrics"].as_array().unwrap();
    let measured = |name: &str| metrics.iter().any(|line| line.as_str().unwrap().starts_with(name));
    assert!(measured("cybermesh_stores_memory_bytes{what=\"new_state\"}"), "{metrics:?}");
    // The node must export every metric that the dashboards and alerts use.
    let queries = [
        include_str!("../../deploy/prometheus/rules.yml"),
        include_str!("../../deploy/grafana/dashboards/bus.json"),
        include_str!("../../deploy/grafana/dashboards/cluster.json"),
        include_str!("../../deploy/grafana/dashboards/node.json"),
        include_str!("../../deploy/grafana/dashboards/security.json"),
    ]
    .concat();
    let words = queries.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    let names = words.filter(|word| word.starts_with("cybermesh_") || word.starts_with("process_"));
    // The tests of the other programs cover their metrics.
    let others = ["cybermesh_bridge_", "cybermesh_forward_", "cybermesh_gateway_", "cybermesh_backup_"];
    let names = names.filter(|name| !others.iter().any(|prefix| name.starts_with(prefix)));
    let unknown: Vec<_> =
        names.filter(|name| !measured(&format!("{name} ")) && !measured(&format!("{name}{{"))).collect();
    assert!(unknown.is_empty(), "the node does not export {unknown:?}");
    assert!(measured("cybermesh_engine_finality_seconds_bucket{le=\"0.3\"}"), "a service level needs it");
    let words =
        queries.split(|character: char| !character.is_ascii_alphanumeric() && !"_:".contains(character));
    for name in words.filter(|word| word.starts_with("cybermesh:")) {
        assert!(queries.contains(&format!("record: {name}\n")), "rules.yml does not record {name}");
    }
    bench_reads_the_cpu_time_of_nodes_without_their_process_ids(&dev);
}

fn bench_reads_the_cpu_time_of_nodes_without_their_process_ids(dev: &Dev) {
    let mut endpoints = dev.endpoints.clone();
    endpoints.nodes.iter_mut().for_each(|node| node.pid = None);
    endpoints.write(&dev.path("")).unwrap();

    let answer = dev.line("bench --keys producers/mail-1.key --rate 10 --seconds 1");
    let expected = ["node-1", "node-2", "node-3", "node-4", "this program"];
    assert_eq!(agents::column(&answer, "processes", "process"), expected);
}

#[test]
fn unoptimised_program_says_so_in_its_version_its_status_and_at_its_start() {
    let dev = Dev::start_with(&["--bus", "none"]);
    let version = String::from_utf8(run(&dev.path(""), &["--version"], &[]).stdout).unwrap();
    let build = dev.ask(&["status"])["nodes"][0]["build"].to_string();
    let log = std::fs::read_to_string(dev.path("node-1/node.log")).unwrap();

    for text in [&version, &build, &log, &dev.printed] {
        assert_eq!(text.contains("unoptimised"), cfg!(debug_assertions), "{text}");
    }
}
