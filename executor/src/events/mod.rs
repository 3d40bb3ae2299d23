//! Checks each event, protects against its replay, and applies the policies to it.

pub(crate) mod counting;
pub(crate) mod event;
pub(crate) mod marks;
pub(crate) mod policy_effect;
pub(crate) mod redrive;
pub mod replay;
pub(crate) mod window;
