//! `cybermesh dev --dir` resumes its chain, and says for what it waits.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};

use cybermesh_client::Endpoints;
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, Sender};
use cybermesh_support::{Wait, reserve_ports, until};
use rustix::process::{Pid, Signal, kill_process};

use super::agents::Agent as Running;
use super::{Dev, bridges, finding};

const RUNS: &str = "The cluster runs until Ctrl-C";

/// Runs `dev` on the folder `cluster` in `state`.
fn spawn(state: &Path, options: &[&str]) -> Child {
    let output = File::create(state.join("dev.log")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    command.args(["dev", "--dir", "cluster"]).args(options).current_dir(state);
    command.env("XDG_STATE_HOME", state).stderr(output.try_clone().unwrap()).stdout(output).spawn().unwrap()
}

fn until_printed(state: &Path, part: &str) -> String {
    let wait = Wait::begin();
    loop {
        let printed = fs::read_to_string(state.join("dev.log")).unwrap();
        if printed.contains(part) {
            return printed;
        }
        wait.pause(format_args!("`{part}` in {printed}"));
    }
}

fn stop(dev: &mut Dev, signal: Signal) {
    kill_process(Pid::from_child(&dev.process), signal).unwrap();
    dev.0.process.wait().unwrap();
}

fn resume(dev: &mut Dev) {
    dev.0.process = spawn(dev.folder.path(), &[]);
    dev.0.printed = until_printed(dev.folder.path(), RUNS);
    let resumed = Endpoints::from_json(&fs::read(dev.path(Endpoints::FILE)).unwrap()).unwrap();

    let lasting = |endpoints: &Endpoints| {
        let addresses = Vec::from_iter(endpoints.nodes.iter().map(|node| node.grpc.clone()));
        (endpoints.genesis, addresses, endpoints.producer.clone(), endpoints.brokers.len())
    };
    assert_eq!(lasting(&resumed), lasting(&dev.endpoints));
    dev.0.endpoints = resumed;
}

/// Starts a gateway, and returns it with the log that it follows.
fn gateway(dev: &Dev) -> (Running, File) {
    let log = File::create(dev.path("eve.json")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    command.args(["gateway", "--suricata", "eve.json", "--home-network", "192.168.0.0/16"]);
    command.current_dir(dev.path("")).stderr(File::create(dev.path("gateway.log")).unwrap());
    let gateway = Running(command.spawn().unwrap());

    until("the gateway follows its log", || {
        fs::read_to_string(dev.path("gateway.log")).unwrap().contains("gateway_following")
    });
    assert!(fs::read_to_string(dev.path("gateway.log")).unwrap().contains("begins at the log's end"));
    (gateway, log)
}

fn attack(log: &mut File, attacker: &str) {
    let alert = serde_json::json!({
        "timestamp": cybermesh_service::time::utc_from_ms(cybermesh_service::time::now_ms()),
        "event_type": "alert", "src_ip": attacker, "dest_ip": "192.168.0.5", "proto": "TCP", "app_proto": "http",
        "alert": {"signature": "ET EXPLOIT", "category": "Attempted Administrator Privilege Gain", "severity": 1},
    });
    log.write_all(format!("{alert}\n").as_bytes()).unwrap();
}

#[test]
fn gateway_and_agent_go_on_after_ctrl_c_and_after_a_kill() {
    let mut dev = Dev::start_with(&["--bus", "none"]);
    let _agent = dev.agent("agent", "");
    let (_gateway, mut log) = gateway(&dev);
    dev.exits(0, "rule deny 198.51.100.7 --reason test");

    for (signal, attacker) in [(Signal::INT, "203.0.113.66"), (Signal::KILL, "203.0.113.67")] {
        stop(&mut dev, signal);
        attack(&mut log, attacker);
        resume(&mut dev);
        dev.until_listed("agent", attacker, true);
        dev.until_listed("agent", "198.51.100.7", true);
    }
}

#[test]
fn bridges_read_and_write_the_new_broker_after_a_kill() {
    let mut dev = Dev::start();
    let mut producer = dev.producer("producers/edge-1.key");
    let mut send = |dev: &Dev, subject: &str| {
        let bootstrap = dev.endpoints.brokers.join(",");
        let sender = Sender::new(&Connection { bootstrap, ..Connection::default() }).unwrap();
        let value = Some(producer.sign(finding(subject, 0)).unwrap());
        sender.send("ai.anomalies.v1", &Record { value, ..Record::default() }, 0).unwrap();
        dev.until(&["event", "list", "--subject", subject], |list| list["events"][0].is_object());
    };

    send(&dev, "198.51.100.1");
    stop(&mut dev, Signal::KILL);
    resume(&mut dev);
    send(&dev, "198.51.100.2");
    until("records are written", || bridges::sum(&dev, "cybermesh_forward_records_total") > Some(0));
}

#[test]
fn second_dev_and_contradicting_options_are_refused() {
    let mut dev = Dev::start_with(&["--bus", "none"]);
    dev.expect("dev --dir .", "error", "another process has locked");
    stop(&mut dev, Signal::TERM);

    for (option, error) in [
        ("--nodes 7", "has --nodes 4, not 7"),
        ("--port 1", "has --port"),
        ("--bus kafka", r#"has --bus "none""#),
        ("--signatures ed25519", r#"has --signatures "hybrid""#),
        ("--demo", "the demo needs a new chain"),
    ] {
        dev.expect(&format!("dev --dir . {option}"), "error", error);
    }
}

#[test]
fn killed_first_start_is_completed_and_each_wait_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let state = folder.path();
    let port = reserve_ports();
    let options = ["--bus", "none", "--port", &port.to_string()];
    let first = Running(spawn(state, &options));
    until("the chain exists", || state.join("cluster/dev.json").exists());
    drop(first);

    // The lock stands for a node that is still stopping, and no node can decide the empty change.
    let old_node = File::create(state.join("cluster/node-2/node.log")).unwrap();
    old_node.lock_shared().unwrap();
    let squatter = TcpListener::bind(("127.0.0.1", port + 4)).unwrap();
    let change = state.join("cluster/node-1/first-changes/99.gov");
    fs::write(&change, "").unwrap();
    let mut second = Running(spawn(state, &options));

    until_printed(state, "waiting for node-2 of the last run to exit");
    drop(old_node);
    until_printed(state, &format!("waiting for port {}", port + 4));
    drop(squatter);
    until_printed(state, "99.failed was not applied");
    assert!(!second.0.wait().unwrap().success());
    fs::remove_file(change.with_extension("failed")).unwrap();
    let _third = Running(spawn(state, &options));
    until_printed(state, RUNS);
    assert!(state.join("cluster/agent/agent.json").exists());
}

#[test]
fn recipe_of_the_help_replaces_a_validator_and_dev_resumes_without_the_old_one() {
    let mut dev = Dev::start_with(&["--bus", "none"]);
    std::os::unix::fs::symlink(".", dev.path("net")).unwrap();
    let recipe = include_str!("../../src/program/tasks.txt").split_once("Replace a validator").unwrap().1;
    let recipe = recipe.replace("\\\n", "").replace("7440", &reserve_ports().to_string());
    let recipe = recipe.replace("$GENESIS", &dev.endpoints.genesis.to_string());
    let lines = Vec::from_iter(recipe.lines().filter_map(|line| line.trim().strip_prefix("cybermesh ")));

    dev.expect(lines[0], "then", lines[2]);
    dev.exits(0, lines[1]);
    let mut start = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    let _node = Running(start.args(lines[2].split(' ')).current_dir(dev.path("")).spawn().unwrap());
    let is_ready = |status: &serde_json::Value| status["result"].to_string().contains("4 of 4 nodes ready");
    assert_eq!(dev.until_line("status", is_ready)["removed"][0], "node-4");

    stop(&mut dev, Signal::INT);
    dev.0.process = spawn(dev.folder.path(), &[]);
    assert!(until_printed(dev.folder.path(), RUNS).contains("skipping node-4"));
    assert_eq!(dev.until_line("status", is_ready)["nodes"][3]["node"], "node-5");

    // A sensor needs two motions, and the answer ends with both commands.
    let sensor = dev
        .exits(8, "auth register s2 --role producer --tenant acme --signs --key administrators/admin-1.key");
    let commands = sensor["signing_key"]["sign_both"].as_str().unwrap().replace("cybermesh ", "");
    for line in commands.replace("admin.key", "administrators/admin-2.key").split(';') {
        dev.exits(0, line);
    }
}
