//! The Prometheus metrics of the engine.

/// The histogram buckets, from 50 µs to 3 s.
const SECONDS: [f64; 12] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.05, 0.2, 1.0, 3.0,
];

/// The buckets of finality, from 10 ms to a minute. The console shows their quantiles, so they are
/// close together.
const FINALITY_SECONDS: [f64; 20] = [
    0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0,
    10.0, 30.0, 60.0,
];

cybermesh_metrics::metrics! {
    /// The metrics that the threads share.
    pub(crate) struct Metrics("cybermesh_engine_") {
        applied: IntGauge = "applied_height", "Newest applied height";
        certified: IntGauge = "certified_height", "Newest certified height";
        observer: IntGauge = "observer", "Whether the node is an observer, which checks every block that it executes";
        snapshot_height: IntGauge = "snapshot_height",
            "Height of the snapshot that the state was built from, or 0; the node has not checked the blocks up to it";
        items: IntCounter = "items_total", "Items decided and applied";
        events: IntCounter = "events_total", "Events with a final outcome, without duplicates";
        replayed: IntCounterVec = "replayed_total" by ["author"],
            "Items that were decided before, by the author of their batch, or by the leader that ordered the batch again";
        ordered_bytes: IntCounter = "ordered_bytes_total", "Bytes of the items that blocks have ordered";
        replayed_bytes: IntCounterVec = "replayed_bytes_total" by ["author"],
            "Bytes of the items that were decided before, by the same validator as `replayed_total`";
        evicted: IntCounter = "scores_evicted_total", "Scores deleted because their tenant had too many, or too many bytes of them";
        evicted_early: IntCounter = "scores_evicted_early_total", "Evicted scores that had changed within the last hour";
        left_out: IntCounter = "rules_left_out_total", "Automatic rules for which their scope had no room";
        gaps: IntCounter = "stream_gaps_total", "Gaps in the producers' sequence numbers that the audit log has recorded";
        pins: IntGauge = "snapshot_pins", "Versions of the state that are kept for joining peers";
        finality: Histogram = "finality_seconds" in FINALITY_SECONDS,
            "Time from an event's admission at this node to its certificate";
        oldest_waiting: Gauge = "oldest_waiting_seconds",
            "Age of the oldest item in the mempool, or 0 without items";
        pace: Gauge = "pace_seconds", "Time that this node leaves between blocks; grows with the load";
        leader_views: IntCounterVec = "leader_views_total" by ["leader"], "Views that this node has seen end, by their leader";
        leader_seconds: CounterVec = "leader_seconds_total" by ["leader"], "Time that this node has spent in these views";
        leader_timeouts: IntCounterVec = "leader_timeouts_total" by ["leader"], "Views that have ended without a QC";
        record_sync: Histogram = "record_sync_seconds" in SECONDS, "Time to write and sync the safety record";
        payload_sync: Histogram = "payload_sync_seconds" in SECONDS,
            "Time to write and sync blocks and batches";
        state_sync: Histogram = "state_sync_seconds" in SECONDS,
            "Time to write and sync the result of a block";
        execute: Histogram = "execute_seconds" in SECONDS, "Time to execute a block";
        check: Histogram = "check_seconds" in SECONDS, "Time to check the items of a batch";
        refused: IntCounterVec = "refused_total" by ["kind", "code"],
            "Refused messages and submissions, by kind and code";
        dropped: IntCounterVec = "dropped_total" by ["queue"], "Items dropped by a full queue";
        depth: IntGaugeVec = "queue_depth" by ["queue"], "Queued items, by queue";
        misbehaved: IntCounter = "misbehaved_total", "Protocol violations by validators";
        alarms: IntCounter = "alarms_total", "Alarms that need an operator; see the log";
        contradicted: IntGauge = "contradicted_height", "Height of a result that others contradict, or 0";
        abstaining: IntGauge = "abstaining_height", "Height from which the node attests nothing, or 0";
        protocol: IntGauge = "protocol_version", "Active protocol version";
        upgrade_needed: IntGauge = "upgrade_needed", "Whether the chain is too new for this binary";
        pool: IntGaugeVec = "pool" by ["what"], "Contents of the mempool";
        lane_depth: IntGaugeVec = "lane_depth" by ["lane"], "Admitted items without a final outcome, by lane";
        lane_wait: HistogramVec = "lane_wait_seconds" by ["lane"] in SECONDS,
            "Time from an item's admission to its batch, by lane";
    }
}

impl Metrics {
    /// Returns the counter of the items that a full queue drops.
    pub(crate) fn dropped_by(&self, queue: &str) -> prometheus::IntCounter {
        self.dropped.with_label_values(&[queue])
    }
}
