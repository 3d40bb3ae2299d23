//! A cluster that is treated badly, with what was seen of it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cybermesh::SetupError;
use cybermesh::api::pb;
use cybermesh::client::{Channels, Client};
use cybermesh::home::{ClusterPlan, ProducerPlan, open_keys};
use cybermesh::local::{LocalCluster, LocalNode};
use cybermesh::produce::{Producer, SignatureMode};
use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::kafka::Connection;
use cybermesh_proto::Code;
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::Reach;
use tempfile::TempDir;
use tokio::time::interval;

use crate::TestError;
use crate::error::ensure;
use crate::power::Power;
use crate::statements::Statements;

/// The network that events of the rig name.
const NETWORK: &str = "cybermesh";

/// Has nodes say their steps, and when they hold a certificate.
const LOG_LEVEL: (&str, &str) =
    ("log.level", "info,cybermesh::bus=debug,cybermesh_ingest::kafka=debug,cybermesh_engine::apply=debug");
/// The tenant that all producers of the rig speak for.
pub(crate) const TENANT: &str = "acme";
/// The file of each node with what it tells brokers to be let in.
pub(crate) const PASSWORD_FILE: &str = "kafka.password";
/// The setting of the client that says who they are, as their files have it.
const USER: &str = r#""sasl.username" = "#;
/// The setting of the client that holds it.
const SASL_PASSWORD: &str = "sasl.password";
/// The file in which a node writes down what its peers say.
pub(crate) const CAPTURE_FILE: &str = "heard";
/// 100 ms between two looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// 180 s for whatever is waited for: many times what a healthy cluster takes on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// What a rig is made of.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Fixes who is hurt, and after how many events.
    pub seed: u64,
    /// The program of a node: `cybermesh`, or one that holds all of it.
    pub program: PathBuf,
    /// Validators.
    pub nodes: u16,
    /// Producers.
    pub producers: u16,
    /// The first port that is tried.
    pub port: u16,
    /// Whether a kill takes the power with it.
    pub power: bool,
    /// The way to the brokers of Apache Kafka, for a chain that has them as its bus.
    pub brokers: Option<Connection>,
}

/// A running cluster.
pub struct TestCluster {
    /// Its processes.
    pub local: LocalCluster,
    /// What its validators said.
    pub statements: Statements,
    /// How often each node was killed.
    pub kills: Vec<u64>,
    /// The node whose disk was hurt on purpose: it may say that it lost something, nobody else.
    pub damaged_node: Option<usize>,
    /// The program of its nodes, for people's commands.
    pub program: PathBuf,
    power: Option<Power>,
    /// The way to the brokers of its bus.
    pub(crate) brokers: Option<Connection>,
    /// Somebody else writes to that bus, and no record of his is anybody's fault.
    pub(crate) expects_forgeries: bool,
    random: Rng,
    folder: TempDir,
}

impl TestCluster {
    /// Makes a cluster for a story. The folder of one that failed stays to be looked at.
    pub async fn run<T>(
        plan: &Plan,
        scenario: impl AsyncFnOnce(&mut Self) -> Result<T, TestError>,
    ) -> Result<T, TestError> {
        let mut cluster = Self::start(plan).await?;
        scenario(&mut cluster).await.map_err(|fault| {
            cluster.folder.disable_cleanup(true);
            TestError::Violation(format!("{fault}; everything is in {}", cluster.folder.path().display()))
        })
    }

    /// Makes a cluster and waits until all of it takes part.
    async fn start(plan: &Plan) -> Result<Self, TestError> {
        let folder = TempDir::new()?;
        let port = cybermesh::local::free_ports(plan.port, plan.nodes);
        let port = port.ok_or_else(|| std::io::Error::other("no free ports on this machine"))?;
        let producer = |number| ProducerPlan {
            demand: Demand::Ed25519,
            reach: Reach::Together,
            ..ProducerPlan::detector(&format!("det-{number}"), TENANT)
        };
        let plan_of_cluster = ClusterPlan {
            producers: (1..=plan.producers).map(producer).collect(),
            partitions: plan.brokers.as_ref().map(|_| 3),
            // Stories wait for heights although nothing else happens.
            settings: [("log.capture", CAPTURE_FILE), ("core.idle_block_ms", "1000"), LOG_LEVEL]
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .chain(plan.brokers.iter().flat_map(settings))
                .collect(),
            ..ClusterPlan::local(plan.nodes, port)
        };
        let program = match plan.power {
            true => Power::program(folder.path(), &plan.program)?,
            false => plan.program.clone(),
        };
        let power = plan.power.then(|| Power::new(usize::from(plan.nodes), plan.seed));
        let local = LocalCluster::make(&folder.path().join("cluster"), &program, &plan_of_cluster)?;
        if let Some(password) =
            plan.brokers.as_ref().and_then(|brokers| brokers.properties.get(SASL_PASSWORD))
        {
            local.nodes.iter().try_for_each(|node| set_credentials(node, password))?;
        }
        let statements = Statements::new(local.chain);
        let random = Rng::chacha(plan.seed);
        let kills = vec![0; usize::from(plan.nodes)];
        let program = plan.program.clone();
        let brokers = plan.brokers.clone();
        let damaged_node = None;
        let expects_forgeries = false;
        let mut cluster = Self {
            local,
            statements,
            kills,
            damaged_node,
            program,
            power,
            brokers,
            expects_forgeries,
            random,
            folder,
        };
        cluster.start_all()?;
        cluster.ready().await?;
        Ok(cluster)
    }

