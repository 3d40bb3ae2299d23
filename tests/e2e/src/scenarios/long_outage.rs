//! The broker is away for three times as long as events stay young, while producers go on: far more waits for the nodes then than they
//! read ahead.
//!
//! **Demands**: everything is applied, what is old as late; no node lags in the end, nor holds more memory than its bounds allow.

use std::time::{Duration, Instant};

use cybermesh_proto::Code;

use crate::error::ensure;
use crate::operator::{govern, lag, memory_mb, metric};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, broker};

/// 5 s until an event is late.
const AGE: Duration = Duration::from_secs(5);
/// 10 MB of records: ten times what the client of a node reads ahead.
const BYTES: u64 = 10_000_000;
/// 256 MB more than before: what waits in all partitions, in the mempool and in the caches of the stores.
const MEMORY_MB: f64 = 256.0;
/// 300 events at a time.
const RECORDS: u64 = 300;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events decided.
    pub events: usize,
    /// Those of them that were late.
    pub late: usize,
    /// From the broker's return until everything had its record.
    pub catch_up: Duration,
    /// The most memory of a node, in MB: before, and while it caught up.
    pub memory: [f64; 2],
}

/// Takes the broker away once.
pub async fn run(plan: &Plan) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Report, TestError> {
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    govern(cluster, &["gov", "propose", "change-parameters", &format!("max_age_ms={}", AGE.as_millis())])
        .await?;
    producers.write_and_wait(cluster, &mut control, RECORDS).await?;
    let before = memory(cluster)?;

    broker::set_state("down")?;
    let started = Instant::now();
    while producers.bytes < BYTES {
        producers.write(RECORDS)?;
    }
    cluster.until("what was written is old", async |_| started.elapsed() > 3 * AGE).await?;
    broker::set_state("up")?;

    let started = Instant::now();
    producers.write_and_wait(cluster, &mut control, RECORDS).await?;
    let catch_up = started.elapsed();
    // Each node reads all of it, whoever hands it in.
    cluster.until("every node has read everything", async |cluster| {
        for index in 0..cluster.n() {
            if !matches!(metric(cluster, index, "cybermesh_bus_source_read").await, Ok(read) if read >= producers.written) {
                return false;
            }
        }
        matches!(lag(cluster).await, Ok(0))
    })
    .await?;
    let most = memory(cluster)?;
    ensure(most < before + MEMORY_MB, || format!("a node took {most:.0} MB, {before:.0} before"))?;
    producers.check_outcomes(cluster, &mut control).await?;
    let late = control.events.values().filter(|code| **code == Code::EventAppliedLate).count();
    ensure(late > 0, || "nothing was late".to_owned())?;
    let events = control.events.len();
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(Report { events, late, catch_up, memory: [before, most] })
}

/// The most memory that a node ever had.
fn memory(cluster: &TestCluster) -> Result<f64, TestError> {
    let pids = cluster.local.nodes.iter().filter_map(|node| node.pid());
    pids.map(|pid| memory_mb(pid, "VmHWM:")).try_fold(0.0, |most: f64, memory| Ok(most.max(memory?)))
}
