//! Kills `cybermesh gateway` repeatedly while it signs the records of a source topic.
//!
//! **Checks**: each record has exactly one event, no stream has a gap, and every event is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{Connection, Sender, TopicSpec, ensure_topics, scan};
use cybermesh_ingest::source::Record;
use cybermesh_proto::event::SignedEvent;

use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::Sent;
use crate::producers::{self, KafkaProducers};
use crate::{Plan, TestCluster, TestError, broker};

/// The topic of unsigned records.
const TOPIC: &str = "ids.alerts";
/// The number of source partitions, and thus of gateway streams.
const PARTITIONS: u32 = 3;
/// The longest random delay before a kill, longer than a transaction takes.
const KILL_MS_MAX: u64 = 1000;
/// The gateway's configuration file.
const SETTINGS: &str = r#"
network = "cybermesh"
tenant = "acme"

[[source]]
topic = "ids.alerts"
number = 0
to = "ai.anomalies.v1"
begin = "oldest"

[source.event]
type = "Scan.Detect.v1"
entity_kind = "ip"
entity_value = "${record.src}"
severity_id = 1
confidence_bp = 1000
"#;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of applied events, one for each record.
    pub events: usize,
    /// The last number of each stream.
    pub streams: Vec<usize>,
    /// The number of kills of the gateway.
    pub kills: u64,
    /// The time until every event had an outcome, in seconds.
    pub seconds: u64,
}

/// Spreads `kills` kills over `events` records.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let started = Instant::now();
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let spec = TopicSpec {
        name: TOPIC.into(),
        partitions: PARTITIONS,
        exact_partitions: true,
        retain_forever: false,
    };
    ensure_topics(&connection, &[spec]).await.map_err(std::io::Error::other)?;
    // This call waits until the nodes have created their topics.
    let (_, mut control) = KafkaProducers::start(cluster).await?;
    write(cluster, &connection, events).await?;
    let mut gateway = Gateway::start(cluster)?;
    for kill in 1..=kills {
        let goal = usize::try_from(events * kill / (kills + 1)).unwrap_or_default();
        gateway.until(cluster, &mut control, goal).await?;
        let end = Instant::now() + Duration::from_millis(cluster.random_below(KILL_MS_MAX));
        cluster.until("the kill is due", async |_| Instant::now() >= end).await?;
        drop(gateway);
        gateway = Gateway::start(cluster)?;
    }
    gateway.until(cluster, &mut control, usize::try_from(events).unwrap_or_default()).await?;
    let seconds = started.elapsed().as_secs();
    drop(gateway);
    let refused = control.events.values().filter(|code| !producers::is_applied(**code)).count();
    ensure(refused == 0, || format!("{refused} events were not applied"))?;
    // Records after a killed gateway's open transaction become readable only when the broker aborts it.
    let mut streams = Ok(None);
    cluster
        .until("all events are committed", async |_| {
            streams = check_exactly_once(&connection, events);
            !matches!(streams, Ok(None))
        })
        .await?;
    let streams = streams?.unwrap_or_default();
    cluster.check_invariants(&Sent::new()).await?;
    Ok(Report { events: control.events.len(), streams, kills, seconds })
}

/// Writes numbered records to all partitions.
async fn write(cluster: &mut TestCluster, connection: &Connection, events: u64) -> Result<(), TestError> {
    let sender = Sender::new(connection).map_err(std::io::Error::other)?;
    for number in 0..events {
        let host = number % (1 << 16);
        let value = format!(r#"{{"src":"11.0.{}.{}","number":{number}}}"#, host >> 8, host & 0xff);
        let key = Some(number.to_be_bytes().to_vec());
        let record = Record { key, value: Some(value.into_bytes()), ..Record::default() };
        sender.send(TOPIC, &record, 0).map_err(std::io::Error::other)?;
    }
    let mut delivered = 0;
    let mut refused = 0;
    cluster
        .until("all records are delivered", async |_| {
            for (_, written) in sender.delivery_reports() {
                delivered += 1;
                refused += u64::from(written.is_err());
            }
            delivered >= events
        })
        .await?;
    ensure(refused == 0, || format!("the broker refused {refused} records"))
}

/// Checks the gateway's committed events, and returns the length of each stream, or `None` if events are
/// still missing.
fn check_exactly_once(connection: &Connection, events: u64) -> Result<Option<Vec<usize>>, TestError> {
    let mut records = BTreeSet::new();
    let mut streams = BTreeMap::<u32, BTreeSet<u64>>::new();
    let mut unread = 0;
    let mut twice = 0;
    scan(connection, &[producers::TOPIC.to_owned()], |_, record| {
        let Ok(event) = SignedEvent::decode(&record.value.unwrap_or_default()) else {
            unread += 1;
            return;
        };
        let event = event.event();
        let new = records.insert(event.payload.clone());
        twice += u64::from(!(new & streams.entry(event.stream).or_default().insert(event.seq)));
    })
    .map_err(std::io::Error::other)?;
    ensure(unread == 0 && twice == 0, || {
        format!("{twice} events are duplicates, {unread} records do not decode")
    })?;
    if (records.len() as u64) < events {
        return Ok(None);
    }
    let contiguous = |numbers: &BTreeSet<u64>| numbers.iter().copied().eq(1..=numbers.len() as u64);
    ensure(streams.values().all(contiguous), || "a stream has a gap".to_owned())?;
    Ok(Some(streams.values().map(BTreeSet::len).collect()))
}

/// The gateway process. Dropping the value kills the process with SIGKILL.
struct Gateway(Child);

impl Gateway {
    fn start(cluster: &TestCluster) -> Result<Self, TestError> {
        let folder = &cluster.local.folder;
        let (config, key): (PathBuf, _) = (folder.join("gateway.toml"), cluster.local.producers.first());
        std::fs::write(&config, SETTINGS)?;
        let log = File::options().create(true).append(true).open(folder.join("gateway.log"))?;
        let mut command = Command::new(&cluster.program);
        let bootstrap = cluster.brokers.iter().map(|brokers| &brokers.bootstrap);
        command.args(["gateway", "--broker"]).args(bootstrap);
        command.arg("--config").arg(config).arg("--key").args(key);
        Ok(Self(command.env("CYBERMESH_HOME", folder).stdout(log.try_clone()?).stderr(log).spawn()?))
    }

    /// Waits until `events` events have their outbound records.
    async fn until(
        &mut self,
        cluster: &mut TestCluster,
        control: &mut ControlObserver,
        events: usize,
    ) -> Result<(), TestError> {
        let mut ended = None;
        let published = control.until(cluster, "the gateway's events are published", |control| {
            ended = self.0.try_wait().ok().flatten();
            ended.is_some() || control.events.len() >= events
        });
        published.await?;
        ensure(ended.is_none(), || format!("the gateway exited unexpectedly, {ended:?}: see gateway.log"))
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // The process may have exited already, which `until` reports.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
