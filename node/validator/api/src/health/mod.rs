//! The answers to `/v1/health` and `/v1/history`, as a function of the node's measurements.

mod alerts;
mod bridges;
pub mod checks;
pub mod monitor;
pub mod sample;
mod tracker;
