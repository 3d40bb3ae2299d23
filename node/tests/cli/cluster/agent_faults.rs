//! Runs an agent against a real cluster, through proxies that lie, fall silent or fail.

mod proxy;

use std::fs;

use cybermesh_agent::Ticket;
use cybermesh_harness::{Dev, Need, Process, Signal, Wait, mask, needs};
use insta::assert_snapshot;
use serde_json::Value;
use tokio::runtime::Runtime;

use self::proxy::{FORGED, Fault, Proxy};
use super::agents::{ONE_KEY, until_listed};

const RUN: &str = "agent --home fra --join fra.ticket --name fra-7 --file fra.txt --format plain";

/// A cluster with a proxy for each node, and the ticket `fra.ticket`, which names the proxies.
struct Site {
    dev: Dev,
    proxies: Vec<Proxy>,
    _runtime: Runtime,
}

impl Site {
    fn start() -> Self {
        let (dev, runtime) = (Dev::start_with("--bus none"), Runtime::new().unwrap());
        let mut ticket: Ticket = fs::read_to_string(dev.path("agent.ticket"))
            .unwrap()
            .parse()
            .unwrap();
        let proxies = runtime.block_on(proxy::start(
            ticket.info.nodes.iter().map(|node| &node.grpc),
        ));
        for (node, proxy) in ticket.info.nodes.iter_mut().zip(&proxies) {
            node.grpc.clone_from(&proxy.address);
        }
        fs::write(dev.path("fra.ticket"), ticket.to_string()).unwrap();
        Self {
            dev,
            proxies,
            _runtime: runtime,
        }
    }

    /// Starts the agent with a new log. The file `seen` collects every version of its list.
    fn agent(&self) -> Process {
        let log = self.dev.path("fra.log");
        fs::write(&log, "").unwrap();
        let agent = self.dev.cli(RUN).args(["--reload", "cat fra.txt >>seen"]);
        Process::spawn_with_log(&mut agent.command(), &log)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dev.path(name)).unwrap_or_default()
    }

    fn set_all(&self, fault: Fault) {
        for proxy in &self.proxies {
            proxy.set(fault);
        }
    }

    fn deny(&self, address: &str) {
        self.dev
            .cli(format!("rule deny {address} --reason test"))
            .ok();
    }

    /// Returns the name and the proxy of the node that the agent follows.
    fn followed(&self) -> (String, &Proxy) {
        let status = self
            .dev
            .cli("agent status --home fra")
            .until_json(|status| status["node"].is_string());
        let name = status["node"].as_str().unwrap().to_owned();
        let index = self
            .dev
            .endpoints
            .nodes
            .iter()
            .position(|node| node.name == name)
            .unwrap();
        (name, &self.proxies[index])
    }

    /// Waits for a line of the agent's log, from byte `from` on, that has all these values.
    fn until_logged(&self, from: usize, values: &[&str]) {
        let wait = Wait::begin();
        let matches = |line: &str| {
            values
                .iter()
                .all(|value| line.contains(&format!("\"{value}\"")))
        };
        while !self.read("fra.log")[from..].lines().any(matches) {
            wait.pause(format_args!("{values:?}: {}", self.read("fra.log")));
        }
    }

    fn until_covered(&self, address: &str, state: &str) {
        let has_state = |covered: &Value| covered["agents"][0]["coverage"]["state"] == state;
        self.dev
            .cli(format!(
                "rule explain --coverage {address} --scope acme/fra-7"
            ))
            .until_json(has_state);
    }
}

fn terminate(mut agent: Process) {
    assert!(agent.stop(Signal::TERM).success());
}

#[test]
fn agent_is_ready_only_after_a_proof_since_its_start() {
    let site = Site::start();
    let ready = site.dev.cli("agent status --ready --home fra");

    // The agent cannot enrol.
    site.set_all(Fault::Down);
    let agent = site.agent();
    site.until_logged(0, &["agent_left_node"]);
    site.dev.cli("agent status --home fra").ok();
    ready.exits(3);

    site.set_all(Fault::None);
    ready.until(|output| output.code == Some(0));

    // The agent loses the nodes.
    site.set_all(Fault::Down);
    site.dev
        .cli("agent status --home fra")
        .until_json(|status| status["node"].is_null());
    ready.ok();

    terminate(agent);
    ready.exits(3);

    // The agent is enrolled and has rules, but only from its previous run.
    let _agent = site.agent();
    site.until_logged(0, &["agent_left_node"]);
    ready.exits(3);
}

