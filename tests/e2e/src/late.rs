//! The broker is away for three times as long as events stay young, while producers go on: far more waits for the nodes then than they
//! read ahead.
//!
//! **Demands**: everything is applied, what is old as late; no node lags in the end, nor holds more memory than its bounds allow.

use std::time::{Duration, Instant};

use cybermesh_proto::Code;

use crate::ask::{lag, metric};
use crate::fault::ensure;
use crate::people::govern;
use crate::steady::memory_mb;
use crate::writers::KafkaProducers;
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
pub struct Tally {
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
pub async fn run(plan: &Plan) -> Result<Tally, TestError> {
    TestCluster::run(plan, async |rig| scenario(rig).await).await
}

async fn scenario(rig: &mut TestCluster) -> Result<Tally, TestError> {
    let (mut writers, mut control) = KafkaProducers::start(rig).await?;
    govern(rig, &["gov", "propose", "change-parameters", &format!("max_age_ms={}", AGE.as_millis())]).await?;
    writers.write_and_wait(rig, &mut control, RECORDS).await?;
    let before = memory(rig)?;

    broker::set_state("down")?;
    let begin = Instant::now();
    while writers.bytes < BYTES {
        writers.write(RECORDS)?;
    }
    rig.until("what was written is old", async |_| begin.elapsed() > 3 * AGE).await?;
    broker::set_state("up")?;

    let begin = Instant::now();
    writers.write_and_wait(rig, &mut control, RECORDS).await?;
    let catch_up = begin.elapsed();
    // Each node reads all of it, whoever hands it in.
    rig.until("every node has read everything", async |rig| {
        for index in 0..rig.n() {
            if !matches!(metric(rig, index, "cybermesh_bus_source_read").await, Ok(read) if read >= writers.written) {
                return false;
            }
        }
        matches!(lag(rig).await, Ok(0))
    })
    .await?;
    let most = memory(rig)?;
    ensure(most < before + MEMORY_MB, || format!("a node took {most:.0} MB, {before:.0} before"))?;
    writers.check_outcomes(rig, &mut control).await?;
    let late = control.events.values().filter(|code| **code == Code::EventAppliedLate).count();
    ensure(late > 0, || "nothing was late".to_owned())?;
    let events = control.events.len();
    rig.check_invariants(&writers.sent_by_correct()).await?;
    Ok(Tally { events, late, catch_up, memory: [before, most] })
}

/// The most memory that a node ever had.
fn memory(rig: &TestCluster) -> Result<f64, TestError> {
    let pids = rig.local.nodes.iter().filter_map(|node| node.pid());
    pids.map(|pid| memory_mb(pid, "VmHWM:")).try_fold(0.0, |most: f64, memory| Ok(most.max(memory?)))
}
