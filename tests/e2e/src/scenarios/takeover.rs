//! Kills, freezes and cuts off the writing bridge under a steady load.
//!
//! **Checks**: without faults, at most 0.1 % of the records are repeats. Records go on within 2 s after each fault, and
//! a consumer sees no gap, also when the frozen bridge resumes. The node of a killed bridge starts a new one.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_proto::Height;
use rustix::process::Signal;

use crate::broker_proxy::BrokerProxy;
use crate::control::ControlObserver;
use crate::figures::{self, Figure};
use crate::load::Load;
use crate::operator::largest;
use crate::{Plan, TestCluster, TestError, bridges};

/// The load in events per second. The events come by gRPC, so that the inbound takeover adds no delay.
const RATE: u64 = 100;
const IN_FLIGHT: usize = 200;
/// The number of events before each fault. They take longer than the metrics need to show the writer.
const BETWEEN_FAULTS: usize = 500;
const TAKEOVER_MS_MAX: u32 = 2000;
const REPEATS_PERCENT_MAX: f64 = 0.1;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Frozen,
    CutOff,
}

/// Counts the repeats among the records of `events` events, and then causes each fault `rounds` times.
pub async fn run(plan: &Plan, events: usize, rounds: u64, slack: u32) -> Result<(), TestError> {
    TestCluster::run(plan, async |cluster| figures::check(measure(cluster, events, rounds).await?, slack))
        .await
}

async fn measure(cluster: &mut TestCluster, events: usize, rounds: u64) -> Result<Vec<Figure>, TestError> {
    let proxies = BrokerProxy::for_each_node(cluster).await?;
    let mut control = ControlObserver::start(cluster).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, RATE)?;
    control.await_events(cluster, BETWEEN_FAULTS).await?;
    let before = control.counts();
    control.await_events(cluster, events).await?;
    let mut figures = vec![control.repeats_since(before, "without faults", REPEATS_PERCENT_MAX)];

    for fault in [Fault::Killed, Fault::Frozen, Fault::CutOff] {
        let mut longest = Duration::ZERO;
        for _ in 0..rounds {
            let writer = bridges::await_writer(cluster).await?;
            let proxy = proxies.get(writer).ok_or_else(|| std::io::Error::other("no such proxy"))?;
            control.poll()?;
            match fault {
                Fault::Killed => bridges::signal(cluster, writer, Signal::KILL)?,
                Fault::Frozen => bridges::signal(cluster, writer, Signal::STOP)?,
                Fault::CutOff => proxy.is_cut.store(true, Ordering::Relaxed),
            }
            let started = Instant::now();
            // The bridge cannot have written a height that no node had certified.
            control.await_height_above(Height::new(
                largest(cluster, "cybermesh_engine_certified_height").await?,
            ))?;
            longest = longest.max(started.elapsed());
            control.await_events(cluster, BETWEEN_FAULTS).await?;
            proxy.is_cut.store(false, Ordering::Relaxed);
            bridges::signal(cluster, writer, Signal::CONT)?;
            bridges::await_up(cluster).await?;
            control.await_events(cluster, BETWEEN_FAULTS).await?;
        }
        let name = format!("longest pause of the records, writer {fault:?}");
        figures.push(Figure::ms(name, longest, TAKEOVER_MS_MAX));
    }
    println!("  {} records with {} repeats in the whole run", control.read, control.repeated);
    cluster.check_invariants(&load.finish().await?).await?;
    Ok(figures)
}