#[test]
fn agent_keeps_its_rules_and_leaves_a_node_that_lies_or_falls_silent() {
    let site = Site::start();
    let _agent = site.agent();
    site.followed();
    site.deny("198.51.100.1");
    until_listed(&site.dev, "fra", "198.51.100.1", true);
    for (number, fault, code) in [
        (2, Fault::OmitsRule, "state_proof.root"),
        (3, Fault::AltersRule, "state_proof.root"),
        (4, Fault::AddsRule, "state_proof.root"),
        (5, Fault::HidesScope, "state_proof.form"),
        (6, Fault::OldProof, "node.old_proof"),
        (7, Fault::Silent, "node.old_proof"),
    ] {
        let (logged, (liar, proxy)) = (site.read("fra.log").len(), site.followed());
        let address = format!("198.51.{number}.1");
        proxy.set(fault);
        site.deny(&address);
        site.until_logged(logged, &["agent_left_node", &liar, code]);
        site.until_covered(&address, "enforcing");
        assert_ne!(site.followed().0, liar);
        proxy.set(Fault::None);
    }
    let seen = site.read("seen");
    assert!(
        seen.contains("198.51.7.1") && !seen.contains(FORGED),
        "{seen}"
    );
    acknowledgement_finds_the_one_node_that_passes_it_on(&site);
}

fn acknowledgement_finds_the_one_node_that_passes_it_on(site: &Site) {
    let logged = site.read("fra.log").len();
    site.set_all(Fault::SwallowsAcknowledgements);
    site.until_logged(logged, &["agent_not_acknowledged", "node.silent"]);
    site.deny("198.51.100.20");
    until_listed(&site.dev, "fra", "198.51.100.20", true);
    site.proxies[0].set(Fault::None);
    site.until_covered("198.51.100.20", "enforcing");
}

