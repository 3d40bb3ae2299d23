//! Real processes under fire: a cluster on this machine is loaded, killed, robbed of its disks and governed; then everything it
//! promised is looked up.
//!
//! **Promises**: every event that was sent is accounted for *by list*, read with proofs out of the chain and not out of what nodes
//! said; whatever peers said in all lives of all nodes is compared, slot by slot; a run names its seed first and its replay last.
//!
//! **Cannot promise**: the same run twice. The seed fixes who is killed and after how many events, not what the system's clock,
//! its scheduler and its disks do meanwhile.
//!
//! ```text
//!   lanes ── the same bytes, at one node after the other, until there is an outcome ──▶ nodes ◀── SIGKILL, start
//!     │ list of what was sent                                                             │ what peers said
//!     └──────────────▶ account ◀── every block with proofs ── one node                    └──▶ statements by slot
//! ```

pub mod broker;
pub mod cluster;
mod control;
pub mod error;
mod faulty_machine;
pub mod invariants;
pub mod load;
mod operator;
pub mod power;
mod producers;
mod prometheus;
mod saved;
pub mod scenarios;
pub mod statements;
pub mod steps;
mod stolen_key;

pub use cluster::{Plan, TestCluster};
pub use error::TestError;
