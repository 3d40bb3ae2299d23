//! The rows for rules and their expiries.

use cybermesh_proto::limits::VALUE_BYTES_MAX;
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{Height, ItemId, Kid};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;
use crate::subject::Subject;

/// The maximum number of events that a rule cites, one for each of the strongest producers.
pub const RESTS_ON_MAX: usize = 16;

/// A tenant has rules for at most 10,000 paths, because a join and a list of all rules need a request for each.
pub const SCOPES_MAX: u64 = 10_000;

/// Declares an enum that is encoded as a `u8`.
macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident { $($(#[$one:meta])* $variant:ident = $number:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
        #[serde(try_from = "u8", into = "u8")]
        #[repr(u8)]
        pub enum $name { $($(#[$one])* $variant = $number,)+ }

        impl From<$name> for u8 {
            fn from(one: $name) -> Self {
                one as Self
            }
        }

        impl TryFrom<u8> for $name {
            type Error = &'static str;

            fn try_from(number: u8) -> Result<Self, Self::Error> {
                match number {
                    $($number => Ok(Self::$variant),)+
                    _ => Err("unknown number"),
                }
            }
        }
    };
}

numbered! {
    /// The action that a rule prescribes.
    RuleAction {
        /// Blocks the subject.
        Deny = 1,
        /// Allows the subject.
        Allow = 2,
        /// Isolates the subject pending review.
        Quarantine = 3,
        /// Makes agents ignore automatic rules: the kill switch.
        Suspend = 4,
    }
}

numbered! {
    /// The cause of a rule.
    Origin {
        /// The subject's score triggered the rule.
        Automatic = 1,
        /// An operator requested the rule.
        Requested = 2,
    }
}

impl RuleAction {
    /// Returns the action's display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Deny => "deny",
            Self::Allow => "allow",
            Self::Quarantine => "quarantine",
            Self::Suspend => "suspend",
        }
    }

    /// Returns whether an agent blocks the subject of a winning rule with this action.
    #[must_use]
    pub const fn blocks(self) -> bool {
        matches!(self, Self::Deny | Self::Quarantine)
    }
}

/// An active rule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct RuleRow {
    /// The subject to which the rule applies.
    pub subject: Subject,
    /// The cause of the rule.
    pub origin: Origin,
    /// The action to enforce.
    pub action: RuleAction,
    /// The scope that the rule binds.
    pub scope: Scope,
    /// The priority, by which [`crate::winner::ranked`] orders rules first.
    pub priority: u16,
    /// The creation time, in ms.
    pub made_ms: u64,
    /// The expiry time, in ms.
    pub expires_ms: u64,
    /// The human-readable reason, in UTF-8.
    pub reason: Blob<VALUE_BYTES_MAX>,
    /// The events that caused the rule, heaviest first.
    pub rests_on: List<ItemId, RESTS_ON_MAX>,
    /// The operator that requested the rule.
    pub by: Option<Kid>,
    /// The height from which the rule has stood. The renewal of an automatic rule keeps it.
    pub height: Height,
}

/// The number of rules that bind one tenant, or `*`. The row keeps the tenant's entry in the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct RuleCounts {
    /// The rules that scores made.
    pub automatic: u64,
    /// The rules that operators requested for the tenant and its paths, without kill switches.
    pub requested: u64,
    /// The paths that have rules.
    pub scopes: u64,
}

impl RuleCounts {
    /// Returns the count of the rules with this origin.
    pub(crate) const fn of(&mut self, origin: Origin) -> &mut u64 {
        match origin {
            Origin::Automatic => &mut self.automatic,
            Origin::Requested => &mut self.requested,
        }
    }
}

/// A path below a tenant that has rules.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct ScopeRow {
    /// The path.
    pub scope: Scope,
    /// The number of its rules.
    pub rules: u64,
}

/// An entry of the expiry queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Due {
    /// The expiry time, in ms.
    pub at_ms: u64,
    /// The key of the rule that ends.
    pub rule: Blob<512>,
}

row!(RuleRow, Rules, "rule row", 2048);
row!(RuleCounts, RuleCounts, "rule counts row", 32);
row!(ScopeRow, Scopes, "scope row", 256);
row!(Due, Due, "due row", 600);
