//! Compares the memory of the machine with the memory that the tree needs at the chain's limits.

use std::collections::BTreeSet;
use std::fs::read_to_string;

use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    GROUPS_KEPT, Row, SCOPES_MAX, STREAMS_MAX, Space, TicketRow, decode, keys, read,
};
use cybermesh_model::view::ViewError;
use cybermesh_node_api::health::checks::{Check, MEMORY};
use cybermesh_proto::Digest;
use cybermesh_proto::genesis::Genesis;
use cybermesh_state::StateReader;
use cybermesh_state::store::Version;

pub(super) const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
/// A subject takes 200 bytes in the tree, beside its key and its value.
const SUBJECT_BYTES: u64 = 200;
/// Any other row takes about 400 bytes, with its value and its place in the order of keys.
const ROW_BYTES: u64 = 400;
/// One unit of `rules_max` allows 17 rows: 4.25 rules, a pending rule, an offer, a budget and a marker, each with its
/// expiry.
const ROWS_PER_RULE: u64 = 17;
/// A path with rules has a subtree, which counts as two rows, a row in its tenant's list, and a kill switch with expiry.
const ROWS_PER_PATH: u64 = 5;
/// An agent has four rows for its key, its own row, its record and its deadline.
const ROWS_PER_AGENT: u64 = 7;
/// The agents' budget in the API and their feed take up to 704 MiB.
const FLEET_BYTES_MAX: u64 = 704 << 20;
/// A smaller fleet takes 512 KiB for each agent.
const AGENT_BYTES: u64 = 512 << 10;
/// Queues, buffers and the program take up to 512 MiB beside the tree and the caches.
const OTHER_BYTES: u64 = 512 << 20;

/// The values of the chain that limit the size of the tree.
pub(super) struct TreeLimits {
    parameters: Parameters,
    tenants: u64,
    /// The registered keys, without those of tickets and agents, which have no streams.
    keys: u64,
    /// The agents that all tickets have enrolled or can still enrol.
    agents: u64,
}

impl TreeLimits {
    /// Returns the limits with which a chain begins.
    pub(super) fn of_genesis(genesis: &Genesis) -> Self {
        let tenants: BTreeSet<_> = genesis.registry.iter().map(|key| key.tenant.as_str()).collect();
        Self {
            parameters: Parameters::default(),
            tenants: tenants.len() as u64,
            keys: genesis.registry.len() as u64,
            agents: 0,
        }
    }

    /// Reads the current limits. The engine deals with an unreadable store.
    pub(super) fn read(state: &StateReader) -> Option<Self> {
        let version = state.current();
        let parameters = read(&version, &keys::single(Space::Parameters)).ok()??;
        // The list of scopes includes `*`.
        let scopes = version.tree().entry(&keys::single(Space::Tenants))?.rows;
        let mut keys = version.tree().entry(&keys::single(Space::Keys)).map_or(0, |entry| entry.rows);

        let mut agents = 0;
        let add = |_: &str, ticket: TicketRow| {
            keys = keys.saturating_sub(1 + u64::from(ticket.used));
            agents += u64::from(if ticket.withdrawn { ticket.used } else { ticket.count });
        };
        for_each_row(&version, add).ok()?;
        Some(Self { parameters, tenants: scopes.saturating_sub(1), keys, agents })
    }

    /// Returns the bytes of the largest tree. The scope `*` has rules, too.
    ///
    /// Full bitmaps beyond `chunks_max` are left out: they take 120 bytes for each event a second, by default.
    fn bytes(&self) -> u64 {
        let Parameters { scores_max, score_bytes_max, rules_max, redrives_max, chunks_max, .. } =
            self.parameters;
        let scores = (scores_max * SUBJECT_BYTES + score_bytes_max).saturating_mul(self.tenants);
        let rules = (rules_max * ROWS_PER_RULE).saturating_mul(self.tenants + 1);
        let rows_per_key = u64::from(STREAMS_MAX) * (GROUPS_KEPT + chunks_max + 1);
        let events = redrives_max.saturating_mul(self.tenants).saturating_add(self.keys * rows_per_key);
        let fleet = SCOPES_MAX * ROWS_PER_PATH * self.tenants + self.agents * ROWS_PER_AGENT;
        let rows = rules.saturating_add(events).saturating_add(fleet);
        scores.saturating_add(rows.saturating_mul(ROW_BYTES))
    }

    /// Warns if a node with caches of `cache_bytes` can outgrow the `available` bytes.
    pub(super) fn check(&self, cache_bytes: u64, available: u64) -> Check {
        let others = OTHER_BYTES + FLEET_BYTES_MAX.min(self.agents * AGENT_BYTES);
        let needed = self.bytes().saturating_add(cache_bytes).saturating_add(others);
        let need = size(needed);
        let have = size(available);
        let seen = format!("with all tenants at their limits the node needs {need}, and it has {have}");
        if needed <= available {
            return Check::passed("memory", seen);
        }
        let remedy = "add memory, or lower scores_max, score_bytes_max, rules_max or chunks_max";
        Check::warning("memory", seen, remedy, MEMORY)
    }
}

/// Returns the memory of the machine, or the lower limit of this process's control group.
pub(super) fn available_bytes() -> Option<u64> {
    let info = read_to_string("/proc/meminfo").ok()?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    let total = total.trim().parse::<u64>().ok()?.saturating_mul(1024);

    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let group = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
    // A group without a limit has the text `max`.
    let limit = read_to_string(format!("/sys/fs/cgroup{group}/memory.max")).unwrap_or_default();
    Some(limit.trim().parse().map_or(total, |limit: u64| limit.min(total)))
}

pub(super) fn size(bytes: u64) -> String {
    if bytes < 10 * GIB { format!("{} MiB", bytes / MIB) } else { format!("{} GiB", bytes / GIB) }
}

/// Visits the rows of a space in all tenants, each with its tenant.
pub(super) fn for_each_row<R: Row>(
    version: &Version,
    mut visit: impl FnMut(&str, R),
) -> Result<(), ViewError> {
    for tenant in version.tree().tenants() {
        let subtree = keys::subtree(R::SPACE, tenant);
        if version.tree().entry(&subtree).is_some() {
            for (key, value) in version.tree().rows_from(&subtree, Digest::ZERO) {
                visit(tenant, decode(&key, &value)?);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cybermesh_node_api::health::checks::Severity;

    #[test]
    fn limits_beyond_the_memory_of_the_machine_warn() {
        let check = |tenants, score_bytes_max| {
            let parameters = Parameters { score_bytes_max, ..Parameters::default() };
            TreeLimits { parameters, tenants, keys: 2, agents: 0 }.check(128 << 20, 4 << 30)
        };
        let one = check(1, 300_000_000);
        assert_eq!(one.seen, "with all tenants at their limits the node needs 2771 MiB, and it has 4096 MiB");
        assert_eq!(one.state, Severity::Ok);
        assert_eq!(check(2, 300_000_000).state, Severity::Ok);
        assert_eq!(check(2, 600_000_000).state, Severity::Warning);
    }

    #[test]
    fn agents_need_far_less_memory_than_as_many_producers() {
        let state = |keys, agents| {
            TreeLimits { parameters: Parameters::default(), tenants: 1, keys, agents }.check(0, 4 << 30).state
        };
        assert_eq!([state(2, 1000), state(1002, 0)], [Severity::Ok, Severity::Warning]);
    }
}
