//! The tests of the program, and of a node behind its API. Each module is one subject.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

mod access;
mod api;
mod api_memory;
mod api_tls;
mod audit;
mod bridge_session;
mod cli;
mod cli_access;
mod cli_policies;
mod cli_queries;
mod cli_stories;
mod common;
mod dev;
mod documents;
mod first_changes;
mod forged_replies;
mod gateway_check;
mod gateway_socket;
mod http;
mod kafka_rights;
mod operators_admin;
mod operators_bus;
mod operators_config;
mod operators_end;
mod operators_governance;
mod operators_guide;
mod operators_home;
mod operators_start;
mod operators_stores;
mod operators_tls;
mod presets;
mod saved_records;
mod snapshots;
mod test_node;
mod tokens;
