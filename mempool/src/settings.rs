//! The numbers of a pool that a node may choose. None of them is anybody else's business: no replica depends on them.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_proto::genesis::Limits;

/// 64 MiB of items that are under way here: some seconds of full load.
const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// 8 MiB of duties: 60 of the largest transactions, or hundreds of reports.
const DUTY_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// 2 ms for each own batch under way: two or three ride in every block, and an idle node waits for nothing.
const LINGER: Duration = Duration::from_millis(2);
/// 15 minutes: what a cluster could not order in that time should be sent to another node.
const TTL: Duration = Duration::from_secs(15 * 60);
/// 1 s until an undecided batch is pushed again, doubled each time.
const OFFER: Duration = Duration::from_secs(1);

/// How much a pool takes, and how long things wait in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSettings {
    /// The chain's limits.
    pub limits: Limits,
    /// Bytes of events and redrives taken here that are not final, in batches or not; each counts 512 bytes more than it has.
    pub bytes_max: u64,
    /// The same for duties.
    pub duty_bytes_max: u64,
    /// How long a batch waits for company, for each own batch that is not decided.
    pub linger: Duration,
    /// How long an item may wait before it is packed.
    pub ttl: Duration,
    /// How long after a push an undecided batch is offered again.
    pub resend: Duration,
    /// Tenants with another weight than 1, by name.
    pub weights: BTreeMap<String, u32>,
}

impl PoolSettings {
    /// The usual ones.
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self {
            limits,
            bytes_max: BYTES_MAX,
            duty_bytes_max: DUTY_BYTES_MAX,
            linger: LINGER,
            ttl: TTL,
            resend: OFFER,
            weights: BTreeMap::new(),
        }
    }

    pub(crate) fn weight(&self, tenant: &str) -> u32 {
        // A weight of nought would never be served.
        self.weights.get(tenant).copied().unwrap_or(1).max(1)
    }
}

/// A span in µs.
pub(crate) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}
