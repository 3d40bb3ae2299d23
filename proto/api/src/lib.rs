//! The contract between a node and its clients. The crate has no server and no client logic.
//!
//! - [`pb`] has the gRPC messages and the service, generated from the `.proto` files beside this crate.
//! - [`status`] carries a refusal with its stable code in a gRPC status.
//! - [`json`] has the readable forms of events and records, which the HTTP API and the forwarder share.

pub mod json;
pub mod status;

/// A reply may contain the largest receipt (64 MiB) plus 1 MiB. Only a chain with about a thousand epochs has
/// such receipts.
pub const ANSWER_BYTES_MAX: usize = cybermesh_proto::limits::RECEIPT_BYTES_MAX + 1024 * 1024;
/// A page of `Heights` ends with the entry that reaches 2 MiB, so a client's memory budget covers ten streams.
pub const HEIGHTS_PAGE_BYTES: usize = 2 * 1024 * 1024;
/// The largest page also has one more entry (256 KiB), a QC and a certificate (80 KiB each).
pub const HEIGHTS_REPLY_BYTES_MAX: usize = HEIGHTS_PAGE_BYTES + 1024 * 1024;
/// A bridge asks for the outcomes of at most 4,096 events in one call, which takes the node some milliseconds.
pub const OUTCOMES_MAX: usize = 4096;

/// The generated protobuf messages and service. The `.proto` files document them.
#[allow(missing_docs, clippy::all, clippy::unwrap_used)]
pub mod pb {
    tonic::include_proto!("cybermesh.api.v1");

    /// The encoded file descriptors for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
}
