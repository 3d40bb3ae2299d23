//! What the stores keep in memory, looked up when somebody asks for metrics: a node grows until these are full, and no further.

use std::sync::Arc;

use cybermesh_engine::EngineHandle;
use cybermesh_state::{PayloadStore, StateReader};
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts};

/// The gauge, and where its numbers come from.
pub(super) struct StoresMemory {
    gauge: IntGaugeVec,
    state: StateReader,
    payload: Arc<PayloadStore>,
}

impl StoresMemory {
    pub(super) fn new(handle: &EngineHandle) -> Result<Self, prometheus::Error> {
        let options =
            Opts::new("cybermesh_stores_memory_bytes", "What the stores keep in memory, by what it is");
        Ok(Self {
            gauge: IntGaugeVec::new(options, &["what"])?,
            state: handle.state.clone(),
            payload: Arc::clone(&handle.payload),
        })
    }
}

impl Collector for StoresMemory {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        // A store that cannot be read ends the node by itself; metrics only stand still.
        if let (Ok([state, tables, tree]), Ok(payload)) =
            (self.state.memory_usage(), self.payload.memtable_bytes())
        {
            let all = [("new_state", state), ("new_payload", payload), ("tables", tables), ("tree", tree)];
            for (what, bytes) in all {
                self.gauge.with_label_values(&[what]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
        }
        self.gauge.collect()
    }
}
