//! The options and texts that several groups of commands share. This directory imports no group.

pub(crate) mod agent_rows;
pub(crate) mod dead_letter;
pub(crate) mod filter;
pub(crate) mod finding;
pub(crate) mod first_changes;
pub(crate) mod grant;
pub(crate) mod motion;
pub(crate) mod node_home;
pub(crate) mod nodes;
pub(crate) mod operator_session;
pub(crate) mod outcome;
pub(crate) mod passphrase;
pub(crate) mod pending;
pub(crate) mod person;
pub(crate) mod policy_file;
pub(crate) mod readers;
pub(crate) mod rights;
pub(crate) mod rule_rows;
pub(crate) mod snapshot;
