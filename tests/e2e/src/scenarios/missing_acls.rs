//! The nodes may not do something at the brokers that they need there: one right after the other is taken from them.
//!
//! **Demands**: for each there is a line of its own, that says what to grant; with it they go on, and nothing is missing.

use crate::operator::{metric, publisher};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, broker};

/// 850 records: some of them are fit for no block.
const RECORDS: u64 = 850;

/// A right, as the tool of Apache Kafka takes it, and what nodes say without it.
const ACLS: [(&[&str], &str); 6] = [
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
    (&["--operation", "Write", "--topic", "control.events.v1"], "Write on the topics control."),
    (&["--operation", "Write", "--topic", "ai.anomalies.v1.dlq"], "Write on the topics ai.anomalies.v1.dlq"),
    (
        &["--operation", "Write", "--transactional-id", "cybermesh-publisher"],
        "Write on the transactional id cybermesh-publisher",
    ),
];

/// Gives what nodes said.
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
        // Whoever comes next begins a term, and whoever is back reads from the start.
        let index = publisher(cluster).map_or_else(|| cluster.least_killed(), |(_, index)| index);
        let reads = cluster.count_log_lines(index, "\"inbound_started\"");
        cluster.kill(index)?;
        cluster.start_node(index)?;
        producers.write(RECORDS)?;
        cluster
            .until(&format!("a node says: {line}"), async |cluster| logged(cluster).len() > before)
            .await?;
        broker::acls(cluster, "--add", acl)?;
        cluster
            .until("that node reads again", async |cluster| {
                let wrong = metric(cluster, index, "cybermesh_bus_topic_problems").await;
                cluster.count_log_lines(index, "\"inbound_started\"") > reads && matches!(wrong, Ok(0))
            })
            .await?;
        producers.write_and_wait(cluster, &mut control, RECORDS).await?;
        lines.extend(logged(cluster).pop());
    }
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(lines)
}