#[test]
fn agent_needs_no_node_to_start_or_pause_and_ends_only_when_the_nodes_refuse_it() {
    let site = Site::start();
    let agent = site.agent();
    site.deny("198.51.100.1");
    site.until_covered("198.51.100.1", "enforcing");
    assert_snapshot!(site.dev.cli(RUN).exits(1).masked(), @"
    --- stderr
    error: another process has locked [DIR]/cluster/fra
      do  stop the other agent, or give this one its own --home
    --- exit code 1
    ");
    broken_output_is_logged_and_fails_the_status(&site);
    agent_follows_an_epoch_change(&site);
    terminate(agent);
    pause_needs_neither_a_node_nor_an_agent(&site);

    fs::write(site.dev.path("fra/rules"), "damaged").unwrap();
    let mut agent = site.agent();
    site.until_logged(0, &["agent_file_dropped"]);
    site.until_logged(0, &["agent_left_node"]);
    assert!(site.read("fra.txt").contains("198.51.100.1"));
    site.set_all(Fault::None);
    site.deny("198.51.100.9");
    site.until_covered("198.51.100.9", "enforcing");

    site.dev
        .cli(format!("agent remove acme/fra-7 {ONE_KEY}"))
        .ok();
    let status = site
        .dev
        .cli("agent status --home fra")
        .until_json(|status| status["result"] == "acme/fra-7 was removed");
    assert!(
        status["do"]
            .as_str()
            .unwrap()
            .contains("nft delete table inet cybermesh"),
        "{status}"
    );
    assert_eq!(agent.wait().code(), Some(4));
    let log = site.read("fra.log");
    for part in [
        "error: acme/fra-7 was removed",
        "until they expire",
        "(agent.key)",
        "agent pause",
    ] {
        assert!(log.contains(part), "{part}: {log}");
    }
    assert!(site.read("fra.txt").contains("198.51.100.9"));
    site.dev.cli("agent pause --ttl 30d --home fra").ok();
    assert_eq!(site.read("fra.txt"), "");
}

fn broken_output_is_logged_and_fails_the_status(site: &Site) {
    let logged = site.read("fra.log").len();
    // The reload appends to `seen`, and fails on a directory.
    fs::remove_file(site.dev.path("seen")).unwrap();
    fs::create_dir(site.dev.path("seen")).unwrap();
    site.deny("198.51.100.30");
    site.until_logged(logged, &["agent_output_failed", "file-plain", "cause"]);
    site.dev
        .cli("agent status --home fra")
        .until_json(|status| status["failed"].is_string());
    site.dev.cli("agent status --home fra").exits(3);
    site.dev.cli("agent status --ready --home fra").exits(3);
    fs::remove_dir(site.dev.path("seen")).unwrap();
    site.until_logged(logged, &["agent_failure_ended", "file-plain"]);
    site.dev
        .cli("agent status --home fra")
        .until_json(|status| status["failed"].is_null());
    site.dev.cli("agent status --home fra").ok();
    assert_eq!(
        site.read("fra.log")[logged..]
            .matches("agent_output_failed")
            .count(),
        1
    );
}

fn agent_follows_an_epoch_change(site: &Site) {
    site.dev
        .cli("key create node-5.key --role validator --open-keys")
        .ok();
    site.dev
        .govern("gov validators --add node-5=node-5.key.pub");
    site.until_logged(0, &["agent_epoch"]);
    site.deny("198.51.100.4");
    site.until_covered("198.51.100.4", "enforcing");
    assert!(site.dev.path("fra/epochs").exists());
}

/// Only root can give a home to another user.
#[test]
fn root_pauses_only_nftables_in_the_home_of_another_user() {
    needs(&[Need::Root, Need::Network]);
    let site = Site::start();
    let agent = site.agent();
    site.deny("198.51.100.1");
    site.until_covered("198.51.100.1", "enforcing");
    terminate(agent);

    let script = r#"cp -r fra foreign; echo "$1" >foreign/outputs.json; chown -R "$SUDO_UID" foreign
        "$0" agent pause --ttl 15m --home foreign; echo "exit $?"
        "$0" agent status --home foreign; nft list set inet cybermesh wait4_32; rm -r foreign"#;
    let mut last: Value = serde_json::from_str(&site.read("fra/outputs.json")).unwrap();
    last["outputs"]["nftables"] = true.into();
    for (files, exit) in [
        (last["outputs"]["files"].take(), 2),
        (Value::Array(Vec::new()), 0),
    ] {
        last["outputs"]["files"] = files;
        let in_namespace = site
            .dev
            .cli("")
            .through(["unshare", "--net", "sh", "-c", script]);
        let output = in_namespace
            .arg(last.to_string())
            .env("SUDO_UID", "54321")
            .run();
        let printed = &output.stdout;
        assert!(printed.contains(&format!("exit {exit}")), "{output:?}");
        assert!(printed.contains("198.51.100.1 timeout"), "{output:?}");
        assert_eq!(
            printed.contains("not yet in all outputs"),
            exit != 0,
            "{output:?}"
        );
        assert!(site.read("fra.txt").contains("198.51.100.1"));
    }
}

fn pause_needs_neither_a_node_nor_an_agent(site: &Site) {
    site.set_all(Fault::Down);
    assert!(site.read("fra.txt").contains("198.51.100.1"));
    site.dev.cli("agent pause --ttl 15m --home fra").ok();
    assert_eq!(site.read("fra.txt"), "");

    // The pause outlasts the start, and the stored rules return with `resume`.
    fs::remove_file(site.dev.path("fra.txt")).unwrap();
    let agent = site.agent();
    site.until_logged(0, &["agent_left_node"]);
    until_listed(&site.dev, "fra", "198.51.100.1", false);
    let status = site.dev.cli("agent status --home fra").as_json();
    assert_snapshot!(status.run().json()["result"].as_str().map(mask).unwrap(), @"acme/fra-7 is paused");
    site.dev.cli("agent resume --home fra").ok();
    until_listed(&site.dev, "fra", "198.51.100.1", true);
    assert_snapshot!(status.run().json()["result"].as_str().map(mask).unwrap(), @"acme/fra-7 is running without a fresh proof");
    terminate(agent);
}
