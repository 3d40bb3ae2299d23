//! Tests the APIs of node processes.

pub mod allowed_ips;
pub mod audit;
pub mod memory;
pub mod pqc;
pub mod receipts;
