//! Upgrades all parts of the long day from the build of an earlier commit, one process at a time
//! and under the day's load. At the end, one node goes back. The nodes follow the guide.
//!
//! **Checks**: after each step, every process runs the expected binary, a new attacker is blocked,
//! and a lift arrives. A node with another binary has executed the stored blocks again. A blocked
//! address sends packets to each agent's machine all the time, and none arrives. At the end, nodes
//! of both builds have equal roots, and the ledger finds one outcome for every input. The command
//! line and the auditor stay at the earlier build.
//!
//! **Limits**: the present code writes the genesis, the keys and the settings. The agents are
//! `cybermesh agent`. No protocol version is activated, which `rolling-upgrade` covers. Both
//! builds are equal until the first change of the product after a tag, so the result names them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use cybermesh_proto::PROTOCOL_VERSION;
use tempfile::TempDir;

use super::inputs::{Role, TENANTS};
use super::parts::Part;
use super::probe::Barrage;
use super::{Day, NODES, ledger, with_day};
use crate::error::ensure;
use crate::figures::{self, Figure};
use crate::runbook::{self, Release};
use crate::scenarios::enforce::{Table, violation};
use crate::{Plan, TestError, bridges};

/// The event that a node logs when a new binary has got the stored results again.
const REPLAYED: &str = "replay_check_passed";

/// A process that gets another binary. The number is an index.
#[derive(Clone, Copy)]
enum Daemon {
    Node(usize),
    Bridge(usize),
    Other(Part),
}

impl Daemon {
    /// Returns all daemons, in the order of the guide.
    fn all() -> impl Iterator<Item = Self> {
        let nodes = 0..usize::from(NODES);
        let parts = Part::all(TENANTS.len()).filter(|part| !matches!(part, Part::Auditor));
        nodes
            .clone()
            .map(Self::Node)
            .chain(nodes.map(Self::Bridge))
            .chain(parts.map(Self::Other))
    }

    fn name(self) -> String {
        match self {
            Self::Node(index) => format!("node-{}", index + 1),
            Self::Bridge(index) => format!("bridge-{}", index + 1),
            Self::Other(part) => part.name(),
        }
    }

    /// Asks the kernel which file the process runs.
    fn binary(self, day: &Day<'_>) -> Result<PathBuf, TestError> {
        let local = &day.site.cluster.local;
        let pid = match self {
            Self::Node(index) => local.nodes[index].pid(),
            Self::Bridge(index) => local.bridges[index].pid(),
            Self::Other(part) => Some(day.site.processes.pid(&part.name())?),
        };
        let pid = pid.ok_or_else(|| violation(format!("{} is not running", self.name())))?;
        Ok(fs::read_link(format!("/proc/{pid}/exe"))?)
    }
}

/// The binary that each daemon must run, by the daemon's name.
type Expected = BTreeMap<String, PathBuf>;

/// Begins with the binary `earlier`, and upgrades to that of the plan.
pub async fn run(plan: &Plan, earlier: &Path) -> Result<Table, TestError> {
    // The kernel names a running binary by its real path.
    let old = Release::of(&earlier.canonicalize()?, PROTOCOL_VERSION);
    let new = Release::of(&plan.binary.canonicalize()?, PROTOCOL_VERSION);
    let directory = TempDir::new()?;
    let first = Plan {
        binary: old.binary.clone(),
        ..plan.clone()
    };

    let scripted = runbook::with_releases(&first, directory.path())?;
    with_day(&scripted, async |day| {
        let barrage = day.begin_barrage().await?;
        let upgraded = day.upgrade(&old, &new).await;
        let packets = barrage.end().await?;

        let mut figures = vec![
            ledger::step("the upgrade", upgraded),
            Figure::count(
                format!("packets that passed a block, of {}", packets.sent),
                packets.arrived,
            ),
        ];
        figures.extend(day.account().await);
        figures::check(figures, 1)?;
        Ok(vec![
            ("earlier build", day.build(0).await?),
            ("present build", day.build(1).await?),
            ("inputs with one outcome", day.feeder.inputs().to_string()),
        ])
    })
    .await
}

