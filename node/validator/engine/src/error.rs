//! The error type of the crate.

use cybermesh_state::StateError;
use thiserror::Error;

/// A local failure after which the engine cannot run.
#[derive(Debug, Error)]
pub enum EngineError {
    /// A store failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The undo records do not lead back to the certified state.
    #[error("cannot restore the state of the certified height: {0}")]
    Restore(StateError),
    /// The stores are inconsistent, or another precondition of the start is not met.
    #[error("cannot start: {0}")]
    Start(String),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}
