//! Makes, approves and ends rules, and keeps the scores of their subjects.

pub(crate) mod budget;
mod command;
pub(crate) mod due;
mod host_list;
mod hosts;
pub(crate) mod offer;
pub(crate) mod pending;
pub(crate) mod policy_change;
pub(crate) mod request;
mod room;
pub(crate) mod rule;
mod shared;
pub(crate) mod subject;
pub(crate) mod subject_expiry;
pub(crate) mod verdict;