    /// How many nodes there are.
    #[must_use]
    pub fn n(&self) -> usize {
        self.local.nodes.len()
    }

    /// A node's name.
    #[must_use]
    pub fn name(&self, index: usize) -> String {
        self.local.nodes.get(index).map(|node| node.plan.name.clone()).unwrap_or_default()
    }

    /// One of those that were killed least, by chance.
    pub fn least_killed(&mut self) -> usize {
        let least = self.kills.iter().min().copied().unwrap_or_default();
        let candidates: Vec<_> =
            (0..self.n()).filter(|index| self.kills.get(*index) == Some(&least)).collect();
        let chosen = usize::try_from(self.random_below(candidates.len() as u64)).unwrap_or_default();
        candidates.get(chosen).copied().unwrap_or_default()
    }

    /// A number below a bound.
    pub fn random_below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    /// The producers of the genesis, to be shared out once.
    pub fn producers(&self) -> Result<Vec<Producer>, TestError> {
        let classical = |one| Producer { signature_mode: SignatureMode::Ed25519, ..one };
        self.local.producers.iter().map(|file| producer(file).map(classical)).collect()
    }

    /// Starts a node that does not run.
    pub fn start_node(&mut self, index: usize) -> Result<(), TestError> {
        if let (Some(power), Some(node)) = (&mut self.power, self.local.nodes.get(index)) {
            power.on(index, &node.home)?;
        }
        Ok(self.local.start(index)?)
    }

    /// Starts all nodes that do not run.
    pub fn start_all(&mut self) -> Result<(), TestError> {
        let down: Vec<_> = (0..self.n()).filter(|index| !self.running().any(|one| one == *index)).collect();
        down.into_iter().try_for_each(|index| self.start_node(index))
    }

    /// Kills a node as a fault would: SIGKILL. What it heard is taken in.
    pub fn kill(&mut self, index: usize) -> Result<(), TestError> {
        self.local.kill(index)?;
        self.after_kill(index)
    }

    /// Kills all nodes at one moment.
    pub fn kill_all(&mut self) -> Result<(), TestError> {
        self.local.kill_all()?;
        (0..self.n()).try_for_each(|index| self.after_kill(index))
    }

    fn after_kill(&mut self, index: usize) -> Result<(), TestError> {
        if let Some(kills) = self.kills.get_mut(index) {
            *kills += 1;
        }
        let Some(node) = self.local.nodes.get(index) else { return Ok(()) };
        if let Some(power) = &mut self.power {
            power.off(index, &node.home)?;
        }
        self.statements.read_capture(&node.home.join(CAPTURE_FILE))
    }

    /// What a node says of itself.
    pub async fn status(&self, index: usize) -> Option<pb::StatusReply> {
        let (status, _) = self.local.client(index).await?.status().await.ok()?;
        Some(status)
    }

    /// A client of some node that answers.
    pub async fn client(&self) -> Result<Client, TestError> {
        let mut failed = None;
        for node in &self.local.endpoints().nodes {
            match Client::connect(&Channels::default(), node, self.local.chain).await {
                Ok(client) => return Ok(client),
                Err(error) => failed = Some(error),
            }
        }
        Err(failed.map_or_else(|| std::io::Error::other("no nodes").into(), TestError::Node))
    }

    /// The newest certified height that some node knows.
    pub async fn height(&self) -> u64 {
        let mut newest = 0;
        for index in 0..self.n() {
            newest = self.status(index).await.map_or(newest, |status| newest.max(status.certified));
        }
        newest
    }

    /// Whether a block that was made after this moment is certified: nodes that start know decisions of before, each at its time.
    pub async fn has_decided_since(&self, started: SystemTime) -> bool {
        let started = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let Ok(mut client) = self.client().await else { return false };
        client.block(0, 0, 0).await.is_ok_and(|facts| u128::from(facts.decision.time_us.get()) > started)
    }

