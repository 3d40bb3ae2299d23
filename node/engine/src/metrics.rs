//! The Prometheus metrics of the engine.

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

/// The histogram buckets, from 50 µs to 3 s.
const SECONDS: [f64; 12] =
    [0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.05, 0.2, 1.0, 3.0];

/// The metrics named `cybermesh_engine_…`. The help texts in [`Metrics::new`] describe them.
pub(crate) struct Metrics {
    pub(crate) applied: IntGauge,
    pub(crate) certified: IntGauge,
    pub(crate) items: IntCounter,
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
    pub(crate) pool: IntGaugeVec,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| IntCounter::new(format!("cybermesh_engine_{name}"), help);
        let gauge = |name: &str, help: &str| IntGauge::new(format!("cybermesh_engine_{name}"), help);
        let seconds = |name: &str, help: &str| {
            let options = HistogramOpts::new(format!("cybermesh_engine_{name}_seconds"), help);
            Histogram::with_opts(options.buckets(SECONDS.to_vec()))
        };
        let options = |name: &str, help: &str| Opts::new(format!("cybermesh_engine_{name}"), help);
        let metrics = Self {
            applied: gauge("applied_height", "Newest applied height")?,
            certified: gauge("certified_height", "Newest certified height")?,
            items: counter("items_total", "Items decided and applied")?,
            record_sync: seconds("record_sync", "Time to write and sync the safety record")?,
            payload_sync: seconds("payload_sync", "Time to write and sync blocks and batches")?,
            state_sync: seconds("state_sync", "Time to write and sync the result of a block")?,
            execute: seconds("execute", "Time to execute a block")?,
            check: seconds("check", "Time to check the items of a batch")?,
            refused: IntCounterVec::new(
                options("refused_total", "Refused messages and submissions, by kind and code"),
                &["kind", "code"],
            )?,
            dropped: IntCounterVec::new(
                options("dropped_total", "Items dropped by a full queue"),
                &["queue"],
            )?,
            depth: IntGaugeVec::new(options("queue_depth", "Queued items, by queue"), &["queue"])?,
            misbehaved: counter("misbehaved_total", "Protocol violations by validators")?,
            alarms: counter("alarms_total", "Alarms that need an operator; see the log")?,
            pool: IntGaugeVec::new(options("pool", "Contents of the mempool"), &["what"])?,
        };
        metrics.register(registry)?;
        Ok(metrics)
    }

    fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        let all: [Box<dyn prometheus::core::Collector>; 14] = [
            Box::new(self.applied.clone()),
            Box::new(self.certified.clone()),
            Box::new(self.items.clone()),
            Box::new(self.record_sync.clone()),
            Box::new(self.payload_sync.clone()),
            Box::new(self.state_sync.clone()),
            Box::new(self.execute.clone()),
            Box::new(self.check.clone()),
            Box::new(self.refused.clone()),
            Box::new(self.dropped.clone()),
            Box::new(self.depth.clone()),
            Box::new(self.misbehaved.clone()),
            Box::new(self.alarms.clone()),
            Box::new(self.pool.clone()),
        ];
        all.into_iter().try_for_each(|one| registry.register(one))
    }
}
