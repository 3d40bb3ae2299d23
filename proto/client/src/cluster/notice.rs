//! What a cluster tells its user besides the answers.

use std::fmt;

use cybermesh_proto::ItemId;
use cybermesh_service::Failure;
use cybermesh_service::logs::shortened;
use cybermesh_service::time::format_duration;

/// Something that the user should know, although the request may have succeeded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The client has moved on from a node.
    Skipped {
        /// The node's name.
        node: String,
        /// The reason, which may quote the node.
        why: Failure,
    },
    /// A read has failed on all nodes, and the client tries again.
    Retrying(Failure),
    /// A node has accepted an item but can't decide it, and the client keeps waiting.
    Undecided {
        /// The item's id, with which the user can look it up after interrupting the wait.
        id: ItemId,
        /// The node's reason.
        why: String,
    },
    /// The newest answer that any node could prove is old.
    Old {
        /// The age of the answer.
        age_ms: u64,
    },
    /// The nodes agree that this machine's clock is wrong.
    Clock {
        /// The error, which is negative if the clock is slow.
        ahead_ms: i64,
    },
}

impl Notice {
    /// Returns a key that repeats of this notice share.
    pub fn topic(&self) -> String {
        match self {
            Self::Skipped { node, .. } => format!("node {node}"),
            Self::Retrying(_) => "retry".into(),
            Self::Undecided { .. } => "undecided".into(),
            Self::Old { .. } => "age".into(),
            Self::Clock { .. } => "clock".into(),
        }
    }

    /// Writes the notice to the log.
    pub fn log(&self) {
        match self {
            Self::Skipped { node, why } => {
                tracing::warn!(event = "node_failed", node, error = %why);
            }
            Self::Retrying(why) => {
                tracing::warn!(event = "node_failed", node = "all", error = %why)
            }
            Self::Undecided { .. } => {
                tracing::warn!(event = "node_failed", node = "all", error = %self)
            }
            Self::Old { .. } => tracing::warn!(event = "state_old", error = %self),
            Self::Clock { .. } => tracing::warn!(event = "clock_wrong", error = %self),
        }
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Skipped { node, why } => {
                write!(formatter, "skipped {node}: {}", shortened(&why.to_string()))
            }
            Self::Retrying(why) => write!(
                formatter,
                "waiting for the nodes: {}",
                shortened(&why.to_string())
            ),
            Self::Undecided { id, why } => write!(
                formatter,
                "still waiting for the outcome of {id}: {}",
                shortened(why)
            ),
            Self::Old { age_ms } => write!(
                formatter,
                "the newest proven state is from {} ago; the chain may have stopped, see `cybermesh status`",
                whole_seconds(*age_ms)
            ),
            Self::Clock { ahead_ms } => write!(
                formatter,
                "this machine's clock is {} {} the nodes' clocks; check its time synchronization",
                whole_seconds(ahead_ms.unsigned_abs()),
                if *ahead_ms > 0 { "ahead of" } else { "behind" }
            ),
        }
    }
}

/// Formats a duration, rounded to the second.
pub(super) fn whole_seconds(ms: u64) -> String {
    format_duration(ms.saturating_add(500) / 1000 * 1000)
}
