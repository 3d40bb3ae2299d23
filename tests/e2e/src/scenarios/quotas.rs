//! One producer sends ten times its quota: by gRPC to all nodes, by Kafka, and by both. In each
//! phase a node is killed, and in the last phase all nodes are. The other producers write to the
//! flooded partition.
//!
//! **Checks**: in each phase, the blocks contain the flooder's quota within 5 %, beside one first
//! burst. The other producers lose nothing and get no dead letter. No record of the flood becomes
//! a dead letter either, and all of them are decided once the quota is gone.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cybermesh_api::{pb, status};
use cybermesh_client::Client;
use cybermesh_kafka::Sender;
use cybermesh_kafka::source::{Record, decode_bundle};
use cybermesh_keys::Signer as _;
use cybermesh_local::produce::Producer;
use cybermesh_proto::{Code, ItemId};
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::{Sent, finding};
use crate::operator::{administer, path};
use crate::producers::{KafkaProducers, TOPIC};
use crate::{Plan, TestCluster, TestError, broker};

const POLICY: &str = "policy:
  name: limits
  version: 1.0.0
  tenant: acme
  quotas:
    - {per: producer, events: 300/min}
";
/// The events in a second that the policy allows.
const QUOTA: u64 = 5;
/// The flooder sends one event in each tick, and one of the other producers in every second tick.
const TICK: Duration = Duration::from_millis(100 / QUOTA);
/// The flood uses up the first burst of 300 events in 7 s.
const BURST: Duration = Duration::from_secs(12);
/// A phase goes on for this time after the restart, so that the flooder can use the quota that the
/// outage has left.
const AFTER_RESTART: Duration = Duration::from_secs(12);

/// The way that the flood takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Route {
    Grpc,
    Kafka,
    Both,
}

/// All producers, and the events that they have sent.
struct Traffic {
    flooder: Producer,
    others: Vec<Producer>,
    writer: Sender,
    clients: Vec<Client>,
    /// The gRPC calls. Each call returns whether a node refused the event for its quota and named a
    /// wait.
    calls: JoinSet<bool>,
    /// The flooder's events on Kafka.
    flood: BTreeSet<ItemId>,
    /// The events of the other producers.
    modest: BTreeSet<ItemId>,
}

/// Runs three phases of at least `seconds` each.
pub async fn run(plan: &Plan, seconds: u64) -> Result<Vec<(&'static str, String)>, TestError> {
    TestCluster::run(plan, async |cluster| {
        scenario(cluster, Duration::from_secs(seconds)).await
    })
    .await
}

async fn scenario(
    cluster: &mut TestCluster,
    length: Duration,
) -> Result<Vec<(&'static str, String)>, TestError> {
    let (_, mut control) = KafkaProducers::start(cluster).await?;
    let file = path(cluster, "limits.yaml");
    std::fs::write(&file, POLICY)?;
    administer(cluster, &["policy", "add", &file]).await?;
    let mut traffic = Traffic::new(cluster).await?;
    let route = Cell::new(Some(Route::Grpc));
    let ((), phases) = tokio::try_join!(traffic.send(&route), run_phases(cluster, &route, length))?;
    let refused = std::mem::take(&mut traffic.calls)
        .join_all()
        .await
        .into_iter()
        .filter(|is| *is)
        .count();
    ensure(refused > 0, || {
        "no gRPC call was refused with `quota.exceeded` and a wait".into()
    })?;
    let late = traffic.settle(cluster, &mut control).await?;

    let last = |producer: &Producer| (producer.keys.key_list().kid().0, producer.seq - 1);
    let sent: Sent = traffic.others.iter().map(last).collect();
    let chain = cluster.check_invariants(&sent).await?;
    let mut table = Vec::new();
    for (route, start, end) in phases {
        let decided = chain.applied_between(traffic.flooder.keys.key_list().kid().0, start, end);
        let decided = decided.saturating_sub(if route == Route::Grpc {
            60 * QUOTA as usize
        } else {
            0
        });
        let allowed = end.saturating_sub(start).as_secs_f64() * QUOTA as f64;
        let percent = 100.0 * decided as f64 / allowed;
        let figure = format!("{route:?}: {decided} events, {percent:.1} % of the quota");
        ensure((95.0..=105.0).contains(&percent), || {
            format!("{figure}; before: {table:?}")
        })?;
        table.push(("decided of the flood", figure));
    }
    table.push(("refused by gRPC", refused.to_string()));
    table.push((
        "flood on Kafka",
        format!(
            "{} events; {late} decided after the end of the quota",
            traffic.flood.len()
        ),
    ));
    table.push((
        "other producers",
        format!("{}; {} events, none lost", sent.len(), chain.applied),
    ));
    Ok(table)
}

