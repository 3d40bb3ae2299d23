//! The Prometheus metrics of the engine.

use prometheus::core::Collector;
use prometheus::{
    Gauge, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry,
};

/// The histogram buckets, from 50 µs to 3 s.
const SECONDS: [f64; 12] =
    [0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.05, 0.2, 1.0, 3.0];

/// The buckets of finality, from 10 ms to a minute. The console shows their quantiles, so they are close together.
const FINALITY_SECONDS: [f64; 20] = [
    0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0,
    60.0,
];

/// The metrics named `cybermesh_engine_…`. The help texts in [`Metrics::new`] describe them.
pub(crate) struct Metrics {
    pub(crate) applied: IntGauge,
    pub(crate) certified: IntGauge,
    pub(crate) items: IntCounter,
    pub(crate) events: IntCounter,
    pub(crate) replayed: IntCounterVec,
    pub(crate) evicted: IntCounter,
    pub(crate) left_out: IntCounter,
    pub(crate) pins: IntGauge,
    pub(crate) finality: Histogram,
    pub(crate) oldest_waiting: Gauge,
    pub(crate) pace: Gauge,
    pub(crate) record_sync: Histogram,
    pub(crate) payload_sync: Histogram,
    pub(crate) state_sync: Histogram,
    pub(crate) execute: Histogram,
    pub(crate) check: Histogram,
    pub(crate) refused: IntCounterVec,
    pub(crate) dropped: IntCounterVec,
    pub(crate) depth: IntGaugeVec,
    pub(crate) misbehaved: IntCounter,
    pub(crate) alarms: IntCounter,
    pub(crate) contradicted: IntGauge,
    pub(crate) abstaining: IntGauge,
    pub(crate) protocol: IntGauge,
    pub(crate) upgrade_needed: IntGauge,
    pub(crate) pool: IntGaugeVec,
    pub(crate) lane_depth: IntGaugeVec,
    pub(crate) lane_wait: HistogramVec,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let options = |name: &str, help: &str| Opts::new(format!("cybermesh_engine_{name}"), help);
        let counter = |name: &str, help: &str| register(registry, IntCounter::with_opts(options(name, help)));
        let gauge = |name: &str, help: &str| register(registry, IntGauge::with_opts(options(name, help)));
        let seconds = |name: &str, help: &str| {
            let options = HistogramOpts::new(format!("cybermesh_engine_{name}_seconds"), help);
            register(registry, Histogram::with_opts(options.buckets(SECONDS.to_vec())))
        };
        let refused = options("refused_total", "Refused messages and submissions, by kind and code");
        let replayed =
            options("replayed_total", "Items that were decided before, by the author of their batch");
        let dropped = options("dropped_total", "Items dropped by a full queue");
        let depth = options("queue_depth", "Queued items, by queue");
        let pool = options("pool", "Contents of the mempool");
        let lane_depth = options("lane_depth", "Admitted items without a final outcome, by lane");
        let lane_wait = options("lane_wait_seconds", "Time from an item's admission to its batch, by lane");
        let lane_wait = HistogramOpts::from(lane_wait).buckets(SECONDS.to_vec());
        let finality =
            options("finality_seconds", "Time from an event's admission at this node to its certificate");
        let finality = HistogramOpts::from(finality).buckets(FINALITY_SECONDS.to_vec());
        let oldest =
            options("oldest_waiting_seconds", "Age of the oldest item in the mempool, or 0 without items");
        let pace = options("pace_seconds", "Time that this node leaves between blocks; grows with the load");
        Ok(Self {
            applied: gauge("applied_height", "Newest applied height")?,
            certified: gauge("certified_height", "Newest certified height")?,
            items: counter("items_total", "Items decided and applied")?,
            events: counter("events_total", "Events with a final outcome, without duplicates")?,
            replayed: register(registry, IntCounterVec::new(replayed, &["author"]))?,
            evicted: counter("scores_evicted_total", "Scores deleted because their tenant had too many")?,
            left_out: counter("rules_left_out_total", "Automatic rules for which their scope had no room")?,
            pins: gauge("snapshot_pins", "Versions of the state that are kept for joining peers")?,
            finality: register(registry, Histogram::with_opts(finality))?,
            oldest_waiting: register(registry, Gauge::with_opts(oldest))?,
            pace: register(registry, Gauge::with_opts(pace))?,
            record_sync: seconds("record_sync", "Time to write and sync the safety record")?,
            payload_sync: seconds("payload_sync", "Time to write and sync blocks and batches")?,
            state_sync: seconds("state_sync", "Time to write and sync the result of a block")?,
            execute: seconds("execute", "Time to execute a block")?,
            check: seconds("check", "Time to check the items of a batch")?,
            refused: register(registry, IntCounterVec::new(refused, &["kind", "code"]))?,
            dropped: register(registry, IntCounterVec::new(dropped, &["queue"]))?,
            depth: register(registry, IntGaugeVec::new(depth, &["queue"]))?,
            misbehaved: counter("misbehaved_total", "Protocol violations by validators")?,
            alarms: counter("alarms_total", "Alarms that need an operator; see the log")?,
            contradicted: gauge("contradicted_height", "Height of a result that others contradict, or 0")?,
            abstaining: gauge("abstaining_height", "Height from which the node attests nothing, or 0")?,
            protocol: gauge("protocol_version", "Active protocol version")?,
            upgrade_needed: gauge("upgrade_needed", "Whether the chain is too new for this program")?,
            pool: register(registry, IntGaugeVec::new(pool, &["what"]))?,
            lane_depth: register(registry, IntGaugeVec::new(lane_depth, &["lane"]))?,
            lane_wait: register(registry, HistogramVec::new(lane_wait, &["lane"]))?,
        })
    }
}

/// Registers a new metric and returns it.
pub(crate) fn register<M: Collector + Clone + 'static>(
    registry: &Registry,
    metric: prometheus::Result<M>,
) -> prometheus::Result<M> {
    let metric = metric?;
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}
