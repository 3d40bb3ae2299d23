//! What the bus edge counts, all named `cybermesh_bus_…`.

use cybermesh_ingest::kafka::InboundStats;
use prometheus::{IntGauge, Registry};

/// The edge's metrics.
#[derive(Clone)]
pub(super) struct Metrics {
    /// Records of sources behind the positions.
    lag: IntGauge,
    /// Those of them that were read.
    pending: IntGauge,
    /// Records of sources that this node has read since its start.
    read: IntGauge,
    /// Dead letters that this node has written since its start.
    dead_letters: IntGauge,
    /// The publisher's term.
    pub(super) term: IntGauge,
    /// Whether this node publishes.
    pub(super) is_publisher: IntGauge,
    /// Outbound records that were decided and not seen in their topics.
    pub(super) unpublished: IntGauge,
    /// What a person has to change about topics.
    pub(super) topic_problems: IntGauge,
}

impl Metrics {
    /// Makes and registers them.
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(format!("cybermesh_bus_{name}"), help)?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        Ok(Self {
            lag: gauge("source_lag", "Records of ai.* that are not final for this node")?,
            pending: gauge("source_pending", "Those of them that this node has read")?,
            read: gauge("source_read", "Records of ai.* that this node has read since its start")?,
            dead_letters: gauge("dead_letters", "Dead letters that this node has written since its start")?,
            term: gauge("term", "The publisher's term")?,
            is_publisher: gauge("is_publisher", "1 while this node publishes")?,
            unpublished: gauge(
                "unpublished_records",
                "Decided records that this node has not seen on control.*",
            )?,
            topic_problems: gauge(
                "topic_problems",
                "What has to be changed about topics before they are used; the log says what",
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
