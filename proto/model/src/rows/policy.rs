//! The rows for policies, for what they have done, and for the usage of their quotas.

use std::sync::Arc;

use cybermesh_proto::limits::{STATE_KEY_BYTES_MAX, VALUE_BYTES_MAX};
use cybermesh_proto::wire::Blob;
use cybermesh_proto::{ItemId, Kid, numbered};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;
use crate::policy::{Invalid, Policy, PolicyId, Rate, check_totals};

const NS_PER_MS: u64 = 1_000_000;

numbered! {
    /// What a policy may do.
    Mode {
        /// The policy acts.
        Enabled = 1 "enabled",
        /// The policy only counts and proposes.
        Shadow = 2 "shadow",
        /// The policy does nothing.
        Disabled = 3 "disabled",
        /// Only the history has the policy.
        Removed = 4 "removed",
    }
}

/// A policy after one change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Revision {
    /// The number of the change, among all changes of the tenant's policies.
    pub number: u64,
    /// The mode.
    pub mode: Mode,
    /// The block time of the change, or 0 for the genesis.
    pub at_ms: u64,
    /// The governance transaction.
    pub transaction: Option<ItemId>,
    /// The transaction's reason, in UTF-8.
    pub reason: Blob<VALUE_BYTES_MAX>,
    /// The content.
    pub policy: Arc<Policy>,
}

/// The policies of one tenant, or of `*`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Policies {
    /// The number of changes so far.
    pub changes: u64,
    /// The newest revision of each policy that is not removed, ascending by name.
    pub current: Vec<Revision>,
}

impl Policies {
    /// Returns the policy with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Revision> {
        self.current
            .iter()
            .find(|revision| revision.policy.id.name.as_str() == name)
    }

    /// Returns the next revision of a policy, without a time, a transaction and a reason.
    #[must_use]
    pub fn next(&self, policy: Policy, mode: Mode) -> Revision {
        let number = self.changes.saturating_add(1);
        Revision {
            number,
            mode,
            at_ms: 0,
            transaction: None,
            reason: Blob::default(),
            policy: policy.into(),
        }
    }

    /// Returns the policies after a change, unless the result breaks a rule.
    pub fn with(&self, revision: Revision) -> Result<Self, Invalid> {
        revision.policy.check()?;
        let changes = revision.number;
        let mut current = self.current.clone();
        current.retain(|other| other.policy.id != revision.policy.id);
        if revision.mode != Mode::Removed {
            current.insert(
                current.partition_point(|other| other.policy.id < revision.policy.id),
                revision,
            );
        }

        check_totals(
            &current
                .iter()
                .map(|revision| &*revision.policy)
                .collect::<Vec<_>>(),
        )?;
        let enabled = current
            .iter()
            .filter(|revision| revision.mode == Mode::Enabled);
        if enabled
            .filter(|revision| revision.policy.weight.is_some())
            .count()
            > 1
        {
            let problem = "another enabled policy of the tenant sets this field";
            return Err(Invalid {
                field: "weight",
                index: None,
                problem,
            });
        }
        Ok(Self { changes, current })
    }
}

/// What a policy has done for one tenant.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Activity {
    /// The policy.
    pub policy: PolicyId,
    /// The revision to which `matches` belongs. All other numbers continue across revisions.
    pub revision: u64,
    /// The number of events that matched each clause.
    pub matches: Vec<u64>,
    /// The number of new rules.
    pub blocks: u64,
    /// The number of offences that were decided after their rule would have ended, and of events
    /// that were older than all times of a full counter.
    pub late: u64,
    /// The number of rules that were proposed, because their prefix was too wide.
    pub too_wide: u64,
    /// The number of rules that were proposed, because a budget was used up.
    pub too_many: u64,
}

/// The holder of a usage: one quota of a policy, and one key if the quota is for each producer or
/// counts commands.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Account {
    /// The policy. The default quota has none, and both names are empty.
    pub policy: PolicyId,
    /// The position of the quota.
    pub quota: u8,
    /// The producer's key.
    pub kid: Option<Kid>,
    /// Whether the account has the key's commands. They count apart, so that no flood of
    /// findings locks out an operator.
    pub is_for_commands: bool,
}

impl Account {
    /// Returns a key's account for the default quota.
    #[must_use]
    pub fn default_of(kid: Kid) -> Self {
        Self {
            policy: PolicyId::default(),
            quota: 0,
            kid: Some(kid),
            is_for_commands: false,
        }
    }

    /// Returns whether the account belongs to the default quota.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.policy.name.as_str().is_empty()
    }
}

