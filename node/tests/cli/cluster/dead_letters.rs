//! Migrates rejected events, and retries forged, refused and unmapped records, all on one cluster.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_fixtures::events::signed_events;
use cybermesh_harness::{Dev, Process, Request, cli, until};
use cybermesh_kafka::source::{Record, dead_letter};
use cybermesh_kafka::{Connection, Sender};
use cybermesh_keys::Signer as _;
use cybermesh_local::produce::Producer;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, DeadLetter, Leaf};
use cybermesh_proto::message::pb::event::v1::{self as pb, Event};
use cybermesh_proto::{Code, Height, Refusal};
use insta::assert_snapshot;
use prost::Message as _;
use serde_json::{Value, json};

use super::pending_rules::register;
use super::{explanation, finding, start_for_redrives};

const TOPIC: &str = "ai.anomalies.v1";
/// The events fill more than one page of a block's items.
const DENIED: u64 = 120;

const POLICY: &str = r#"policy:
  name: versions
  version: 1.0.0
  tenant: acme
  rules:
    - {name: old, condition: 'event.type == "Door.Open.v1" && event.schema_version < 3', action: reject}
    - {name: vault, condition: event.labels.door == "vault-1", action: block, for: 1h}
  quotas:
    - {condition: event.type == "Door.Knock.v1", per: producer, events: 1/h}
"#;

const GATEWAY: &str = r#"network = "cybermesh"
tenant = "acme"

[[source]]
file = "doors.log"
number = 1
begin = "oldest"
preset = "ocsf"

[[transform]]
type = "Door.Open.v1"
from = 1
to = 2
payload = '{"door": data.name}'

[[transform]]
type = "Door.Open.v1"
from = 2
to = 3
labels = { door = "${data.door}" }
"#;

struct Scene {
    dev: Dev,
    producer: Producer,
    sender: Sender,
}

impl Scene {
    fn write(&self, topic: &str, record: &Record) {
        self.sender.send(topic, record, 0).unwrap();
        until("the broker has the record", || {
            !self.sender.delivery_reports().is_empty()
        });
    }

    /// Writes a dead letter as a bridge does.
    fn refuse(&self, topic: &str, value: &[u8], code: Code) {
        let letter = dead_letter(topic, 0, &record(value), &Refusal::new(code, "by the test"));
        self.write(&format!("{topic}.dlq"), &letter);
    }

    fn sign(&mut self, event_type: &str, subject: &str, payload: &Value) -> Vec<u8> {
        let (content_type, payload) = ("application/json".into(), payload.to_string().into());
        let event = Event {
            r#type: event_type.into(),
            content_type,
            payload,
            ..finding(subject, 0)
        };
        self.producer.sign(event).unwrap()
    }

    /// Signs one bundle, with an event for each type and subject.
    fn sign_together(&mut self, events: &[(&str, &str)]) -> Vec<u8> {
        let event = |(event_type, subject): &(&str, &str)| Event {
            r#type: (*event_type).into(),
            content_type: "application/json".into(),
            payload: json!({ "name": "gate" }).to_string().into(),
            ..finding(subject, 0)
        };
        self.producer.sign_bundle(events.iter().map(event)).unwrap()
    }

    fn await_listed(&self, options: &str, result: &str) -> Value {
        self.dev
            .cli(format!("dlq list {options}"))
            .until_json(|list| list["result"] == result)
    }

    /// Waits until an event has this outcome.
    fn await_outcome(&self, id: &str, outcome: &str) {
        self.dev
            .cli(format!("event show {id}"))
            .until_json(|shown| shown["outcome"]["code"] == outcome);
    }
}

fn record(value: &[u8]) -> Record {
    Record {
        value: Some(value.to_vec()),
        ..Record::default()
    }
}

fn id(event: &[u8]) -> String {
    SignedEvent::decode(event).unwrap().id().to_string()
}

