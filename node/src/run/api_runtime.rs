//! The runtime of gRPC and HTTP. Its threads serve no peer, so a client's handshakes and replays do not stand in one
//! queue with votes.

use cybermesh_proto::Code;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::SetupError;

/// Returns the number of threads of a runtime. On two cores, a second thread mostly wakes up in vain, and takes the
/// core that the engine needs.
pub(crate) fn runtime_threads() -> usize {
    if std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 2) { 2 } else { 1 }
}

/// A runtime that a task of another runtime may drop.
pub(super) struct ApiRuntime {
    pub(super) handle: Handle,
    /// The field is `None` only during the drop.
    runtime: Option<Runtime>,
}

impl ApiRuntime {
    pub(super) fn start() -> Result<Self, SetupError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(runtime_threads())
            .thread_name("api")
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| {
            SetupError::new(Code::ConfigHome, "cannot start the threads of the API", error.to_string())
        })?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for ApiRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
