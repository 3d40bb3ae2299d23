//! Runs every command that talks to the cluster, and every daemon, while the first node is faulty.
//! `commands.txt` has the commands, and the results that they have on a healthy cluster.

mod daemons;
mod messages;
mod proxy;
mod table;

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use cybermesh_bridge::{inbound_topics, outbound_topics};
use cybermesh_client::{Endpoint, Endpoints};
use cybermesh_harness::{Cli, Dev, Signal};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, EmbeddedBroker, Sender};
use cybermesh_server::home::Home;
use cybermesh_service::time::{ms_from_rfc3339, now_ms, utc_from_ms};
use cybermesh_stores::persons::{PersonSettings, PersonStore};
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::runtime::Runtime;

use self::proxy::Proxy;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    Down,
    Silent,
    Corrupting,
    Refusing,
    /// The node has had no peers for at least so many seconds, but serves its API.
    CutOff(u64),
}

/// A cluster and a broker. The directory `client` lists a proxy in place of the first node.
struct Site {
    dev: Dev,
    fault: Fault,
    proxy: Proxy,
    brokers: Vec<String>,
    runtime: Runtime,
}

fn failed_login(address: &str) -> String {
    let time = utc_from_ms(now_ms());
    format!("{time} web-1 sshd[7]: Failed password for root from {address} port 4000 ssh2\n")
}

impl Site {
    fn start(broker: Option<&EmbeddedBroker>) -> Self {
        // A redrive needs a height above the rejection, which an idle chain makes only after 10 s.
        let idle_ms = if broker.is_some() { "1000" } else { "10000" };
        let dev =
            Dev::start_with_variables("--bus none", &[("CYBERMESH_CORE__IDLE_BLOCK_MS", idle_ms)]);
        let runtime = Runtime::new().unwrap();
        let proxy = runtime.block_on(Proxy::start(&dev.endpoints.nodes[0]));
        let brokers = Vec::from_iter(broker.map(EmbeddedBroker::address));

        fs::create_dir(dev.path("client")).unwrap();
        for file in ["operator.key", "service.key"] {
            fs::copy(dev.path(file), dev.path("client").join(file)).unwrap();
        }
        Self {
            dev,
            fault: Fault::None,
            proxy,
            brokers,
            runtime,
        }
    }

    /// Creates the keys and files that the table needs.
    fn prepare(&self) {
        for key in ["bob.key", "spare.key", "soc.key --role reader"] {
            self.dev.cli(format!("key create {key} --open-keys")).ok();
        }
        self.dev
            .govern("key register bob.key.pub --tenant acme --owner bob --type Rule.*");
        self.dev.govern("gov set approvals=2");
        self.dev.cli("rule deny 203.0.113.9 --reason before").ok();
        let persons = PersonStore::open(&PersonSettings::default(), &self.dev.path("")).unwrap();
        persons.secrets("acme", &["alice".into()]).unwrap();

        let finding = json!({
            "network": "cybermesh", "tenant": "acme", "seq": 1, "type": "Anomaly.Found.v1",
            "entity_kind": "ip", "entity_value": "198.51.100.7", "payload_text": "secret", "confidence": 0.1, "severity_id": 1,
        });
        for (file, text) in [
            ("feed.txt", "203.0.113.200\n"),
            ("auth.log", &failed_login("198.51.100.8")),
            ("finding.json", &finding.to_string()),
            (
                "probe.yaml",
                "policy: {name: probe, version: 1, tenant: acme}",
            ),
            ("rights.yaml", "roles: {pager: {permissions: [chain]}}"),
        ] {
            fs::write(self.dev.path(file), text).unwrap();
        }
    }

    fn first_node(&self) -> Endpoint {
        let node = self.proxy.endpoint.clone();
        if self.fault != Fault::Down {
            return node;
        }
        let closed = "127.0.0.1:1".to_owned();
        Endpoint {
            http: Some(closed.clone()),
            grpc: closed,
            ..node
        }
    }

    fn set(&mut self, fault: Fault) {
        if let Fault::CutOff(seconds) = fault {
            self.cut_off(seconds);
        }
        self.fault = fault;
        *self.proxy.fault.lock().unwrap() = fault;

        let mut endpoints =
            Endpoints::new(self.dev.endpoints.genesis, self.dev.endpoints.nodes.clone());
        endpoints.nodes[0] = self.first_node();
        endpoints.brokers.clone_from(&self.brokers);
        endpoints.write(&self.dev.path("client")).unwrap();
    }

