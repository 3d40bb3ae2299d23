//! Why a run ended before its end.

use cybermesh::SetupError;
use cybermesh::client::ClientError;
use thiserror::Error;

/// Why a run ended.
#[derive(Debug, Error)]
pub enum Fault {
    /// The cluster broke a promise.
    #[error("broken: {0}")]
    Broken(String),
    /// A node did not answer where it must, or not truthfully.
    #[error("a node failed: {0}")]
    Node(#[from] ClientError),
    /// The cluster could not be made or started.
    #[error("no cluster: {0}")]
    Setup(#[from] SetupError),
    /// The rig itself failed.
    #[error("the rig failed: {0}")]
    Rig(#[from] std::io::Error),
}

/// Demands something that was promised.
pub(crate) fn demand(holds: bool, what: impl FnOnce() -> String) -> Result<(), Fault> {
    if holds { Ok(()) } else { Err(Fault::Broken(what())) }
}