/// The usage of a quota.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Usage {
    /// The holder.
    pub account: Account,
    /// The usage of the limit of events.
    pub events: Option<Meter>,
    /// The usage of the limit of bytes.
    pub bytes: Option<Meter>,
}

/// The usage of one rate, as the time at which all of it is available again (GCRA).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Meter {
    /// The rate.
    pub rate: Rate,
    /// The time at which the usage reaches 0, in ns.
    pub free_at_ns: u64,
    /// The number of the period of the last charge, counted from 1970.
    pub period: u64,
    /// The amounts of the period before it, and of that period. They limit nothing.
    pub amounts: (u64, u64),
}

impl Meter {
    /// Returns the stored meter of a rate. A changed rate starts afresh.
    #[must_use]
    pub fn of(rate: Rate, stored: Option<Self>) -> Self {
        stored.filter(|meter| meter.rate == rate).unwrap_or(Self {
            rate,
            free_at_ns: 0,
            period: 0,
            amounts: (0, 0),
        })
    }

    /// Returns the meter after `amount` more was used.
    #[must_use]
    pub fn charged(self, amount: u64, now_ms: u64) -> Self {
        let start = self.free_at_ns.max(now_ms.saturating_mul(NS_PER_MS));
        let free_at_ns = start
            .saturating_add(self.cost_ns(amount))
            .min(i64::MAX.unsigned_abs());
        let (period, (before, current)) = self.amounts_at(now_ms);
        Self {
            rate: self.rate,
            free_at_ns,
            period,
            amounts: (before, current.saturating_add(amount)),
        }
    }

    /// Estimates the amount within the last period, and returns it with its percentage of the
    /// limit. People expect this number, because [`Self::used`] stays near 0 at any steady rate
    /// below the limit.
    #[must_use]
    pub fn recent(self, now_ms: u64) -> (u64, u64) {
        let (period, (before, current)) = self.amounts_at(now_ms);
        let left_ms = period
            .saturating_add(1)
            .saturating_mul(self.rate.period_ms)
            .saturating_sub(now_ms);
        let amount = current.saturating_add(scale(before, left_ms, self.rate.period_ms));
        (amount, scale(amount, 100, self.rate.amount))
    }

    fn amounts_at(self, now_ms: u64) -> (u64, (u64, u64)) {
        let period = now_ms
            .checked_div(self.rate.period_ms)
            .unwrap_or(0)
            .max(self.period);
        let amounts = match period.saturating_sub(self.period) {
            0 => self.amounts,
            1 => (self.amounts.1, 0),
            _ => (0, 0),
        };
        (period, amounts)
    }

    /// Returns the time until `amount` fits. An amount above the whole limit fits an unused meter.
    #[must_use]
    pub fn wait_ms(self, amount: u64, now_ms: u64) -> u64 {
        let room = self.period_ns().saturating_sub(self.cost_ns(amount));
        self.debt_ns(now_ms)
            .saturating_sub(room)
            .div_ceil(NS_PER_MS)
    }

    /// Returns the amount in use, rounded up. It can exceed the limit.
    #[must_use]
    pub fn used(self, now_ms: u64) -> u64 {
        let used = u128::from(self.debt_ns(now_ms)).saturating_mul(self.rate.amount.into());
        u64::try_from(used.div_ceil(self.period_ns().max(1).into())).unwrap_or(u64::MAX)
    }

    const fn debt_ns(self, now_ms: u64) -> u64 {
        self.free_at_ns
            .saturating_sub(now_ms.saturating_mul(NS_PER_MS))
    }

    fn cost_ns(self, amount: u64) -> u64 {
        scale(amount, self.period_ns(), self.rate.amount)
    }

    const fn period_ns(self) -> u64 {
        self.rate.period_ms.saturating_mul(NS_PER_MS)
    }
}

/// Returns `value * times / by`, rounded down and saturated.
fn scale(value: u64, times: u64, by: u64) -> u64 {
    let scaled = u128::from(value)
        .saturating_mul(times.into())
        .checked_div(by.into());
    scaled
        .and_then(|scaled| u64::try_from(scaled).ok())
        .unwrap_or(u64::MAX)
}

/// The position of the search for automatic rules that a change of policies has made obsolete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Review {
    /// The lowest key of a rule or pending rule that has not been looked at.
    pub from: Blob<STATE_KEY_BYTES_MAX>,
}

row!(Policies, Policies, "policies row");
row!(Revision, Revisions, "revision row");
row!(Activity, Activity, "activity row");
row!(Usage, Usage, "usage row");
row!(Review, Review, "review row");
