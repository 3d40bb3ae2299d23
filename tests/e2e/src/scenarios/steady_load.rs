//! Measures the CPU use, memory and memory growth of nodes under a steady load.
//!
//! The figures depend on the machine, so they are only reported. The usual final checks still apply.

use std::time::{Duration, Instant};

use cybermesh_local::processor_us;
use tokio::time::interval;

use crate::load::Load;
use crate::operator::memory_mb;
use crate::{Plan, TestCluster, TestError};

/// The duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(30);
/// Memory growth is measured over this final period, when the caches are full. A short run uses its second
/// half.
const GROWTH_SECONDS: f64 = 300.0;
/// The sampling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The events in flight for each session, enough to keep the rate during a view change.
const IN_FLIGHT: usize = 500;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The usage of each idle node.
    pub idle: Vec<Usage>,
    /// The usage of each node under load.
    pub busy: Vec<Usage>,
    /// The number of applied events.
    pub applied: u64,
}

/// The resource usage of a node over one period.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Processor time, in % of a core.
    pub processor: f64,
    /// Resident memory at the end, in MB.
    pub memory: f64,
    /// The memory growth at the end of the period, in % per minute.
    pub growth: f64,
}

/// Runs for `seconds` at `rate` events per second.
pub async fn run(plan: &Plan, seconds: u64, rate: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| measure(cluster, seconds, rate).await).await
}

async fn measure(cluster: &mut TestCluster, seconds: u64, rate: u64) -> Result<Report, TestError> {
    let idle = watch(cluster, IDLE.min(Duration::from_secs(seconds))).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, rate)?;
    let busy = watch(cluster, Duration::from_secs(seconds)).await?;
    let applied = cluster.check_invariants(&load.finish().await?).await?.applied;
    Ok(Report { idle, busy, applied })
}

/// Samples all nodes for the duration `time`.
async fn watch(cluster: &mut TestCluster, time: Duration) -> Result<Vec<Usage>, TestError> {
    let pids: Vec<_> = cluster.local.nodes.iter().filter_map(|node| node.pid()).collect();
    let processor = || pids.iter().map(|pid| processor_us(&pid.to_string()).unwrap_or_default());
    let started = Instant::now();
    let before = processor().collect::<Vec<_>>();
    let mut ticks = interval(POLL_INTERVAL);
    let mut memory = vec![Vec::new(); pids.len()];
    while started.elapsed() < time {
        ticks.tick().await;
        cluster.check_alive()?;
        for (points, pid) in memory.iter_mut().zip(&pids) {
            points.push((started.elapsed().as_secs_f64(), memory_mb(*pid, "VmRSS:")?));
        }
    }
    let spent = before.iter().zip(processor()).map(|(before, now)| Duration::from_micros(now - before));
    let used = spent.zip(&memory).map(|(spent, memory)| Usage {
        processor: 100.0 * spent.div_duration_f64(started.elapsed()),
        memory: memory.last().map(|(_, memory)| *memory).unwrap_or_default(),
        growth: growth(memory),
    });
    Ok(used.collect())
}

/// Returns the least-squares slope of the final `(seconds, amount)` samples, in % of their mean per minute.
fn growth(points: &[(f64, f64)]) -> f64 {
    let end = points.last().map(|(at, _)| *at).unwrap_or_default();
    let from = end - GROWTH_SECONDS.min(end / 2.0);
    let points: Vec<_> = points.iter().filter(|(at, _)| *at >= from).collect();
    let count = u32::try_from(points.len()).map_or(f64::MAX, f64::from);
    let middle = points.iter().map(|(at, _)| at).sum::<f64>() / count;
    let mean = points.iter().map(|(_, amount)| amount).sum::<f64>() / count;
    let rise = points.iter().map(|(at, amount)| (at - middle) * (amount - mean)).sum::<f64>();
    let run = points.iter().map(|(at, _)| (at - middle).powi(2)).sum::<f64>();
    100.0 * 60.0 * rise / run / mean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_covers_only_the_last_five_minutes() {
        let second = |at: u32| (f64::from(at), if at < 300 { f64::from(at) } else { 300.0 });
        assert!(
            growth(&(0..=600).map(second).collect::<Vec<_>>()).abs() < 1e-9,
            "earlier growth must not count"
        );
        let steady: Vec<_> = (0..=600).map(|at| (f64::from(at), 100.0 + f64::from(at))).collect();
        // The samples grow by 1 per second around a mean of 550.
        assert!((growth(&steady) - 6000.0 / 550.0).abs() < 1e-9);
    }
}
