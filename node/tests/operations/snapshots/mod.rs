//! Tests snapshots of a node with real stores, executor and keys.

mod commands;
mod forgeries;
mod reads;
mod recover;
mod repair;
mod source;
mod stores;
