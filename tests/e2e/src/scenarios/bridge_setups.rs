//! Gives a running chain its bridges: as children of the nodes, or apart.
//!
//! **Checks**: the records from before the bridges are published, too, and events from Kafka are decided. A bridge apart
//! needs only TLS and the role `bridge`, and attaches again after a restart of its node.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use rustix::process::Signal;

use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::Load;
use crate::machines::shell;
use crate::operator::{edit_node_settings, metric, path, run_cli};
use crate::producers::KafkaProducers;
use crate::programs::Programs;
use crate::{Plan, TestCluster, TestError, bridges, broker};

/// The number of events in one step.
const EVENTS: u64 = 200;
/// The load in events per second.
const RATE: u64 = 40;
const IN_FLIGHT: usize = 100;

/// Restarts the nodes of a chain without Kafka in turn, each with brokers, and returns the rows of the report.
pub async fn add_kafka(plan: &Plan) -> Result<Vec<(&'static str, String)>, TestError> {
    let connection = plan.brokers.clone().ok_or_else(broker::missing)?;
    TestCluster::run(&Plan { brokers: None, ..plan.clone() }, async |cluster| {
        let mut load = Load::paced(cluster, IN_FLIGHT, RATE)?;
        load.await_events(cluster, EVENTS).await?;
        let before = load.done();
        let section = format!("[kafka]\nbrokers = [\"{}\"]\n\n[admin]\n", connection.bootstrap);
        for index in 0..cluster.n() {
            cluster.kill(index)?;
            edit_node_settings(cluster, index, "[admin]\n", &section)?;
            cluster.start_node(index)?;
            cluster.ready().await?;
        }
        let sent = load.finish().await?;
        cluster.brokers = Some(connection);
        let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
        producers.continue_after(&sent);
        producers.write_and_wait(cluster, &mut control, EVENTS).await?;
        cluster.check_invariants(&producers.sent_by_correct()).await?;
        Ok(vec![("events with a record", format!("{}, {before} from before Kafka", control.events.len()))])
    })
    .await
}

/// Runs each bridge as a program of its own, and returns the rows of the report.
pub async fn apart(plan: &Plan) -> Result<Vec<(&'static str, String)>, TestError> {
    let connection = plan.brokers.clone().ok_or_else(broker::missing)?;
    // A node requires TLS on every address beyond loopback.
    let hosts: Vec<IpAddr> = (1..=4).map(|number| Ipv4Addr::new(10, 77, 0, number).into()).collect();
    hosts.iter().try_for_each(|host| shell(&format!("ip address add {host}/32 dev lo")))?;
    let settings = vec![("kafka.bridge_apart".to_owned(), "cert:bridge".to_owned())];
    TestCluster::run(&Plan { brokers: None, hosts, settings, ..plan.clone() }, async |cluster| {
        ensure(metric(cluster, 0, bridges::UP).await? == 0, || "a bridge is up before its start".into())?;
        let mut programs = Programs::new(&cluster.local.folder);
        for index in 0..cluster.n() {
            let command = register_bridge(cluster, index, &connection.bootstrap).await?;
            programs.spawn(&format!("bridge-{index}"), &command, Signal::KILL)?;
        }
        for index in 0..cluster.n() {
            let log = cluster.local.folder.join(format!("bridge-{index}.log"));
            let reads = async |_: &TestCluster| {
                std::fs::read_to_string(&log).is_ok_and(|log| log.contains("inbound_started"))
            };
            cluster.until("the bridges read from Kafka", reads).await?;
            ensure(bridges::pid(cluster, index).is_none(), || "a node runs a child, too".into())?;
        }
        let mut producers = KafkaProducers::new(cluster, &connection)?;
        let mut control = ControlObserver::new(&connection, &cluster.local)?;
        cluster.brokers = Some(connection);
        producers.write_and_wait(cluster, &mut control, EVENTS).await?;

        cluster.kill_all()?;
        producers.write(EVENTS)?;
        cluster.start_all()?;
        producers.check_outcomes(cluster, &mut control).await?;
        bridges::await_up(cluster).await?;

        let writer = bridges::await_writer(cluster).await?;
        programs.kill(&format!("bridge-{writer}"));
        let is_down =
            async |cluster: &TestCluster| matches!(metric(cluster, writer, bridges::UP).await, Ok(0));
        cluster.until("the node says that its bridge is down", is_down).await?;
        producers.write(EVENTS)?;
        producers.check_outcomes(cluster, &mut control).await?;
        cluster.check_invariants(&producers.sent_by_correct()).await?;
        Ok(vec![("events", format!("{}; each once", control.events.len()))])
    })
    .await
}

/// Issues one certificate with the role `bridge` for all bridges, and returns the command of a bridge that has nothing else.
async fn register_bridge(cluster: &TestCluster, index: usize, broker: &str) -> Result<Command, TestError> {
    let folder = path(cluster, "bridge");
    let mut register =
        vec!["auth", "register", "bridge", "--role", "bridge", "--tenant", "*", "--clearance", "any"];
    let [authority, first, second] =
        ["ca", "admin-1", "admin-2"].map(|key| path(cluster, &format!("administrators/{key}.key")));
    register.extend(["--out", &folder, "--ca", &authority, "--key", &first, "--key", &second]);
    if index == 0 {
        run_cli(cluster, &register).await?;
    }

    let node = cluster.local.nodes.get(index).ok_or_else(|| std::io::Error::other("no such node"))?;
    let mut command = Command::new(&cluster.program);
    command.args(["bridge", "--node", &node.plan.grpc.to_string(), "--broker", broker]);
    command.env("CYBERMESH_HOME", &folder);
    Ok(command)
}
