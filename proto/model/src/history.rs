//! Notes each change of a rule or proposal with the person behind it, for a node's history of rules.
//!
//! No hash covers these notes. Every node derives the same ones when it executes a block.

use cybermesh_proto::wire::{Blob, Text};
use cybermesh_proto::{ItemId, numbered};

use crate::rows::{Held, Proposal, RuleRow};

numbered! {
    /// The way in which a rule or proposal has changed.
    ChangeKind {
        /// A rule began.
        Made = 1 "made",
        /// A rule replaced one with the same subject, scope, action and origin.
        Renewed = 2 "renewed",
        /// A proposal began.
        Proposed = 3 "proposed",
        /// An operator approved a proposal. The next change is the result.
        Approved = 4 "approved",
        /// A proposal ended early, without an approval.
        Withdrawn = 5 "withdrawn",
        /// An operator, the score or a change of a policy ended a rule.
        Lifted = 6 "lifted",
        /// The time of a rule or proposal was over.
        Expired = 7 "expired",
    }
}

/// One change of a rule or proposal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangedRule {
    /// The way in which the rule has changed.
    pub kind: ChangeKind,
    /// The rule as it was made or proposed. For an early end or an approval, `reason` is the reason for that.
    pub rule: RuleRow,
    /// The reason why the rule is only proposed, if the change concerns a proposal.
    pub held: Option<Held>,
    /// The person whose request or verdict caused the change. Other changes come from the rule's origin.
    pub by: Option<Person>,
}

/// The person behind a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Person {
    /// The owner of the key.
    pub owner: Text<64>,
    /// The event that caused the change. If the person's request needed an approval, the event is that approval.
    pub event: ItemId,
}

/// Notes a change of a rule. `why` replaces the rule's own reason.
pub fn note_rule(changes: &mut Vec<ChangedRule>, kind: ChangeKind, row: &RuleRow, why: Option<&str>) {
    changes.push(change(kind, row, why));
}

/// Notes a change of a proposal. `why` replaces the rule's own reason.
pub fn note_proposal(
    changes: &mut Vec<ChangedRule>,
    kind: ChangeKind,
    proposal: &Proposal,
    why: Option<&str>,
) {
    changes.push(ChangedRule { held: Some(proposal.held), ..change(kind, &proposal.rule, why) });
}

fn change(kind: ChangeKind, row: &RuleRow, why: Option<&str>) -> ChangedRule {
    let mut rule = row.clone();
    if let Some(why) = why {
        rule.reason = Blob::truncated(why.into());
    }
    ChangedRule { kind, rule, held: None, by: None }
}

/// Names the person behind the changes from position `first` on that name none yet. With a `tenant`, only that tenant's
/// rules count: a verdict on the joint score must not show its analyst to other tenants.
pub fn attribute(changes: &mut [ChangedRule], first: usize, person: &Person, tenant: Option<&str>) {
    for changed in changes.iter_mut().skip(first) {
        if changed.by.is_none() && tenant.is_none_or(|tenant| tenant == changed.rule.scope.as_str()) {
            changed.by = Some(person.clone());
        }
    }
}
