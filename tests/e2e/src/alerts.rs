//! Each alert of `deploy/prometheus/rules.yml`, fired by what it is for.
//!
//! **Demands**: a real Prometheus says that it fires, and did not say so before its cause was there.

use std::fs;
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::TopicPartition;

use crate::load::Load;
use crate::odd::{self, FaultyMachines};
use crate::prometheus::Prometheus;
use crate::writers::{self, KafkaProducers};
use crate::{Plan, TestCluster, TestError, broker, thief, topics};

/// 50 events a second, all the while.
const RATE: u64 = 50;
const UNDER_WAY: usize = 500;
/// 200 records that are no events.
const LETTERS: usize = 200;
/// 300 ms for a sync: three times what is too slow.
const SYNC_MS: u64 = 300;
/// 10 minutes, in seconds.
const AHEAD: u64 = 600;
/// A topic that gets more partitions than the genesis says.
const TOPIC: &str = "control.policy.v1";
const PARTITIONS: usize = 9;
/// The node that everything happens to, and one that follows it.
const FAULTY: usize = 3;
const OTHER: usize = 2;
/// Where nobody listens.
const CLOSED_PORT: u16 = 9;

/// Each alert with the time from its cause to its firing.
pub type Fired = Vec<(&'static str, Duration)>;

/// Goes through all of them.
pub async fn run(plan: &Plan) -> Result<Fired, TestError> {
    let odd = FaultyMachines::new(plan)?;
    TestCluster::run(&odd.plan, async |rig| scenario(rig).await).await
}

async fn scenario(rig: &mut TestCluster) -> Result<Fired, TestError> {
    let connection = rig.brokers.clone().ok_or_else(broker::missing)?;
    let _begun = KafkaProducers::start(rig).await?;
    let (mut alerts, _load) = (AlertWatcher::new(rig).await?, Load::paced(rig, UNDER_WAY, RATE)?);

    alerts.expect(&["DeadLetters"]).await?;
    let place = TopicPartition { topic: writers::TOPIC.to_owned(), partition: 0 };
    broker::write(&connection, vec![(place, b"no event".to_vec()); LETTERS])?;
    alerts.await_firing(rig).await?;

    // Both take their time.
    alerts.expect(&["RecordsWait", "NodeBehind"]).await?;
    broker::set_state("down")?;
    rig.kill(FAULTY)?;
    let (file, original) = isolate(rig)?;
    rig.start_node(FAULTY)?;
    alerts.await_firing(rig).await?;
    broker::set_state("up")?;
    rig.kill(FAULTY)?;
    fs::write(file, original)?;

    for (alert, what, how_much) in [("SlowDisk", odd::DISK, SYNC_MS), ("NeedsAPerson", odd::CLOCK, AHEAD)] {
        alerts.expect(&[alert]).await?;
        odd::inject(rig, FAULTY, what, how_much)?;
        rig.start_node(FAULTY)?;
        alerts.await_firing(rig).await?;
        rig.kill(FAULTY)?;
        odd::clear(rig, FAULTY)?;
    }

    alerts.expect(&["TopicsUnusable"]).await?;
    topics::add_partitions(&topics::admin(&connection)?, TOPIC, PARTITIONS).await?;
    rig.start_node(FAULTY)?;
    alerts.await_firing(rig).await?;

    alerts.expect(&["ValidatorMisbehaves"]).await?;
    rig.kill(FAULTY)?;
    let thief = thief::impersonate(rig, FAULTY)?;
    alerts.await_firing(rig).await?;
    thief.abort();
    rig.start_node(FAULTY)?;

    alerts.expect(&["NodeDown"]).await?;
    rig.kill(FAULTY)?;
    alerts.await_firing(rig).await?;
    alerts.expect(&["NothingDecided"]).await?;
    rig.kill(OTHER)?;
    alerts.await_firing(rig).await?;
    Ok(alerts.fired)
}

/// What Prometheus has said, and is about to say.
struct AlertWatcher {
    prometheus: Prometheus,
    expected: Vec<&'static str>,
    since: Instant,
    fired: Fired,
}

impl AlertWatcher {
    async fn new(rig: &mut TestCluster) -> Result<Self, TestError> {
        let prometheus = Prometheus::start(rig).await?;
        Ok(Self { prometheus, expected: Vec::new(), since: Instant::now(), fired: Fired::new() })
    }

    /// Their cause comes now; nothing has fired them before.
    async fn expect(&mut self, alerts: &[&'static str]) -> Result<(), TestError> {
        (self.expected, self.since) = (alerts.to_vec(), Instant::now());
        let fires = self.prometheus.firing(alerts).await?;
        if fires.is_empty() {
            Ok(())
        } else {
            Err(TestError::Violation(format!("{fires:?} without a cause")))
        }
    }

    /// Waits until all of them fire.
    async fn await_firing(&mut self, rig: &mut TestCluster) -> Result<(), TestError> {
        while !self.expected.is_empty() {
            let fires = self.prometheus.next(rig, &self.expected).await?;
            self.expected.retain(|alert| !fires.contains(alert));
            for alert in fires {
                println!("{alert} fires after {} s", self.since.elapsed().as_secs());
                self.fired.push((alert, self.since.elapsed()));
            }
        }
        Ok(())
    }
}

/// A node's settings lead to nobody, and nobody finds it. Gives the file, and how it was.
fn isolate(rig: &TestCluster) -> Result<(std::path::PathBuf, String), TestError> {
    let missing = || std::io::Error::other("no such node");
    let file = rig.local.nodes.get(FAULTY).ok_or_else(missing)?.home.join("config.toml");
    let original = fs::read_to_string(&file)?;
    let mut alone = original.clone();
    for node in &rig.local.nodes {
        // Port 0 is any that is free.
        let port = if node.plan.name == rig.name(FAULTY) { 0 } else { CLOSED_PORT };
        alone = alone.replace(&format!(":{}\"", node.plan.p2p.port()), &format!(":{port}\""));
    }
    fs::write(&file, alone)?;
    Ok((file, original))
}
