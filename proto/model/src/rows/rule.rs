//! The rows for rules and their expiries.

use std::collections::BTreeSet;

use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::{LIST_NAME_BYTES_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use cybermesh_proto::message::pb::control::v1::RuleCause;
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{Blob, List, Text, encode_canonical};
use cybermesh_proto::{Digest, Height, ItemId, Kid, numbered};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::limits::{Pool, Room};
use super::row;
use crate::condition::Score;
use crate::policy::{PARTNERS_MAX, Partner, PolicyId};
use crate::subject::Subject;

/// The maximum number of events that a rule cites.
pub const RESTS_ON_MAX: usize = 16;
/// A cause names the keys of up to 100 counts, 8 entries and the event.
pub const CAUSE_KEYS_MAX: usize = 109;

/// A tenant has rules for at most 10,000 paths, because a join and a list of all rules need a
/// request for each.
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
        /// An operator requested or approved the rule.
        Requested = 1 "requested",
        /// A clause made the rule.
        Policy = 2 "policy",
        /// The rule is an entry of a list.
        List = 3 "list",
        /// A clause made the rule from the offers of partners.
        Shared = 4 "shared",
    }
}

numbered! {
    /// The reason why a rule is pending.
    Held {
        /// The clause has the action `propose`.
        Policy = 1 "proposed by its policy",
        /// The policy is a shadow.
        Shadow = 2 "shadow",
        /// An automatic rule is wider than /24 (IPv6: /64).
        TooWide = 3 "too wide",
        /// The key has had `max_blocks` rules of this family from the policy in the last hour.
        TooMany = 4 "beyond max_blocks",
        /// An operator's rule waits for a second operator.
        Approval = 5 "needs a second operator",
        /// The lift of an operator's `allow` waits for a second operator. The pending rule's `by`
        /// is the key that asked.
        Lift = 6 "lift needs a second operator",
        /// The key has had all the rules that one /48 gets from the policy in the last hour.
        Crowded = 7 "too many in one /48",
        /// The policy's `propose_if` holds.
        Doubted = 8 "propose_if holds",
        /// A detector has asked for the rule with a proposal.
        Proposal = 9 "proposed by a detector",
    }
}

impl Origin {
    /// Returns whether a clause has made the rule, without an operator.
    #[must_use]
    pub const fn is_automatic(self) -> bool {
        matches!(self, Self::Policy | Self::Shared)
    }
}

impl Held {
    /// Returns whether a limit holds back a rule that its policy wants.
    #[must_use]
    pub const fn is_limit(self) -> bool {
        matches!(self, Self::TooWide | Self::TooMany | Self::Crowded)
    }

    /// Returns whether the pending rule counts in its keys' conduct. A doubted key must not clear
    /// itself by a flood.
    #[must_use]
    pub const fn affects_conduct(self) -> bool {
        !matches!(self, Self::Shadow | Self::Doubted | Self::Proposal)
    }
}

impl RuleAction {
    /// Returns whether an agent blocks the subject of a winning rule with this action.
    #[must_use]
    pub const fn blocks(self) -> bool {
        matches!(self, Self::Deny | Self::Quarantine)
    }
}

/// The name of a list.
pub type ListName = Text<LIST_NAME_BYTES_MAX>;

/// An active rule with its explanation. [`FrozenRule`](super::FrozenRule) defines its encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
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
    /// The operator's words, in UTF-8. A rule with a cause has none.
    pub reason: Blob<VALUE_BYTES_MAX>,
    /// The events that caused the rule.
    pub rests_on: List<ItemId, RESTS_ON_MAX>,
    /// The operator that requested the rule.
    pub by: Option<Kid>,
    /// The height from which the rule has stood. The renewal of an automatic rule keeps it.
    pub height: Height,
    /// The clause that made or proposed the rule.
    pub cause: Option<Cause>,
    /// The list, exactly if the origin is one.
    pub list: Option<ListName>,
    /// Whether the rule is the tenant's own judgement, and no restricted event stands behind it.
    pub is_shareable: bool,
}

/// The offence behind a rule. Clients make a sentence of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Cause {
    /// The policy.
    pub policy: PolicyId,
    /// The policy's revision.
    pub revision: u64,
    /// The name of the clause.
    pub clause: Text<NAME_BYTES_MAX>,
    /// The number of counted events.
    pub count: u8,
    /// Whether only events with different values were counted.
    pub is_distinct: bool,
    /// The time between the first and the last counted event.
    pub span_ms: u64,
    /// The number of the subject's offence, from 1.
    pub offence: u32,
    /// The subject's score, if the clause reads it.
    pub score: Option<Score>,
    /// Whether an operator had migrated the last event.
    pub is_migrated: bool,
    /// The number of events that the clause has cited. An approval adds its own event after them.
    pub cited: u8,
    /// The key of each of these events, in the same order, and then the keys of the other counts.
    pub keys: List<Kid, CAUSE_KEYS_MAX>,
    /// The key whose budget and room the rule takes, unless the clause has counted offers.
    pub payer: Option<Kid>,
    /// The tenants whose offers the clause has counted, ascending.
    pub partners: List<Partner, PARTNERS_MAX>,
}

