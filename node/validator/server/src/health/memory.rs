//! Compares the memory of the machine with the memory that the tree needs at the chain's limits.

use std::collections::BTreeSet;
use std::fs::read_to_string;

use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    GROUPS_KEPT, HOST_RULES_MAX, HOST_RULES_RESERVED, HOST_SUBJECT_BYTES_MAX, HOST_SUBJECTS_MAX,
    KeyRow, Policies, Row, SCOPES_MAX, STREAMS_MAX, Space, StreamLimits, TicketRow, decode, keys,
    read,
};
use cybermesh_model::view::ViewError;
use cybermesh_node_api::health::checks::{Check, MEMORY};
use cybermesh_proto::Digest;
use cybermesh_proto::genesis::{Genesis, Role};
use cybermesh_proto::limits::BLOCK_TRANSACTIONS_MAX;
use cybermesh_state::StateReader;
use cybermesh_state::store::Version;

pub(super) const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
/// A subject takes 200 bytes in the tree, beside its key and its value.
const SUBJECT_BYTES: u64 = 200;
/// A counter keeps twice its `count` of events, each in 44 bytes.
const COUNT_BYTES: u64 = 88;
/// A block has up to 8 copies of each row that it changes: in its result, its undo record and the
/// database's buffers.
const BLOCK_COPIES: u64 = 8;
/// Any other row takes about 400 bytes, with its value and its place in the order of keys.
const ROW_BYTES: u64 = 400;
/// One unit of `rules_max` allows 17 rows: 4.25 rules, a pending rule, an offer, a budget and a
/// marker, each with its expiry.
const ROWS_PER_RULE: u64 = 17;
/// A path with rules has a subtree, which counts as two rows, a row in its tenant's list, and a
/// kill switch with expiry.
const ROWS_PER_PATH: u64 = 5;
/// An agent has four rows for its key, its own row, its record and its deadline.
const ROWS_PER_AGENT: u64 = 7;
/// A host key has four rows in the registry, its host, conduct and usage, 4 sources with their
/// deadlines, and a few budgets.
const ROWS_PER_HOST: u64 = 24;
/// A host rule has its expiry, and two rows in the lists of its subject.
const ROWS_PER_HOST_RULE: u64 = 4;
/// The agents' budget in the API and their feed take up to 704 MiB.
const FLEET_BYTES_MAX: u64 = 704 << 20;
/// A smaller fleet takes 512 KiB for each agent.
const AGENT_BYTES: u64 = 512 << 10;
/// Queues, buffers and the binary take up to 512 MiB beside the tree and the caches.
const OTHER_BYTES: u64 = 512 << 20;

/// The values of the chain that limit the size of the tree.
#[derive(Default)]
pub(super) struct TreeLimits {
    parameters: Parameters,
    tenants: u64,
    /// The keys that can begin streams. A key that has ended frees its streams.
    keys: u64,
    /// The agents that all tickets have enrolled or can still enrol.
    agents: u64,
    /// Those of the agents that have or can get a host key.
    hosts: u64,
    /// The bytes of the counters of one subject, if all are full.
    counter_bytes: u64,
    /// The bytes of the subjects above lowered limits. A tenant loses them only as new subjects
    /// arrive.
    surplus_bytes: u64,
}

impl TreeLimits {
    /// Returns the limits with which a chain begins.
    pub(super) fn of_genesis(genesis: &Genesis) -> Self {
        let tenants: BTreeSet<_> = genesis
            .registry
            .iter()
            .map(|key| key.tenant.as_str())
            .collect();
        Self {
            tenants: tenants.len() as u64,
            keys: genesis
                .registry
                .iter()
                .filter(|key| key.role == Role::Producer)
                .count() as u64,
            ..Self::default()
        }
    }

