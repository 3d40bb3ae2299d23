//! Lets commits records reach the broker without the records of their events, as a hostile publisher can. A restart
//! of all nodes then drops the roots of these heights from memory, as a flood of commits records does.
//!
//! **Checks**: the nodes verify the late records with the roots in their stores, and no record stays unpublished.

use crate::operator::metric;
use crate::producers::KafkaProducers;
use crate::saved::await_bus;
use crate::{Plan, TestCluster, TestError, broker};

/// The number of records in each write.
const RECORDS: u64 = 100;
/// Without this ACL, publishers write commits records but no records of events.
const ACL: [&str; 4] = ["--operation", "Write", "--topic", "control.events.v1"];
/// A follower's checkpoint is stored with the next block. Further heights allow for a follower that lags.
const CHECKPOINT_HEIGHTS: u64 = 5;

/// Runs the scenario, and returns the number of records that the restarted nodes had to verify.
pub async fn run(plan: &Plan) -> Result<u64, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<u64, TestError> {
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    producers.write_and_wait(cluster, &mut control, RECORDS).await?;

    broker::acls(cluster, "--remove", &ACL)?;
    producers.write(RECORDS)?;
    let is_refused = async |cluster: &TestCluster| {
        cluster
            .running()
            .any(|index| cluster.count_log_lines(index, "Write on the topic control.events.v1") > 0)
    };
    cluster.until("the broker refuses the records of events", is_refused).await?;
    control
        .until(cluster, "a commits record announces missing records", |control| !control.has_all(0))
        .await?;
    let height = cluster.height().await + CHECKPOINT_HEIGHTS;
    let has_stored = async |cluster: &TestCluster| cluster.all(|status| status.certified >= height).await;
    cluster.until("the checkpoints are stored", has_stored).await?;
    let late = metric(cluster, 0, "cybermesh_bus_unpublished_records").await?;

    cluster.kill_all()?;
    broker::acls(cluster, "--add", &ACL)?;
    cluster.start_all()?;
    await_bus(cluster, 0).await?;
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(late)
}
