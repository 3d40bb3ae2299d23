//! The schema of the state: key spaces and row types.
//!
//! A key is `space ‖ scope ‖ 0 ‖ name`, and the scope is `*`, a tenant or a path. A value is the
//! canonical encoding of its row type. Numbers in keys are big-endian, so rows sort numerically.
//! `docs/spec/state.md` lists every space.

mod access;
mod agent;
mod frozen_rule;
mod host;
pub mod keys;
mod limits;
mod log;
mod name;
mod policy;
mod registry;
mod rule;
mod source;
mod stream;

pub use access::{PrincipalRow, RightsRevision, RoleRow, effective_permissions};
pub use agent::{
    Acknowledgement, AgentClock, AgentDue, AgentRow, PEER_BYTES_MAX, PeerRow, STEPS_MAX, TicketRow,
    Watch,
};
pub use cybermesh_proto::genesis::Groups;
pub use frozen_rule::{Effect, FrozenRule, RULE_BYTES_MAX, Rule};
pub use host::{
    BlockingHosts, HOST_RULES_MAX, HOST_RULES_RESERVED, HOST_SOURCES_MAX, HOST_SUBJECT_BYTES_MAX,
    HOST_SUBJECTS_MAX, HOSTS_NAMED_MAX, HostRow, HostRules,
};
pub use keys::{Key, ProducerId};
pub use limits::{Budget, Conduct, Pool, Room, Slots, Used};
pub use log::{Heads, LogRow, Logs, RecentRoots, Reported};
pub use name::RowName;
pub use policy::{Account, Activity, Meter, Mode, Policies, Review, Revision, Usage};
pub use registry::{
    Administrators, EpochRow, KeyListRow, KeyPart, KeyRow, Offense, Redriven, SeenTransaction,
    Tenant, Terms, ValidatorQuarantine,
};
pub use rule::{
    CAUSE_KEYS_MAX, Cause, Due, Held, ListName, Marker, Offer, Origin, PendingRule, RuleAction,
    RuleCounts, RuleRow, SCOPES_MAX, ScopeRow,
};
pub use source::{Funnel, SOURCES_MAX, SourceCount, SourceProblem, SourceRow};
pub use stream::{
    CHUNK_SEQS, Chunk, FIRST_RESERVED_STREAM, GROUP_SEQS, GROUPS_KEPT, Marks, STREAMS_MAX, Stream,
    StreamLimits, USERS_MAX,
};

use cybermesh_proto::wire::{Wire, decode_canonical, encode_canonical};
use cybermesh_proto::{Refusal, numbered};

use crate::view::{View, ViewError};

numbered! {
    /// The key spaces, one for each row type. The number of a space is never reused.
    Space {
        /// The execution parameters.
        Parameters = 1 "parameters",
        /// Validator sets by epoch.
        Epochs = 2 "epochs",
        /// Administrator sets, by start height.
        Administrators = 3 "administrators",
        /// Registered keys.
        Keys = 4 "keys",
        /// The key lists of registered keys.
        KeyLists = 5 "key lists",
        /// Every public key that is or was in use, by its hash.
        KeyParts = 6 "key parts",
        /// The conduct and stream count of each producer.
        Conduct = 7 "conduct",
        /// Streams of producers.
        Streams = 8 "streams",
        /// The id prefixes of the events that used recent sequence numbers.
        Marks = 9 "marks",
        /// The entries and counters of subjects.
        Subjects = 10 "subjects",
        /// Active rules.
        Rules = 11 "rules",
        /// Expiries, in time order.
        Due = 12 "due",
        /// Validators in quarantine.
        Quarantines = 13 "quarantines",
        /// Recorded offenses of validators.
        Offenses = 14 "offenses",
        /// Governance transactions with a final outcome, by their last valid time.
        Seen = 15 "seen",
        /// The redrive state of sequence numbers.
        Redriven = 16 "redriven",
        /// The newest sequence numbers of the outbound partitions, by topic.
        Heads = 17 "heads",
        /// Frontiers of history and audit log.
        Logs = 18 "logs",
        /// Roots of the newest heights.
        Recent = 19 "recent",
        /// The newest log report of each validator.
        Reported = 20 "reported",
        /// Roles, by name.
        Roles = 21 "roles",
        /// Principals with their grants, by name.
        Principals = 22 "principals",
        /// The number of changes of roles and principals.
        RightsRevision = 23 "rights revision",
        /// The names of the tenants.
        Tenants = 24 "tenants",
        /// The number of rules of each tenant.
        RuleCounts = 25 "rule counts",
        /// The hash of all decided signatures and nonces.
        Secret = 26 "secret",
        /// The paths of each tenant that have rules.
        Scopes = 27 "scopes",
        /// The tickets of each tenant, by key id.
        Tickets = 28 "tickets",
        /// The agents of each tenant, by path.
        Agents = 29 "agents",
        /// The records of each ticket's agents, by path.
        Peers = 30 "peers",
        /// The deadlines of agents, in time order.
        AgentDue = 31 "agent due",
        /// The clock of these deadlines.
        AgentClock = 32 "agent clock",
        /// The policies of each tenant, in one row.
        Policies = 33 "policies",
        /// All revisions of the policies of each tenant, by number.
        Revisions = 34 "revisions",
        /// What each policy has done for each tenant.
        Activity = 35 "activity",
        /// The usage of quotas.
        Usage = 36 "usage",
        /// Pending rules.
        Pending = 37 "pending",
        /// The position of the review that follows a change of policies.
        Review = 38 "review",
        /// The readers of each tenant with their public keys, by name.
        Readers = 39 "readers",
        /// The newest command of each key and stream about a rule or an event.
        Markers = 40 "markers",
        /// The recent rules of each policy and key.
        Budgets = 41 "budgets",
        /// The recent blocks that each tenant offers to its partners.
        Offers = 42 "offers",
        /// The sources of each tenant's gateways, by owner and name.
        Sources = 43 "sources",
        /// The number of the sources of each owner.
        SourceCounts = 44 "source counts",
        /// The bitmaps of used sequence numbers.
        Chunks = 45 "chunks",
        /// The host of each host key, by the key's owner.
        Hosts = 46 "hosts",
        /// The number of each host's rules about a subject.
        HostRules = 47 "host rules",
        /// The hosts that block a subject by their own rules.
        BlockingHosts = 48 "blocking hosts",
    }
}