    /// Reads the current limits. The engine deals with an unreadable store.
    pub(super) fn read(state: &StateReader) -> Option<Self> {
        let version = state.current();
        let parameters: Parameters = read(&version, &keys::single(Space::Parameters)).ok()??;
        // The list of scopes includes `*`.
        let scopes = version.tree().entry(&keys::single(Space::Tenants))?.rows;
        // A chain without keys has no such subtree.
        let has_keys = version.tree().entry(&keys::single(Space::Keys)).is_some();
        let keys = if has_keys {
            live_keys(&version).ok()?
        } else {
            0
        };

        let (mut agents, mut hosts) = (0, 0);
        let add = |_: &str, ticket: TicketRow| {
            let count = u64::from(if ticket.withdrawn {
                ticket.used
            } else {
                ticket.count
            });
            agents += count;
            if !ticket.groups.is_empty() {
                hosts += count;
            }
        };
        for_each_row(&version, add).ok()?;

        let of_all = counter_bytes(&version, &keys::single(Space::Policies))?;
        let mut of_tenant = 0;
        let mut surplus_bytes = 0;
        for tenant in version.tree().tenants() {
            of_tenant = of_tenant.max(counter_bytes(
                &version,
                &keys::subtree(Space::Policies, tenant),
            )?);

            let subjects = keys::subtree(Space::Subjects, tenant);
            let rows = version
                .tree()
                .entry(&subjects)
                .map_or(0, |entry| entry.rows);
            surplus_bytes += surplus(&parameters, rows, version.tree().bytes_of(&subjects));
        }
        Some(Self {
            parameters,
            tenants: scopes.saturating_sub(1),
            keys,
            agents,
            hosts,
            counter_bytes: of_all + of_tenant,
            surplus_bytes,
        })
    }

    /// Returns the bytes of the largest tree. The scope `*` has rules, too.
    ///
    /// Full bitmaps beyond `chunks_max` are left out: they take 120 bytes for each event a second,
    /// by default.
    fn bytes(&self) -> u64 {
        let Parameters {
            scores_max,
            score_bytes_max,
            rules_max,
            redrives_max,
            chunks_max,
            ..
        } = self.parameters;
        let scores = (scores_max * SUBJECT_BYTES + score_bytes_max).saturating_mul(self.tenants);
        let rules = (rules_max * ROWS_PER_RULE).saturating_mul(self.tenants + 1);
        let rows_per_key = u64::from(STREAMS_MAX) * (GROUPS_KEPT + chunks_max + 1);
        let events = redrives_max
            .saturating_mul(self.tenants)
            .saturating_add(self.keys * rows_per_key);
        let fleet = SCOPES_MAX * ROWS_PER_PATH * self.tenants + self.agents * ROWS_PER_AGENT;
        let rows = rules.saturating_add(events).saturating_add(fleet);
        scores
            .saturating_add(self.surplus_bytes)
            .saturating_add(rows.saturating_mul(ROW_BYTES))
            .saturating_add(self.host_bytes())
    }

    /// Returns the bytes that the host keys can add: their own rows, their rules and the fleet rows.
    fn host_bytes(&self) -> u64 {
        let Parameters {
            scores_max,
            score_bytes_max,
            rules_max,
            ..
        } = self.parameters;
        let StreamLimits {
            streams,
            groups,
            chunks,
        } = StreamLimits::HOST;
        let tenants = self.tenants.min(self.hosts);

        let rows = ROWS_PER_HOST + u64::from(streams) * (groups + chunks + 2);
        let own = HOST_SUBJECTS_MAX * SUBJECT_BYTES + HOST_SUBJECT_BYTES_MAX + rows * ROW_BYTES;
        let rules = (self.hosts * HOST_RULES_MAX)
            .min(tenants * rules_max + self.hosts * HOST_RULES_RESERVED);
        let fleets = (scores_max * SUBJECT_BYTES + score_bytes_max).saturating_mul(tenants) / 4;
        (self.hosts * own + rules * ROWS_PER_HOST_RULE * ROW_BYTES).saturating_add(fleets)
    }

    /// Returns the further bytes that a full block needs if each of its events changes a subject
    /// with full counters.
    fn block_bytes(&self) -> u64 {
        let stored = self.parameters.score_bytes_max.saturating_mul(self.tenants);
        (self.counter_bytes * BLOCK_TRANSACTIONS_MAX as u64).min(stored) * BLOCK_COPIES
    }

    /// Warns if a node with caches of `cache_bytes` can outgrow the `available` bytes.
    pub(super) fn check(&self, cache_bytes: u64, available: u64) -> Check {
        let others =
            OTHER_BYTES + self.block_bytes() + FLEET_BYTES_MAX.min(self.agents * AGENT_BYTES);
        let needed = self
            .bytes()
            .saturating_add(cache_bytes)
            .saturating_add(others);
        let need = size(needed);
        let have = size(available);
        let seen =
            format!("with all tenants at their limits the node needs {need}, and it has {have}");
        if needed <= available {
            return Check::passed("memory", seen);
        }
        let remedy = format!(
            "add memory, or lower scores_max, score_bytes_max, rules_max or chunks_max, which allow {} of rows, \
             or the counts of the policies, which allow a block of {}",
            size(self.bytes()),
            size(self.block_bytes())
        );
        Check::warning("memory", seen, &remedy, MEMORY)
    }
}