    /// Restarts the first node so that it has no peers, and waits until its state is that old.
    fn cut_off(&self, seconds: u64) {
        if !matches!(self.fault, Fault::CutOff(_)) {
            let file = self.dev.path("node-1/config.toml");
            let mut config: toml::Table = fs::read_to_string(&file).unwrap().parse().unwrap();
            let network = config["network"].as_table_mut().unwrap();
            network.remove("peers");
            network.insert("allowed_ips".into(), vec!["192.0.2.0/24"].into());
            fs::write(file, config.to_string()).unwrap();

            // `dev` restarts the node.
            let pid = self.dev.endpoints.nodes[0].pid.unwrap();
            kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL).unwrap();
        }
        self.dev
            .cli("rule list --node node-1")
            .until_json(|answer| {
                let time_ms = answer["as_of"]["time"].as_str().and_then(ms_from_rfc3339);
                time_ms.is_some_and(|time_ms| time_ms + seconds * 1000 < now_ms())
            });
    }

    /// Prepares a command that begins at the faulty node.
    fn cli(&self, line: impl AsRef<str>) -> Cli {
        self.dev
            .cli(line)
            .env("CYBERMESH_HOME", self.dev.path("client"))
    }

    fn produce(&self, value: Vec<u8>) {
        let connection = Connection {
            bootstrap: self.brokers.join(","),
            ..Connection::default()
        };
        let record = Record {
            value: Some(value),
            ..Record::default()
        };
        let sent = Sender::new(&connection)
            .unwrap()
            .deliver(&[("ai.anomalies.v1".into(), record)]);
        assert!(sent[0].is_ok());
    }
}

fn everything_works_with(fault: Fault) {
    let broker = EmbeddedBroker::start().unwrap();
    let mut site = Site::start(Some(&broker));
    let genesis = Home::open(&site.dev.path("node-1"), &[]).unwrap().genesis;
    let topics = [inbound_topics(&genesis), outbound_topics(&genesis)];
    broker.create(&topics.concat()).unwrap();
    site.prepare();
    site.set(fault);

    let site = &site;
    let _bridge = daemons::bridge(site);
    let mistakes: Vec<_> = std::thread::scope(|scope| {
        let scripts = table::scripts().into_iter();
        let runs: Vec<_> = scripts
            .map(|script| scope.spawn(move || table::run(site, &script)))
            .collect();
        runs.into_iter()
            .flat_map(|run| run.join().unwrap())
            .collect()
    });
    assert!(mistakes.is_empty(), "{}", mistakes.join("\n\n"));

    std::thread::scope(|scope| {
        for daemon in [
            daemons::agent,
            daemons::gateway,
            daemons::forwarder,
            daemons::console,
        ] {
            scope.spawn(move || daemon(site));
        }
    });

    // The doctor runs on a node's own machine, so it can't see what happens to a client's requests.
    if let Fault::CutOff(_) = fault {
        site.dev.cli("node doctor --home node-1").exits(3);
        let report = site.dev.cli("node doctor --home node-2").run();
        assert!(report.stdout.contains("node-1"), "{report:?}");
    }
}

#[test]
fn healthy() {
    everything_works_with(Fault::None);
}

#[test]
fn down() {
    everything_works_with(Fault::Down);
}

#[test]
fn silent() {
    everything_works_with(Fault::Silent);
}

#[test]
fn corrupting() {
    everything_works_with(Fault::Corrupting);
}

#[test]
fn refusing() {
    everything_works_with(Fault::Refusing);
}

#[test]
fn cut_off_for_20_seconds() {
    everything_works_with(Fault::CutOff(20));
}

#[test]
fn cut_off_for_over_a_minute() {
    everything_works_with(Fault::CutOff(65));
}

/// The reference page is generated from the command tree, and another test keeps it current.
#[test]
fn every_command_that_can_reach_a_node_is_covered() {
    let lines: Vec<_> = table::scripts()
        .into_iter()
        .flatten()
        .map(|row| row.line)
        .collect();
    let page = include_str!("../../../../../docs/reference/commands.md");
    let commands = page
        .split("\n## ")
        .filter(|section| section.contains("More options: [Connection to nodes]"));
    let mut missing: BTreeSet<_> = commands
        .map(|section| section.lines().next().unwrap())
        .collect();
    assert!(missing.len() > 70, "the page has changed its form");

    missing.retain(|command| {
        let is_in_table = lines
            .iter()
            .any(|line| format!("{line} ").starts_with(&format!("{command} ")));
        !is_in_table && !daemons::COVERED.contains(command)
    });
    assert!(missing.is_empty(), "commands.txt lacks {missing:?}");
}

/// .config/nextest.toml runs this test alone.
#[test]
fn timed_kill_switch_and_lift_take_effect_within_5_seconds() {
    let mut site = Site::start(None);
    let faults = [
        Fault::None,
        Fault::Down,
        Fault::Silent,
        Fault::Corrupting,
        Fault::Refusing,
        Fault::CutOff(0),
        Fault::CutOff(20),
        Fault::CutOff(65),
    ];
    for fault in faults {
        site.set(fault);
        site.dev
            .cli("rule deny 203.0.113.1 --reason test --node node-2")
            .ok();

        for line in [
            "rule suspend --ttl 1m",
            "rule lift 203.0.113.1 --reason test",
            "rule resume",
        ] {
            let began = Instant::now();
            site.cli(line).ok();
            let elapsed = began.elapsed();
            println!("{fault:?}: {line}: {elapsed:.1?}");
            assert!(elapsed < Duration::from_secs(5), "{fault:?}: {line}");
        }
    }
}
