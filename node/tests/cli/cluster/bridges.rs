//! The bridges of `cybermesh dev`: their metrics, their restart and their end.

use std::fs;
use std::net::SocketAddr;

use cybermesh_harness::{Dev, Request, Signal, TWO_KEYS, until};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender};
use cybermesh_proto::message::pb::event::v1::Event;
use rustix::process::{Pid, kill_process};

use super::finding;

/// Returns the process id and the metrics address of each bridge, as `dev` has printed them.
fn bridges(dev: &Dev) -> Vec<(Pid, SocketAddr)> {
    let printed = dev.process.log();
    let mut bridges = Vec::new();
    for line in printed.lines().filter(|line| line.starts_with("  bridge-")) {
        let words: Vec<_> = line.split_whitespace().collect();
        let address = words[2]
            .trim_start_matches("http://")
            .trim_end_matches("/metrics");
        bridges.push((
            Pid::from_raw(words[1].parse().unwrap()).unwrap(),
            address.parse().unwrap(),
        ));
    }
    assert_eq!(bridges.len(), 4, "{printed}");
    bridges
}

fn scrape(address: SocketAddr) -> Option<String> {
    Some(Request::get("/metrics").try_send(address).ok()?.text())
}

/// Adds up the series of all bridges that begin with `name`. The result is `None` if no bridge has
/// such a series.
pub(super) fn sum(dev: &Dev, name: &str) -> Option<u64> {
    let pages: String = bridges(dev)
        .iter()
        .filter_map(|(_, address)| scrape(*address))
        .collect();
    let series = pages.lines().filter(|line| line.starts_with(name));
    series
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap())
        .reduce(u64::saturating_add)
}

