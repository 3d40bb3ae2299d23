//! Gateways with `encrypt_for` and `person`, in front of four nodes with Kafka. No file may contain a record or a name.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;

use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender, TopicPartition, scan};
use cybermesh_service::time::{now_ms, utc_from_ms};
use serde_json::{Value, json};

use super::Dev;
use super::gateway_policies::Gateway;

/// The texts repeat nothing, so that compression keeps their first copy whole.
const MARKER: &str = "zq7xk2vw9jmarker";
const CONTROL: &str = "hy4bn8tc3gcontrol";
const NAME: &str = "wv5qzj8xkperson";
const KEYS: &str = "--key administrators/admin-1.key --key administrators/admin-2.key";
const SSHD: &str = "gateway --sshd ../auth.log --encrypt-for soc --pseudonyms";
const MAPPING: &str =
    "[source.event]\ntype = 'Scan.Detect.v1'\nentity_kind = 'ip'\nentity_value = '${record.ip}'
    severity_id = 2\nconfidence_bp = 1000";
/// A gateway that checked its events before their encryption would refuse them all.
const POLICY: &str = "policy: {name: secret, version: '1', tenant: acme, rules: [{name: clear, action: deny,
    condition: 'event.type == \"Scan.Detect.v1\" && subject.value != \"203.0.113.9\" && !event.encrypted'}]}";
const TOPICS: [&str; 8] = [
    "ai.anomalies.v1",
    "ai.anomalies.v1.dlq",
    "control.audit.v1",
    "control.commits.v1",
    "control.dlq.v1",
    "control.events.v1",
    "control.policy.v1",
    "control.reputation.v1",
];

fn broker(dev: &Dev) -> Connection {
    Connection { bootstrap: dev.endpoints.brokers.join(","), ..Connection::default() }
}

fn append(dev: &Dev, log: &str, line: &str) {
    let mut file =
        fs::OpenOptions::new().create(true).append(true).open(dev.folder.path().join(log)).unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap();
}

fn request(mut socket: impl Read + Write, line: &str, body: &str) -> Vec<u8> {
    let headers =
        format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    socket.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    response
}

/// Repeats a request after 503, as senders do.
fn accepted(send: impl Fn() -> Vec<u8>) -> Vec<u8> {
    let mut answer = Vec::new();
    cybermesh_support::until("the gateway accepts the request", || {
        answer = send();
        !answer.starts_with(b"HTTP/1.0 503")
    });
    answer
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Waits for the applied event about an address, and returns its ID.
fn event_of(dev: &Dev, address: &str) -> String {
    let find = |list: &Value| {
        let event =
            list["events"].as_array()?.iter().find(|event| event["event"]["entity_value"] == address)?;
        assert!(event["outcome"]["code"].as_str()?.starts_with("event.applied"), "{event}");
        Some(event["id"].as_str()?.to_owned())
    };
    find(&dev.until(&["event", "list"], |list| find(list).is_some())).unwrap()
}

fn decrypt(dev: &Dev, event: &str) -> Value {
    dev.line(&format!("event show {event} --reader-key soc.key --persons producers/persons"))
}

/// Returns the files below a folder that contain half of a text. A header in RocksDB's log can cut the text in two.
fn files_with(folder: &Path, text: &str) -> Vec<String> {
    let halves: [&str; 2] = text.split_at(text.len() / 2).into();
    let mut found = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        // A node may delete a file meanwhile, and a socket has no content.
        let bytes = fs::read(&path).unwrap_or_default();
        if path.is_dir() {
            found.extend(files_with(&path, text));
        } else if halves.iter().any(|half| String::from_utf8_lossy(&bytes).contains(half)) {
            found.push(path.display().to_string());
        }
    }
    found
}

