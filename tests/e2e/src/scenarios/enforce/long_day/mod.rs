//! Runs all parts together under a steady load, with pruning, kills, splits and a rolling restart.
//!
//! ```text
//!   for each of three tenants                                       ┌─▶ an agent with nftables for each tenant
//!   signed events ─▶ ai.anomalies.v1 ─▶ bridges ─┐                  ├─▶ bridges ─▶ control.*
//!   a topic and a log file ───────────▶ gateway ─┼─▶ four nodes ────┼─▶ forwarder ─▶ a topic
//!   a changing list ────────────────▶ rule sync ─┘                  └─▶ auditor
//! ```
//!
//! Faults hit every process in the first sixth of the run. Later faults spare some processes of each kind, so that no
//! restart hides a leak.
//!
//! **Checks**: the module `ledger` accounts for every input, record and rule. The module `growth` judges memory,
//! descriptors and stores, but only after an hour at the full rate. A failed run still prints all figures.

mod faults;
mod growth;
mod inputs;
mod ledger;
mod parts;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_fixtures::rng::Rng;
use cybermesh_kafka::Connection;
use cybermesh_support::{Wait, size};

use self::faults::{Fault, Victims};
use self::growth::Usage;
use self::inputs::{Feeder, Role, TENANTS};
use super::Table;
use super::network::Network;
use super::site::Site;
use crate::control::ControlObserver;
use crate::machines::Machines;
use crate::operator::{certified, metric};
use crate::{Plan, TestCluster, TestError, bridges, broker, figures};

/// The nodes have the first machines, and the agents the others.
const NODES: u8 = 4;
/// Most bounded sets of a node take about half an hour to fill, so a shorter run says nothing about growth.
const HOUR: Duration = Duration::from_secs(3600);
/// The time between two of the later faults.
const CALM: Duration = Duration::from_secs(45);
/// The interval between two looks at the processes.
const LOOK: Duration = Duration::from_secs(1);
/// Nodes prune nothing of the newest 2,048 heights, which take a slow machine several minutes.
const FIRST_PRUNING_MAX: Duration = Duration::from_secs(600);
/// Events outlast every outage of a reader. Small caches and buffers fill early.
const SETTINGS: [(&str, &str); 5] = [
    ("storage.keep_blocks", "20s"),
    ("storage.keep_events", "150s"),
    ("storage.cache_mib", "8"),
    ("storage.buffer_mib", "4"),
    ("log.level", "info"),
];

/// The running parts, and the observations so far.
struct Day<'a> {
    site: Site<'a>,
    machines: &'a Machines,
    connection: Connection,
    control: ControlObserver,
    feeder: Feeder,
    random: Rng,
    /// The number of changes of each tenant's list.
    edition: u64,
    faults: BTreeMap<Fault, u64>,
    usage: Usage,
    started: Instant,
    reported_minutes: u64,
}

