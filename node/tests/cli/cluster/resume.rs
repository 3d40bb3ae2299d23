//! `cybermesh dev --dir` resumes its chain, and says for what it waits.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;

use cybermesh_client::Endpoints;
use cybermesh_harness::{Dev, Process, Signal, reserve_ports, start_dev, until};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender};
use insta::assert_snapshot;

use super::agents::{agent, until_listed};
use super::{bridges, finding};

fn resume_with_the_same_endpoints(dev: &mut Dev) {
    let lasting = |endpoints: &Endpoints| {
        let addresses = endpoints
            .nodes
            .iter()
            .map(|node| node.grpc.clone())
            .collect::<Vec<_>>();
        (
            endpoints.genesis,
            addresses,
            endpoints.producer.clone(),
            endpoints.brokers.len(),
        )
    };
    let before = lasting(&dev.endpoints);
    dev.resume("");
    assert_eq!(lasting(&dev.endpoints), before);
}

/// Starts a gateway, and returns it with the log that it follows.
fn gateway(dev: &Dev) -> (Process, File) {
    let log = File::create(dev.path("eve.json")).unwrap();
    let mut gateway = dev
        .cli("gateway --suricata eve.json --home-network 192.168.0.0/16")
        .spawn();

    gateway.until_logged("gateway_following");
    assert!(
        gateway.log().contains("begins at the log's end"),
        "{}",
        gateway.log()
    );
    (gateway, log)
}

fn attack(log: &mut File, attacker: &str) {
    let alert = serde_json::json!({
        "timestamp": cybermesh_service::time::utc_from_ms(cybermesh_service::time::now_ms()),
        "event_type": "alert", "src_ip": attacker, "dest_ip": "192.168.0.5", "proto": "TCP", "app_proto": "http",
        "http": {"status": 404},
        "alert": {"signature": "ET EXPLOIT", "category": "Attempted Administrator Privilege Gain", "severity": 1},
    });
    log.write_all(format!("{alert}\n").as_bytes()).unwrap();
}

#[test]
fn gateway_and_agent_go_on_after_ctrl_c_and_after_a_kill() {
    let mut dev = Dev::start_with("--bus none");
    let _agent = agent(&dev, "agent", "");
    let (_gateway, mut log) = gateway(&dev);
    dev.cli("rule deny 198.51.100.7 --reason test").ok();

    for (signal, attacker) in [
        (Signal::INT, "203.0.113.66"),
        (Signal::KILL, "203.0.113.67"),
    ] {
        dev.process.stop(signal);
        attack(&mut log, attacker);
        resume_with_the_same_endpoints(&mut dev);
        until_listed(&dev, "agent", attacker, true);
        until_listed(&dev, "agent", "198.51.100.7", true);
    }
    second_dev_and_contradicting_options_are_refused(&mut dev);
}

