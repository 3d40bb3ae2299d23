//! Accepts connections, and bounds their number and their memory.

pub(crate) mod acceptor;
pub(crate) mod address_filter;
pub(crate) mod backlog;
pub(crate) mod budget;
pub(crate) mod connection;
pub(crate) mod metrics;
pub(crate) mod slots;
