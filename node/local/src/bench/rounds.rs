//! Runs one round at a fixed rate, or several rounds to find the highest rate that the cluster
//! sustains.

use std::thread::available_parallelism;
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_client::{Backoff, Client, ClientError, Cluster};
use cybermesh_kafka::Connection;
use cybermesh_service::Failure;
use cybermesh_service::process::blocking;
use futures::future::join_all;
use tokio::time::Instant;

use super::broker::BrokerRound;
use super::schedule::{self, Load, ScheduledBundle};
use super::search::Search;
use super::usage::{self, Meter, Usage};
use super::{Stats, connection};
use crate::produce::Producer;

/// Delay between signing and the first event, so that all connections are open.
const START_DELAY: Duration = Duration::from_millis(500);
/// Time to wait for outcomes after the last event, longer than any view change.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(15);
/// Time to wait for a backlog to clear before the next round.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// A rate counts as sustained if 99 % of the events are certified within this time, so no backlog
/// builds up.
const SUSTAINED_P99_US: u64 = 1_000_000;
/// A search has at most 32 rounds. It needs about a dozen, and twice as many after a slow round.
const ROUNDS_MAX: usize = 32;

/// The cluster under load, and the producers of the load.
pub struct Bench {
    /// The nodes, and the place to report one that has failed.
    pub cluster: Cluster,
    /// One connection to each node that hasn't failed so far.
    pub clients: Vec<Client>,
    /// The brokers, if the events go through Kafka.
    pub broker: Option<Connection>,
    /// The topic of a gateway, if the events go there as plain JSON.
    pub json_topic: Option<String>,
    /// The registered producers, which plain JSON does not need.
    pub producers: Vec<Producer>,
}

/// The results of a round.
pub struct BenchRound {
    /// The load that was offered.
    pub load: Load,
    /// The outcomes and their latencies.
    pub stats: Stats,
    /// The number of blocks during the round.
    pub blocks: u64,
    /// The time in which the cluster made them.
    pub elapsed: Duration,
    /// The usage of each node, by node name.
    pub nodes: Vec<(String, Usage)>,
    /// The generator's own processor time in microseconds.
    pub own_us: u64,
    /// CPU time in ns to verify signatures, for each event.
    pub signature_ns: u64,
}

impl BenchRound {
    /// Returns whether the cluster applied and certified all events, and in time unless they were a
    /// backlog.
    pub fn is_sustained(&self) -> bool {
        let Stats {
            sent, certified, ..
        } = &self.stats;
        let is_timely = certified.value_at_quantile(0.99) <= SUSTAINED_P99_US;
        self.stats.applied() == *sent
            && certified.len() == *sent
            && (is_timely || self.load.backlog.is_some())
    }

    /// Returns the offered rate, or the rate at which a backlog was certified.
    pub fn rate(&self) -> u64 {
        if self.load.backlog.is_none() {
            return self.load.rate;
        }
        // All events of a backlog are scheduled at the start, so the longest latency is its duration.
        let certified = &self.stats.certified;
        certified.len().saturating_mul(1_000_000) / certified.max().max(1)
    }

