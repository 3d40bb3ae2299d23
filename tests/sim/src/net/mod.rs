//! The simulated network: packets, and links that delay, lose, duplicate and reorder them.

mod counting;
mod hidden_qc;
mod links;
mod packet;
mod schedule;

pub use cybermesh_proto::peer::Kind;
pub use hidden_qc::QcHider;
pub use links::{Network, Route};
pub use packet::{Packet, PacketCache, VerifyContext};
pub use schedule::Schedule;
