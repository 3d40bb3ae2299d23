//! The API of a node: gRPC for whoever asks and submits.
//!
//! **Promises**: what was decided is answered as of one certified height, named in the answer, with everything it takes to
//! check it from the genesis hash. What was admitted will be decided by this node, or said to be refused. Each refusal has a
//! stable code and what to do about it.
//!
//! **Refuses**: to listen anywhere but on loopback without TLS and an authority for clients; to answer from a node that has
//! halted; every request beyond its limit.
//!
//! **Limits**: 256 connections, 128 MiB for their requests and answers, and the constants beside each call. Reads wait for a place, at most 16 at once, so that askers
//! never take the disk from agreement.
//!
//! **After a crash** nothing of it is left: whoever has no outcome asks again by the item's identity, or sends the same bytes.
//!
//! ```text
//! listener ─▶ calls (chain, rows, items, load) ─▶ reads ─▶ stores        as of one certified height
//!                                             └▶ door ─▶ engine        what is handed in
//! ```

mod acceptor;
mod budget;
mod chain;
mod connection;
pub mod http;
mod items;
pub(crate) mod limiter;
mod listener;
mod load;
mod metered;
mod reads;
mod rows;
mod serve;
mod service;
pub(crate) mod status;
pub(crate) mod tls;

pub use listener::{ApiSettings, Listener, bind};
pub(crate) use serve::ANSWER_BYTES_MAX;
pub use serve::{ServeError, serve};
pub use service::PeerList;
pub(crate) use tls::Certificate;
pub use tls::TlsSettings;

/// The generated messages and service, as the `.proto` files document them.
#[allow(missing_docs, clippy::all, clippy::unwrap_used)]
pub mod pb {
    tonic::include_proto!("cybermesh.api.v1");

    /// The same, for whoever asks a node what it speaks.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
}
