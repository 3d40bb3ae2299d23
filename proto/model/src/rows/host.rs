//! The rows and the limits of host keys. See `docs/spec/effects.md`, section 14.

use cybermesh_proto::Kid;
use cybermesh_proto::limits::NAME_BYTES_MAX;
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{List, Text};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;

/// A host has at most 2,048 subject rows, so 500 hosts have no more than one tenant.
pub const HOST_SUBJECTS_MAX: u64 = 2048;
/// The subject rows of a host have at most 1 MiB.
pub const HOST_SUBJECT_BYTES_MAX: u64 = 1 << 20;
/// A host has at most 2,048 rules, including the pending ones.
pub const HOST_RULES_MAX: u64 = 2048;
/// The first 128 rules of a host need no room in the tenant, so that a flood at other hosts cannot
/// stop its bans.
pub const HOST_RULES_RESERVED: u64 = 128;
/// A host key has 4 streams and 4 sources, one for each log of an ordinary server.
pub const HOST_SOURCES_MAX: u16 = 4;
/// The row of a subject names 32 of the hosts that block it, so that its size doesn't grow with
/// the fleet.
pub const HOSTS_NAMED_MAX: usize = 32;

/// The link from a host key's owner to its host. The row stays after the key has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct HostRow {
    /// The path of the agent.
    pub path: Scope,
    /// The host key.
    pub kid: Kid,
}

impl HostRow {
    /// Returns the owner of an agent's host key. The registry is public, so the name has no path.
    #[must_use]
    pub fn owner(agent: &Kid) -> Text<NAME_BYTES_MAX> {
        let mut name = *b"host-00000000000000000000000000000000";
        let digits = hex::encode(agent.0.as_bytes()).into_bytes();
        for (place, digit) in name.iter_mut().skip("host-".len()).zip(digits) {
            *place = digit;
        }
        Text::of_bytes(&name)
    }
}

/// The active, or else the pending, rules of one host about one subject.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct HostRules {
    /// The host.
    pub path: Scope,
    /// The number of the rules.
    pub rules: u64,
}

/// The hosts that have an active rule about a subject. One proof of this row replaces a search of
/// all paths.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct BlockingHosts {
    /// The number of these hosts.
    pub hosts: u64,
    /// The first of them, ascending.
    pub first: List<Scope, HOSTS_NAMED_MAX>,
}

row!(HostRow, Hosts, "host row");
row!(HostRules, HostRules, "host rules row");
row!(BlockingHosts, BlockingHosts, "blocking hosts row");
