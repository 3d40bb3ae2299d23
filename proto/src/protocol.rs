//! The versions of the protocol, each with one table of rules and limits.
//!
//! A binary supports a range of versions, and governance selects the version of an epoch. A rule
//! reads only the table of its block's or batch's epoch, so installing a binary changes no
//! behaviour.
//!
//! A released table never changes. A new rule gets a new field, whose value in the older tables
//! keeps their behaviour. A constant in [`crate::limits`] or in the executor must move here before
//! its value can change.

use core::fmt;

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::refusal::ensure_with;
use crate::{Code, Refusal};

/// The newest released version. A new chain begins with it.
pub const PROTOCOL_VERSION: u32 = Protocol::RELEASED.version;

/// The rules and limits of one version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protocol {
    /// The version.
    pub version: u32,
    /// The size of an agent's event in a batch.
    pub agent_event_bytes_max: usize,
    /// The size of a command in a batch. No quota limits the commands that succeed, so they must be
    /// small.
    pub command_bytes_max: usize,
    /// The highest field number of an event in a batch.
    pub event_field_max: u64,
    /// The age at which a command expires at the latest, so that a higher `max_age_ms` revives none
    /// whose marker is gone.
    pub command_age_ms_max: u64,
    /// The lifetime of a marker. It outlasts every earlier command, even one that is dated ahead by
    /// the greatest `ahead_ms`.
    pub marker_ms: u64,
    /// The longest validity of a governance transaction. The state keeps its id that long to detect
    /// replays.
    pub valid_ms_max: u64,
    /// The longest overlap of a key with its successor.
    pub overlap_ms_max: u64,
    /// The number of administrator sets within the heights that a batch may refer to.
    pub administrator_sets_max: usize,
    /// The number of a tenant's readers, counting removed ones, because each change reads them all.
    pub reader_rows_max: usize,
    /// The number of rules and pending rules that end in one block, so that a mass expiry cannot
    /// delay the block.
    pub expiries_max: usize,
    /// The number of rules and pending rules that one block reviews after a change of policies.
    pub reviews_max: usize,
    /// The number of agents' deadlines that one block handles, so that the loss of a fleet cannot
    /// delay the block.
    pub deadlines_max: usize,
    /// The number of old scores that a block looks at for each score that it changes.
    pub scores_per_change: usize,
    /// The number of obsolete transaction ids, offenses and validator sets that one step deletes,
    /// each.
    pub pruned_max: usize,
    /// The number of replay markers, and of principals, from which only a quorum of administrators
    /// adds more.
    pub rows_without_quorum_max: u64,
}

const VERSION_1: Protocol = Protocol {
    version: 1,
    agent_event_bytes_max: 16 * 1024,
    command_bytes_max: 2 * 1024,
    event_field_max: 25,
    command_age_ms_max: 60 * 60_000,
    marker_ms: 121 * 60_000,
    valid_ms_max: 90 * 86_400_000,
    overlap_ms_max: 365 * 86_400_000,
    administrator_sets_max: 16,
    reader_rows_max: 256,
    expiries_max: 4096,
    reviews_max: 1024,
    deadlines_max: 1024,
    scores_per_change: 2,
    pruned_max: 64,
    rows_without_quorum_max: 10_000,
};

impl Protocol {
    /// The table of the newest released version.
    pub const RELEASED: Self = VERSION_1;

    /// Returns the table of a version, if this build has it.
    #[must_use]
    pub fn of(version: u32) -> Option<&'static Self> {
        [&VERSION_1]
            .into_iter()
            .chain(for_tests::TABLES)
            .find(|table| table.version == version)
    }
}

/// The versions that a binary can execute. The default range contains no real version.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Supported {
    /// The oldest version.
    pub min: u32,
    /// The newest version.
    pub max: u32,
}

impl Supported {
    /// Returns the range of this binary.
    #[must_use]
    pub fn by_this_binary() -> Self {
        Self::up_to(for_tests::max().unwrap_or(PROTOCOL_VERSION))
    }

    /// Returns the range from the first released version to `max`.
    #[must_use]
    pub const fn up_to(max: u32) -> Self {
        Self {
            min: VERSION_1.version,
            max,
        }
    }

    /// Returns whether the range contains a version.
    #[must_use]
    pub const fn contains(self, version: u32) -> bool {
        self.min <= version && version <= self.max
    }
}

impl fmt::Display for Supported {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { min, max } = self;
        if min == max {
            write!(formatter, "{min}")
        } else {
            write!(formatter, "{min} to {max}")
        }
    }
}

/// Refuses a version above the range of this binary. Nodes make this check, and verifiers of proofs
/// do not.
pub fn check_not_too_new(version: u32) -> Result<(), Refusal> {
    ensure_with(
        version <= Supported::by_this_binary().max,
        Code::ProtocolTooNew,
        || format!("protocol version {version} is too new for this binary"),
    )
}

pub use for_tests::support_in_this_thread;

/// Whether this build has the protocol versions that exist only for tests.
pub const HAS_TEST_VERSIONS: bool = cfg!(feature = "test-versions");

/// Versions 2 and 3 exist only to test upgrades. A binary supports them only on request.
#[cfg(feature = "test-versions")]
mod for_tests {
    use std::cell::Cell;
    use std::sync::LazyLock;

    use super::{Protocol, VERSION_1};

    /// Changes the valid events, an outcome and a row.
    const VERSION_2: Protocol = Protocol {
        version: 2,
        agent_event_bytes_max: 32 * 1024,
        event_field_max: 26,
        command_age_ms_max: 240_000,
        marker_ms: 65 * 60_000,
        ..VERSION_1
    };
    pub(super) const TABLES: &[Protocol] = &[
        VERSION_2,
        Protocol {
            version: 3,
            command_age_ms_max: 120_000,
            marker_ms: 63 * 60_000,
            ..VERSION_2
        },
    ];

    #[allow(
        clippy::disallowed_methods,
        reason = "one test build stands in for the binaries of several releases"
    )]
    static OF_PROCESS: LazyLock<Option<u32>> = LazyLock::new(|| {
        std::env::var("CYBERMESH_TEST_PROTOCOL_MAX")
            .ok()?
            .parse()
            .ok()
    });

    std::thread_local! {
        static OF_THREAD: Cell<Option<u32>> = const { Cell::new(None) };
    }

    pub(super) fn max() -> Option<u32> {
        OF_THREAD
            .get()
            .or(*OF_PROCESS)
            .filter(|max| Protocol::of(*max).is_some())
    }

    /// Lets this thread of a test support the versions up to `max`.
    pub fn support_in_this_thread(max: u32) {
        OF_THREAD.set(Some(max));
    }
}

#[cfg(not(feature = "test-versions"))]
mod for_tests {
    pub(super) const TABLES: &[super::Protocol] = &[];

    pub(super) const fn max() -> Option<u32> {
        None
    }

    /// Does nothing, because this build has no versions for tests.
    pub const fn support_in_this_thread(_max: u32) {}
}
