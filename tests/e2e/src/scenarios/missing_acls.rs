//! Removes each Kafka ACL that the nodes need, one at a time.
//!
//! **Checks**: a node logs which ACL to grant. Once the ACL is restored, the nodes continue without losing a
//! record.

use cybermesh_support::size;

use crate::operator::metric;
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, bridges, broker};

/// The number of events in each write, enough to include invalid records.
const RECORDS: u64 = 850;

/// Each ACL as arguments of `kafka-acls.sh`, with the log message that its absence causes.
const ACLS: [(&[&str], &str); 5] = [
    (&["--operation", "Read", "--topic", "ai.anomalies.v1"], "Read on the topic ai.anomalies.v1"),
    (
        &[
            "--operation",
            "Read",
            "--group",
            "cybermesh-node-1",
            "--group",
            "cybermesh-node-2",
            "--group",
            "cybermesh-node-3",
            "--group",
            "cybermesh-node-4",
        ],
        "Read on the group cybermesh-",
    ),
    (&["--operation", "Read", "--topic", "control.events.v1"], "Read on the topic control.events.v1"),
    (&["--operation", "Write", "--topic", "control.events.v1"], "Write on the topic control.events.v1"),
    (&["--operation", "Write", "--topic", "ai.anomalies.v1.dlq"], "Write on the topic ai.anomalies.v1.dlq"),
];

/// Runs the scenario and returns the logged messages.
pub async fn run(plan: &Plan) -> Result<Vec<String>, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Vec<String>, TestError> {
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let mut lines = Vec::new();
    for (acl, line) in ACLS {
        let logged = |cluster: &TestCluster| {
            (0..cluster.n()).flat_map(|index| cluster.log_lines(index, line)).collect::<Vec<_>>()
        };
        let before = logged(cluster).len();
        broker::acls(cluster, "--remove", acl)?;
        // The restart makes the node check its read access again.
        let index = bridges::writer(cluster).await.unwrap_or_else(|| cluster.least_killed());
        let reads = cluster.count_log_lines(index, "\"inbound_started\"");
        cluster.kill(index)?;
        cluster.start_node(index)?;
        // Only many records surely contain an invalid one, which needs a dead letter.
        producers.write(if line.ends_with(".dlq") { RECORDS } else { size(50, RECORDS) })?;
        cluster
            .until(&format!("a node logs: {line}"), async |cluster| logged(cluster).len() > before)
            .await?;
        broker::acls(cluster, "--add", acl)?;
        cluster
            .until("the restarted node reads again", async |cluster| {
                let problems = metric(cluster, index, "cybermesh_bus_topic_problems").await;
                cluster.count_log_lines(index, "\"inbound_started\"") > reads && matches!(problems, Ok(0))
            })
            .await?;
        producers.write_and_wait(cluster, &mut control, size(50, RECORDS)).await?;
        lines.extend(logged(cluster).pop());
    }
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(lines)
}
