//! Checks each event, protects against its replay, and applies the policies to it.

mod counting;
pub(crate) mod event;
mod marks;
mod policy_effect;
pub(crate) mod redrive;
pub mod replay;
mod window;
