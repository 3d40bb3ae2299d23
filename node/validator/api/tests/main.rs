//! Generates the reference pages of gRPC, HTTP and metrics. Each test fails while its page is out
//! of date.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_docs
)]

mod grpc_numbers;
mod grpc_page;
mod http_page;
mod markdown;
mod metrics_page;
