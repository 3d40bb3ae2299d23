//! The names of principals that both access control and the audit log treat specially.

/// The principal of a request without a credential, on loopback.
pub const LOCAL: &str = "local";
/// The first characters of an agent's principal, which its path follows.
pub(crate) const AGENT_PREFIX: &str = "agent:";
/// The principal of a host key is this prefix and the path of its agent.
pub(crate) const HOST_PREFIX: &str = "host:";
