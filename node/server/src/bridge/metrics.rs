//! The metrics of the bridge and the spool. The node keeps them, so they survive a restart of the bridge.

use cybermesh_api::pb;
use prometheus::core::Collector;
use prometheus::{IntCounter, IntGauge, Registry};

/// The metrics. The help texts in [`Self::new`] describe them.
pub(super) struct Metrics {
    pub(super) is_up: IntGauge,
    pub(super) exits: IntCounter,
    pub(super) leads: IntGauge,
    pub(super) source_lag: IntGauge,
    pub(super) source_stalled: IntGauge,
    pub(super) source_gaps: IntCounter,
    pub(super) unpublished: IntGauge,
    pub(super) unpublished_age: IntGauge,
    pub(super) missing: IntGauge,
    pub(super) spool_bytes: IntGauge,
    topic_problems: IntGauge,
    pending: IntGauge,
    read: IntGauge,
    dead_letters: IntGauge,
    written: IntCounter,
    takeovers: IntCounter,
    passed: IntCounter,
    due: IntCounter,
    late: IntCounter,
}

fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: M) -> prometheus::Result<M> {
    registry.register(Box::new(metric.clone())).map(|()| metric)
}

impl Metrics {
    /// Creates and registers the metrics.
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let gauge =
            |name: &str, help: &str| register(registry, IntGauge::new(format!("cybermesh_{name}"), help)?);
        let counter =
            |name: &str, help: &str| register(registry, IntCounter::new(format!("cybermesh_{name}"), help)?);
        Ok(Self {
            is_up: gauge("bus_bridge_up", "1 while the node's bridge reports")?,
            exits: counter("bus_bridge_exits_total", "Ends of the bridge that the node runs as its child")?,
            leads: gauge("bus_leads", "1 while this node's bridge writes the records")?,
            source_lag: gauge("bus_source_lag", "Records of ai.* that are not final for this node")?,
            source_stalled: gauge(
                "bus_source_stalled_seconds",
                "Longest standstill of a partition with lag",
            )?,
            source_gaps: counter("bus_source_gaps_total", "Ranges of ai.* that have expired unread")?,
            unpublished: gauge("bus_unpublished_records", "Decided records that are not seen on control.*")?,
            unpublished_age: gauge("bus_unpublished_seconds", "Age of the oldest unpublished record")?,
            missing: gauge("storage_missing_records", "Commits records that the node still has to fetch")?,
            spool_bytes: gauge("storage_spool_bytes", "Size of the records that were fetched from peers")?,
            topic_problems: gauge("bus_topic_problems", "Topic problems that an operator must fix")?,
            pending: gauge("bus_source_pending", "Records of ai.* that were read beyond the positions")?,
            read: gauge("bus_source_read", "Records of ai.* that were read since the node's start")?,
            dead_letters: gauge("bus_dead_letters", "Dead letters that were written since the node's start")?,
            written: counter("bus_written_records_total", "Records that the bridge wrote to control.*")?,
            takeovers: counter("bus_takeovers_total", "Times that the bridge began to write")?,
            passed: counter("bus_passed_records_total", "Records that the bridge passed as a gap")?,
            due: counter("bus_due_records_total", "Records whose certificate is more than 2 s old")?,
            late: counter("bus_late_records_total", "Records not on control.* 2 s after their certificate")?,
        })
    }

    /// Takes the figures that need no check.
    pub(super) fn on_report(&self, report: &pb::BridgeReport) {
        // One report counts at most 2^32, so that a false report does not wrap a counter around.
        let bounded = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        self.topic_problems.set(report.topic_problems.into());
        if let Some(inbound) = &report.inbound {
            set(&self.pending, inbound.pending);
            self.read.add(bounded(inbound.read).into());
            self.dead_letters.add(bounded(inbound.dead_letters).into());
        }
        if let Some(outbound) = &report.outbound {
            self.written.inc_by(bounded(outbound.written).into());
            self.takeovers.inc_by(bounded(outbound.takeovers).into());
            self.passed.inc_by(bounded(outbound.passed).into());
            self.due.inc_by(bounded(outbound.due).into());
            self.late.inc_by(bounded(outbound.late).into());
        }
    }
}

pub(super) fn set(gauge: &IntGauge, number: u64) {
    gauge.set(i64::try_from(number).unwrap_or(i64::MAX));
}