    /// Who leads the view that the cluster is in, as well as it can be known from outside.
    pub async fn leader(&self) -> Option<usize> {
        for index in 0..self.n() {
            let Some(mut client) = self.local.client(index).await else { continue };
            let (Ok(newest), Ok((status, _))) = (client.block(0, 0, 0).await, client.status().await) else {
                continue;
            };
            let left_out = newest.block?.header.left_out;
            let mut turns: Vec<_> = (0..self.n()).collect();
            left_out.iter().for_each(|one| turns.retain(|index| *index != one.as_usize()));
            let turn = usize::try_from(status.view).ok()?.checked_rem(turns.len())?;
            return turns.get(turn).copied();
        }
        None
    }

    /// Waits until all nodes take part.
    pub async fn ready(&mut self) -> Result<(), TestError> {
        let ready = |status: pb::StatusReply| status.state() == pb::NodeState::Ready && status.certified > 0;
        self.until("all nodes take part", async |cluster| cluster.all(ready).await).await
    }

    /// Whether all nodes that run say so of themselves.
    pub async fn all(&self, holds: impl Fn(pb::StatusReply) -> bool) -> bool {
        for index in self.running() {
            if !self.status(index).await.is_some_and(&holds) {
                return false;
            }
        }
        true
    }

    /// The nodes that have a process.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        self.local.nodes.iter().enumerate().filter(|(_, node)| node.pid().is_some()).map(|(index, _)| index)
    }

    /// Waits until something holds; a node that ends by itself ends the wait.
    pub async fn until(
        &mut self,
        what: &str,
        mut holds: impl AsyncFnMut(&Self) -> bool,
    ) -> Result<(), TestError> {
        let started = Instant::now();
        let mut ticks = interval(POLL_INTERVAL);
        while !holds(self).await {
            ticks.tick().await;
            self.check_alive()?;
            ensure(started.elapsed() < TIMEOUT, || {
                format!("waited {} s in vain: {what}", TIMEOUT.as_secs())
            })?;
        }
        Ok(())
    }

    /// No node ends by itself.
    pub fn check_alive(&mut self) -> Result<(), TestError> {
        let Some((index, status)) = self.local.take_exited() else { return Ok(()) };
        Err(TestError::Violation(format!(
            "{} ended by itself ({status}): {}",
            self.name(index),
            self.log_tail(index)
        )))
    }

    /// The last lines that a node said.
    #[must_use]
    pub fn log_tail(&self, index: usize) -> String {
        let lines = self.log_lines(index, "");
        lines.split_at(lines.len().saturating_sub(6)).1.join("\n")
    }

    /// The lines of a node's log that hold this.
    #[must_use]
    pub fn log_lines(&self, index: usize, what: &str) -> Vec<String> {
        let log = self.local.nodes.get(index).and_then(|node| std::fs::read_to_string(node.log_file()).ok());
        log.unwrap_or_default().lines().filter(|line| line.contains(what)).map(str::to_owned).collect()
    }

    /// How many those are.
    #[must_use]
    pub fn count_log_lines(&self, index: usize, what: &str) -> usize {
        self.log_lines(index, what).len()
    }
}

/// What the homes of nodes say about their bus. The password has a file of its own.
fn settings(brokers: &Connection) -> Vec<(String, String)> {
    let open = brokers.properties.iter().filter(|(name, _)| *name != SASL_PASSWORD);
    let client: Vec<_> = open.map(|(name, value)| format!("{name}={value}")).collect();
    let mut settings = vec![("kafka.brokers".to_owned(), brokers.bootstrap.clone())];
    if !client.is_empty() {
        settings.push(("kafka.client".to_owned(), client.join(",")));
        settings.push(("kafka.password_file".to_owned(), PASSWORD_FILE.to_owned()));
    }
    settings
}

/// Each node goes to the brokers under its own name, and not as the one who may do everything there.
fn set_credentials(node: &LocalNode, password: &str) -> std::io::Result<()> {
    std::fs::write(node.home.join(PASSWORD_FILE), password)?;
    let file = node.home.join("config.toml");
    let name = &node.plan.name;
    let settings = std::fs::read_to_string(&file)?;
    let settings = settings.replace(&format!("{USER}\"cybermesh\""), &format!("{USER}\"{name}\""));
    std::fs::write(file, settings)
}

/// A producer by its key file, which is not sealed.
pub(crate) fn producer(file: &Path) -> Result<Producer, TestError> {
    let sealed = || Err(SetupError::new(Code::ConfigHome, "a key is sealed", "those of the rig are not"));
    Ok(Producer::new(open_keys(file, sealed)?, NETWORK, TENANT))
}
