//! The nodes may not do something at the brokers that they need there: one right after the other is taken from them.
//!
//! **Demands**: for each there is a line of its own, that says what to grant; with it they go on, and nothing is missing.

use crate::ask::metric;
use crate::bus::publisher;
use crate::writers::KafkaProducers;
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
    TestCluster::run(plan, async |rig| scenario(rig).await).await
}

async fn scenario(rig: &mut TestCluster) -> Result<Vec<String>, TestError> {
    let (mut writers, mut control) = KafkaProducers::start(rig).await?;
    let mut lines = Vec::new();
    for (acl, line) in ACLS {
        let logged =
            |rig: &TestCluster| (0..rig.n()).flat_map(|index| rig.log_lines(index, line)).collect::<Vec<_>>();
        let before = logged(rig).len();
        broker::acls(rig, "--remove", acl)?;
        // Whoever comes next begins a term, and whoever is back reads from the start.
        let index = publisher(rig).map_or_else(|| rig.least_killed(), |(_, index)| index);
        let reads = rig.count_log_lines(index, "\"reads\"");
        rig.kill(index)?;
        rig.start_node(index)?;
        writers.write(RECORDS)?;
        rig.until(&format!("a node says: {line}"), async |rig| logged(rig).len() > before).await?;
        broker::acls(rig, "--add", acl)?;
        rig.until("that node reads again", async |rig| {
            let wrong = metric(rig, index, "cybermesh_bus_topics_wrong").await;
            rig.count_log_lines(index, "\"reads\"") > reads && matches!(wrong, Ok(0))
        })
        .await?;
        writers.write_and_wait(rig, &mut control, RECORDS).await?;
        lines.extend(logged(rig).pop());
    }
    writers.check_outcomes(rig, &mut control).await?;
    rig.check_invariants(&writers.sent_by_correct()).await?;
    Ok(lines)
}
