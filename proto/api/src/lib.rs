//! The contract between a node and its clients. The crate has no server and no client logic.
//!
//! - [`pb`] has the gRPC messages and services, generated from `proto/cybermesh/api`, with the
//!   answer types.
//! - [`status`] carries a refusal with its stable code in a gRPC status.
//! - [`codec`] and [`framing`] limit the memory that a peer's messages take.

pub mod codec;
pub mod framing;
pub mod status;

pub use cybermesh_answers::utc_from_ms;

/// A reply may contain the largest receipt (64 MiB) plus 1 MiB. Only a chain with about a thousand
/// epochs has such receipts.
pub const ANSWER_BYTES_MAX: usize = cybermesh_proto::limits::RECEIPT_BYTES_MAX + 1024 * 1024;
/// A reply without a receipt, a genesis or an answer of `Query` has 8 MiB at most, twice the largest
/// page.
pub const ORDINARY_REPLY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A page of `Heights` ends with the entry that reaches 2 MiB, so a client's memory budget covers
/// ten streams.
pub const HEIGHTS_PAGE_BYTES: usize = 2 * 1024 * 1024;
/// The largest page also has one more entry (256 KiB), a commits record, a QC and a certificate (80
/// KiB each).
pub const HEIGHTS_REPLY_BYTES_MAX: usize = HEIGHTS_PAGE_BYTES + 1024 * 1024;

/// The generated protobuf messages and service. The `.proto` files document them.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, clippy::unwrap_used)]
pub mod pb {
    pub use cybermesh_answers::pb::*;

    tonic::include_proto!("cybermesh.api.v1");

    /// The encoded file descriptors for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
}

/// Makes a call of `Query` that a type names, for code that treats all questions alike.
pub async fn ask<C, Q>(channel: C, question: Q) -> Result<tonic::Response<Q::Answer>, tonic::Status>
where
    C: tonic::client::GrpcService<tonic::body::Body, ResponseBody = tonic::body::Body>,
    Q: cybermesh_answers::Call,
{
    let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    grpc.ready()
        .await
        .map_err(|error| tonic::Status::from_error(error.into()))?;
    grpc.unary(
        tonic::Request::new(question),
        tonic::codegen::http::uri::PathAndQuery::from_static(Q::PATH),
        codec::Bounded::default(),
    )
    .await
}
