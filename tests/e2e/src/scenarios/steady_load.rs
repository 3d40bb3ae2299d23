//! A steady load for minutes: what nodes take of the processor and of memory, and whether their memory grows.
//!
//! **Tells** these figures and judges none of them: they are the machine's as well. The account of events is judged as ever.

use std::time::{Duration, Instant};

use cybermesh::local::processor_us;
use tokio::time::interval;

use crate::load::Load;
use crate::operator::memory_mb;
use crate::{Plan, TestCluster, TestError};

/// 30 s without a load, at first.
const IDLE: Duration = Duration::from_secs(30);
/// 5 min at the end of a load tell how memory grows: by then caches are full. Of a short load, its second half.
const GROWTH_SECONDS: f64 = 300.0;
/// 1 s between two looks at a node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// 500 events under way in each lane: the pace is kept through a change of views.
const IN_FLIGHT: usize = 500;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Each node without a load.
    pub idle: Vec<Usage>,
    /// Each node under the load.
    pub busy: Vec<Usage>,
    /// Events applied, once each.
    pub applied: u64,
}

/// What a node used in a while.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Processor time, in % of a core.
    pub processor: f64,
    /// Resident memory at the end, in MB.
    pub memory: f64,
    /// How its memory grew in the end, in % a minute.
    pub growth: f64,
}

/// So many minutes at so many events a second.
pub async fn run(plan: &Plan, minutes: u64, rate: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| measure(cluster, minutes, rate).await).await
}

async fn measure(cluster: &mut TestCluster, minutes: u64, rate: u64) -> Result<Report, TestError> {
    let idle = watch(cluster, IDLE).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, rate)?;
    let busy = watch(cluster, Duration::from_secs(60 * minutes)).await?;
    let applied = cluster.check_invariants(&load.finish().await?).await?.applied;
    Ok(Report { idle, busy, applied })
}

/// Looks at all nodes for a while.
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

/// How steeply the end of these points (seconds, amount) rises, in % of their mean a minute: the line that is nearest to all.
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
        assert!(growth(&(0..=600).map(second).collect::<Vec<_>>()).abs() < 1e-9, "it grew before only");
        let steady: Vec<_> = (0..=600).map(|at| (f64::from(at), 100.0 + f64::from(at))).collect();
        // One a second around a mean of 550.
        assert!((growth(&steady) - 6000.0 / 550.0).abs() < 1e-9);
    }
}