    /// Returns the rate of blocks, on which the cost of an event mostly depends.
    pub fn blocks_per_second(&self) -> f64 {
        self.blocks as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the events per second that the local nodes would reach if all cores only verified
    /// signatures.
    pub fn ceiling(&self) -> Option<u64> {
        let cores = available_parallelism().map_or(1, |cores| cores.get() as u64);
        let each_ns = self
            .signature_ns
            .saturating_mul(self.nodes.len().max(1) as u64);
        cores.saturating_mul(1_000_000_000).checked_div(each_ns)
    }
}

/// Runs one round, through the broker if there is one. All events of a producer go to the same node
/// or partition, so that they arrive in order.
pub async fn round(bench: &mut Bench, load: Load) -> Result<BenchRound, Failure> {
    let Bench {
        cluster,
        clients,
        broker,
        json_topic,
        producers,
    } = bench;
    // The load must not be divided among nodes that have failed since the last round.
    statuses(cluster, clients).await?;
    let connections = if json_topic.is_some() {
        Vec::new()
    } else {
        sign(clients.len(), producers, load).await?
    };
    let per_sample = usage::VERIFY_BATCH.div_ceil(connections.len().max(1));
    let samples = connections
        .iter()
        .flat_map(|connection| connection.iter().take(per_sample));
    let signature_ns = usage::signature_ns(samples.map(|due| due.bytes.as_slice()), producers);

    let (meter, first, start);
    let stats = if let Some(broker) = broker {
        let prepared = match json_topic {
            Some(topic) => BrokerRound::of_json(broker, topic, clients.len(), load)?,
            None => BrokerRound::of_bundles(broker, connections)?,
        };
        let empty = Stats::new()?;
        (meter, first) = (
            Meter::start(cluster.nodes()),
            height(cluster, clients).await?,
        );
        start = Instant::now() + START_DELAY;
        blocking(move || prepared.run(start.into_std(), OUTCOME_TIMEOUT, empty)).await??
    } else {
        // Each schedule needs its connection, so a node that fails now is dropped after the round.
        let heights = join_all(clients.iter_mut().map(Client::status)).await;
        let applied = heights
            .into_iter()
            .flatten()
            .map(|(status, _)| status.applied);
        (meter, first) = (Meter::start(cluster.nodes()), applied.max().unwrap_or(0));
        start = Instant::now() + START_DELAY;
        send_to_nodes(cluster, clients, connections, start).await?
    };

    let elapsed = start.elapsed();
    let blocks = height(cluster, clients).await?.saturating_sub(first);
    let round = BenchRound {
        load,
        stats,
        blocks,
        elapsed,
        nodes: meter.nodes(),
        own_us: meter.own_us(),
        signature_ns,
    };
    // A backlog would slow the next round down, and the next command would use its sequence numbers
    // again.
    if !round.is_sustained() {
        wait_until_drained(cluster, clients).await?;
    }
    Ok(round)
}

/// Signs on another thread. That can take minutes, and a node closes a connection that does not
/// answer its pings.
async fn sign(
    connections: usize,
    producers: &mut Vec<Producer>,
    load: Load,
) -> Result<Vec<Vec<ScheduledBundle>>, Failure> {
    let mut lent = std::mem::take(producers);
    let (signed, returned) =
        blocking(move || (schedule::sign(connections, &mut lent, load), lent)).await?;
    *producers = returned;
    signed
}

/// Keeps the connections whose request has succeeded, and returns their results. The others are
/// reported, and take no further load.
fn without_failed<T>(
    cluster: &Cluster,
    clients: &mut Vec<Client>,
    results: Vec<Result<T, ClientError>>,
) -> Result<Vec<T>, Failure> {
    let mut values = Vec::new();
    let mut last_error = None;
    for (client, result) in std::mem::take(clients).into_iter().zip(results) {
        match result {
            Ok(value) => {
                values.push(value);
                clients.push(client);
            }
            Err(error) => {
                cluster.skip(client.name(), error.clone().into());
                last_error = Some(error);
            }
        }
    }
    match last_error {
        Some(error) if values.is_empty() => Err(error.into()),
        _ => Ok(values),
    }
}

/// Returns the status of each node that is still up.
async fn statuses(
    cluster: &Cluster,
    clients: &mut Vec<Client>,
) -> Result<Vec<pb::Status>, Failure> {
    let results = join_all(clients.iter_mut().map(Client::status)).await;
    let answers = without_failed(cluster, clients, results)?;
    Ok(answers.into_iter().map(|(status, _)| status).collect())
}

/// Returns the greatest height that a node has applied.
async fn height(cluster: &Cluster, clients: &mut Vec<Client>) -> Result<u64, Failure> {
    let statuses = statuses(cluster, clients).await?;
    let heights = statuses.iter().map(|status| status.applied);
    Ok(heights.max().unwrap_or(0))
}

async fn send_to_nodes(
    cluster: &Cluster,
    clients: &mut Vec<Client>,
    connections: Vec<Vec<ScheduledBundle>>,
    start: Instant,
) -> Result<Stats, Failure> {
    let mut sum = Stats::new()?;
    let mut parts = vec![sum.clone(); clients.len()];
    let work = clients.iter_mut().zip(connections).zip(&mut parts);
    let results = join_all(work.map(|((client, bundles), stats)| {
        connection::run(client, bundles, start, OUTCOME_TIMEOUT, stats)
    }))
    .await;
    for (client, result) in clients.iter().zip(&results) {
        if result.is_err() {
            sum.failed_nodes.push(client.name().to_owned());
        }
    }
    without_failed(cluster, clients, results)?;

    for stats in &parts {
        sum.add(stats)
            .map_err(|error| Failure::usage(error.to_string(), ""))?;
    }
    Ok(sum)
}

/// Waits until no node has a backlog, for at most [`DRAIN_TIMEOUT`].
async fn wait_until_drained(cluster: &Cluster, clients: &mut Vec<Client>) -> Result<(), Failure> {
    let until = Instant::now() + DRAIN_TIMEOUT;
    let mut backoff = Backoff::default();
    while Instant::now() < until {
        let has_backlog =
            |status: &pb::Status| status.waiting > 0 || status.certified < status.applied;
        if !statuses(cluster, clients).await?.iter().any(has_backlog) {
            break;
        }
        backoff.wait().await;
    }
    Ok(())
}

/// Searches for the highest sustained rate, and returns all rounds. `on_round` gets each round as
/// it ends.
pub async fn highest(
    bench: &mut Bench,
    load: Load,
    on_round: impl Fn(&BenchRound),
) -> Result<Vec<BenchRound>, Failure> {
    let mut search = Search::default();
    let mut next = Some(load.rate);
    let mut rounds = Vec::new();

    while let Some(rate) = next
        && rounds.len() < ROUNDS_MAX
    {
        let round = round(bench, Load { rate, ..load }).await?;
        next = search.after(rate, round.is_sustained());
        on_round(&round);
        rounds.push(round);
    }
    Ok(rounds)
}
