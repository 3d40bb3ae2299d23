//! The schema of the state: key spaces and row types.
//!
//! A key is `space ‖ scope ‖ 0 ‖ name`, and the scope is `*`, a tenant or a path. A value is the canonical encoding of its row type. Numbers in
//! keys are big-endian, so rows sort numerically. `docs/reference/state.md` lists every space.

mod access;
mod agent;
pub mod keys;
mod log;
mod name;
mod policy;
mod registry;
mod rule;
mod stream;

pub use access::{PrincipalRow, RightsRevision, RoleRow, effective_permissions};
pub use agent::{Acknowledgement, AgentClock, AgentDue, AgentRow, Peer, STEPS_MAX, TicketRow};
pub use keys::{Key, ProducerId};
pub use log::{Heads, LogRow, Logs, RecentRoots, Reported};
pub use name::RowName;
pub use policy::{Account, Activity, Meter, Mode, Policies, Review, Revision, Usage};
pub use registry::{
    Administrators, Conduct, EpochRow, Groups, KeyListRow, KeyPart, KeyRow, Offense, Redriven,
    SeenTransaction, Tenant, Terms, ValidatorQuarantine,
};
pub use rule::{Cause, Due, Held, Origin, Proposal, RuleAction, RuleCounts, RuleRow, SCOPES_MAX, ScopeRow};
pub use stream::USERS_MAX;
pub use stream::{CHUNK_SEQS, Chunk, GROUP_SEQS, Marks, STREAMS_MAX, Stream};

use cybermesh_proto::wire::{Wire, decode_canonical};

use crate::view::{View, ViewError};

/// The key spaces, one for each row type. The number of a space is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Space {
    /// The execution parameters.
    Parameters = 1,
    /// Validator sets by epoch.
    Epochs = 2,
    /// Administrator sets, by start height.
    Administrators = 3,
    /// Registered keys.
    Keys = 4,
    /// The key lists of registered keys.
    KeyLists = 5,
    /// Every public key that is or was in use, by its hash.
    KeyParts = 6,
    /// The conduct and stream count of each producer.
    Conduct = 7,
    /// Streams of producers.
    Streams = 8,
    /// The bitmaps of used sequence numbers.
    Chunks = 9,
    /// Scores of subjects, by scope.
    Subjects = 10,
    /// Active rules.
    Rules = 11,
    /// Rule expiries, in time order.
    Due = 12,
    /// Validators in quarantine.
    Quarantines = 13,
    /// Recorded offenses of validators.
    Offenses = 14,
    /// Governance transactions with a final outcome, by their last valid height.
    Seen = 15,
    /// The redrive state of sequence numbers.
    Redriven = 16,
    /// The newest sequence numbers of the outbound partitions, by topic.
    Heads = 17,
    /// Frontiers of history and audit log.
    Logs = 18,
    /// Roots of the newest heights.
    Recent = 19,
    /// The newest log report of each validator.
    Reported = 21,
    /// The id prefixes of the events that used recent sequence numbers.
    Marks = 24,
    /// Roles, by name.
    Roles = 25,
    /// Principals with their grants, by name.
    Principals = 26,
    /// The number of changes of roles and principals.
    RightsRevision = 27,
    /// The names of the tenants.
    Tenants = 28,
    /// The number of rules of each tenant.
    RuleCounts = 29,
    /// The hash of all decided signatures and nonces.
    Secret = 30,
    /// The paths of each tenant that have rules.
    Scopes = 31,
    /// The tickets of each tenant, by key id.
    Tickets = 32,
    /// The agents of each tenant, by path.
    Agents = 33,
    /// The records of each ticket's agents, by path.
    Peers = 34,
    /// The deadlines of agents, in time order.
    AgentDue = 35,
    /// The clock of these deadlines.
    AgentClock = 36,
    /// The policies of each tenant, in one row.
    Policies = 37,
    /// All revisions of the policies of each tenant, by number.
    Revisions = 38,
    /// What each policy has done for each tenant.
    Activity = 39,
    /// The usage of quotas.
    Usage = 40,
    /// Proposed rules.
    Proposals = 41,
    /// The position of the review that follows a change of policies.
    Review = 42,
    /// The readers of each tenant with their public keys, by name.
    Readers = 43,
}

impl Space {
    /// All spaces, ascending.
    pub const ALL: [Self; 40] = [
        Self::Parameters,
        Self::Epochs,
        Self::Administrators,
        Self::Keys,
        Self::KeyLists,
        Self::KeyParts,
        Self::Conduct,
        Self::Streams,
        Self::Chunks,
        Self::Subjects,
        Self::Rules,
        Self::Due,
        Self::Quarantines,
        Self::Offenses,
        Self::Seen,
        Self::Redriven,
        Self::Heads,
        Self::Logs,
        Self::Recent,
        Self::Reported,
        Self::Marks,
        Self::Roles,
        Self::Principals,
        Self::RightsRevision,
        Self::Tenants,
        Self::RuleCounts,
        Self::Secret,
        Self::Scopes,
        Self::Tickets,
        Self::Agents,
        Self::Peers,
        Self::AgentDue,
        Self::AgentClock,
        Self::Policies,
        Self::Revisions,
        Self::Activity,
        Self::Usage,
        Self::Proposals,
        Self::Review,
        Self::Readers,
    ];

    /// Returns the space of a key or of a subtree id.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        let number = *key.first()?;
        Self::ALL.into_iter().find(|space| *space as u8 == number)
    }
}

/// A kind of row.
pub trait Row: Wire + Clone + PartialEq + Sync {
    /// The key space of this row type.
    const SPACE: Space;
}

/// Declares a row: its space, its name, its largest size.
macro_rules! row {
    ($type:ty, $space:ident, $name:literal, $bytes:expr) => {
        impl cybermesh_proto::wire::Wire for $type {
            const NAME: &'static str = $name;
            const BYTES_MAX: usize = $bytes;
        }
        impl crate::rows::Row for $type {
            const SPACE: crate::rows::Space = crate::rows::Space::$space;
        }
    };
}
pub(crate) use row;

impl Row for crate::score::ScoreRow {
    const SPACE: Space = Space::Subjects;
}

impl Row for cybermesh_proto::reader::Reader {
    const SPACE: Space = Space::Readers;
}

/// Reads a row straight from a view.
pub fn read<R: Row>(view: &dyn View, key: &[u8]) -> Result<Option<R>, ViewError> {
    view.get(key)?.map(|bytes| decode(key, &bytes)).transpose()
}

/// Decodes the value of a row. A failure means that the store is corrupt.
pub fn decode<R: Row>(key: &[u8], bytes: &[u8]) -> Result<R, ViewError> {
    decode_canonical(bytes).map_err(|refusal| {
        ViewError::Fault(format!("row {} is not a valid {}: {}", hex_prefix(key), R::NAME, refusal.note))
    })
}

impl ViewError {
    /// The text that ends the error for rows that differ from the tree.
    pub const DIFFERS: &str = "differ from the tree";

    /// Returns the error for a damaged, missing or extra row of a subtree.
    #[must_use]
    pub fn differs(subtree: &[u8]) -> Self {
        Self::Fault(format!("the rows of the subtree {} {}", keys::describe_subtree(subtree), Self::DIFFERS))
    }
}

/// Formats the start of a key as hex, for error messages.
fn hex_prefix(key: &[u8]) -> String {
    hex::encode(key.get(..40).unwrap_or(key))
}