/// Returns the topics with a record that contains a text. The client has decompressed the records.
fn topics_with(dev: &Dev, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let search = |at: &TopicPartition, record: Record| {
        let headers = record.headers.into_iter().map(|(_, value)| value);
        if headers.chain([record.key, record.value]).flatten().any(|bytes| contains(&bytes, text)) {
            found.push(at.topic.clone());
        }
    };
    scan(&broker(dev), &TOPICS.map(str::to_owned), search).unwrap();
    found.sort();
    found
}

#[test]
fn no_file_has_a_record_and_an_erased_person_cannot_be_restored() {
    let dev = Dev::start();
    fs::write(dev.path("secret.yaml"), POLICY).unwrap();
    dev.expect(&format!("policy add secret.yaml {KEYS}"), "outcome", "governance.applied");
    let mut logs = all_sources_wait_for_the_reader_and_then_encrypt(&dev);
    logs.extend(person_survives_a_crash_and_is_erased(&dev));
    fs::write(dev.path("gateways.log"), json!(logs).to_string()).unwrap();
    assert_eq!(dev.ask_with_exit(&["node", "backup", "state.snapshot"]).0, Some(0));
    // A snapshot has subjects but no events, so the search below could find only a name in it.
    assert!(fs::read(dev.path("state.snapshot")).unwrap().windows(11).any(|text| text == b"203.0.113.5"));

    misspelt_settings_are_reported(&dev);
    let mut control = Gateway::run(&dev, "gateway --config clear.toml");
    control.logged(json!({ "event": "gateway_following" }));
    event_of(&dev, "203.0.113.9");
    // The control event is the last one, so its copies show that the nodes and the broker have all earlier events.
    let has_control = |node| !files_with(&dev.path(&format!("node-{node}")), CONTROL).is_empty();
    dev.until(&["status"], |_| {
        (1..=4).all(has_control) && topics_with(&dev, CONTROL) == ["control.events.v1"]
    });
    for text in [MARKER, NAME] {
        assert_eq!([files_with(&dev.path(""), text), topics_with(&dev, text)].concat(), [""; 0], "{text}");
    }
}

fn misspelt_settings_are_reported(dev: &Dev) {
    let source = |number: u32, reader: &str, path: &str| {
        format!(
            "[[source]]\nfile = '../{number}.log'\nnumber = {number}\nbegin = 'oldest'\nencrypt_for = '{reader}'
            person = '${{record.{path}}}'\n{MAPPING}\ntitle = '${{record.user}}'\n"
        )
    };
    let sources = [source(6, "sco", "user"), source(7, "soc", "usr"), source(8, "soc", "?usr")].concat();
    fs::write(dev.path("misspelt.toml"), format!("network = 'cybermesh'\ntenant = 'acme'\n{sources}"))
        .unwrap();
    for (log, user) in [("6.log", "bob"), ("7.log", NAME), ("8.log", "bob")] {
        append(dev, log, &json!({ "ip": "203.0.113.8", "user": user }).to_string());
    }
    let mut gateway = Gateway::run(dev, "gateway --config misspelt.toml");
    for (event, source, words) in [
        ("gateway_not_ready", "../6.log", "the tenant's readers are soc"),
        ("gateway_person_unseen", "../8.log", "no record has had ${record.?usr}"),
    ] {
        let line = gateway.logged(json!({ "event": event, "source": source }));
        assert!(line.to_string().contains(words), "{line}");
    }
    let refused = gateway.logged(json!({ "event": "gateway_dead_letters" }));
    assert!(refused.to_string().contains("finds no ${record.usr}"), "{refused}");
}

