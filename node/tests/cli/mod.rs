//! Tests the commands of users.

pub mod access;
pub mod agent_host;
pub mod auditor;
#[cfg(feature = "gate")]
pub mod cluster;
pub mod gateway_check;
pub mod gateway_socket;
pub mod gateway_trial;
pub mod gateway_wrapped;
pub mod hosts;
pub mod offline;
pub mod policies;
pub mod presets;
pub mod presets_logins;
pub mod queries;
pub mod reader_keys;
pub mod spellings;
pub mod stories;
pub mod terminal;
#[cfg(feature = "gate")]
pub mod tokens;