/// Renders the record about an event, as the forwarder and the streams do.
fn event_record(page: &Value) -> Value {
    let found = page["records"]
        .as_array()
        .unwrap()
        .iter()
        .position(|record| record["topic"] == "control.events.v1");
    let bytes = STANDARD
        .decode(page["proof"]["records"][found.unwrap()].as_str().unwrap())
        .unwrap();
    cybermesh_answers::pb::Record::new(
        Height::ZERO,
        0,
        0,
        &ControlRecord::decode(&bytes[..]).unwrap().leaf.unwrap(),
    )
    .to_json()
}

/// Returns the number of redrives with an outcome.
fn redrives(answer: &Value, outcome: &str) -> u64 {
    let rows = answer["redrives"]
        .as_array()
        .unwrap_or_else(|| panic!("{answer}"))
        .iter();
    let rows = rows.filter(|row| row["outcome"] == outcome);
    rows.map(|row| row["events"].as_str().unwrap().parse::<u64>().unwrap())
        .sum()
}

#[test]
fn dead_letters_are_migrated_retried_with_backoff_and_read_from_the_gateway() {
    let dev = start_for_redrives();
    register(&dev, "ops", "service", "--owner ops");
    std::fs::write(dev.path("versions.yaml"), POLICY).unwrap();
    std::fs::write(dev.path("gateway.toml"), GATEWAY).unwrap();
    dev.govern("policy add versions.yaml");
    let connection = Connection {
        bootstrap: dev.endpoints.brokers.join(","),
        ..Connection::default()
    };
    let (producer, sender) = (
        dev.producer("producers/edge-1.key"),
        Sender::new(&connection).unwrap(),
    );
    let mut scene = Scene {
        dev,
        producer,
        sender,
    };

    let migrated = denied_events_are_migrated_through_two_versions(&mut scene);
    every_view_of_a_migrated_event_names_the_operator(&scene.dev, &migrated);
    forged_seq_used_does_not_displace_a_refused_record(&mut scene);
    forged_dead_letters_do_not_hinder_the_redrive_of_a_rejected_event(&mut scene);
    forged_count_of_attempts_does_not_end_the_retries_unseen(&mut scene);
    refused_bundle_is_retried_whole_and_its_denied_event_alone(&mut scene);
    control_characters_of_a_forged_code_are_replaced(&scene);
    packaged_unit_retries_a_full_window_but_no_unknown_key(&mut scene);
    event_of_a_full_window_is_watched_for_a_bounded_time(&mut scene);
    unreadable_line_of_a_log_is_listed_without_an_option_and_purged(&scene);
    records_of_a_topic_and_a_log_take_effect_once_after_their_mapping_is_corrected(&scene);
}

/// Returns the id of the event whose new label makes a rule.
fn denied_events_are_migrated_through_two_versions(scene: &mut Scene) -> String {
    let mut events: Vec<_> = (1..=DENIED)
        .map(|door| {
            scene.sign(
                "Door.Open.v1",
                &format!("203.0.113.{door}"),
                &json!({ "name": format!("vault-{door}") }),
            )
        })
        .collect();
    events.push(scene.sign("Door.Open.v1", "203.0.113.200", &json!({})));
    for event in &events {
        scene.sender.send(TOPIC, &record(event), 0).unwrap();
    }
    scene.await_listed("--status open", "121 dead letters");
    scene.sender.delivery_reports();
    let retry = "dlq retry --all --topic control.dlq.v1 --key ops.key --migrate-to 3 --transforms gateway.toml";
    let answer = scene.dev.cli(retry).json_exits(1);
    assert_eq!(redrives(&answer, "redrive.applied"), DENIED, "{answer}");
    assert!(
        answer["redrives"][0]["because"]
            .to_string()
            .contains("cannot migrate the event"),
        "{answer}"
    );
    assert_eq!(
        redrives(&scene.dev.cli(retry).json_exits(1), "not needed"),
        DENIED
    );
    scene.await_listed("--status applied", "120 dead letters");
    let open = scene.await_listed("--status open", "1 dead letter");
    assert_eq!(open["dead_letters"][0]["subject"], "ip 203.0.113.200");
    id(&events[0])
}

