//! The metrics of a bridge, and its evidence that it reaches Kafka.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_forward::SinkMetrics;
use cybermesh_forward::sinks::control::CONTROL;
use cybermesh_service::process::lock;
use prometheus::Registry;

/// A bridge checks its offsets every second, and reaches Kafka for 10 s after each success.
const CONTACT_LASTS: Duration = Duration::from_secs(10);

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

cybermesh_metrics::metrics! {
    pub(crate) struct Values("cybermesh_bridge_") {
        ready: IntGauge = "ready", "1 while the bridge is a member of both its groups.";
        resets: IntCounterVec = "resets_total" by ["cause"], "New starts at the oldest record.";
        lag: IntGaugeVec = "lag_records" by ["topic", "partition"], "Records from the offset to the end.";
        offset: IntGaugeVec = "offset" by ["topic", "partition"], "The first record that is not done.";
        source_partitions: IntGauge = "source_partitions", "Partitions of `ai.*`, whichever bridge reads them.";
        events: IntCounter = "events_total", "Events that have provably used their numbers.";
        old_events: IntCounter = "old_events_total", "Events that are older than the marks.";
        dead_letters: IntCounterVec = "dead_letters_total" by ["topic", "code"], "Stored dead letters.";
        skipped: IntCounter = "skipped_records_total", "Records that were forged or unreadable.";
        topic_problems: IntGaugeVec = "topic_problems" by ["direction"], "Missing or unsafe topics.";
        writer: IntGauge = "writer", "1 while this bridge writes `control.*`.";
    }
}

pub(crate) struct Metrics {
    pub(crate) values: Values,
    pub(crate) sink: SinkMetrics,
    joined: Mutex<BTreeSet<Direction>>,
    /// The time at which the inbound group last worked, and the problem since then.
    contact: Mutex<(Option<Instant>, Option<String>)>,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Self {
        let sink = SinkMetrics::new(registry, CONTROL);
        Self {
            values: Values::new(registry),
            sink,
            joined: Mutex::default(),
            contact: Mutex::default(),
        }
    }

    /// Notes whether the bridge has its share of a group, and forgets its earlier share.
    pub(crate) fn set_joined(&self, direction: Direction, is_joined: bool) {
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        joined.remove(&direction);
        joined.extend(is_joined.then_some(direction));
        self.values.ready.set((joined.len() == 2).into());

        match direction {
            Direction::In => {
                self.values.lag.reset();
                self.values.offset.reset();
            }
            Direction::Out => {
                self.values.writer.set(0);
                self.sink.set_standing_by(false);
            }
        }
    }

    /// Notes that the inbound group's coordinator has answered, or why the bridge can't read.
    pub(crate) fn note_contact(&self, result: Result<(), impl ToString>) {
        let mut contact = lock(&self.contact);
        match result {
            Ok(()) => *contact = (Some(Instant::now()), None),
            Err(problem) => contact.1 = Some(problem.to_string()),
        }
    }

    /// Returns the reason why the bridge reads no events, or an empty text if it does.
    pub(crate) fn problem(&self) -> String {
        match &*lock(&self.contact) {
            (Some(at), _) if at.elapsed() < CONTACT_LASTS => String::new(),
            (_, Some(problem)) => problem.clone(),
            (_, None) => {
                "Kafka doesn't answer, or the consumer group doesn't admit the bridge".into()
            }
        }
    }

    /// Counts and logs that a group does not continue where it was.
    pub(crate) fn reset(&self, cause: &str, note: &str) {
        self.values.resets.with_label_values(&[cause]).inc();
        tracing::warn!(event = "bridge_reset", cause, note);
    }
}
