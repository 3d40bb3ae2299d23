//! Tests what an operator does with homes, nodes and their data.

mod admin;
mod bus;
mod cards;
#[cfg(feature = "gate")]
mod cluster;
mod config;
mod data_lock;
mod end;
mod first_changes;
mod forms;
mod governance;
mod home;
mod kafka_rights;
mod main_path;
mod rollback;
mod snapshots;
mod start;
mod stored_chains;
mod stores;
mod tls;
