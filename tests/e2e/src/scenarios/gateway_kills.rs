//! Kills `cybermesh gateway` repeatedly while it signs the records of a source topic.
//!
//! **Checks**: each record has exactly one event, no stream has a gap, and every event is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use cybermesh_kafka::{Connection, TopicPartition, TopicSpec, review_topics, scan};
use cybermesh_proto::event::{BareEvent, Bundle};
use cybermesh_proto::message::record_from_bytes;

use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::Sent;
use crate::producers::{self, KafkaProducers};
use crate::{Plan, TestCluster, TestError, broker};

/// The topic of unsigned records.
const TOPIC: &str = "ids.alerts";
/// The number of source partitions, and thus of gateway streams.
const PARTITIONS: u32 = 3;
/// The size of each record, which becomes the payload.
const RECORD_BYTES: usize = 512;
/// The longest random delay before a kill, longer than a batch takes.
const KILL_DELAY_MAX: Duration = Duration::from_millis(200);
/// The gateway's configuration file.
const SETTINGS: &str = r#"
network = "cybermesh"
tenant = "acme"

[[source]]
topic = "ids.alerts"
number = 0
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
    /// The events that the producer has sent.
    pub written: Written,
    /// The number of kills of the producer.
    pub kills: u64,
    /// The time until every event had an outcome, in seconds.
    pub seconds: u64,
}

/// The events on a topic.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The last number of each stream.
    pub streams: Vec<usize>,
    /// The number of Kafka records, which on the source topic are bundles.
    pub bundles: usize,
    /// The number of further copies of events.
    pub copies: usize,
}

/// Spreads `kills` kills over `events` records.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let started = Instant::now();
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    create_topic(&connection).await?;
    // This call waits until the nodes have created their topics.
    let (_, mut control) = KafkaProducers::start(cluster).await?;
    write(&connection, 0..events / (kills + 1))?;
    let mut gateway = Gateway::start(cluster)?;
    for kill in 1..=kills {
        let (goal, next) = (events * kill / (kills + 1), events * (kill + 1) / (kills + 1));
        gateway.until(cluster, &mut control, usize::try_from(goal).unwrap_or_default()).await?;
        // New records arrive just before each kill, so that the gateway is at work.
        write(&connection, goal..next)?;
        await_random_moment(cluster, KILL_DELAY_MAX).await;
        drop(gateway);
        gateway = Gateway::start(cluster)?;
    }
    gateway.until(cluster, &mut control, usize::try_from(events).unwrap_or_default()).await?;
    let seconds = started.elapsed().as_secs();
    drop(gateway);
    let refused = control.events.values().filter(|code| !producers::is_applied(**code)).count();
    ensure(refused == 0, || format!("{refused} events were not applied"))?;
    let written = Written::check_decided(&connection, events)?;
    let written = written.ok_or_else(|| TestError::Violation("a record has no event".into()))?;
    cluster.check_invariants(&Sent::new()).await?;
    Ok(Report { events: control.events.len(), written, kills, seconds })
}

/// Chooses the moment of a kill.
#[allow(clippy::disallowed_methods, reason = "the delay is the input of the test, and awaits no condition")]
pub(super) async fn await_random_moment(cluster: &mut TestCluster, delay_max: Duration) {
    let micros = cluster.random_below(u64::try_from(delay_max.as_micros()).unwrap_or(u64::MAX));
    tokio::time::sleep(Duration::from_micros(micros)).await;
}

async fn create_topic(connection: &Connection) -> Result<(), TestError> {
    let spec = TopicSpec {
        name: TOPIC.into(),
        partitions: PARTITIONS,
        exact_partitions: true,
        retain_forever: false,
    };
    Ok(review_topics(connection, &[spec], &mut Default::default())
        .await
        .map(drop)
        .map_err(std::io::Error::other)?)
}

/// Writes numbered records to all partitions.
fn write(connection: &Connection, numbers: Range<u64>) -> Result<(), TestError> {
    let record = |(number, partition): (u64, u32)| {
        let host = number % (1 << 16);
        let value = format!(r#"{{"src":"11.0.{}.{}","number":{number},"text":""#, host >> 8, host & 0xff);
        let value = format!(r#"{value:x<width$}"}}"#, width = RECORD_BYTES - 2);
        (TopicPartition { topic: TOPIC.into(), partition }, value.into_bytes())
    };
    let records = Vec::from_iter(numbers.zip((0..PARTITIONS).cycle()).map(record));
    // A client's queue takes 100,000 records.
    records.chunks(50_000).try_for_each(|records| broker::write(connection, records.to_vec()))
}

impl Written {
    /// Checks the bundles on the source topic.
    pub(super) fn check(connection: &Connection, events: u64) -> Result<Option<Self>, TestError> {
        Self::check_topic(connection, producers::TOPIC, events, |value| {
            let bundle = Bundle::decode(value).ok()?;
            bundle
                .events()
                .iter()
                .map(|signed| BareEvent::decode(signed.event_bytes().to_vec()).ok())
                .collect()
        })
    }

    /// Checks the events that the chain has applied.
    fn check_decided(connection: &Connection, events: u64) -> Result<Option<Self>, TestError> {
        Self::check_topic(connection, "control.events.v1", events, |value| {
            let leaf = record_from_bytes(&value).ok()?.leaf?;
            Some(vec![BareEvent::decode(leaf.event[..].to_vec()).ok()?])
        })
    }

    /// Checks that each input has one event, each number one event, and no stream a gap. Returns `None` if events are missing.
    fn check_topic(
        connection: &Connection,
        topic: &str,
        events: u64,
        decode: fn(Vec<u8>) -> Option<Vec<BareEvent>>,
    ) -> Result<Option<Self>, TestError> {
        let mut written = Self::default();
        let mut inputs = BTreeMap::new();
        let mut streams = BTreeMap::<u32, BTreeSet<u64>>::new();
        let (mut unread, mut twice) = (0, 0);
        scan(connection, &[topic.to_owned()], |_, record| {
            let Some(decoded) = decode(record.value.unwrap_or_default()) else {
                unread += 1;
                return;
            };
            written.bundles += 1;
            for bare in decoded {
                let event = bare.event();
                let is_new_number = streams.entry(event.stream).or_default().insert(event.seq);
                match inputs.insert((event.entity_value.clone(), event.content_sha256.clone()), bare.id()) {
                    Some(id) if id == bare.id() => written.copies += 1,
                    None if is_new_number => {}
                    _ => twice += 1,
                }
            }
        })
        .map_err(std::io::Error::other)?;
        ensure(unread == 0 && twice == 0, || {
            format!("{twice} events repeat an input or a number, {unread} records do not decode")
        })?;
        if (inputs.len() as u64) < events {
            return Ok(None);
        }
        let contiguous = |numbers: &BTreeSet<u64>| numbers.iter().copied().eq(1..=numbers.len() as u64);
        ensure(streams.values().all(contiguous), || "a stream has a gap".to_owned())?;
        Ok(Some(Self { streams: streams.values().map(BTreeSet::len).collect(), ..written }))
    }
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
