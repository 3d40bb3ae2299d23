//! Reports the caches and write buffers of the stores at each scrape. The memory of a node grows until the
//! caches and buffers are full.

use std::sync::Arc;

use cybermesh_engine::EngineHandle;
use cybermesh_state::{PayloadStore, StateReader};
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts};

/// The collector of `cybermesh_stores_memory_bytes`.
pub(super) struct StoresMemory {
    gauge: IntGaugeVec,
    state: StateReader,
    payload: Arc<PayloadStore>,
}

impl StoresMemory {
    pub(super) fn new(handle: &EngineHandle) -> Result<Self, prometheus::Error> {
        let options = Opts::new(
            "cybermesh_stores_memory_bytes",
            "Memory of the caches and write buffers of the stores",
        );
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
        // On an error the gauge keeps its values. The engine handles failed stores.
        if let (Ok([state, tables, rows]), Ok(payload)) =
            (self.state.memory_usage(), self.payload.memtable_bytes())
        {
            let all = [("new_state", state), ("new_payload", payload), ("tables", tables), ("rows", rows)];
            for (what, bytes) in all {
                self.gauge.with_label_values(&[what]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
        }
        self.gauge.collect()
    }
}
