//! The metrics named `cybermesh_api_…`. The label `listener` is the name of the address setting.

use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};

/// The metrics of a node's listeners. Clones update the same values.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) connections: IntGaugeVec,
    pub(crate) handshakes: IntCounterVec,
    pub(crate) agent_parts: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new() -> prometheus::Result<Self> {
        let connections =
            Opts::new("cybermesh_api_connections", "Open connections: pending, with a grant, or of agents.");
        let handshakes = Opts::new("cybermesh_api_handshakes_total", "Finished TLS handshakes.");
        let agent_parts = Opts::new(
            "cybermesh_api_agent_parts_total",
            "Parts of rounds, each encoded once for all readers.",
        );
        Ok(Self {
            agent_parts: IntCounterVec::new(agent_parts, &["part"])?,
            connections: IntGaugeVec::new(connections, &["listener", "state"])?,
            handshakes: IntCounterVec::new(handshakes, &["listener", "key_exchange"])?,
        })
    }

    pub(crate) fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.connections.clone()))?;
        registry.register(Box::new(self.agent_parts.clone()))?;
        registry.register(Box::new(self.handshakes.clone()))
    }
}
