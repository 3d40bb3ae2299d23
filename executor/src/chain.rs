//! The constants of a chain: its topics and the values that its genesis fixes.

use cybermesh_proto::genesis::{Bus, Genesis, Limits, TrustedGenesis};
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::{ChainId, DecisionHash, Digest, PROTOCOL_VERSION, TimeUs};

use crate::protected::Protected;

/// The topics of outbound records, in the order of the genesis.
pub const TOPICS: [&str; 9] = [
    "control.audit.v1",
    "control.commits.v1",
    "control.dlq.v1",
    "control.epochs.v1",
    "control.events.v1",
    "control.evidence.v1",
    "control.policy.v1",
    "control.reputation.v1",
    "control.agents.v1",
];

/// The inbound topics of signed events. Reports number these topics from [`SOURCES_FROM`].
pub const SOURCES: [&str; 3] = ["ai.anomalies.v1", "ai.evidence.v1", "ai.policy.v1"];
/// The number of the first inbound topic, which is above the numbers of all outbound topics.
pub const SOURCES_FROM: u16 = 16;

/// Returns the name of the inbound topic with this number.
pub(crate) fn source(topic: u16) -> Option<&'static str> {
    SOURCES.get(usize::from(topic.checked_sub(SOURCES_FROM)?)).copied()
}

/// The constants of a chain.
#[derive(Clone, Debug)]
pub struct Chain {
    /// The chain id.
    pub id: ChainId,
    /// The network that events must name.
    pub network: String,
    /// The signature scheme of the validators.
    pub scheme: Scheme,
    /// The bus to which records are published.
    pub bus: Bus,
    /// The size and lag limits.
    pub limits: Limits,
    /// The version of the execution rules.
    pub protocol_version: u32,
    /// The time of the genesis.
    pub time_us: TimeUs,
    partitions: [u32; TOPICS.len()],
    pub(crate) protected: Protected,
}

impl Chain {
    /// Extracts the constants from a genesis.
    #[must_use]
    pub fn new(trusted: &TrustedGenesis) -> Self {
        let genesis = trusted.genesis();
        Self {
            id: trusted.chain(),
            network: genesis.network.as_str().to_owned(),
            scheme: genesis.scheme,
            bus: genesis.bus,
            limits: genesis.limits,
            protocol_version: genesis.protocol_version,
            time_us: genesis.time_us,
            partitions: TOPICS.map(|topic| partitions(genesis, topic)),
            protected: Protected::new(&genesis.protected),
        }
    }

    /// Returns constants for a [replay](crate::replay) without a chain, which protect only what every chain protects.
    #[must_use]
    pub fn without_genesis() -> Self {
        Self {
            id: ChainId(Digest::ZERO),
            network: String::new(),
            scheme: Scheme::Hybrid,
            bus: Bus::None,
            limits: Limits::default(),
            protocol_version: PROTOCOL_VERSION,
            time_us: TimeUs::ZERO,
            partitions: [1; TOPICS.len()],
            protected: Protected::new(&[]),
        }
    }

    /// Returns the partition count of a topic.
    #[must_use]
    pub fn partitions(&self, topic: u16) -> u32 {
        self.partitions.get(usize::from(topic)).copied().unwrap_or(1)
    }

    /// Returns the decision hash of height 0. No block is executed at that height, so the genesis hash is
    /// used.
    #[must_use]
    pub const fn root_decision(&self) -> DecisionHash {
        DecisionHash(self.id.0)
    }
}

/// Returns a topic's partition count from the genesis. Without a bus each topic has one partition, so records
/// still have sequence numbers and proofs.
fn partitions(genesis: &Genesis, topic: &str) -> u32 {
    let found = genesis.topics.iter().find(|one| one.topic.as_str() == topic);
    found.map_or(1, |one| one.partitions.max(1))
}

/// The topics whose records are leaves of the outbox tree. Each value is an index into [`TOPICS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum Topic {
    /// The audit log.
    Audit = 0,
    /// Decided events that were rejected.
    Dlq = 2,
    /// Outcomes of events.
    Events = 4,
    /// Evidence against validators, and `Evidence.*` events.
    Evidence = 5,
    /// Created and lifted rules.
    Policy = 6,
    /// Scores of subjects.
    Reputation = 7,
    /// Enrolments, removals and the reachability of agents.
    Agents = 8,
}

impl Topic {
    /// All topics whose records are outbox leaves, ascending.
    pub const ALL: [Self; 7] =
        [Self::Audit, Self::Dlq, Self::Events, Self::Evidence, Self::Policy, Self::Reputation, Self::Agents];
}

/// The index of `control.commits.v1`. Commit records carry their own certificate and are not outbox leaves.
pub const COMMITS: u16 = 1;

/// The index of `control.epochs.v1`. Epoch records carry their own certificate, and their sequence number is
/// the epoch.
pub const EPOCHS: u16 = 3;
