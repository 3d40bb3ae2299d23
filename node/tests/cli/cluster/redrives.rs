//! Lists and inspects dead letters, and redrives rejected events and events in closed gaps, all on
//! one cluster.

use cybermesh_harness::{Dev, Process, Request, TWO_KEYS, cli, until};
use cybermesh_kafka::source::{Record, dead_letter};
use cybermesh_kafka::{Connection, Sender};
use cybermesh_keys::Signer as _;
use cybermesh_local::produce::Producer;
use cybermesh_model::rows::CHUNK_SEQS;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, Refusal};
use insta::assert_snapshot;
use serde_json::Value;

use super::pending_rules::register;
use super::{VOLATILE, finding, of_case, start_for_redrives};

const TOPIC: &str = "ai.anomalies.v1";
const DEAD_LETTERS: &str = "ai.anomalies.v1.dlq";
/// The last number of the chunks that stream 7 skips.
const JUMP: u64 = 1 << 40;

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is no text"))
}

#[test]
fn dead_letters_are_listed_inspected_and_retried() {
    let dev = start_for_redrives();
    let bootstrap = dev.endpoints.brokers.join(",");
    let sender = Sender::new(&Connection {
        bootstrap,
        ..Connection::default()
    })
    .unwrap();
    let mut producer = dev.producer("producers/edge-1.key");
    let mut jumper = dev.producer("producers/edge-2.key");

    let list = three_bad_records_become_dead_letters(&dev, &sender, &mut producer);
    let letters = list["dead_letters"].as_array().unwrap();
    let with = |code: &str| letters.iter().find(|row| row["code"] == code).unwrap();
    forged_event_is_accepted_with_a_valid_signature(&dev, with("authn.deny.signature"));
    record_without_an_event_is_retried_only_by_name(&dev, with("event.unsigned"));

    // The chain keeps a gap open for at least 60 s, so all steps that need no closed gap run in
    // that time.
    let retry = full_window_refuses_the_next_chunk(&dev, &sender, &mut jumper);
    register(&dev, "ops", "service", "--owner ops");
    analyst_redrives_after_the_cause_is_removed(&dev, text(&with("event.dated_ahead")["name"]));
    every_query_reports_the_redrive_as_the_outcome(&dev, with("event.dated_ahead"));
    misconfigured_gateway_exits_and_logs_the_reason(&dev);
    a_rejected_redrive_names_the_revoked_key(&dev, &sender, &mut producer);

    retried_event_closes_the_gap(&dev, retry, &jumper);
    event_in_a_closed_gap_is_redriven(&dev, &sender, &mut jumper);
    bundle_across_the_end_of_a_closed_gap_loses_no_event(&dev, &sender, &mut jumper);
}