fn write_settings(dev: &Dev) {
    let top = "network = 'cybermesh'\ntenant = 'acme'";
    let secret = format!(
        "{top}\nencrypt_for = 'soc'\nlisten = '127.0.0.1:0'
        [[source]]\nfile = '../alerts.log'\nnumber = 1\nbegin = 'oldest'\n{MAPPING}
        [[source]]\ntopic = 'alerts'\nnumber = 2\nbegin = 'oldest'\n{MAPPING}
        [[source]]\nhttp = '/alerts'\nnumber = 3\n{MAPPING}
        [[source]]\nsocket = 'sign.sock'\nnumber = 4"
    );
    fs::write(dev.path("secret.toml"), secret).unwrap();
    let clear = format!("{top}\n[[source]]\nfile = '../clear.log'\nnumber = 5\nbegin = 'oldest'\n{MAPPING}");
    fs::write(dev.path("clear.toml"), clear).unwrap();
    append(dev, "clear.log", &json!({ "ip": "203.0.113.9", "text": CONTROL }).to_string());
}

fn all_sources_wait_for_the_reader_and_then_encrypt(dev: &Dev) -> Vec<Value> {
    write_settings(dev);
    let record = |host: u8| json!({ "ip": format!("203.0.113.{host}"), "text": MARKER }).to_string();
    let broken = format!("{{\"text\":\"{MARKER}");
    append(dev, "alerts.log", &format!("{}\n{broken}", record(1)));
    let sender = Sender::new(&broker(dev)).unwrap();
    for value in [record(2), broken.clone()] {
        let (key, headers) = (Some(MARKER.into()), vec![("note".to_owned(), Some(MARKER.into()))]);
        sender
            .send("alerts", &Record { key, value: Some(value.into()), headers, ..Record::default() }, 0)
            .unwrap();
        cybermesh_support::until("the broker has the record", || !sender.delivery_reports().is_empty());
    }
    let mut gateway = Gateway::run(dev, "gateway --config secret.toml --metrics 127.0.0.1:0");
    let [http, metrics] = ["gateway_listening", "gateway_metrics"]
        .map(|event| gateway.logged(json!({ "event": event }))["address"].as_str().unwrap().to_owned());
    gateway.logged(json!({ "event": "gateway_signing" }));
    let post = |body: &str| request(TcpStream::connect(&http).unwrap(), "POST /alerts", body);
    let sign = |field: &str| {
        let event = json!({ "type": "Scan.Detect.v1", "entity_kind": "ip", "entity_value": "203.0.113.4", field: MARKER, "created_at_ms": now_ms() - 10 * 86_400_000 });
        request(UnixStream::connect(dev.path("sign.sock")).unwrap(), "POST /v1/sign", &event.to_string())
    };
    let waiting = || {
        let text =
            String::from_utf8(request(TcpStream::connect(&metrics).unwrap(), "GET /metrics", "")).unwrap();
        text.lines()
            .filter(|line| line.starts_with("cybermesh_gateway_waiting") && line.ends_with(" 1"))
            .count()
    };
    assert!(
        [post(&record(3)), sign("payload_text")].iter().all(|answer| answer.starts_with(b"HTTP/1.0 503"))
    );
    dev.until(&["status"], |_| waiting() == 4);
    dev.says("event list", "result", "0 events");

    dev.line("key create soc.key --role reader --open-keys --periods 4 --days 5 --from 12d");
    dev.expect(
        &format!("key register --reader soc soc.key.pub --tenant acme {KEYS}"),
        "outcome",
        "governance.applied",
    );
    gateway.logged(json!({ "event": "gateway_ready", "source": "/alerts" }));
    gateway.logged(json!({ "event": "gateway_ready", "source": "alerts" }));
    let posted = accepted(|| post(&record(3)));
    assert!(posted.starts_with(b"HTTP/1.0 20"), "{}", String::from_utf8_lossy(&posted));
    let signed = accepted(|| sign("payload_text"));
    let body = signed.windows(4).position(|window| window == b"\r\n\r\n").unwrap() + 4;
    fs::write(dev.path("signed.bin"), &signed[body..]).unwrap();
    dev.expect("event send signed.bin", "outcome", "event.applied");
    // The socket's client has dated its event into the first period, whose key is now destroyed.
    dev.expect("key destroy soc.key --before 1d", "result", "destroyed 2 keys");
    for (host, payload) in (1..).zip([record(1), record(2), record(3), MARKER.to_owned()]) {
        assert_eq!(decrypt(dev, &event_of(dev, &format!("203.0.113.{host}")))["payload"], payload);
    }
    assert_eq!(waiting(), 0);

    for (answer, status) in [(accepted(|| post(&broken)), "422"), (sign("severity_id"), "400")] {
        assert!(answer.starts_with(format!("HTTP/1.0 {status}").as_bytes()) && !contains(&answer, MARKER));
    }
    dev.until(&["dlq", "list", "--config", "secret.toml"], |list| list["result"] == "2 dead letters");
    dev.expect("dlq retry --all --config secret.toml", "without_record", "2:");
    let log = gateway.kill();
    assert_eq!(log.iter().filter(|line| line["event"] == "gateway_not_ready").count(), 4, "{log:?}");
    log
}

