//! The commands that search the kept events.
//!
//! A command proves each event that it shows. No proof exists that a list or a count is complete, and each answer says so.

pub(super) mod case;
pub(super) mod filter;
pub(super) mod found;
pub(super) mod history;
pub(super) mod list;
pub(super) mod producers;
pub(super) mod top;
