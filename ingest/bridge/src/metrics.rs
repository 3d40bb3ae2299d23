//! The metrics of a bridge. `docs/reference/monitoring.md` explains them.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use cybermesh_forward::SinkMetrics;
use cybermesh_forward::sinks::control::CONTROL;
use prometheus::{
    IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    register_int_counter_vec_with_registry as counters, register_int_counter_with_registry as counter,
    register_int_gauge_vec_with_registry as gauges, register_int_gauge_with_registry as gauge,
};

/// One of the two halves of a bridge, each with its own group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Direction {
    In,
    Out,
}

impl Direction {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
        }
    }
}

pub(crate) struct Metrics {
    ready: IntGauge,
    joined: Mutex<BTreeSet<Direction>>,
    resets: IntCounterVec,
    pub(crate) lag: IntGaugeVec,
    pub(crate) offset: IntGaugeVec,
    pub(crate) events: IntCounter,
    pub(crate) old_events: IntCounter,
    pub(crate) dead_letters: IntCounterVec,
    pub(crate) topic_problems: IntGaugeVec,
    pub(crate) writer: IntGauge,
    pub(crate) sink: SinkMetrics,
}

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let named = |name: &str, help: &str| Opts::new(format!("cybermesh_bridge_{name}"), help);
        let partition = &["topic", "partition"];

        Ok(Self {
            ready: gauge!(named("ready", "1 while the bridge is a member of both its groups."), registry)?,
            joined: Mutex::default(),
            resets: counters!(
                named("resets_total", "New starts at the oldest record."),
                &["cause"],
                registry
            )?,
            lag: gauges!(named("lag_records", "Records from the offset to the end."), partition, registry)?,
            offset: gauges!(named("offset", "The first record that is not done."), partition, registry)?,
            events: counter!(
                named("events_total", "Events that have provably used their numbers."),
                registry
            )?,
            old_events: counter!(
                named("old_events_total", "Events that are older than the marks."),
                registry
            )?,
            dead_letters: counters!(
                named("dead_letters_total", "Stored dead letters."),
                &["topic", "code"],
                registry
            )?,
            topic_problems: gauges!(
                named("topic_problems", "Missing or unsafe topics."),
                &["direction"],
                registry
            )?,
            writer: gauge!(named("writer", "1 while this bridge writes control.*."), registry)?,
            sink: SinkMetrics::register(registry, CONTROL)?,
        })
    }

    /// Notes whether the bridge has its share of a group, and forgets its earlier share.
    pub(crate) fn set_joined(&self, direction: Direction, is_joined: bool) {
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        joined.remove(&direction);
        joined.extend(is_joined.then_some(direction));
        self.ready.set((joined.len() == 2).into());

        match direction {
            Direction::In => {
                self.lag.reset();
                self.offset.reset();
            }
            Direction::Out => {
                self.writer.set(0);
                self.sink.set_standing_by(false);
            }
        }
    }

    /// Counts and logs that a group does not continue where it was.
    pub(crate) fn reset(&self, cause: &str, note: &str) {
        self.resets.with_label_values(&[cause]).inc();
        tracing::warn!(event = "bridge_reset", cause, note);
    }
}
