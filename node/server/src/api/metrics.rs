//! The metrics named `cybermesh_api_…`. The label `listener` is the name of the address setting.

use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};

/// The metrics of a node's listeners. Clones update the same values.
#[derive(Clone)]
pub(super) struct Metrics {
    pub(super) connections: IntGaugeVec,
    pub(super) handshakes: IntCounterVec,
}

impl Metrics {
    pub(super) fn new() -> prometheus::Result<Self> {
        let connections =
            Opts::new("cybermesh_api_connections", "Open connections, pending or with a grant.");
        let handshakes = Opts::new("cybermesh_api_handshakes_total", "Finished TLS handshakes.");
        Ok(Self {
            connections: IntGaugeVec::new(connections, &["listener", "state"])?,
            handshakes: IntCounterVec::new(handshakes, &["listener", "key_exchange"])?,
        })
    }

    pub(super) fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.connections.clone()))?;
        registry.register(Box::new(self.handshakes.clone()))
    }
}
