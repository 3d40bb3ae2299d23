//! Why a run ended before its end.

use cybermesh::SetupError;
use cybermesh::client::ClientError;
use thiserror::Error;

/// Why a run ended.
#[derive(Debug, Error)]
pub enum TestError {
    /// The cluster broke a promise.
    #[error("broken: {0}")]
    Violation(String),
    /// A node did not answer where it must, or not truthfully.
    #[error("a node failed: {0}")]
    Node(#[from] ClientError),
    /// The cluster could not be made or started.
    #[error("no cluster: {0}")]
    Setup(#[from] SetupError),
    /// The rig itself failed.
    #[error("the rig failed: {0}")]
    Harness(#[from] std::io::Error),
}

/// Demands something that was promised.
pub(crate) fn ensure(holds: bool, what: impl FnOnce() -> String) -> Result<(), TestError> {
    if holds { Ok(()) } else { Err(TestError::Violation(what())) }
}