/// Returns the list of the dead letters. The file `valid.bin` has the event whose signature was
/// forged.
fn three_bad_records_become_dead_letters(
    dev: &Dev,
    sender: &Sender,
    producer: &mut Producer,
) -> Value {
    let ahead = producer
        .sign(of_case(finding("198.51.100.1", 1_800_000), "redriven"))
        .unwrap();
    let mut forged = producer.sign(finding("198.51.100.2", 0)).unwrap();
    std::fs::write(dev.path("valid.bin"), &forged).unwrap();
    *forged.last_mut().unwrap() ^= 1;

    // A dead letter that names a foreign topic must be ignored, or a retry would write to that
    // topic.
    let refusal = Refusal::new(Code::EventUnsigned, "made up");
    let trap = dead_letter("control.policy.v1", 0, &Record::default(), &refusal);
    sender.send(DEAD_LETTERS, &trap, 0).unwrap();
    until("the broker has the record", || {
        !sender.delivery_reports().is_empty()
    });

    for (number, value) in [ahead, forged, br#"{"class_uid":2004}"#.to_vec()]
        .into_iter()
        .enumerate()
    {
        sender
            .send(
                TOPIC,
                &Record {
                    value: Some(value),
                    ..Record::default()
                },
                number,
            )
            .unwrap();
    }
    dev.cli("dlq list")
        .until_json(|answer| answer["result"] == "3 dead letters")
}

/// The record fails again, and `--all` counts its two dead letters once.
fn record_without_an_event_is_retried_only_by_name(dev: &Dev, letter: &Value) {
    assert_snapshot!(dev.cli("dlq retry").arg(text(&letter["name"])).ok(), @"records written again: 1");
    dev.cli("dlq stats --code event.unsigned")
        .until_json(|answer| answer["result"] == "2 dead letters");

    // The exit code is 1, because the redrive of the event that is dated ahead is rejected.
    let all = dev.cli("dlq retry --all").json_exits(1);
    assert!(
        all["result"] == "records written again: 0" && text(&all["skipped"]).starts_with("1:"),
        "{all}"
    );
    assert_snapshot!(dev.cli("dlq purge --older-than 1m").run(), @"
    --- stderr
    error: the broker of `cybermesh dev` cannot delete records
      do       purging a topic needs Apache Kafka; select files with --topic or --data
    --- exit code 2
    ");
}

fn forged_event_is_accepted_with_a_valid_signature(dev: &Dev, letter: &Value) {
    let show = dev.cli("dlq show").arg(text(&letter["name"]));
    assert_eq!(show.json()["current_outcome"], "the event is in no block");
    assert_eq!(
        dev.cli("event show")
            .arg(text(&letter["event"]))
            .json_exits(1)["code"],
        "authn.deny.signature"
    );

    assert_eq!(
        dev.cli("event send valid.bin").json()["outcome"],
        "event.applied"
    );
    let shown = show.json();
    assert!(
        text(&shown["current_outcome"]).starts_with("event.applied"),
        "{shown}"
    );
    let listed = dev.cli("dlq list --code authn.deny.signature").json();
    assert_eq!(
        listed["dead_letters"][0]["outcome"], "event.applied",
        "{listed}"
    );
}

/// A rejected event has used its sequence number, so only a redrive can apply it.
fn analyst_redrives_after_the_cause_is_removed(dev: &Dev, name: &str) {
    dev.cli(format!(
        "auth register analyst --role analyst --tenant acme --node node-1 {TWO_KEYS}"
    ))
    .ok();
    let with_key_of_dev = dev.cli(format!("dlq retry {name}")).json_exits(1);
    assert_eq!(
        with_key_of_dev["redrives"][0]["outcome"], "redrive.rejected",
        "{with_key_of_dev}"
    );

    let redrive = dev.cli(format!(
        "dlq retry {name} --key ops.key --token-file analyst/client.token"
    ));
    assert_snapshot!(redrive.exits(1), @"
    records written again: 0

      outcome           events  because
      redrive.rejected  1       first rejected with event.dated_ahead: The event is dated too far ahead of the time of its block.
    --- exit code 1
    ");
    dev.govern("gov set ahead_ms=3600000");
    assert_snapshot!(redrive.ok(), @"
    records written again: 0

      outcome          events  because
      redrive.applied  1       The redriven event was applied.
    ");
    assert_snapshot!(redrive.ok(), @"
    records written again: 0

      outcome     events  because
      not needed  1       the event was already applied
    ");
}

fn every_query_reports_the_redrive_as_the_outcome(dev: &Dev, letter: &Value) {
    let event = text(&letter["event"]);
    let shown = dev.cli(format!("event show {event}")).ok();
    assert!(
        shown.stdout.starts_with(&format!("event {event} ended")),
        "{shown}"
    );
    assert_snapshot!(shown.masked_with(VOLATILE), @r#"
    event [ID] ended with redrive.applied
      outcome  redrive.applied
      meaning  The redriven event was applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      redrive  [ID]
      type  Anomaly.Found.v1
      subject  ip 198.51.100.1
      producer  edge-1 ([ID])
      claims  the severity high, with a confidence of 90 %
      now  ip 198.51.100.1 is not blocked
      why  no operator and no policy blocks the subject now
      its effect  no clause makes a rule for it; clause critical of policy */anomalies would need "anomalies" in producer.groups, and event.severity_id == 5 || event.severity_id == 6
      proven  height [N], [TIME] ([AGE] ago)
      weighs  [SCORE] in its subject's score of [SCORE]
    "#);

    let shown = dev.cli("dlq show").arg(text(&letter["name"])).json();
    assert!(
        text(&shown["current_outcome"]).starts_with("redrive.applied"),
        "{shown}"
    );
    let answer = Request::get(format!("/v1/events/{event}"))
        .send(dev.http(0))
        .json();
    assert_eq!(
        [&answer["outcome"]["code"], &answer["event"]["id"]],
        ["redrive.applied", event]
    );
    let timeline = Request::get("/events/redriven").send(dev.http(0)).json();
    let outcomes = timeline["events"]
        .as_array()
        .unwrap()
        .iter()
        .map(|event| text(&event["outcome"]["code"]));
    assert_eq!(
        outcomes.collect::<Vec<_>>(),
        ["event.dated_ahead", "redrive.applied"]
    );
}

fn misconfigured_gateway_exits_and_logs_the_reason(dev: &Dev) {
    dev.cli("key create unknown.key --open-keys").ok();
    for (network, tenant, key, why) in [
        (
            "cybermesh",
            "other",
            "producers/edge-1.key",
            "tenant other, but the key is registered for acme",
        ),
        (
            "other",
            "acme",
            "producers/edge-1.key",
            "network other, but the key is registered for cybermesh",
        ),
        ("cybermesh", "acme", "unknown.key", "is not registered"),
    ] {
        let source = "{ topic = 'alerts', number = 0, preset = 'ocsf' }";
        let settings = format!("network = '{network}'\ntenant = '{tenant}'\nsource = [{source}]");
        std::fs::write(dev.path("gateway.toml"), settings).unwrap();
        let mut gateway = cli(
            dev.path(""),
            format!("gateway --config gateway.toml --key {key}"),
        )
        .spawn();
        gateway.until_logged("gateway_stopped");

        let log = gateway.log();
        let mut events = log.lines().filter(|line| line.contains("gateway_"));
        let first = events
            .find(|line| !line.contains("gateway_started") && !line.contains("gateway_no_policy"));
        assert!(
            first.is_some_and(|line| line.contains("gateway_stopped") && line.contains(why)),
            "{log}"
        );
    }
}

fn a_rejected_redrive_names_the_revoked_key(dev: &Dev, sender: &Sender, producer: &mut Producer) {
    let value = Some(
        producer
            .sign(Event {
                stream: 8,
                ..finding("198.51.100.6", 172_800_000)
            })
            .unwrap(),
    );
    sender
        .send(
            TOPIC,
            &Record {
                value,
                ..Record::default()
            },
            0,
        )
        .unwrap();
    let listed = dev
        .cli("dlq list --code event.dated_ahead")
        .until_json(|answer| answer["dead_letters"][0]["subject"] == "ip 198.51.100.6");
    dev.govern(format!("key revoke {}", producer.keys.key_list().kid()));

    let retry = dev
        .cli("dlq retry --key ops.key")
        .arg(text(&listed["dead_letters"][0]["name"]));
    assert_snapshot!(retry.exits(1), @"
    records written again: 0

      outcome           events  because
      redrive.rejected  1       authn.deny.revoked: The key is no longer registered, or not yet registered.
    --- exit code 1
    ");
}

/// Signs a finding in stream 7.
fn sign_in_stream(producer: &mut Producer, seq: u64, subject: &str) -> Vec<u8> {
    producer.seq = seq;
    producer
        .sign(Event {
            stream: 7,
            ..finding(subject, 0)
        })
        .unwrap()
}

/// Sends a record with the key of stream 7, so that the records of the stream keep their order.
fn send_in_order(sender: &Sender, value: Vec<u8>) {
    sender
        .send(
            TOPIC,
            &Record {
                key: Some(vec![7]),
                value: Some(value),
                ..Record::default()
            },
            0,
        )
        .unwrap();
}

fn stream_row(producer: &Producer) -> String {
    format!("proof show stream {}/7", producer.keys.key_list().kid())
}

/// Returns the running command that retries the refused event.
fn full_window_refuses_the_next_chunk(
    dev: &Dev,
    sender: &Sender,
    producer: &mut Producer,
) -> Process {
    // The jump is applied at once, and fills the window. The next chunk waits for `gap_ms`, and
    // then closes the gap.
    dev.govern("gov set chunks_max=1 gap_ms=60000");
    for seq in [2, JUMP + 2] {
        send_in_order(sender, sign_in_stream(producer, seq, "198.51.100.3"));
    }
    dev.cli(stream_row(producer))
        .until_json(|stream| stream["numbers"]["highest_seq"] == JUMP + 2);
    send_in_order(
        sender,
        sign_in_stream(producer, JUMP + CHUNK_SEQS + 1, "198.51.100.3"),
    );
    dev.cli("dlq stats --code event.window_full")
        .until_json(|answer| answer["result"] == "1 dead letter");

    // The command spreads five attempts over this time, so the third one comes just after `gap_ms`.
    dev.cli("dlq retry --all --code event.window_full --within 150")
        .spawn()
}

/// The command would notice its success only after its next pause, so the test watches the stream.
fn retried_event_closes_the_gap(dev: &Dev, _retry: Process, producer: &Producer) {
    let stream = dev.cli(stream_row(producer));
    stream.until_json(|stream| stream["numbers"]["highest_seq"] == JUMP + CHUNK_SEQS + 1);
}

fn event_in_a_closed_gap_is_redriven(dev: &Dev, sender: &Sender, producer: &mut Producer) {
    send_in_order(sender, sign_in_stream(producer, 1, "198.51.100.4"));
    send_in_order(sender, sign_in_stream(producer, 2, "198.51.100.5"));
    let list = dev.cli("dlq list --code event.seq_used");
    list.until_json(|answer| {
        [4, 5]
            .iter()
            .all(|host| answer.to_string().contains(&format!("198.51.100.{host}")))
    });

    let redrive = "dlq retry --all --code event.seq_used --key ops.key";
    let denied = dev
        .cli(format!("{redrive} --token-file analyst/client.token"))
        .json_exits(1);
    assert!(
        text(&denied["redrives"][0]["because"]).contains("`audit`"),
        "{denied}"
    );

    // These forgeries would use all attempts of number 1.
    for host in 10..15 {
        let mut value = sign_in_stream(producer, 1, &format!("198.51.100.{host}"));
        *value.last_mut().unwrap() ^= 1;
        let record = Record {
            value: Some(value),
            ..Record::default()
        };
        let forged = dead_letter(
            TOPIC,
            0,
            &record,
            &Refusal::new(Code::EventSeqUsed, "made up"),
        );
        sender.send(DEAD_LETTERS, &forged, 0).unwrap();
    }
    list.until_json(|answer| {
        (10..15).all(|host| answer.to_string().contains(&format!("198.51.100.{host}")))
    });
    assert_snapshot!(dev.cli(redrive).exits(1).masked(), @"
    records written again: 0

      outcome  events  because
      not redriven  5  its producer has not signed it: the Ed25519 signature is invalid
      not redriven  1  its sequence number was used: sign the event again with a new seq
      redrive.applied  1  The redriven event was applied.
    --- exit code 1
    ");
}

/// Stream 7 is closed up to [`JUMP`], so a block applies only the second event.
fn bundle_across_the_end_of_a_closed_gap_loses_no_event(
    dev: &Dev,
    sender: &Sender,
    producer: &mut Producer,
) {
    producer.seq = JUMP;
    let events = ["198.51.100.20", "198.51.100.21"].map(|subject| Event {
        stream: 7,
        ..finding(subject, 0)
    });
    send_in_order(sender, producer.sign_bundle(events).unwrap());
    let listed = dev
        .cli("dlq list --code event.seq_used")
        .until_json(|answer| answer["dead_letters"][0]["subject"] == "ip 198.51.100.20 and 1 more");

    let retry = dev
        .cli("dlq retry --key ops.key")
        .arg(text(&listed["dead_letters"][0]["name"]));
    assert_snapshot!(retry.ok(), @"
    records written again: 0
      already decided  1: a block has applied or rejected the event

      outcome          events  because
      redrive.applied  1       The redriven event was applied.
    ");
}
