//! The tests of the bus. The module `broker` needs Apache Kafka, which `make test ONLY=broker::`
//! starts.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_docs
)]

#[cfg(feature = "gate")]
mod broker;
mod common;
mod embedded;
mod group;
mod hostile_broker;
mod prefetch;
mod proxy;
mod records;
mod values;
