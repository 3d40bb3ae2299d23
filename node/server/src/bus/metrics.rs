//! The `cybermesh_bus_…` metrics.

use cybermesh_ingest::kafka::InboundStats;
use prometheus::{IntCounter, IntGauge, Registry};

/// The metrics of both bus threads. The help texts in [`Self::new`] describe them.
#[derive(Clone)]
pub(super) struct Metrics {
    lag: IntGauge,
    pending: IntGauge,
    read: IntGauge,
    dead_letters: IntGauge,
    pub(super) term: IntGauge,
    pub(super) is_publisher: IntGauge,
    pub(super) unpublished: IntGauge,
    pub(super) due: IntCounter,
    pub(super) late: IntCounter,
    pub(super) topic_problems: IntGauge,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(format!("cybermesh_bus_{name}"), help)?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::new(format!("cybermesh_bus_{name}"), help)?;
            registry.register(Box::new(counter.clone())).map(|()| counter)
        };
        Ok(Self {
            lag: gauge("source_lag", "Records of ai.* that are not final for this node")?,
            pending: gauge("source_pending", "Records of ai.* that this node has read beyond its positions")?,
            read: gauge("source_read", "Records of ai.* that this node has read since its start")?,
            dead_letters: gauge("dead_letters", "Dead letters that this node has written since its start")?,
            term: gauge("term", "The publisher's term")?,
            is_publisher: gauge("is_publisher", "1 while this node publishes")?,
            unpublished: gauge(
                "unpublished_records",
                "Decided records that this node has not seen on control.*",
            )?,
            due: counter("due_records_total", "Records whose certificate is more than 2 s old")?,
            late: counter(
                "late_records_total",
                "Records that were not on control.* 2 s after their certificate",
            )?,
            topic_problems: gauge(
                "topic_problems",
                "Topic problems that an operator must fix before the topics are used; the log lists them",
            )?,
        })
    }

    pub(super) fn set_inbound(&self, stats: &InboundStats) {
        set(&self.lag, stats.lag);
        set(&self.pending, stats.pending);
        set(&self.read, stats.read);
        set(&self.dead_letters, stats.dead_letters);
    }
}

pub(super) fn set(gauge: &IntGauge, number: u64) {
    gauge.set(i64::try_from(number).unwrap_or(i64::MAX));
}
