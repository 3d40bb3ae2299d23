//! The crash rig: a process runs the three places under load and says what it was promised; it is killed, or its power is power_cut;
//! then everything it was promised must still be there.
//!
//! - [`child`]: the process that is killed. It prints one line for each promise, after the call that gave it returned.
//! - [`check`]: opens what is left and holds it against the promises.
//! - [`kill`]: kills at random moments and at every numbered write point.
//! - [`disk`] and [`power_cut`]: what a disk may keep when the power goes, from a trace of all writes and syncs that a preloaded
//!   library (`tests/powerloss`) writes; and the proof that the rig finds every sync that is left out.

pub mod acks;
pub mod check;
pub mod child;
pub mod disk;
pub mod kill;
pub mod power_cut;
pub mod process;
pub mod stores;
pub mod trace;

use thiserror::Error;

/// Why a run ended.
#[derive(Debug, Error)]
pub enum CrashError {
    /// A promise was broken.
    #[error("broken: {0}")]
    Violation(String),
    /// A store failed where it must answer.
    #[error("a store failed: {0}")]
    Store(#[from] cybermesh_state::StateError),
    /// The rig itself failed.
    #[error("the rig failed: {0}")]
    Harness(#[from] std::io::Error),
}

/// Demands something that was promised.
pub(crate) fn ensure(condition: bool, what: impl FnOnce() -> String) -> Result<(), CrashError> {
    if condition { Ok(()) } else { Err(CrashError::Violation(what())) }
}