fn person_survives_a_crash_and_is_erased(dev: &Dev) -> Vec<Value> {
    let line = |user: &str, host: u8| {
        let time = utc_from_ms(now_ms());
        format!("{time} web sshd[7]: Invalid user {user} from 203.0.113.{host} port 22")
    };
    let (erased, kept) = (line(NAME, 5), line("ann", 6));
    append(dev, "auth.log", "");
    let mut gateway = Gateway::run(dev, SSHD);
    gateway.logged(json!({ "event": "gateway_following" }));
    // The gateway makes the secret, and then dies of the write that precedes the event's signature.
    let state = dev.path("producers/sensor.key.6720.state");
    fs::rename(&state, dev.path("state")).unwrap();
    fs::create_dir(&state).unwrap();
    append(dev, "auth.log", &erased);
    gateway.logged(json!({ "event": "gateway_stopped" }));
    let mut log = gateway.kill();
    let secret = files_with(&dev.path("producers/persons"), NAME);
    assert!(!secret.is_empty() && !dev.line("event list").to_string().contains("203.0.113.5"));
    fs::remove_dir(&state).unwrap();
    fs::rename(dev.path("state"), &state).unwrap();

    append(dev, "auth.log", &kept);
    let gateway = Gateway::run(dev, SSHD);
    let [event, other] = ["203.0.113.5", "203.0.113.6"].map(|address| event_of(dev, address));
    let opened = decrypt(dev, &event);
    assert_eq!((&opened["person"], &opened["payload"]), (&json!(NAME), &json!(erased)), "{opened}");
    let without_store = dev.line(&format!("event show {event} --reader-key soc.key"));
    assert!(without_store["do"].as_str().unwrap().contains("--persons"), "{without_store}");
    // These questions lack `person:`, and the search of all files covers the nodes' audit logs.
    for question in [
        "event list --tenant acme --label user=",
        "event list --tenant acme --subject ",
        "rule explain --scope acme ",
        "rule history --tenant acme ",
    ] {
        dev.line(&format!("{question}{NAME}"));
    }
    assert_eq!(files_with(&dev.path("producers/persons"), NAME), secret, "the restart keeps the secret");
    dev.line(&format!("proof save {event} --out before.cmr"));

    let answer = dev.ask_with_exit(&["gateway", "erase", NAME, "--persons", "producers/persons"]);
    assert_eq!(answer.0, Some(0), "{}", answer.1);
    assert_eq!(decrypt(dev, &event)["code"], "payload.erased");
    assert!(!dev.line("event list --persons producers/persons").to_string().contains(NAME));
    assert_eq!(decrypt(dev, &other)["payload"], kept);
    dev.line(&format!("proof save {event} --out after.cmr"));
    for receipt in ["before.cmr", "after.cmr"] {
        dev.expect(&format!("proof verify {receipt}"), "result", "verified");
    }
    log.extend(gateway.kill());
    log
}