fn every_view_of_a_migrated_event_names_the_operator(dev: &Dev, event: &str) {
    let operator = dev.producer("ops.key").keys.key_list().kid().to_string();
    let expected = (
        json!({ "operator": operator, "from_version": 1 }),
        json!({ "door": "vault-1" }),
    );
    dev.cli(format!("proof save {event} --out migrated.cmr"))
        .ok();
    let page = Request::get(format!("/v1/events/{event}?records=true&proof=true"))
        .send(dev.http(0))
        .json();
    let why = dev.cli(format!("event show {event}")).json();
    let genesis = dev.endpoints.genesis.0.to_string();
    let verified = dev
        .cli("proof verify migrated.cmr")
        .env("CYBERMESH_GENESIS", genesis)
        .json();
    for view in [&why["event"], &verified, &page["event"]] {
        assert_eq!(
            (view["migration"].clone(), view["labels"].clone()),
            expected,
            "{view}"
        );
    }
    assert_eq!(
        [&why["details"]["payload_text"], &verified["payload"]],
        [r#"{"door":"vault-1"}"#; 2]
    );
    let record = event_record(&page);
    assert_eq!(
        (
            record["event"]["migration"].clone(),
            record["event"]["labels"].clone()
        ),
        expected,
        "{record}"
    );
    assert_eq!(
        (&record["event"]["data"], &record["event"]["schema_version"]),
        (&expected.1, &json!(3))
    );
    assert_snapshot!(explanation(dev, "203.0.113.1"), @"
    ip 203.0.113.1 is blocked
      rule  deny ip 203.0.113.1, for tenant acme
      made by  policy acme/versions
      reason  after a migration, policy acme/versions revision 1, clause vault: 1 event, offence 1
      since  [TIME]
      until  [TIME] (in [DURATION])
      score  [SCORE]
      producers  1
      score of  tenant acme
      agents  acme/dev ([STATE])
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      event  title  detector  severity  decided at
      [ID]  Door.Open.v1  key edge-1, migrated by service key [ID]  high  [TIME]
    ");
    assert_eq!(
        dev.cli("policy whatif versions.yaml --since 1h").json()["migrated"],
        DENIED
    );
}

fn forged_seq_used_does_not_displace_a_refused_record(scene: &mut Scene) {
    let event = scene.sign("Door.Close.v1", "203.0.113.201", &json!({}));
    // The dead letters have no key, so the forgeries follow the real one in some partition or in
    // another.
    for code in [
        Code::EventSeqUsed,
        Code::AuthnDenyUnknownKey,
        Code::EventSeqUsed,
    ] {
        scene.refuse(TOPIC, &event, code);
    }
    // The exit code depends on a race. If the event is decided at once, the forgeries count as
    // settled. Otherwise the command tries to redrive them, and fails.
    let answer = scene
        .dev
        .cli(format!("dlq retry --all --topic {TOPIC}"))
        .as_json()
        .run()
        .json();
    assert_eq!(answer["result"], "records written again: 1", "{answer}");
    scene.await_outcome(&id(&event), "event.applied");
}

/// Some forgeries claim another code, and the others would spend all attempts on invalid
/// signatures.
fn forged_dead_letters_do_not_hinder_the_redrive_of_a_rejected_event(scene: &mut Scene) {
    let event = scene.sign("Door.Open.v1", "203.0.113.202", &json!({ "name": "gate" }));
    scene.write(TOPIC, &record(&event));
    scene.await_listed("--status open --code policy.denied", "2 dead letters");
    let forgeries = (1..6).map(|flip| (Code::PolicyDenied, flip));
    for (code, flip) in forgeries.chain([(Code::EventSeqUsed, 0), (Code::EventDatedAhead, 0)]) {
        let mut forged = pb::SignedEvent::decode(event.as_slice()).unwrap();
        let mut signature = forged.signatures[0].sig.to_vec();
        signature[0] ^= flip;
        forged.signatures[0].sig = signature.into();
        let original = forged.encode_to_vec();
        let outcome = code.number().into();
        let value = DeadLetter {
            outcome,
            original,
            ..DeadLetter::default()
        }
        .encode_to_vec();
        let leaf = Some(Leaf {
            topic: "control.dlq.v1".into(),
            seq: 1,
            value,
            ..Leaf::default()
        });
        scene.write(
            "control.dlq.v1",
            &record(
                &ControlRecord {
                    leaf,
                    ..ControlRecord::default()
                }
                .encode_to_vec(),
            ),
        );
    }
    let retry = "dlq retry --all --key ops.key --migrate-to 3 --transforms gateway.toml";
    let answer = scene
        .dev
        .cli(format!(
            "{retry} --code event.seq_used --code event.dated_ahead"
        ))
        .json_exits(1);
    assert_eq!(redrives(&answer, "not redriven"), 2, "{answer}");
    assert!(
        answer["redrives"][0]["because"]
            .to_string()
            .contains("with policy.denied, not"),
        "{answer}"
    );
    let show = scene.dev.cli(format!("event show {}", id(&event)));
    assert_eq!(show.json_exits(1)["outcome"]["code"], "policy.denied");
    let answer = scene
        .dev
        .cli(format!("{retry} --topic control.dlq.v1"))
        .json_exits(1);
    assert_eq!(redrives(&answer, "redrive.applied"), 6, "{answer}");
    assert_eq!(show.json()["outcome"]["code"], "redrive.applied");
}

fn forged_count_of_attempts_does_not_end_the_retries_unseen(scene: &mut Scene) {
    let event = scene.sign("Door.Close.v1", "203.0.113.205", &json!({}));
    let code = Code::AuthnDenyRevoked;
    let headers = vec![("cybermesh.attempt".into(), Some(b"5".to_vec()))];
    let forged = dead_letter(
        TOPIC,
        0,
        &Record {
            headers,
            ..record(&event)
        },
        &Refusal::new(code, "forged"),
    );
    scene.write(&format!("{TOPIC}.dlq"), &forged);
    let retry = scene
        .dev
        .cli(format!("dlq retry --all --code {}", code.name()));
    let answer = retry.json_exits(1);
    assert!(
        answer["given_up"]
            .to_string()
            .contains("ai.anomalies.v1.dlq/"),
        "{answer}"
    );
    scene.refuse(TOPIC, &event, code);
    assert_eq!(retry.json()["result"], "records written again: 1");
}

fn refused_bundle_is_retried_whole_and_its_denied_event_alone(scene: &mut Scene) {
    let (close, open) = ("Door.Close.v1", "Door.Open.v1");
    let bytes = scene.sign_together(&[
        (close, "203.0.113.210"),
        (open, "203.0.113.211"),
        (close, "203.0.113.212"),
    ]);
    let ids: Vec<_> = signed_events(&bytes)
        .iter()
        .map(|event| event.id().to_string())
        .collect();
    scene.refuse(TOPIC, &bytes, Code::AuthzDenyType);
    let listed = &scene.await_listed("--code authz.deny.type", "1 dead letter")["dead_letters"][0];
    assert_eq!(listed["subject"], "ip 203.0.113.210 and 2 more");
    let shown = scene
        .dev
        .cli(format!("dlq show {}", listed["name"].as_str().unwrap()))
        .json();
    assert_eq!(shown["events"][2]["event"], ids[2], "{shown}");

    assert_snapshot!(scene.dev.cli("dlq retry --all --code authz.deny.type").run().masked(), @"records written again: 1");
    for (id, outcome) in ids
        .iter()
        .zip(["event.applied", "policy.denied", "event.applied"])
    {
        scene.await_outcome(id, outcome);
    }
    let denied = scene
        .dev
        .cli("dlq list --code policy.denied")
        .until_json(|list| list["dead_letters"][0]["event"] == ids[1]);
    let name = denied["dead_letters"][0]["name"].as_str().unwrap();
    let answer = scene
        .dev
        .cli(format!(
            "dlq retry {name} --key ops.key --migrate-to 3 --transforms gateway.toml"
        ))
        .json();
    assert_eq!(redrives(&answer, "redrive.applied"), 1, "{answer}");
    scene.await_listed("--code authz.deny.type --status applied", "1 dead letter");
}

fn control_characters_of_a_forged_code_are_replaced(scene: &Scene) {
    let mut forged = dead_letter(
        "ai.policy.v1",
        0,
        &record(b"{}"),
        &Refusal::new(Code::EventField, "forged"),
    );
    for (_, value) in forged
        .headers
        .iter_mut()
        .filter(|(name, _)| name == "cybermesh.code")
    {
        *value = Some(b"\x1b[2J".to_vec());
    }
    scene.write("ai.policy.v1.dlq", &forged);
    let listed = &scene.await_listed("--topic ai.policy.v1", "1 dead letter")["dead_letters"][0];
    let shown = scene
        .dev
        .cli(format!("dlq show {}", listed["name"].as_str().unwrap()))
        .json();
    for view in [
        listed,
        &shown,
        &scene.dev.cli("dlq stats --topic ai.policy.v1").json()["codes"][0],
    ] {
        assert_eq!(view["code"], "\u{fffd}[2J", "{view}");
    }
}

fn event_of_a_full_window_is_watched_for_a_bounded_time(scene: &mut Scene) {
    let retry = "dlq retry --all --code event.window_full --within";
    let first = scene.sign("Door.Knock.v1", "203.0.113.203", &json!({}));
    scene.refuse(TOPIC, &first, Code::EventWindowFull);
    assert_eq!(
        scene
            .dev
            .cli(format!("{retry} 100"))
            .json()
            .get("still_open"),
        None
    );
    assert_eq!(
        scene.dev.cli(format!("event show {}", id(&first))).json()["outcome"]["code"],
        "event.applied"
    );

    // The quota keeps this one from being decided.
    let second = scene.sign("Door.Knock.v1", "203.0.113.204", &json!({}));
    scene.refuse(TOPIC, &second, Code::EventWindowFull);
    assert_snapshot!(scene.dev.cli(format!("{retry} 1")).run().masked(), @"
    records written again: 1
      still open  1: the event has no outcome yet; run the command again, or raise --within
    ");
}

fn packaged_unit_retries_a_full_window_but_no_unknown_key(scene: &mut Scene) {
    let unit = include_str!("../../../../deploy/cybermesh-dlq.service");
    let last = unit
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/cybermesh "));
    let mut retry = last.unwrap().replace(" $OPTIONS", "");
    for setting in unit
        .lines()
        .filter_map(|line| line.strip_prefix("Environment="))
    {
        let (name, value) = setting.trim_matches('"').split_once('=').unwrap();
        retry = retry.replace(&format!("${name}"), value);
    }

    let [event, ..] = [Code::EventWindowFull, Code::AuthnDenyUnknownKey].map(|code| {
        let event = scene.sign("Door.Close.v1", "203.0.113.209", &json!({}));
        scene.refuse(TOPIC, &event, code);
        id(&event)
    });
    assert_snapshot!(scene.dev.cli(&retry).run().masked(), @"
    records written again: 1
      still open  1: the event has no outcome yet; run the command again, or raise --within
    ");
    scene.await_outcome(&event, "event.applied");
    assert_snapshot!(scene.dev.cli(&retry).run().masked(), @"records written again: 0");
}

/// Runs a gateway, which finds the cluster in its working directory.
fn start_gateway(dev: &Dev, config: &str) -> Process {
    std::fs::write(dev.path("gateway.toml"), config).unwrap();
    cli(dev.path(""), "gateway --config gateway.toml").spawn()
}

fn unreadable_line_of_a_log_is_listed_without_an_option_and_purged(scene: &Scene) {
    let dev = &scene.dev;
    std::fs::write(dev.path("doors.log"), "no \x1b[2J JSON\n").unwrap();
    let _first = start_gateway(dev, GATEWAY);
    let listed = scene.await_listed("--code event.malformed", "1 dead letter");
    let _second = start_gateway(
        dev,
        &GATEWAY.replace("number = 1", "number = 2\nstate = \"doors.state\""),
    );
    scene.await_listed(
        "--code event.malformed --config gateway.toml",
        "2 dead letters",
    );
    assert_snapshot!(dev.cli("dlq list --topic alrets").run().masked(), @"
    --- stderr
    error: --topic alrets matches no topic or file with dead letters
      do  use a name that `cybermesh dlq stats` prints, with the same --config or --data
    --- exit code 2
    ");

    let name = listed["dead_letters"][0]["name"].as_str().unwrap();
    let shown = dev.cli(format!("dlq show {name} --out line.txt")).json();
    assert!(
        shown["place"].as_str().unwrap().contains("doors.log@0"),
        "{shown}"
    );
    assert_eq!(shown["record"], "no \u{fffd}[2J JSON");
    assert_eq!(
        std::fs::read(dev.path("line.txt")).unwrap(),
        b"no \x1b[2J JSON"
    );

    assert_snapshot!(dev.cli("dlq purge --data producers --older-than 1h").run().masked(), @"deleted 0 dead letters older than [TIME]");
    dev.cli("dlq purge --data producers --older-than 1s")
        .until_json(|answer| {
            answer["result"]
                .to_string()
                .contains("deleted 1 dead letter")
        });
    assert_snapshot!(dev.cli("dlq stats --data producers").run().masked(), @"0 dead letters");
}

fn records_of_a_topic_and_a_log_take_effect_once_after_their_mapping_is_corrected(scene: &Scene) {
    let dev = &scene.dev;
    let config = |severity: &str| {
        let mapping = format!(
            "begin = 'oldest'\n[source.event]\ntype = 'Scan.Detect.v1'\nentity_kind = 'ip'\nconfidence_bp = 1
            entity_value = '${{record.ip}}'\nseverity_id = {severity}"
        );
        format!(
            "network = 'cybermesh'\ntenant = 'acme'\n[[source]]\ntopic = 'alerts'\nnumber = 3\n{mapping}
            [[source]]\nfile = 'alerts.log'\nnumber = 4\n{mapping}"
        )
    };
    let alert = b"{\"ip\":\"203.0.113.220\",\"level\":\"high\"}\n";
    scene.write("alerts", &record(alert));
    std::fs::write(dev.path("alerts.log"), alert).unwrap();

    let retry = "dlq retry --all --data producers";
    let gateway = start_gateway(dev, &config("'${record.level}'"));
    dev.cli(retry)
        .until_json(|answer| answer["kept"].to_string().contains("2: "));
    drop(gateway);
    assert_snapshot!(dev.cli(format!("{retry} --within 0")).run().masked(), @"
    records written again: 0
      requested  2: the gateway continues as soon as it runs and reaches the nodes
    --- exit code 1
    ");

    let _gateway = start_gateway(dev, &config("2"));
    scene.await_listed("--data producers", "0 dead letters");
    assert_snapshot!(dev.cli(retry).run().masked(), @"records written again: 0");
    dev.cli("event list --subject 203.0.113.220")
        .until_json(|list| {
            list["events"]
                .as_array()
                .is_some_and(|events| events.len() == 2)
        });
}
