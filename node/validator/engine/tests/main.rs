//! Tests the engines of four replicas in one process, with real threads and stores.
#![allow(clippy::unwrap_used, clippy::panic)]

mod agents;
mod common;
mod four;
mod lost_state;
mod observer;
mod rollback;
mod versions;
