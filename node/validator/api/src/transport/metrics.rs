//! The metrics named `cybermesh_api_…`. The label `listener` is the name of the address setting.

cybermesh_metrics::metrics! {
    /// The metrics of a node's listeners.
    pub(crate) struct Metrics("cybermesh_api_") {
        connections: IntGaugeVec = "connections" by ["listener", "state"],
            "Open connections: pending, with a grant, or of agents.";
        handshakes: IntCounterVec = "handshakes_total" by ["listener", "key_exchange"],
            "Finished TLS handshakes.";
        agent_parts: IntCounterVec = "agent_parts_total" by ["part"],
            "Parts of rounds, each encoded once for all readers.";
    }
}
