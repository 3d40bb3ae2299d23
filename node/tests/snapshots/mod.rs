//! Tests snapshots of a node with real stores, executor and keys.

#[allow(dead_code)]
mod commands;
mod forgeries;
mod reads;
mod recover;
mod repair;
#[allow(dead_code)]
mod source;
mod stores;
