//! `cybermesh node`: examines and repairs one node.

pub(crate) mod config;
pub(crate) mod doctor;
pub(crate) mod ready;
pub(crate) mod report;
pub(crate) mod rollback;
pub(crate) mod snapshot;