fn second_dev_and_contradicting_options_are_refused(dev: &mut Dev) {
    assert_snapshot!(start_dev(dev.path(""), "--dir .").run(), @"
    --- stderr
    error: another process has locked .
      do       stop the `cybermesh dev` that runs there, or choose another --dir
    --- exit code 1
    ");
    dev.process.stop(Signal::TERM);

    let mut errors = String::new();
    for option in [
        "--nodes 7",
        "--port 1",
        "--bus kafka",
        "--signatures ed25519",
        "--demo",
    ] {
        errors += &format!(
            "$ {option}\n{}\n",
            start_dev(dev.path(""), format!("--dir . {option}")).run()
        );
    }
    let stored: serde_json::Value =
        serde_json::from_slice(&fs::read(dev.path("dev.json")).unwrap()).unwrap();
    assert_snapshot!(errors.replace(&stored["port"].to_string(), "[PORT]"), @r#"
    $ --nodes 7
    --- stderr
    error: the chain in . has --nodes 4, not 7
      do       omit --nodes, or choose a new --dir
    --- exit code 2

    $ --port 1
    --- stderr
    error: the chain in . has --port [PORT], not 1
      do       omit --port, or choose a new --dir
    --- exit code 2

    $ --bus kafka
    --- stderr
    error: the chain in . has --bus "none", not "kafka"
      do       omit --bus, or choose a new --dir
    --- exit code 2

    $ --signatures ed25519
    --- stderr
    error: the chain in . has --signatures "hybrid", not "ed25519"
      do       omit --signatures, or choose a new --dir
    --- exit code 2

    $ --demo
    --- stderr
    error: the demo needs a new chain
      do       omit --demo, or choose a new --dir
    --- exit code 2
    "#);
}

#[test]
fn bridges_read_and_write_the_new_broker_after_a_kill() {
    let mut dev = Dev::start();
    let mut producer = dev.producer("producers/edge-1.key");
    let mut send = |dev: &Dev, subject: &str| {
        let bootstrap = dev.endpoints.brokers.join(",");
        let sender = Sender::new(&Connection {
            bootstrap,
            ..Connection::default()
        })
        .unwrap();
        let value = Some(producer.sign(finding(subject, 0)).unwrap());
        sender
            .send(
                "ai.anomalies.v1",
                &Record {
                    value,
                    ..Record::default()
                },
                0,
            )
            .unwrap();
        dev.cli("event list --subject")
            .arg(subject)
            .until_json(|list| list["events"][0].is_object());
    };

    send(&dev, "198.51.100.1");
    dev.process.stop(Signal::KILL);
    resume_with_the_same_endpoints(&mut dev);
    send(&dev, "198.51.100.2");
    until("records are written", || {
        bridges::sum(&dev, "cybermesh_forward_records_total") > Some(0)
    });
}

#[test]
fn killed_first_start_is_completed_and_each_wait_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path();
    let port = reserve_ports();
    let dev = start_dev(state, format!("--dir cluster --bus none --port {port}"));
    let first = dev.spawn();
    until("the chain exists", || {
        state.join("cluster/dev.json").exists()
    });
    drop(first);

    // The lock stands for a node that is still stopping, and no node can decide the empty change.
    let old_node = File::create(state.join("cluster/node-2/node.log")).unwrap();
    old_node.lock_shared().unwrap();
    let squatter = TcpListener::bind(("127.0.0.1", port + 4)).unwrap();
    let change = state.join("cluster/node-1/first-changes/99.gov");
    fs::write(&change, "").unwrap();
    let mut second = dev.spawn();

    second.until_logged("waiting for node-2 of the last run to exit");
    drop(old_node);
    second.until_logged(&format!("waiting for port {}", port + 4));
    drop(squatter);
    second.until_logged("99.failed was not applied");
    assert!(!second.wait().success());
    fs::remove_file(change.with_extension("failed")).unwrap();
    let mut third = dev.spawn();
    third.until_logged("The cluster runs until Ctrl-C");
    assert!(state.join("cluster/agent/agent.json").exists());
}

#[test]
fn recipe_of_the_help_replaces_a_validator_and_dev_resumes_without_the_old_one() {
    let mut dev = Dev::start_with("--bus none");
    std::os::unix::fs::symlink(".", dev.path("net")).unwrap();
    let recipe = include_str!("../../../src/cli/tasks.txt")
        .split_once("Replace a validator")
        .unwrap()
        .1;
    let recipe = recipe
        .replace("\\\n", "")
        .replace("7440", &reserve_ports().to_string());
    let recipe = recipe.replace("$GENESIS", &dev.endpoints.genesis.to_string());
    let lines: Vec<_> = recipe
        .lines()
        .filter_map(|line| line.trim().strip_prefix("cybermesh "))
        .collect();

    let joined = dev.cli(lines[0]).json();
    assert!(
        joined["then"].as_str().unwrap().contains(lines[2]),
        "{joined}"
    );
    dev.cli(lines[1]).ok();
    let _node = dev.cli(lines[2]).spawn();
    let is_ready =
        |status: &serde_json::Value| status["result"].to_string().contains("4 of 4 nodes ready");
    assert_eq!(
        dev.cli("status").until_json(is_ready)["removed"][0],
        "node-4"
    );

    dev.process.stop(Signal::INT);
    dev.resume("");
    assert!(
        dev.process.log().contains("skipping node-4"),
        "{}",
        dev.process.log()
    );
    assert_eq!(
        dev.cli("status").until_json(is_ready)["nodes"][3]["node"],
        "node-5"
    );

    // A detector needs two motions, and the answer ends with both commands.
    let detector = dev
        .cli("auth register s2 --role producer --tenant acme --signs --key administrators/admin-1.key")
        .json_exits(8);
    let commands = detector["signing_key"]["sign_both"]
        .as_str()
        .unwrap()
        .replace("cybermesh ", "");
    for line in commands
        .replace("admin.key", "administrators/admin-2.key")
        .split(';')
    {
        dev.cli(line).ok();
    }
}
