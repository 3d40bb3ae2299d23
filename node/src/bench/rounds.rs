//! Rounds of load: one at a given rate, or several that look for the highest one the cluster keeps up with.

use std::thread::available_parallelism;
use std::time::Duration;

use cybermesh_proto::message::pb::event::v1::Event;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::connection::{self, ScheduledEvent};
use super::{CpuMeter, CpuTime, Process, Stats, cpu};
use crate::cli::Failure;
use crate::client::{Backoff, Client};
use crate::produce::{BENCH_STREAM, Producer, SignatureMode};
use crate::time::now_ms;

/// 500 ms between signing and the first event: all connections are open by then.
const START_DELAY: Duration = Duration::from_millis(500);
/// 15 s after the last event for outcomes: longer than any view change.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(15);
/// 60 s for a backlog to go before the next round.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// 2 GiB of signed events in memory.
const BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// A rate is kept when the slowest hundredth is certified within a second: nothing piles up.
const SUSTAINED_P99_US: u64 = 1_000_000;
/// 6 halvings: the highest rate to about 1 %.
const BISECTIONS: u32 = 6;
/// An odd number: steps through all addresses of a /8 before one comes twice.
const STRIDE: u64 = 7_919;

/// What a round is made of.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// Events a second.
    pub(crate) rate: u64,
    pub(crate) seconds: u64,
    pub(crate) payload: usize,
    pub(crate) signature_mode: SignatureMode,
}

/// What came of it.
pub(crate) struct Round {
    pub(crate) load: Load,
    pub(crate) stats: Stats,
    /// Processor time of each node on this machine, by its name, and µs of this program.
    pub(crate) nodes: Vec<(String, CpuTime)>,
    pub(crate) own_us: u64,
    /// ns of one core for the signatures of one event.
    pub(crate) signature_ns: u64,
}

impl Round {
    /// Whether the cluster kept up.
    pub(crate) fn is_sustained(&self) -> bool {
        let Stats { sent, certified, .. } = &self.stats;
        self.stats.applied() == *sent
            && certified.len() == *sent
            && certified.value_at_quantile(0.99) <= SUSTAINED_P99_US
    }

    /// Events a second if the nodes on this machine did nothing but check signatures, with all of its cores.
    pub(crate) fn ceiling(&self) -> Option<u64> {
        let cores = available_parallelism().map_or(1, |cores| cores.get() as u64);
        let each_ns = self.signature_ns.saturating_mul(self.nodes.len().max(1) as u64);
        cores.saturating_mul(1_000_000_000).checked_div(each_ns)
    }
}

/// Runs one round: events of each producer go to one node, so that they come in their order.
pub(crate) async fn round(
    clients: &mut [Client],
    producers: &mut [Producer],
    load: Load,
    nodes: &[Process],
) -> Result<Round, Failure> {
    let connections = sign(clients, producers, load)?;
    let per_sample = cpu::VERIFY_BATCH.div_ceil(connections.len().max(1));
    let events = connections
        .iter()
        .flat_map(|connection| connection.iter().take(per_sample))
        .map(|due| due.event.as_slice());
    let signature_ns = cpu::signature_ns(events, producers);
    let start = Instant::now() + START_DELAY;
    let meter = CpuMeter::start(nodes);
    let work = clients.iter_mut().zip(connections).map(async |(client, events)| {
        Ok::<_, Failure>(connection::run(client, events, start, OUTCOME_TIMEOUT, stats()?).await?)
    });
    let per_connection = try_join_all(work).await?;
    let (nodes, own_us) = meter.read();
    let mut sum = stats()?;
    for stats in &per_connection {
        sum.add(stats).map_err(|error| Failure::usage(error.to_string(), ""))?;
    }
    let round = Round { load, stats: sum, nodes, own_us, signature_ns };
    // A backlog would slow the next round down, and the next command would use its sequence numbers again.
    if !round.is_sustained() {
        wait_until_drained(clients).await?;
    }
    Ok(round)
}

