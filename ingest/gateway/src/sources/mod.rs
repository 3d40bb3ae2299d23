//! The inputs of a gateway. Each source reads records, and keeps its position across a crash.

pub(crate) mod direct;
pub(crate) mod http;
pub(crate) mod kafka;
pub(crate) mod log;
mod redis;
mod socket;