/// Runs for `seconds`, and at least until each fault has happened and each node has pruned.
pub async fn run(plan: &Plan, seconds: u64) -> Result<Table, TestError> {
    let machines = Machines::new(plan, NODES + TENANTS.len() as u8)?;
    // The captured messages of a long run would fill the disk.
    let mut plan = Plan {
        nodes: NODES.into(),
        producers: 0,
        keys: parts::keys(),
        captures: false,
        ..machines.plan.clone()
    };
    plan.settings.extend(SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let length = Duration::from_secs(seconds);
    let is_judged = size(false, length >= HOUR);

    TestCluster::run(&plan, async |cluster| {
        let mut day = Day::begin(Site::new(cluster, Network::new()?), &machines, plan.seed).await?;
        let lived = day.live(length).await;
        println!("faults in {} s: {:?}", day.started.elapsed().as_secs(), day.faults);
        let growth = if is_judged { day.usage.report(day.started.elapsed()) } else { Vec::new() };

        let mut figures = vec![ledger::step("the run", lived)];
        figures.extend(day.account().await);
        figures.extend(growth);
        figures::check(figures, 1)?;
        Ok(vec![("growth", if is_judged { "has stopped" } else { "not judged at this size" }.into())])
    })
    .await
}

impl<'a> Day<'a> {
    async fn begin(mut site: Site<'a>, machines: &'a Machines, seed: u64) -> Result<Self, TestError> {
        let connection = site.cluster.brokers.clone().ok_or_else(broker::missing)?;
        let control = ControlObserver::start(site.cluster).await?;
        parts::start_all(&mut site, machines, &connection).await?;
        Ok(Self {
            feeder: Feeder::start(&site.cluster.local.folder, &connection)?,
            site,
            machines,
            connection,
            control,
            random: Rng::chacha(seed),
            edition: 0,
            faults: BTreeMap::new(),
            usage: Usage::default(),
            started: Instant::now(),
            reported_minutes: 0,
        })
    }

    async fn live(&mut self, length: Duration) -> Result<(), TestError> {
        self.sync_lists().await?;
        self.await_recovery().await?;

        let mut round = self.round(Victims::Any);
        let kinds = round.len();
        while self.faults.len() < kinds || self.started.elapsed() < length / 6 {
            self.next_fault(&mut round, Victims::Any).await?;
        }

        round.clear();
        while self.started.elapsed() + CALM < length {
            self.pass(CALM).await?;
            self.next_fault(&mut round, Victims::Last).await?;
        }
        self.pass(length.saturating_sub(self.started.elapsed())).await?;

        let has_pruned = async |day: &Self| Ok(day.oldest_height().await > Some(1));
        self.watch(Wait::at_most(FIRST_PRUNING_MAX), "each node has pruned", has_pruned).await
    }

    /// Waits until the present episode's attackers are blocked, which takes inputs from all three routes.
    async fn await_recovery(&mut self) -> Result<(), TestError> {
        let episode = self.feeder.episodes();
        self.until(&format!("each kernel has the attacker of episode {episode}"), async |day| {
            for tenant in 0..TENANTS.len() {
                if !day.kernel_set(tenant)?.contains(&Role::Attacker.address(tenant, episode)) {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .await
    }

    async fn pass(&mut self, time: Duration) -> Result<(), TestError> {
        let end = Instant::now() + time;
        self.until("the time has passed", async |_| Ok(Instant::now() >= end)).await
    }

    async fn until(
        &mut self,
        what: &str,
        condition: impl AsyncFnMut(&Self) -> Result<bool, TestError>,
    ) -> Result<(), TestError> {
        self.watch(Wait::begin(), what, condition).await
    }

    /// Reads `control.*` and measures the processes until `condition` is true.
    async fn watch(
        &mut self,
        wait: Wait,
        what: &str,
        mut condition: impl AsyncFnMut(&Self) -> Result<bool, TestError>,
    ) -> Result<(), TestError> {
        while !condition(self).await? {
            let next_look = Instant::now() + LOOK;
            self.site.cluster.check_alive()?;
            self.site.programs.pause(&wait, what).await?;
            // A poll can end after a single fetch, so one poll for each look would fall behind.
            self.control.poll()?;
            while Instant::now() < next_look {
                self.control.poll()?;
            }
            self.usage.sample(&self.site, self.started.elapsed())?;
            self.report_progress().await;
        }
        Ok(())
    }

    async fn report_progress(&mut self) {
        let minutes = self.started.elapsed().as_secs() / 60;
        if minutes > self.reported_minutes {
            self.reported_minutes = minutes;
            println!(
                "minute {minutes}: {} inputs, {} events, heights {:?} to {:?}, written {:?}, {} faults; {}",
                self.feeder.inputs(),
                self.control.events.len(),
                self.oldest_height().await,
                certified(self.site.cluster).await.ok(),
                self.written_height().await,
                self.faults.values().sum::<u64>(),
                self.usage.newest(),
            );
        }
    }

    /// Returns the newest height that a bridge has written to `control.*`, or `None` if no bridge reports one.
    async fn written_height(&self) -> Option<u64> {
        let mut heights = Vec::new();
        for index in bridges::running(self.site.cluster) {
            heights.extend(bridges::series(self.site.cluster, index, "cybermesh_forward_height{").await);
        }
        heights.into_iter().flatten().max()
    }

    /// Returns the oldest height whose events a running node keeps, or `None` if such a node gives no answer.
    async fn oldest_height(&self) -> Option<u64> {
        let name = r#"cybermesh_storage_oldest_height{window="events"}"#;
        let mut heights = Vec::new();
        for index in self.site.cluster.running() {
            heights.push(metric(self.site.cluster, index, name).await.ok()?);
        }
        heights.into_iter().min()
    }
}