impl Day<'_> {
    /// Starts the packets of one address for each tenant, and then blocks it by the tenant's list.
    async fn begin_barrage(&mut self) -> Result<Barrage, TestError> {
        // The last entry of a list is also in its next edition.
        let entry = self.listed().end - 1;
        let sources: Vec<_> = (0..TENANTS.len())
            .map(|tenant| Role::Listed.address(tenant, entry))
            .collect();
        let barrage = Barrage::begin(self.machines, &sources)?;
        let mut has_arrived = vec![false; sources.len()];
        self.until("packets arrive before their block", async |_| {
            for (tenant, has_arrived) in has_arrived.iter_mut().enumerate() {
                *has_arrived |= barrage.take_arrivals(tenant)? > 0;
            }
            Ok(!has_arrived.contains(&false))
        })
        .await?;

        self.sync_lists().await?;
        for (tenant, source) in sources.iter().enumerate() {
            let is_dropped = async |day: &Self| Ok(!day.passes(tenant, source)?);
            self.until("the list is enforced", is_dropped).await?;
            barrage.take_arrivals(tenant)?;
        }
        Ok(barrage)
    }

    async fn upgrade(&mut self, old: &Release, new: &Release) -> Result<(), TestError> {
        let mut expected: Expected = Daemon::all()
            .map(|daemon| (daemon.name(), old.binary.clone()))
            .collect();
        self.check_step(&expected).await?;

        for daemon in Daemon::all() {
            self.announce(daemon, "is upgraded");
            match daemon {
                Daemon::Node(index) => {
                    self.replace_node(index, "Perform a rolling upgrade", new)
                        .await?
                }
                Daemon::Bridge(index) => self.replace_bridge(index, new).await?,
                Daemon::Other(part) => self.replace_part(part, new)?,
            }
            expected.insert(daemon.name(), new.binary.clone());
            self.check_step(&expected).await?;
        }

        // Clients ask the first node first, so new clients now meet an earlier node.
        self.announce(Daemon::Node(0), "goes back");
        self.replace_node(0, "Downgrade", old).await?;
        expected.insert(Daemon::Node(0).name(), old.binary.clone());
        self.edition += 1;
        self.sync_lists().await?;
        self.check_step(&expected).await
    }

    fn announce(&self, daemon: Daemon, step: &str) {
        let seconds = self.started.elapsed().as_secs();
        println!("  {seconds} s: {} {step}", daemon.name());
    }

    /// Runs the commands below a heading of the guide on a node.
    async fn replace_node(
        &mut self,
        index: usize,
        heading: &str,
        release: &Release,
    ) -> Result<(), TestError> {
        let replays_before = self.site.cluster.count_log_lines(index, REPLAYED);
        runbook::follow(self.site.cluster, index, runbook::block(heading)?, release).await?;
        self.site.cluster.ready().await?;

        let replays = self.site.cluster.count_log_lines(index, REPLAYED);
        ensure(replays == replays_before + 1, || {
            "the other build has not executed the stored blocks again".into()
        })
    }

    async fn replace_bridge(&mut self, index: usize, release: &Release) -> Result<(), TestError> {
        let cluster = &mut *self.site.cluster;
        release.install_in(&cluster.local.bridges[index].home)?;
        cluster.local.bridges[index].stop()?;
        cluster.start_bridge(index)?;
        bridges::await_ready(cluster).await
    }

    fn replace_part(&mut self, part: Part, release: &Release) -> Result<(), TestError> {
        self.site.processes.stop(&part.name())?;
        part.start_binary(
            &release.binary,
            &mut self.site,
            self.machines,
            &self.connection,
        )
    }

    /// Checks the protection, and then the binary of every daemon.
    async fn check_step(&mut self, expected: &Expected) -> Result<(), TestError> {
        self.check_protection().await?;
        for daemon in Daemon::all() {
            let name = daemon.name();
            let binary = daemon.binary(self)?;
            ensure(binary == expected[&name], || {
                format!("{name} runs {binary:?}, and not {:?}", expected[&name])
            })?;
        }
        Ok(())
    }

    /// Returns the version and the build id that a node reports.
    async fn build(&self, index: usize) -> Result<String, TestError> {
        let status = self.site.cluster.status(index).await;
        Ok(status
            .ok_or_else(|| violation("a node does not answer"))?
            .build)
    }
}