fn stats() -> Result<Stats, Failure> {
    Stats::new().map_err(|error| Failure::usage(error.to_string(), ""))
}

/// All events of a round, by connection.
fn sign(
    clients: &[Client],
    producers: &mut [Producer],
    load: Load,
) -> Result<Vec<Vec<ScheduledEvent>>, Failure> {
    let count = load.rate.saturating_mul(load.seconds);
    let size = match load.signature_mode {
        SignatureMode::Ed25519 => 400,
        SignatureMode::Hybrid => 2900,
    };
    if count.saturating_mul(size + load.payload as u64) > BYTES_MAX {
        return Err(Failure::usage(
            "more events than fit into memory",
            "choose fewer seconds or a lower rate",
        ));
    }
    let payload = vec![0x5a; load.payload];
    let now_ms = now_ms();
    let mut connections: Vec<Vec<ScheduledEvent>> = clients.iter().map(|_| Vec::new()).collect();
    let producer_count = producers.len().max(1);
    for nth in 0..count {
        let at = Duration::from_nanos(nth.saturating_mul(1_000_000_000) / load.rate.max(1));
        let index = usize::try_from(nth).unwrap_or_default() % producer_count;
        let connection = index % connections.len().max(1);
        if let Some((producer, connection)) = producers.get_mut(index).zip(connections.get_mut(connection)) {
            let at_ms = now_ms.saturating_add(u64::try_from(at.as_millis()).unwrap_or(u64::MAX));
            connection.push(ScheduledEvent { at, event: producer.sign(event(nth, at_ms, payload.clone()))? });
        }
    }
    Ok(connections)
}

/// Waits until what an earlier round left behind is done, or does not get less within reason.
async fn wait_until_drained(clients: &mut [Client]) -> Result<(), Failure> {
    let until = Instant::now() + DRAIN_TIMEOUT;
    let mut backoff = Backoff::default();
    while Instant::now() < until {
        let mut has_backlog = false;
        for client in clients.iter_mut() {
            let (status, _) = client.status().await?;
            has_backlog |= status.waiting > 0 || status.certified < status.applied;
        }
        if !has_backlog {
            break;
        }
        backoff.wait().await;
    }
    Ok(())
}

/// Looks for the highest rate that is kept: doubles until one is not, then halves the distance. Gives all rounds.
pub(crate) async fn highest(
    clients: &mut [Client],
    producers: &mut [Producer],
    load: Load,
    nodes: &[Process],
) -> Result<Vec<Round>, Failure> {
    let mut sustained = 0;
    let mut failed = None::<u64>;
    let mut rate = load.rate;
    let mut rounds = Vec::new();
    for _ in 0..BISECTIONS + 10 {
        let round = round(clients, producers, Load { rate, ..load }, nodes).await?;
        if round.is_sustained() {
            sustained = rate;
        } else {
            failed = Some(rate);
        }
        rounds.push(round);
        let Some(failed) = failed else {
            rate = rate.saturating_mul(2);
            continue;
        };
        if failed.saturating_sub(sustained) <= (failed >> BISECTIONS).max(1) {
            break;
        }
        rate = sustained.midpoint(failed);
    }
    Ok(rounds)
}

/// The n-th event: about one of many addresses, at a moment that is to come.
fn event(nth: u64, at_ms: u64, payload: Vec<u8>) -> Event {
    let host = nth.wrapping_mul(STRIDE) % (1 << 24);
    Event {
        r#type: "Anomaly.Load.v1".into(),
        stream: BENCH_STREAM,
        created_at_ms: at_ms,
        entity_kind: "ip".into(),
        entity_value: format!("11.{}.{}.{}", host >> 16, (host >> 8) & 0xff, host & 0xff),
        severity_id: 1,
        confidence_bp: 1000,
        content_type: "application/octet-stream".into(),
        payload,
        ..Event::default()
    }
}
