//! Runs the store reads of the bridge's calls on blocking threads, with bounded concurrency.

use std::sync::Arc;

use cybermesh_api::status;
use cybermesh_engine::{EngineHandle, Rebuild};
use cybermesh_proto::{Code, Refusal};
use cybermesh_state::StateError;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::chain::{CertifiedView, ReadError, pruned};

/// At most 4 reads run at once: one for the session, one for each direction, and one of a replaced bridge.
const READS_MAX: usize = 4;

/// The bridge's access to the stores.
#[derive(Clone)]
pub(super) struct Reads {
    pub(super) engine: EngineHandle,
    permits: Arc<Semaphore>,
}

impl Reads {
    pub(super) fn new(engine: EngineHandle) -> Self {
        Self { engine, permits: Arc::new(Semaphore::new(READS_MAX)) }
    }

    /// Runs `read` at the newest certified height. A halted node refuses the read.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&CertifiedView) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| stopping())?;
        if let Some(refusal) = self.engine.status.borrow().refusal() {
            return Err(status::from_refusal(&refusal));
        }
        let view = CertifiedView::now(&self.engine);
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            read(&view).map_err(|error| status::from_refusal(&refusal(&view.engine, error)))
        });
        done.await.map_err(|_| stopping())?
    }
}

/// Explains a failed read. A failed checksum also requests a snapshot.
fn refusal(engine: &EngineHandle, error: ReadError) -> Refusal {
    match error {
        ReadError::Refused(refusal) => refusal,
        ReadError::State(StateError::Pruned { oldest, .. }) => pruned(engine, "the data was pruned", oldest),
        ReadError::State(error) => {
            tracing::error!(event = "bridge_read_failed", %error);
            if let Some(reason) = Rebuild::after(&error) {
                engine.request_rebuild(reason);
            }
            Refusal::new(Code::NodeHalted, format!("the stores cannot be read: {error}"))
        }
    }
}

pub(super) fn stopping() -> Status {
    status::from_refusal(&Refusal::new(Code::NodeStopping, "the node is stopping"))
}
