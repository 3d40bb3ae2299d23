//! Streams are followed while nodes are killed: by the client kit, which goes from node to node, and by the page of a browser, which
//! waits until its node is back.
//!
//! **Demands**: each tells every event once, in order, with the very bytes that Kafka has.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use cybermesh_ingest::kafka::scan;
use cybermesh_proto::message::record_from_bytes;
use sha2::{Digest as _, Sha256};

use crate::error::ensure;
use crate::load::Load;
use crate::operator::metric;
use crate::{Plan, TestCluster, TestError, broker};

/// What is read there and here.
const TOPIC: &str = "control.events.v1";
/// 100 events under way in each lane.
const IN_FLIGHT: usize = 100;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events that each of them told.
    pub received: usize,
    /// Kills of each node.
    pub kills: Vec<u64>,
}

/// Spreads so many kills over so many events.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let nodes: Vec<_> = cluster.local.nodes.iter().map(|node| format!("http://{}", node.plan.http)).collect();
    let folder = cluster.local.folder.clone();
    let mut readers = [
        Reader::start(&folder, "browser", nodes.get(..1).unwrap_or_default())?,
        Reader::start(&folder, "kit", &nodes)?,
    ];
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    for reader in &mut readers {
        cluster
            .until("somebody listens", async |_| !reader.received().is_empty() || reader.has_ended())
            .await?;
    }
    for kill in 0..kills {
        load.await_events(cluster, events / (kills + 1)).await?;
        // The browser's node above all.
        let index = if kill % 2 == 0 { 0 } else { cluster.least_killed() };
        cluster.kill(index)?;
        cluster.start_node(index)?;
        cluster.ready().await?;
    }
    load.await_events(cluster, events.saturating_sub(load.done())).await?;
    let sent = load.finish().await?;
    cluster
        .until("every record is published", async |cluster| {
            matches!(metric(cluster, 0, "cybermesh_bus_unpublished_records").await, Ok(0))
        })
        .await?;
    let published = published(cluster)?;
    for reader in &mut readers {
        cluster
            .until(reader.name, async |_| reader.received().len() >= published.len() || reader.has_ended())
            .await?;
        let received = reader.received();
        let same =
            received.iter().zip(&published).take_while(|(received, published)| received == published).count();
        ensure(received == published, || {
            format!(
                "{} told {} of {} events, the first {same} alike",
                reader.name,
                received.len(),
                published.len()
            )
        })?;
    }
    cluster.check_invariants(&sent).await?;
    Ok(Report { received: published.len(), kills: cluster.kills.clone() })
}

/// The hashes of all records of events, in the order of their blocks.
fn published(cluster: &TestCluster) -> Result<Vec<String>, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let mut all = Vec::new();
    scan(&connection, &[TOPIC.to_owned()], |_, record| all.extend(record.value))
        .map_err(std::io::Error::other)?;
    let placed = |value: Vec<u8>| {
        let record = record_from_bytes(&value).map_err(std::io::Error::other)?;
        Ok::<_, TestError>(((record.height, record.index), format!("{:x}", Sha256::digest(&value))))
    };
    let mut all = all.into_iter().map(placed).collect::<Result<Vec<_>, _>>()?;
    all.sort();
    Ok(all.into_iter().map(|(_, hash)| hash).collect())
}

/// Somebody who listens, with what he wrote down.
struct Reader {
    name: &'static str,
    output: PathBuf,
    process: Child,
}

impl Reader {
    fn start(folder: &Path, name: &'static str, nodes: &[String]) -> Result<Self, TestError> {
        let python = std::env::var("KAFKA_PYTHON").map_err(|_| broker::missing())?;
        let output = folder.join(name);
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("follow.py");
        let mut command = Command::new(python);
        let process = command.arg(script).arg(name).args(nodes).stdout(File::create(&output)?).spawn()?;
        Ok(Self { name, output, process })
    }

    /// The hashes of what he heard.
    fn received(&self) -> Vec<String> {
        let output = std::fs::read_to_string(&self.output).unwrap_or_default();
        output.lines().filter_map(|line| Some(line.split_once(' ')?.1.to_owned())).collect()
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // He may have ended by himself.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
