//! Runs each node on a [machine](crate::machines) of its own, and breaks the network between them
//! under load.
//!
//! **Checks**: every scenario ends with the same checker, which compares the answers that clients
//! got with the nodes' histories, and each node's status with the fault. The checker prints each
//! figure beside its limit.

mod checker;
mod timeline;

use std::time::Duration;

use cybermesh_support::Need;
use tokio::time::{interval, timeout};

use self::checker::Observations;
use self::timeline::{Timeline, now};
use crate::load::Load;
use crate::machines::Machines;
use crate::{Plan, TestCluster, TestError};

/// The highest rate in events per second, which is rounded down to equal shares for the nodes.
/// Seven debug builds must fit on two cores, also while they gossip.
const RATE: u64 = 12;
/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 50;
/// The interval between runs of `cybermesh status`.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// The exit code of `cybermesh status` for an unhealthy cluster.
const UNHEALTHY: i32 = 3;
/// The observation ends when all nodes have been healthy for this time.
const CALM: Duration = Duration::from_secs(4);
/// The observation ends this long after the repair at the latest.
const RECOVERY_MAX: Duration = Duration::from_secs(45);
/// The durations of the cuts of a flapping network, in ms. They lie on both sides of the nodes'
/// timeouts.
const FLAPS_MS: [u64; 6] = [300, 2500, 700, 4000, 1200, 2000];
/// The time for which a flapping network works between two cuts.
const FLAP_PAUSE: Duration = Duration::from_millis(800);

/// A fault of the network.
#[derive(Clone, Copy)]
enum Fault {
    /// Drops the packets for which the function of sender and receiver is true.
    Cut(fn(u8, u8) -> bool),
    /// Makes and repairs such a cut again and again.
    Flap(fn(u8, u8) -> bool),
    /// Drops this percentage of all packets.
    Loss(u8),
    /// Delays every packet between nodes by this many ms.
    Delay(u64),
    /// Changes the addresses of these machines.
    Move(&'static [u8]),
}

/// A cluster, its fault, and the expected effect. Nodes are numbered from 1.
pub struct Scenario {
    /// The name of the test.
    pub name: &'static str,
    nodes: u8,
    fault: Fault,
    /// The duration of the fault, or the shortest observation after a move.
    seconds: u64,
    /// The nodes that the fault leaves without a quorum.
    stranded: &'static [u8],
}

impl Scenario {
    /// Returns what the fault needs beside network namespaces.
    #[must_use]
    pub fn needs(&self) -> &'static [Need] {
        if matches!(self.fault, Fault::Delay(_)) {
            &[Need::Delay]
        } else {
            &[]
        }
    }
}

const fn scenario(
    name: &'static str,
    nodes: u8,
    fault: Fault,
    seconds: u64,
    stranded: &'static [u8],
) -> Scenario {
    Scenario {
        name,
        nodes,
        fault,
        seconds,
        stranded,
    }
}

/// Separates the nodes 1 and 2 from all others.
const fn split(from: u8, to: u8) -> bool {
    (from <= 2) != (to <= 2)
}

/// Separates the nodes 1 to 3 from the nodes 5 to 7. Node 4 reaches both sides.
const fn bridge(from: u8, to: u8) -> bool {
    (from < 4 && to > 4) || (from > 4 && to < 4)
}

/// The scenarios of the group `hosts`.
pub const SCENARIOS: &[Scenario] = &[
    scenario("split-3", 4, Fault::Cut(split), 3, &[1, 2, 3, 4]),
    scenario("split-15", 4, Fault::Cut(split), 15, &[1, 2, 3, 4]),
    scenario("split-40", 4, Fault::Cut(split), 40, &[1, 2, 3, 4]),
    scenario("majority-3", 7, Fault::Cut(split), 3, &[1, 2]),
    scenario("majority-15", 7, Fault::Cut(split), 15, &[1, 2]),
    scenario("majority-40", 7, Fault::Cut(split), 40, &[1, 2]),
    // Three of five nodes are a majority, but no quorum.
    scenario("three-of-five", 5, Fault::Cut(split), 10, &[1, 2, 3, 4, 5]),
    scenario("one-way-in", 5, Fault::Cut(|_, to| to == 1), 10, &[1]),
    scenario("one-way-out", 5, Fault::Cut(|from, _| from == 1), 10, &[1]),
    scenario(
        "black-hole",
        4,
        Fault::Cut(|from, to| from == 1 || to == 1),
        10,
        &[1],
    ),
    scenario(
        "cut-link",
        4,
        Fault::Cut(|from, to| matches!((from, to), (1, 2) | (2, 1))),
        20,
        &[],
    ),
    scenario("bridge", 7, Fault::Cut(bridge), 25, &[]),
    scenario("flapping", 4, Fault::Flap(split), 0, &[1, 2, 3, 4]),
    scenario("loss", 5, Fault::Loss(10), 20, &[]),
    scenario("delay", 4, Fault::Delay(40), 20, &[]),
    scenario("moved", 4, Fault::Move(&[1]), 10, &[]),
    // The two nodes can learn each other's addresses only from a third node.
    scenario("two-moved", 5, Fault::Move(&[1, 2]), 10, &[]),
];

