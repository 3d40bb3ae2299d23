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

pub mod account;
pub mod alerts;
mod ask;
pub mod asleep;
pub mod away;
pub mod broker;
pub mod bus;
pub mod cheat;
pub mod clock;
mod control;
pub mod disks;
pub mod fault;
pub mod flood;
pub mod heard;
pub mod kills;
mod lane;
pub mod late;
pub mod leader;
pub mod liar;
pub mod listeners;
pub mod load;
mod odd;
pub mod outage;
pub mod password;
pub mod people;
pub mod plain;
pub mod power;
mod prometheus;
pub mod rig;
pub mod rights;
mod saved;
pub mod siege;
pub mod speed;
pub mod steady;
pub mod steps;
pub mod streams;
mod thief;
mod tool;
pub mod topics;
mod writers;

pub use fault::TestError;
pub use rig::{Plan, TestCluster};
