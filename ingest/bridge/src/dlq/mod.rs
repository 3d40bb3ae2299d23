//! Reads, retries and purges the dead letters of bridges, blocks, gateways and forwarders, for
//! `cybermesh dlq`.
//!
//! No dead letter is proven, so a forged one must not displace another. All functions block.

mod attempts;
mod files;
mod migrate;
mod queues;
pub mod redrive;
mod retry;
mod unsigned;

pub use attempts::ATTEMPTS_MAX;
pub use files::FileRetry;
pub use migrate::Migrator;
pub use queues::{Outcomes, Queues};
pub use retry::{Retries, is_expired, is_retrying};
