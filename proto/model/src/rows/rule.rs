//! The rows for rules and their expiries.

use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::{NAME_BYTES_MAX, VALUE_BYTES_MAX};
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{Blob, List, Text, encode_canonical};
use cybermesh_proto::{Digest, Height, ItemId, Kid, numbered};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;
use crate::policy::PolicyId;
use crate::subject::Subject;

/// The maximum number of events that a rule cites, one for each of the strongest producers.
pub const RESTS_ON_MAX: usize = 16;

/// A tenant has rules for at most 10,000 paths, because a join and a list of all rules need a request for each.
pub const SCOPES_MAX: u64 = 10_000;

numbered! {
    /// The action that a rule prescribes.
    RuleAction {
        /// Blocks the subject.
        Deny = 1 "deny",
        /// Allows the subject.
        Allow = 2 "allow",
        /// Isolates the subject pending review.
        Quarantine = 3 "quarantine",
        /// Makes agents ignore automatic rules: the kill switch.
        Suspend = 4 "suspend",
    }
}

numbered! {
    /// The cause of a rule.
    Origin {
        /// The subject's score triggered the rule.
        Score = 1 "score",
        /// An operator requested or approved the rule.
        Requested = 2 "requested",
        /// A policy rule made the rule.
        Policy = 3 "policy",
    }
}

numbered! {
    /// The reason why a rule is only proposed.
    Held {
        /// The policy rule has the action `propose`.
        Policy = 1 "proposed by its policy",
        /// The policy is a shadow.
        Shadow = 2 "shadow",
        /// An automatic rule is wider than /24 (IPv6: /64).
        TooWide = 3 "too wide",
        /// The policy or the score has made `max_blocks` rules in the last hour.
        TooMany = 4 "beyond max_blocks",
        /// An operator's rule waits for a second operator.
        Approval = 5 "needs a second operator",
        /// The lift of an operator's `allow` waits for a second operator. The proposal's `by` is the key that asked.
        Lift = 6 "lift needs a second operator",
    }
}

impl RuleAction {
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
    /// The policy rule that made or proposed the rule.
    pub cause: Option<Cause>,
}

impl RuleRow {
    /// Returns the time at which a block ends or renews the rule. A score's rule is renewed halfway, so that agents see
    /// no gap.
    #[must_use]
    pub const fn due_ms(&self) -> u64 {
        match self.origin {
            Origin::Score => self.made_ms.midpoint(self.expires_ms),
            Origin::Requested | Origin::Policy => self.expires_ms,
        }
    }
}

/// The policy rule behind a rule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Cause {
    /// The policy.
    pub policy: PolicyId,
    /// The policy's revision.
    pub revision: u64,
    /// The name of the policy rule.
    pub rule: Text<NAME_BYTES_MAX>,
    /// The number of counted events.
    pub count: u8,
    /// The number of the subject's offence, from 1.
    pub offence: u32,
}

/// A rule that binds no agent until an operator approves it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Proposal {
    /// The rule as it would have been made.
    pub rule: RuleRow,
    /// The reason why it was not made.
    pub held: Held,
    /// The time at which the proposal ends, in ms.
    pub expires_ms: u64,
}

impl Proposal {
    /// Returns the id that an approval names: the SHA-256 of the row.
    #[must_use]
    pub fn id(&self) -> Digest {
        sha256(&[&encode_canonical(self)])
    }
}

/// The number of rules that bind one tenant, or `*`. The row keeps the tenant's entry in the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct RuleCounts {
    /// The rules and proposals that scores and policies made.
    pub automatic: u64,
    /// The rules and proposals that operators requested for the tenant and its paths, without kill switches.
    pub requested: u64,
    /// The paths that have rules.
    pub scopes: u64,
}

impl RuleCounts {
    /// Returns the count of the rules with this origin.
    pub const fn of(&mut self, origin: Origin) -> &mut u64 {
        match origin {
            Origin::Score | Origin::Policy => &mut self.automatic,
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
    /// The key of the rule or proposal.
    pub rule: Blob<512>,
}

row!(RuleRow, Rules, "rule row", 2048);
row!(Proposal, Proposals, "proposal row", 2048);
row!(RuleCounts, RuleCounts, "rule counts row", 32);
row!(ScopeRow, Scopes, "scope row", 256);
row!(Due, Due, "due row", 600);
