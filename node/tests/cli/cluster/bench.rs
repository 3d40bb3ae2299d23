//! Tests `cybermesh bench`.

use std::fs;

use cybermesh_harness::{Dev, Signal};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender, scan};
use rustix::process::{Pid, kill_process};
use serde_json::json;

#[test]
fn bench_through_the_broker_finds_the_record_of_every_signed_or_json_event() {
    let dev = Dev::start();
    let broker = &dev.endpoints.brokers[0];
    let load = "--producers 1 --rate 30 --seconds 1 --bundle 8";
    // The exit code judges the latency, which depends on the machine.
    let answer = dev
        .cli(format!("bench --broker {broker} {load}"))
        .as_json()
        .run()
        .json();
    assert_eq!(answer["rounds"][0]["sent"], "30", "{answer}");
    assert_eq!(answer["rounds"][0]["applied"], "30", "{answer}");

    let node = &answer["processes"][0];
    for figure in [
        &answer["rounds"][0]["events_per_block"],
        &node["written_b_per_event"],
        &node["sent_b_per_event"],
    ] {
        assert!(
            figure
                .as_str()
                .is_some_and(|text| text.parse::<u64>().unwrap() > 0),
            "{answer}"
        );
    }

    let connection = Connection {
        bootstrap: broker.clone(),
        ..Connection::default()
    };
    let mut bundles = 0;
    scan(&connection, &["ai.anomalies.v1".to_owned()], |_, _| {
        bundles += 1
    })
    .unwrap();
    assert_eq!(bundles, 4);

    // The embedded broker creates a topic with its first record.
    let sender = Sender::connect(&connection).unwrap();
    sender
        .deliver(&[("ai.anomalies.json".into(), Record::default())])
        .remove(0)
        .unwrap();
    // The later sources need the keys of compose's volume.
    let settings: Vec<_> = include_str!("../../../../deploy/compose/gateway.toml")
        .split("[[source]]")
        .take(2)
        .collect();
    fs::write(dev.path("gateway.toml"), settings.join("[[source]]")).unwrap();
    let mut gateway = dev
        .cli("gateway --config gateway.toml --key producers/edge-2.key")
        .spawn();
    gateway.until_record(&json!({ "event": "gateway_resume" }));
    let answer = dev
        .cli("bench --json-topic ai.anomalies.json --rate 30 --seconds 1")
        .as_json()
        .run()
        .json();
    assert_eq!(answer["rounds"][0]["applied"], "30", "{answer}");

    let output = dev
        .cli("bench --json-topic ai.anomalies.json --backlog 600")
        .as_json()
        .ok();
    let round = &output.json()["rounds"][0];
    let figure = |name: &str| round[name].as_str().unwrap().parse::<f64>().unwrap();
    assert_eq!(round["applied"], "600");
    assert!(figure("blocks_per_s") > 0.0, "{round}");
    // The slowest of 600 events is the last one of the backlog.
    let events = figure("events_per_s") * figure("certified_p99.9") / 1000.0;
    assert!((540.0..=601.0).contains(&events), "{round}");
}

#[test]
fn round_ends_with_its_results_although_a_node_dies() {
    let dev = Dev::start_with("--bus none");
    let mut bench = dev.cli("bench --rate 8 --seconds 20").spawn();
    dev.cli("event list")
        .until_json(|list| list.to_string().contains("Anomaly.Load.v1"));
    let pid = dev.endpoints.nodes[0].pid.unwrap();
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL).unwrap();

    assert_eq!(bench.wait().code(), Some(3), "{}", bench.log());
    let log = bench.log();
    assert!(log.contains("node-1 failed, so only "), "{log}");
    let without = log.lines().find(|line| line.contains("without"));
    assert!(
        without.is_some_and(|line| line.ends_with(" node-1")),
        "{log}"
    );
}

#[test]
fn search_shows_each_round_and_names_the_refusal_that_fails_it() {
    let dev = Dev::start();
    let output = dev
        .cli("bench --highest --signatures ed25519 --producers 1 --rate 1 --seconds 1")
        .run();
    let cause = "1 of 1 events ended with authn.deny.half_missing";
    assert!(
        output.stderr.starts_with(&format!("1 events/s: {cause}\n")),
        "{}",
        output.stderr
    );
    assert!(output.stdout.starts_with(cause), "{}", output.stdout);

    for argument in [
        "--rate 0",
        "--seconds 0",
        "--producers 0",
        "--payload 99999999",
        "--backlog 10",
        "--backlog 10 --highest --json-topic t",
    ] {
        dev.cli(format!("bench {argument}")).run().exits(2);
    }
}