impl Space {
    /// Returns the space of a key or of a subtree id.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        Self::try_from(*key.first()?).ok()
    }
}

/// A kind of row.
pub trait Row: Wire + Clone + PartialEq + Sync {
    /// The key space of this row type.
    const SPACE: Space;

    /// Returns the canonical encoding.
    fn to_bytes(&self) -> Vec<u8> {
        encode_canonical(self)
    }

    /// Returns the length of [`Self::to_bytes`].
    fn encoded_len(&self) -> usize {
        self.to_bytes().len()
    }

    /// Decodes exactly the canonical encoding.
    fn from_bytes(bytes: &[u8]) -> Result<Self, Refusal> {
        decode_canonical(bytes)
    }
}

/// Declares a row with its space and its name. All rows share the limit that the tree checks at
/// each write, so no written row is too large to be read.
macro_rules! row {
    ($type:ty, $space:ident, $name:literal) => {
        impl cybermesh_proto::wire::Wire for $type {
            const NAME: &'static str = $name;
            const BYTES_MAX: usize = cybermesh_proto::limits::STATE_VALUE_BYTES_MAX;
        }
        impl crate::rows::Row for $type {
            const SPACE: crate::rows::Space = crate::rows::Space::$space;
        }
    };
}
pub(crate) use row;

impl Row for cybermesh_proto::reader::Reader {
    const SPACE: Space = Space::Readers;
}

/// Reads a row straight from a view.
pub fn read<R: Row>(view: &dyn View, key: &[u8]) -> Result<Option<R>, ViewError> {
    view.get(key)?.map(|bytes| decode(key, &bytes)).transpose()
}

/// Decodes the value of a row. A failure means that the store is corrupt.
pub fn decode<R: Row>(key: &[u8], bytes: &[u8]) -> Result<R, ViewError> {
    R::from_bytes(bytes).map_err(|refusal| {
        ViewError::Fault(format!(
            "row {} is not a valid {}: {}",
            hex_prefix(key),
            R::NAME,
            refusal.note
        ))
    })
}

impl ViewError {
    /// The text that ends the error for rows that differ from the tree.
    pub const DIFFERS: &str = "differ from the tree";

    /// Returns the error for a damaged, missing or extra row of a subtree.
    #[must_use]
    pub fn differs(subtree: &[u8]) -> Self {
        Self::Fault(format!(
            "the rows of the subtree {} {}",
            keys::describe_subtree(subtree),
            Self::DIFFERS
        ))
    }
}

/// Formats the start of a key as hex, for error messages.
fn hex_prefix(key: &[u8]) -> String {
    hex::encode(key.get(..40).unwrap_or(key))
}
