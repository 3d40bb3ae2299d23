//! The verdicts and quotas of producers, as `cybermesh producer list` and `/v1/producers` count them.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_api::pb;
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::policy::Rate;
use cybermesh_executor::rows::{Meter, Usage};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Code, Digest, ItemId, Kid};

/// The event type and the name of each verdict.
pub const VERDICTS: [(&str, &str); 3] = [
    ("Verdict.Confirm.v1", "confirmed"),
    ("Verdict.Refute.v1", "refuted"),
    ("Verdict.FalsePositive.v1", "false_positive"),
];
/// A list counts the newest 200 verdicts, because each takes a read of its finding.
pub const VERDICTS_MAX: u32 = 200;
/// The resource of a verdict is this prefix and the id of its finding.
pub const FINDING_URN: &str = "urn:cybermesh:event:";

/// Narrows a filter to the applied verdicts.
#[must_use]
pub fn applied_verdicts(range: pb::Filter) -> pb::Filter {
    let outcomes = [Code::EventApplied, Code::EventAppliedLate].map(|code| code.name().into()).into();
    pb::Filter { types: VERDICTS.map(|(name, _)| name.into()).into(), outcomes, ..range }
}

/// Counts the newest verdict on each finding, by the finding's producer.
#[derive(Default)]
pub struct Verdicts {
    judged: BTreeSet<Digest>,
    counts: BTreeMap<(Kid, String), u32>,
}

impl Verdicts {
    /// Returns the finding of a verdict, unless an earlier call has returned it. The caller begins with the newest verdict.
    pub fn new_finding(&mut self, verdict: &SignedEvent) -> Option<ItemId> {
        let finding = Digest::from_hex(verdict.event().resource.strip_prefix(FINDING_URN)?)?;
        self.judged.insert(finding).then_some(ItemId(finding))
    }

    /// Counts a verdict on a finding of `producer`.
    pub fn count(&mut self, verdict: &SignedEvent, producer: Kid) {
        *self.counts.entry((producer, verdict.event().r#type.clone())).or_default() += 1;
    }

    /// Returns the counts of a producer, in the order of [`VERDICTS`].
    #[must_use]
    pub fn of(&self, producer: Kid) -> [u32; 3] {
        VERDICTS.map(|(name, _)| self.counts.get(&(producer, name.into())).copied().unwrap_or(0))
    }
}

/// The use of one limit of a quota.
#[derive(Clone, Copy)]
pub struct QuotaUse {
    /// The usage within the last period.
    pub percent: u64,
    /// The limit.
    pub rate: Rate,
    /// Whether the limit counts bytes, and not events.
    pub is_bytes: bool,
}

/// The fullest quota in force of each key of a tenant. `None` stands for the quotas that all keys share.
pub struct FullestQuotas(BTreeMap<Option<Kid>, QuotaUse>);

impl FullestQuotas {
    /// Evaluates the rows of one tenant at the time of their block.
    #[must_use]
    pub fn new(policies: &InForce, usages: Vec<Usage>, now_ms: u64) -> Self {
        let mut fullest = BTreeMap::new();
        for Usage { account, events, bytes } in usages {
            let own = (&account.policy, account.quota);
            let found = policies.all_quotas().find(|(policy, at, _)| (*policy, *at) == own);
            let Some((.., quota)) = found else { continue };
            for (rate, stored, is_bytes) in [(quota.events, events, false), (quota.bytes, bytes, true)] {
                let Some(rate) = rate else { continue };
                let used = QuotaUse { percent: Meter::of(rate, stored).recent(now_ms).1, rate, is_bytes };
                let known = fullest.entry(account.kid).or_insert(used);
                if used.percent > known.percent {
                    *known = used;
                }
            }
        }
        Self(fullest)
    }

    /// Returns the fullest quota that a key has used, or that it shares with its tenant.
    #[must_use]
    pub fn of(&self, kid: Kid) -> Option<QuotaUse> {
        [None, Some(kid)]
            .iter()
            .filter_map(|owner| self.0.get(owner))
            .max_by_key(|used| used.percent)
            .copied()
    }
}