/// Switches the route and restarts nodes. Returns the start and the end of each phase, since the
/// Unix epoch.
async fn run_phases(
    cluster: &mut TestCluster,
    current: &Cell<Option<Route>>,
    length: Duration,
) -> Result<Vec<(Route, Duration, Duration)>, TestError> {
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    // Nodes with slow blocks can each admit a burst. The flooder repays that debt, so the first
    // phase includes the burst.
    let mut first = Some(now());
    flood_until(cluster, Instant::now() + BURST).await?;
    let mut phases = Vec::new();
    for route in [Route::Grpc, Route::Kafka, Route::Both] {
        current.set(Some(route));
        let (started, start) = (Instant::now(), first.take().unwrap_or_else(now));
        flood_until(cluster, started + length / 8).await?;
        if route == Route::Both {
            cluster.kill_all()?;
            cluster.start_all()?;
        } else {
            let index = cluster.least_killed();
            cluster.kill(index)?;
            // The node stays down for longer than a bridge waits for it.
            flood_until(cluster, Instant::now() + Duration::from_secs(3)).await?;
            cluster.start_node(index)?;
        }
        cluster.ready().await?;
        flood_until(
            cluster,
            (started + length).max(Instant::now() + AFTER_RESTART),
        )
        .await?;
        phases.push((route, start, now()));
    }
    current.set(None);
    Ok(phases)
}

async fn flood_until(cluster: &mut TestCluster, end: Instant) -> Result<(), TestError> {
    let mut ticks = interval(Duration::from_millis(100));
    while Instant::now() < end {
        ticks.tick().await;
        cluster.check_alive()?;
    }
    Ok(())
}

impl Traffic {
    async fn new(cluster: &TestCluster) -> Result<Self, TestError> {
        let mut others = cluster.producers()?;
        let flooder = others
            .pop()
            .ok_or_else(|| TestError::Violation("the plan has no producer".into()))?;
        let connection = cluster.brokers.as_ref().ok_or_else(broker::missing)?;
        let writer = Sender::new(connection).map_err(std::io::Error::other)?;
        let mut clients = Vec::new();
        for node in &cluster.local.endpoints().nodes {
            clients
                .push(Client::connect(&cluster.local.channels, node, cluster.local.chain).await?);
        }
        let (flood, modest) = (BTreeSet::new(), BTreeSet::new());
        Ok(Self {
            flooder,
            others,
            writer,
            clients,
            calls: JoinSet::new(),
            flood,
            modest,
        })
    }

    /// Sends events for as long as a route is set.
    async fn send(&mut self, route: &Cell<Option<Route>>) -> Result<(), TestError> {
        let mut ticks = interval(TICK);
        for number in 0_usize.. {
            ticks.tick().await;
            let Some(route) = route.get() else { break };
            let (turn, is_even) = (number / 2, number % 2 == 0);
            let event = self
                .flooder
                .sign(finding(number as u64))
                .map_err(std::io::Error::other)?;
            if route == Route::Grpc || (route == Route::Both && is_even) {
                self.call(turn, event);
            } else {
                let id = self.write(event)?;
                self.flood.insert(id);
            }
            let count = self.others.len();
            if is_even && let Some(other) = self.others.get_mut(turn % count) {
                let event = other
                    .sign(finding(number as u64))
                    .map_err(std::io::Error::other)?;
                let id = self.write(event)?;
                self.modest.insert(id);
            }
        }
        Ok(())
    }

    /// Submits an event to one node, once.
    fn call(&mut self, turn: usize, event: Vec<u8>) {
        let count = self.clients.len();
        let Some(client) = self.clients.get_mut(turn % count) else {
            return;
        };
        let mut node = client.raw().clone();
        self.calls.spawn(async move {
            let answer = node
                .submit(pb::SubmitRequest {
                    item: Some(pb::submit_request::Item::Bundle(event)),
                })
                .await;
            let refusal = answer.err().as_ref().and_then(status::to_refusal);
            refusal.is_some_and(|refusal| {
                refusal.code == Code::QuotaExceeded && refusal.retry_after_ms > Some(0)
            })
        });
    }

    /// Writes an event to Kafka. All records have one key, and therefore one partition.
    fn write(&mut self, event: Vec<u8>) -> Result<ItemId, TestError> {
        let record = Record {
            key: Some(b"shared".to_vec()),
            value: Some(event),
            ..Record::default()
        };
        self.writer
            .send(TOPIC, &record, 0)
            .map_err(std::io::Error::other)?;
        let is_written = self
            .writer
            .delivery_reports()
            .iter()
            .all(|(_, written)| written.is_ok());
        ensure(is_written, || "the broker refused a record".into())?;
        Ok(decode_bundle(&record)
            .map_err(|refusal| TestError::Violation(refusal.to_string()))?
            .id())
    }

    /// Waits for the records of the other producers, ends the quota, and waits for the flood.
    /// Returns the number of events that had waited.
    async fn settle(
        &self,
        cluster: &mut TestCluster,
        control: &mut ControlObserver,
    ) -> Result<usize, TestError> {
        let undecided = |ids: &BTreeSet<ItemId>, control: &ControlObserver| {
            ids.iter()
                .filter(|id| !control.events.contains_key(id))
                .count()
        };
        control
            .until(
                cluster,
                "the other producers' records are decided",
                |control| undecided(&self.modest, control) == 0,
            )
            .await?;

        let left = undecided(&self.flood, control);
        administer(cluster, &["policy", "disable", "acme/limits"]).await?;
        control
            .until(cluster, "the flood is decided", |control| {
                undecided(&self.flood, control) == 0
            })
            .await?;
        ensure(control.dead_letters.is_empty(), || {
            "a record became a dead letter".into()
        })?;
        Ok(left)
    }
}
