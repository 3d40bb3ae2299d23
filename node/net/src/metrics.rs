//! The metrics named `cybermesh_net_…`.

use cybermesh_proto::peer::Kind;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};

use crate::link::Lane;
use crate::{KeyExchange, PeerRole};

/// The metrics of a network. Clones update the same values.
#[derive(Clone)]
pub(crate) struct Metrics {
    links: IntGaugeVec,
    refused: IntCounterVec,
    messages: IntCounterVec,
    bytes: IntCounterVec,
    dropped: IntCounterVec,
    waiting: IntGaugeVec,
    commands_dropped: IntCounter,
    penalties: IntCounter,
    bans: IntCounter,
    announcements: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counters = |name: &str, help: &str, labels: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(format!("cybermesh_net_{name}"), help), labels)?;
            registry.register(Box::new(counters.clone()))?;
            Ok::<_, prometheus::Error>(counters)
        };
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            let gauges = IntGaugeVec::new(Opts::new(format!("cybermesh_net_{name}"), help), labels)?;
            registry.register(Box::new(gauges.clone()))?;
            Ok::<_, prometheus::Error>(gauges)
        };
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::new(format!("cybermesh_net_{name}"), help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let labels = &["kind", "direction"];
        Ok(Self {
            links: gauges("links", "Established links.", &["key_exchange", "role"])?,
            refused: counters(
                "refused_total",
                "Connections that failed the handshake or exceeded a limit.",
                &["reason", "by"],
            )?,
            messages: counters(
                "messages_total",
                "Messages received and sent. A gossiped message counts once.",
                labels,
            )?,
            bytes: counters("bytes_total", "Bytes of the messages received and sent.", labels)?,
            dropped: counters("dropped_total", "Dropped messages, by kind and reason.", &["kind", "reason"])?,
            waiting: gauges("waiting_messages", "Messages that wait to be written.", &["stream"])?,
            commands_dropped: counter(
                "commands_dropped_total",
                "Validation results and penalties dropped by a full queue.",
            )?,
            penalties: counter("penalties_total", "Penalties for invalid messages and frames.")?,
            bans: counter("bans_total", "Temporary bans of peers.")?,
            announcements: counters(
                "announcements_total",
                "Received address announcements, accepted or ignored.",
                &["result"],
            )?,
        })
    }

    pub(crate) fn link(&self, key_exchange: KeyExchange, role: PeerRole, change: i64) {
        self.links.with_label_values(&[key_exchange.name(), role.name()]).add(change);
    }

    /// Counts a refused connection. `by` names the refusing side: `us` or `peer`.
    pub(crate) fn refused(&self, reason: &str, by: &str) {
        self.refused.with_label_values(&[reason, by]).inc();
    }

    pub(crate) fn received(&self, kind: Kind, bytes: usize) {
        self.count(kind, "in", bytes);
    }

    pub(crate) fn sent(&self, kind: Kind, bytes: usize) {
        self.count(kind, "out", bytes);
    }

    fn count(&self, kind: Kind, direction: &str, bytes: usize) {
        let labels = &[kind.name(), direction];
        self.messages.with_label_values(labels).inc();
        self.bytes.with_label_values(labels).inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    }

    pub(crate) fn dropped(&self, kind: Kind, reason: &str) {
        self.dropped.with_label_values(&[kind.name(), reason]).inc();
    }

    pub(crate) fn waiting(&self, lane: Lane, change: i64) {
        self.waiting.with_label_values(&[lane.name()]).add(change);
    }

    pub(crate) fn announcement(&self, result: &str) {
        self.announcements.with_label_values(&[result]).inc();
    }

    pub(crate) fn command_dropped(&self) {
        self.commands_dropped.inc();
    }

    pub(crate) fn penalized(&self, is_banned: bool) {
        self.penalties.inc();
        if is_banned {
            self.bans.inc();
        }
    }
}