/// Runs one scenario and prints its figures. `slack` multiplies the limits of times and shares, for
/// a slow or busy machine.
pub async fn run(plan: &Plan, scenario: &Scenario, slack: u32) -> Result<(), TestError> {
    let mut machines = Machines::new(plan, scenario.nodes)?;
    let plan = machines.plan.clone();
    TestCluster::run(&plan, async |cluster| {
        let observations = observe(cluster, &mut machines, scenario).await?;
        checker::check(scenario, &observations, slack)
    })
    .await
}

async fn observe(
    cluster: &mut TestCluster,
    machines: &mut Machines,
    scenario: &Scenario,
) -> Result<Observations, TestError> {
    let mut load = Load::paced(cluster, IN_FLIGHT, RATE)?;
    let timeline = Timeline::start(cluster);
    load.await_events(cluster, RATE).await?;
    let started = now();
    cluster
        .until("all nodes are healthy", async |_| {
            timeline.is_calm(started, Duration::ZERO)
        })
        .await?;

    inject(cluster, machines, scenario.fault).await?;
    let began = now();
    let duration = Duration::from_secs(scenario.seconds);
    let mut status_failed = None;
    if !scenario.stranded.is_empty()
        && timeout(duration, await_verdict(cluster, scenario))
            .await
            .is_ok()
    {
        status_failed = Some(now());
    }
    pass_time(cluster, began + duration).await?;
    machines.repair()?;
    // The network works again as soon as a machine has its new address.
    let repaired = if matches!(scenario.fault, Fault::Move(_)) {
        began
    } else {
        now()
    };
    let has_recovered =
        async |_: &TestCluster| timeline.is_calm(repaired, CALM) || now() > repaired + RECOVERY_MAX;
    cluster.until("the nodes recover", has_recovered).await?;
    let final_status = crate::operator::verdict(cluster).await.1;

    let samples = timeline.finish();
    let sent = load.finish().await?;
    let chain = cluster.check_invariants(&sent).await?;
    let clock_alarms = (0..cluster.n())
        .map(|index| cluster.count_log_lines(index, "Clock("))
        .sum();
    Ok(Observations {
        began,
        repaired,
        status_failed,
        final_status,
        samples,
        told: load.told,
        chain,
        clock_alarms,
    })
}

async fn inject(
    cluster: &mut TestCluster,
    machines: &mut Machines,
    fault: Fault,
) -> Result<(), TestError> {
    match fault {
        Fault::Cut(drops) => machines.cut(drops),
        Fault::Loss(percent) => machines.lose(percent),
        Fault::Delay(ms) => machines.delay(cluster, Duration::from_millis(ms)).await,
        Fault::Move(numbers) => {
            for number in numbers {
                machines.change_address(*number)?;
            }
            Ok(())
        }
        Fault::Flap(drops) => {
            for cut_ms in FLAPS_MS {
                machines.repair()?;
                pass_time(cluster, now() + FLAP_PAUSE).await?;
                machines.cut(drops)?;
                pass_time(cluster, now() + Duration::from_millis(cut_ms)).await?;
            }
            Ok(())
        }
    }
}

async fn pass_time(cluster: &mut TestCluster, end: Duration) -> Result<(), TestError> {
    cluster
        .until("the fault has lasted long enough", async |_| now() >= end)
        .await
}

/// Waits until `status` names the stranded nodes. They are a warning while the others have a quorum.
async fn await_verdict(cluster: &TestCluster, scenario: &Scenario) {
    let has_quorum = 3 * scenario.stranded.len() < usize::from(scenario.nodes);
    let expected = Some(if has_quorum { 0 } else { UNHEALTHY });
    let mut ticks = interval(STATUS_INTERVAL);
    loop {
        let (code, text) = crate::operator::verdict(cluster).await;
        if code == expected && text.contains("not ready") {
            return;
        }
        ticks.tick().await;
    }
}
