//! The metrics of the agent's connection and acknowledgements. The outputs register their own.

use cybermesh_service::metrics::added;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry};

/// The metrics of one agent. Clones share their values.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) height: IntGauge,
    pub(crate) proof_time: IntGauge,
    pub(crate) rules: IntGauge,
    pub(crate) failures: IntGauge,
    pub(crate) paused: IntGauge,
    pub(crate) connected: IntGauge,
    pub(crate) received_rows: IntCounter,
    pub(crate) node_failures: IntCounterVec,
    pub(crate) acknowledgements: IntCounterVec,
    pub(crate) apply_seconds: Histogram,
}

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let gauge = |name, help| added(registry, IntGauge::with_opts(opts(name, help))?);
        let by_code = |name, help| added(registry, IntCounterVec::new(opts(name, help), &["code"])?);
        let received_rows = opts("received_rows_total", "Rows that nodes have sent.");
        let apply =
            HistogramOpts::from(opts("apply_seconds", "The time in which the outputs take a change."));
        let apply = apply.buckets(vec![0.001, 0.01, 0.05, 0.1, 0.25, 1.0, 10.0]);
        Ok(Self {
            height: gauge("height", "The height whose rules the agent enforces.")?,
            proof_time: gauge("proof_time_seconds", "The block time of that height, in Unix time.")?,
            rules: gauge("rules", "The proven rules that bind the agent.")?,
            failures: gauge("failures", "The subjects and outputs that are not enforced in full.")?,
            paused: gauge("paused", "1 if the host has paused all blocks.")?,
            connected: gauge("connected", "1 if a node sends fresh proofs.")?,
            received_rows: added(registry, IntCounter::with_opts(received_rows)?)?,
            node_failures: by_code("node_failures_total", "The times that the agent has left a node.")?,
            acknowledgements: by_code("acknowledgements_total", "Acknowledgements by their outcome.")?,
            apply_seconds: added(registry, Histogram::with_opts(apply)?)?,
        })
    }
}

fn opts(name: &str, help: &str) -> Opts {
    Opts::new(format!("cybermesh_agent_{name}"), help)
}

/// Sets a gauge to a count.
pub(crate) fn set(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}
