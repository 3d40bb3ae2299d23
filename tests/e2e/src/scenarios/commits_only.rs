//! Lets commits records reach the broker without the records of their events, as a hostile bridge can. A restart
//! of all nodes then drops the roots of these heights from memory, as a flood of commits records does.
//!
//! **Checks**: the bridges verify the records of these events with the roots of their nodes, and no record stays
//! unpublished.

use std::time::Duration;

use crate::bridges::{UNPUBLISHED, await_bus};
use crate::error::ensure;
use crate::operator::{await_rest, metric};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, broker};

/// The number of records in each write.
const RECORDS: u64 = 100;
/// Without this ACL, bridges write commits records but no records of events.
const ACL: [&str; 4] = ["--operation", "Write", "--topic", "control.events.v1"];
/// The heights before the restart. A bridge can lag, and it reports its positions only once a second.
const POSITION_HEIGHTS: u64 = 5;
/// Without events, blocks are further apart than this.
const REST: Duration = Duration::from_millis(300);

/// Runs the scenario, and returns the number of unpublished records before the restart.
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
    await_rest(cluster, REST).await?;
    let height = cluster.height().await + POSITION_HEIGHTS;
    let has_stored = async |cluster: &TestCluster| cluster.all(|status| status.certified >= height).await;
    cluster.until("the positions are stored", has_stored).await?;
    let unpublished = metric(cluster, 0, UNPUBLISHED).await?;
    ensure(unpublished > 0, || "all records were published without the ACL".to_owned())?;

    cluster.kill_all()?;
    broker::acls(cluster, "--add", &ACL)?;
    cluster.start_all()?;
    await_bus(cluster, 0).await?;
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(unpublished)
}
