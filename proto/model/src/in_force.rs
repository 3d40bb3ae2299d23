//! The policies that apply to the events of one tenant: those of `*`, and its own. The executor and admission read
//! them through this module, so both pick the same quotas.

use std::sync::OnceLock;

use cybermesh_proto::Kid;
use cybermesh_proto::access::ALL_TENANTS;

use crate::condition::Facts;
use crate::counter::CounterId;
use crate::parameters::Parameters;
use crate::policy::{
    Action, MAX_BLOCKS_DEFAULT, Per, Policy, PolicyId, PolicyRule, Quota, Score, Thresholds,
};
use crate::protected::Protected;
use crate::rows::{Account, Mode, Policies, Revision, Space, keys, read};
use crate::subject::{Kind, Subject};
use crate::view::{View, ViewError};

/// The enabled and the shadow policies of a tenant.
#[derive(Debug)]
pub struct InForce {
    /// The policies of `*` by name, and then the tenant's by name.
    pub policies: Vec<Running>,
}

/// A policy that is enabled or a shadow.
#[derive(Debug)]
pub struct Running {
    /// The newest revision.
    pub revision: Revision,
    /// Most blocks make no rule, so the list is indexed at its first use.
    never_block: OnceLock<Protected>,
}

impl Running {
    /// Returns the content of the revision.
    pub fn policy(&self) -> &Policy {
        &self.revision.policy
    }

    /// Returns false for a policy in shadow mode.
    pub fn is_enabled(&self) -> bool {
        self.revision.mode == Mode::Enabled
    }

    /// Returns whether `never_block` lists the subject.
    pub fn spares(&self, subject: &Subject) -> bool {
        let listed = &self.policy().never_block;
        !listed.is_empty() && self.never_block.get_or_init(|| Protected::of(listed.clone())).lists(subject)
    }

    /// Names one of the policy's rules for people.
    pub fn name_of(&self, rule: &PolicyRule) -> String {
        format!("policy {} revision {}, rule {}", self.policy().id, self.revision.number, rule.name)
    }

    /// Returns the reason for an event that one of the policy's rules denies.
    pub fn denial(&self, rule: &PolicyRule) -> String {
        let separator = if rule.message.is_empty() { "" } else { ": " };
        format!("{}{separator}{}", self.name_of(rule), rule.message)
    }

    /// Returns the id of a policy rule's counters.
    pub fn counter_id(&self, rule: u8) -> CounterId {
        CounterId {
            is_own: self.policy().id.tenant.as_str() != ALL_TENANTS,
            revision: self.revision.number,
            rule,
        }
    }
}

impl InForce {
    /// Takes the rows of `*` and of the tenant, in this order.
    pub fn new(rows: impl IntoIterator<Item = Policies>) -> Self {
        let revisions = rows.into_iter().flat_map(|row| row.current);
        let running = revisions.filter(|revision| revision.mode != Mode::Disabled);
        Self {
            policies: running.map(|revision| Running { revision, never_block: OnceLock::new() }).collect(),
        }
    }

    /// Reads the policies of a tenant from a view.
    pub fn read(view: &dyn View, tenant: &str) -> Result<Self, ViewError> {
        let row = |scope| read::<Policies>(view, &keys::subtree(Space::Policies, scope));
        Ok(Self::new(row(ALL_TENANTS)?.into_iter().chain(row(tenant)?)))
    }

    /// Returns the enabled policies, the tenant's own first, so that they override those of `*`.
    fn by_precedence(&self) -> impl Iterator<Item = &Policy> {
        let enabled = || self.policies.iter().filter(|running| running.is_enabled()).map(Running::policy);
        let is_own = |policy: &&Policy| policy.id.tenant.as_str() != ALL_TENANTS;
        enabled().filter(is_own).chain(enabled().filter(move |policy| !is_own(policy)))
    }

    /// Returns the policy with this id, unless it is disabled.
    pub fn find(&self, id: &PolicyId) -> Option<&Running> {
        self.policies.iter().find(|running| running.policy().id == *id)
    }

    /// Returns whether an enabled policy has the subject in `never_block`.
    #[must_use]
    pub fn spares(&self, subject: &Subject) -> bool {
        self.policies.iter().any(|running| running.is_enabled() && running.spares(subject))
    }

    /// Returns the enabled policy rules that deny events, each with its reason, in the order in which a block tries them.
    #[must_use]
    pub fn deny_rules(&self) -> Vec<(PolicyRule, String)> {
        let mut found = Vec::new();
        for running in self.policies.iter().filter(|running| running.is_enabled()) {
            let rules = running.policy().rules.iter().filter(|rule| rule.action == Action::Deny);
            found.extend(rules.map(|rule| (rule.clone(), running.denial(rule))));
        }
        found
    }

    /// Returns the thresholds of the score and its `max_blocks`, or `None` if the score makes no rules. A key keeps the
    /// chain's thresholds, so that no policy can lock an operator out.
    #[must_use]
    pub fn score(&self, parameters: &Parameters, subject: &Subject) -> Option<(Thresholds, u32)> {
        let set = self.by_precedence().find_map(|policy| Some((policy.score?, policy.max_blocks)));
        match set.filter(|_| subject.kind() != Kind::Producer) {
            Some((Score::Off(()), _)) => None,
            Some((Score::On(thresholds), max_blocks)) => Some((thresholds, max_blocks)),
            None => {
                let Parameters { deny_score: deny, lift_score, rule_ttl_ms: ttl_ms, .. } = *parameters;
                Some((Thresholds { deny, lift: lift_score.min(deny), ttl_ms }, MAX_BLOCKS_DEFAULT))
            }
        }
    }

    /// Returns the tenant's weight in the mempool.
    #[must_use]
    pub fn weight(&self) -> u8 {
        self.by_precedence().find_map(|policy| policy.weight).unwrap_or(1)
    }

    /// Returns the quotas with their policies and positions, in the order in which an event looks for its first match.
    pub fn all_quotas(&self) -> impl Iterator<Item = (&PolicyId, u8, &Quota)> {
        self.by_precedence().flat_map(|policy| {
            policy.quotas.iter().zip(0..).map(|(quota, position)| (&policy.id, position, quota))
        })
    }

    /// Returns the first matching quota for the producer and the first for the tenant, each with its account. The
    /// caller leaves out the events that policies [never see](cybermesh_proto::event_type::is_exempt).
    pub fn quotas(&self, facts: &Facts<'_>, kid: Kid) -> impl Iterator<Item = (Account, &Quota)> {
        let first = |per| {
            let (policy, position, quota) =
                self.all_quotas().find(|(.., quota)| quota.per == per && quota.condition.holds(facts))?;
            let kid = (per == Per::Producer).then_some(kid);
            Some((Account { policy: policy.clone(), quota: position, kid }, quota))
        };
        [Per::Producer, Per::Tenant].map(first).into_iter().flatten()
    }
}