/// Counts the producers' keys that have not ended. Host keys count with their tickets.
fn live_keys(version: &Version) -> Result<u64, ViewError> {
    let mut count = 0;
    let subtree = keys::single(Space::Keys);
    for (key, value) in version.tree().rows_from(&subtree, Digest::ZERO) {
        let row: KeyRow = decode(&key, &value)?;
        count += u64::from(row.role == Role::Producer && row.end.is_none());
    }
    Ok(count)
}

/// Returns the memory that a tenant's subjects take beyond its limits.
fn surplus(parameters: &Parameters, rows: u64, bytes: u64) -> u64 {
    rows.saturating_sub(parameters.scores_max) * SUBJECT_BYTES
        + bytes.saturating_sub(parameters.score_bytes_max)
}

/// Returns the bytes that the full counters of the policies under a key take in the row of a
/// subject.
fn counter_bytes(version: &Version, key: &[u8]) -> Option<u64> {
    let policies: Policies = read(version, key).ok()?.unwrap_or_default();
    let mut bytes = 0;
    for revision in &policies.current {
        // Doubted events have counters of their own.
        let counters = if revision.policy.propose_if.is_some() {
            2
        } else {
            1
        };
        for trigger in revision
            .policy
            .clauses
            .iter()
            .filter_map(|clause| clause.trigger.as_ref())
        {
            bytes += counters * u64::from(trigger.count) * COUNT_BYTES;
        }
    }
    Some(bytes)
}

/// Returns the memory of the machine, or the lower limit of this process's control group.
pub(super) fn available_bytes() -> Option<u64> {
    let info = read_to_string("/proc/meminfo").ok()?;
    let total = info
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    let total = total.trim().parse::<u64>().ok()?.saturating_mul(1024);

    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let group = groups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .unwrap_or_default();
    // A group without a limit has the text `max`.
    let limit = read_to_string(format!("/sys/fs/cgroup{group}/memory.max")).unwrap_or_default();
    Some(
        limit
            .trim()
            .parse()
            .map_or(total, |limit: u64| limit.min(total)),
    )
}

pub(super) fn size(bytes: u64) -> String {
    if bytes < 10 * GIB {
        format!("{} MiB", bytes / MIB)
    } else {
        format!("{} GiB", bytes / GIB)
    }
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
            let parameters = Parameters {
                score_bytes_max,
                ..Parameters::default()
            };
            TreeLimits {
                parameters,
                tenants,
                keys: 2,
                ..TreeLimits::default()
            }
            .check(128 << 20, 4 << 30)
        };
        let single_tenant = check(1, 300_000_000);
        assert_eq!(
            single_tenant.seen,
            "with all tenants at their limits the node needs 2771 MiB, and it has 4096 MiB"
        );
        assert_eq!(single_tenant.state, Severity::Ok);
        assert_eq!(check(2, 300_000_000).state, Severity::Ok);
        assert_eq!(check(2, 600_000_000).state, Severity::Warning);
    }

    #[test]
    fn policies_with_high_counts_need_memory_for_a_full_block() {
        let state = |counts: u64| {
            let counter_bytes = counts * COUNT_BYTES;
            let limits = TreeLimits {
                tenants: 1,
                keys: 2,
                counter_bytes,
                ..TreeLimits::default()
            };
            limits.check(128 << 20, 4 << 30).state
        };
        assert_eq!([state(50), state(400)], [Severity::Ok, Severity::Warning]);
    }

    #[test]
    fn lowered_limits_do_not_count_as_freed_memory() {
        let bytes = |parameters: Parameters| {
            let surplus_bytes = surplus(&parameters, 1_000_000, 300_000_000);
            TreeLimits {
                parameters,
                tenants: 1,
                surplus_bytes,
                ..TreeLimits::default()
            }
            .bytes()
        };
        let lowered = Parameters {
            scores_max: 10,
            score_bytes_max: 1000,
            ..Parameters::default()
        };
        assert_eq!(bytes(lowered), bytes(Parameters::default()));
    }

    #[test]
    fn agents_need_far_less_memory_than_as_many_producers() {
        let state = |keys, agents| {
            TreeLimits {
                tenants: 1,
                keys,
                agents,
                ..TreeLimits::default()
            }
            .check(0, 4 << 30)
            .state
        };
        assert_eq!(
            [state(2, 1000), state(1002, 0)],
            [Severity::Ok, Severity::Warning]
        );
    }
}