#[test]
fn bridges_report_their_dead_letters_and_all_metrics_of_the_alerts() {
    let dev = Dev::start();
    let mut producer = dev.producer("producers/edge-1.key");
    let ahead = producer.sign(finding("198.51.100.2", 1_800_000)).unwrap();
    let mut forged = producer.sign(finding("198.51.100.3", 0)).unwrap();
    *forged.last_mut().unwrap() ^= 1;
    let bootstrap = dev.endpoints.brokers.join(",");
    let sender = Sender::new(&Connection {
        bootstrap,
        ..Connection::default()
    })
    .unwrap();
    for (number, value) in [ahead, forged, br#"{"class_uid":2004}"#.to_vec()]
        .into_iter()
        .enumerate()
    {
        sender
            .send(
                "ai.anomalies.v1",
                &Record {
                    value: Some(value),
                    ..Record::default()
                },
                number,
            )
            .unwrap();
    }

    for (name, value) in [
        ("offset", 3),
        ("lag_records", 0),
        ("writer", 1),
        ("ready", 4),
    ] {
        until(name, || {
            sum(&dev, &format!("cybermesh_bridge_{name}")) == Some(value)
        });
    }
    for code in ["event.unsigned", "authn.deny.signature"] {
        until(code, || {
            sum(
                &dev,
                &format!("cybermesh_bridge_dead_letters_total{{code=\"{code}\""),
            ) > Some(0)
        });
    }
    until("records are written", || {
        sum(&dev, "cybermesh_forward_records_total") > Some(0)
    });
    let retried = dev
        .cli("dlq retry --all --code authn.deny.signature")
        .json();
    assert_eq!(retried["result"], "records written again: 1");

    let queries = [
        include_str!("../../../../deploy/prometheus/rules.yml"),
        include_str!("../../../../deploy/grafana/dashboards/bus.json"),
        include_str!("../../../../deploy/grafana/dashboards/cluster.json"),
    ]
    .concat();
    let words =
        queries.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    for name in words.filter(|word| word.starts_with("cybermesh_bridge_")) {
        until(name, || sum(&dev, name).is_some());
    }
}

#[test]
fn repeated_rejection_is_listed_once() {
    let dev = Dev::start();
    let ahead = dev
        .producer("producers/edge-1.key")
        .sign(finding("198.51.100.2", 1_800_000))
        .unwrap();
    fs::write(dev.path("ahead.bin"), ahead).unwrap();
    assert_eq!(
        dev.cli("event send ahead.bin").as_json().run().json()["outcome"],
        "event.dated_ahead"
    );

    for _ in 0..2 {
        dev.cli("forward resend control").ok();
    }
    assert_eq!(dev.cli("dlq stats").json()["result"], "1 dead letter");
}

#[test]
fn killed_bridge_is_replaced_and_no_bridge_outlives_dev() {
    let dev = Dev::start();
    let bridges = bridges(&dev);
    let (killed, _) = bridges[0];
    kill_process(killed, Signal::KILL).unwrap();
    until("dev has reaped the bridge", || {
        rustix::process::test_kill_process(killed).is_err()
    });
    bridge_joins_no_group_on_the_embedded_broker_or_without_its_role(&dev);
    until("all bridges are ready", || {
        sum(&dev, "cybermesh_bridge_ready") == Some(4)
    });

    drop(dev);
    until("all bridges have ended", || {
        bridges
            .iter()
            .all(|(_, address)| scrape(*address).is_none())
    });
}

fn bridge_joins_no_group_on_the_embedded_broker_or_without_its_role(dev: &Dev) {
    dev.cli(format!(
        "auth register sender --role producer --tenant acme {TWO_KEYS}"
    ))
    .ok();

    for (home, option, refusal) in [
        ("bridge-1", "", "which loses records"),
        ("sender", "--embedded", "authz.deny.permission"),
    ] {
        let line = format!("bridge --broker {} {option}", dev.endpoints.brokers[0]);
        let mut bridge = dev.cli(line).env("CYBERMESH_HOME", dev.path(home)).spawn();

        bridge.until_logged(refusal);
        bridge.stop(Signal::KILL);
        assert!(!bridge.log().contains("bridge_joins"), "{}", bridge.log());
    }
}

#[test]
fn backlog_of_five_quotas_is_applied_without_an_operator_and_holds_up_no_other_key() {
    // Each event takes 5 KiB with its signatures.
    const BACKLOG: usize = 100;
    const POLICY: &str = "policy: {name: more, version: 1, tenant: acme, quotas: [{per: producer, bytes: 100KiB/2s}]}";

    let dev = Dev::start();
    let sender = Sender::new(&Connection {
        bootstrap: dev.endpoints.brokers.join(","),
        ..Connection::default()
    })
    .unwrap();
    let write = |key: &str, count| {
        let mut producer = dev.producer(&format!("producers/{key}.key"));
        for _ in 0..count {
            let event = Event {
                content_type: "text/plain".into(),
                payload: vec![b'x'; 2400].into(),
                ..finding("198.51.100.2", 0)
            };
            // All records have one Kafka key, and therefore one partition.
            let record = Record {
                key: Some(b"shared".to_vec()),
                value: Some(producer.sign(event).unwrap()),
                ..Record::default()
            };
            sender.send("ai.anomalies.v1", &record, 0).unwrap();
            until("the broker has it", || {
                !sender.delivery_reports().is_empty()
            });
        }
    };
    let applied = |key: &str| {
        let list = dev.cli(format!("event list --producer {key} --limit 500"));
        list.json()["events"].as_array().unwrap().len()
    };

    // With this default, the key is as good as stopped after its first burst.
    dev.govern("gov set key_bytes_per_hour=100000");
    write("edge-1", BACKLOG);
    write("edge-2", 1);
    until("the other key's event is applied", || {
        applied("edge-2") == 1
    });
    until("the lag shows the waiting records", || {
        sum(&dev, "cybermesh_bridge_lag_records") > Some(20)
    });
    assert!(applied("edge-1") < BACKLOG);

    // The new bridges find the key's offset beside that of the partition.
    for (pid, _) in bridges(&dev) {
        kill_process(pid, Signal::KILL).unwrap();
    }
    fs::write(dev.path("more.yaml"), POLICY).unwrap();
    dev.govern("policy add more.yaml");
    until("the backlog is applied", || applied("edge-1") == BACKLOG);
    assert_eq!(dev.cli("dlq stats").json()["result"], "0 dead letters");
}