impl RuleRow {
    /// Returns the key that signed an event, if the rule's clause has cited that event.
    #[must_use]
    pub fn key_of_cited(&self, event: ItemId) -> Option<Kid> {
        let cause = self.cause.as_ref()?;
        let position = self.rests_on.iter().position(|cited| *cited == event)?;
        cause
            .keys
            .get(position)
            .copied()
            .filter(|_| position < usize::from(cause.cited))
    }

    /// Returns the key whose budget and room an automatic rule takes.
    #[must_use]
    pub fn payer(&self) -> Option<Kid> {
        self.cause
            .as_ref()
            .filter(|_| self.origin == Origin::Policy)?
            .payer
    }

    /// Returns whether a clause has made the rule for one host, from that host's own findings.
    #[must_use]
    pub fn is_host_rule(&self) -> bool {
        self.origin == Origin::Policy && self.scope.as_str().contains('/')
    }

    /// Returns the tenants whose offers have caused the rule.
    #[must_use]
    pub fn partners(&self) -> &[Partner] {
        self.cause.as_ref().map_or(&[], |cause| &cause.partners)
    }

    /// Returns whether the rule is an entry of an allow list.
    #[must_use]
    pub fn is_listed_allow(&self) -> bool {
        self.origin == Origin::List && self.action == RuleAction::Allow
    }
}

impl From<&Cause> for RuleCause {
    fn from(cause: &Cause) -> Self {
        let score = cause.score.unwrap_or_default();
        Self {
            policy: cause.policy.to_string(),
            revision: cause.revision,
            clause: cause.clause.to_string(),
            count: cause.count.into(),
            offence: cause.offence,
            distinct: cause.is_distinct,
            span_ms: cause.span_ms,
            score_bp: score.bp.into(),
            producers: score.producers.into(),
            migrated: cause.is_migrated,
            partners: cause.partners.iter().map(ToString::to_string).collect(),
            keys: cause
                .keys
                .iter()
                .collect::<BTreeSet<_>>()
                .iter()
                .map(|kid| kid.0.as_bytes().to_vec())
                .collect(),
        }
    }
}

/// A rule that binds no agent until an operator approves it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct PendingRule {
    /// The rule as it would have been made.
    pub rule: RuleRow,
    /// The reason why it was not made.
    pub held: Held,
    /// The time at which the pending rule ends, in ms.
    pub expires_ms: u64,
}

impl PendingRule {
    /// Returns the id that an approval names: the SHA-256 of the row.
    #[must_use]
    pub fn id(&self) -> Digest {
        sha256(&[&encode_canonical(self)])
    }
}

/// A tenant's block, for the policies of its partners. No client of a partner can read the row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Offer {
    /// The rule as it was made. Lifts, verdicts and the review judge this copy, because it outlasts
    /// the rule.
    pub rule: RuleRow,
    /// The tenants with which the source shared at that time, ascending.
    pub receivers: List<Partner, PARTNERS_MAX>,
}

/// The number of rules that bind one tenant, or `*`. The row keeps the tenant's entry in the tree.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct RuleCounts {
    /// The rules and pending rules that policies made.
    pub automatic: Room,
    /// The rules and pending rules that operators requested for the tenant and its paths, without
    /// kill switches.
    pub requested: u64,
    /// The paths that have other rules than host rules.
    pub scopes: u64,
    /// The entries of deny lists, including the pending ones.
    pub denied: Pool,
    /// The entries of allow lists, including the pending ones.
    pub allowed: Pool,
    /// The active shared rules.
    pub shared: Pool,
    /// The pending shared rules.
    pub shared_pending: Pool,
    /// The host rules, including the pending ones.
    pub host_rules: u64,
    /// The agents that have a host key.
    pub hosts: u64,
}

/// A path below a tenant that has rules.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct ScopeRow {
    /// The path.
    pub scope: Scope,
    /// The number of its active rules, without the host rules.
    pub rules: u64,
    /// The number of its host rules, including the pending ones.
    pub host_rules: u64,
}

/// An entry of the expiry queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Due {
    /// The expiry time, in ms.
    pub at_ms: u64,
    /// The key of the row that expires.
    pub key: Blob<512>,
}

/// The newest command of one key and stream about one rule or event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Marker {
    /// The command's sequence number.
    pub seq: u64,
    /// The time by which all commands with lower numbers have expired.
    pub expires_ms: u64,
}

row!(RuleRow, Rules, "rule row");
row!(PendingRule, Pending, "pending rule row");
row!(Offer, Offers, "offer row");
row!(Marker, Markers, "marker row");
row!(RuleCounts, RuleCounts, "rule counts row");
row!(ScopeRow, Scopes, "scope row");
row!(Due, Due, "due row");
