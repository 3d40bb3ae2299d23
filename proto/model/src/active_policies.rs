//! The policies that apply to the events of one tenant: those of `*`, and its own. The executor and
//! admission read them through this module, so both pick the same quotas.

use std::sync::OnceLock;

use cybermesh_proto::Kid;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::genesis::Role;

use crate::condition::Facts;
use crate::counter::CounterId;
use crate::policy::{Action, Clause, Partner, Per, Policy, PolicyId, Quota};
use crate::protected::Protected;
use crate::rows::{Account, Mode, Origin, Policies, Revision, RuleRow, Space, keys, read};
use crate::subject::Subject;
use crate::view::{View, ViewError};

/// The enabled and the shadow policies of a tenant.
#[derive(Debug)]
pub struct ActivePolicies {
    /// The policies of `*` by name, and then the tenant's by name.
    pub policies: Vec<Running>,
    protected: OnceLock<Protected>,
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
        !listed.is_empty()
            && self
                .never_block
                .get_or_init(|| Protected::of(listed.clone()))
                .lists(subject)
    }

    /// Returns the reason for an event that one of the policy's clauses rejects.
    pub fn denial(&self, Clause { name, message, .. }: &Clause) -> String {
        let separator = if message.is_empty() { "" } else { ": " };
        let Revision { policy, number, .. } = &self.revision;
        format!(
            "policy {} revision {number}, clause {name}{separator}{message}",
            policy.id
        )
    }

    /// Returns the id of a clause's counters.
    pub fn counter_id(&self, clause: u8, is_doubted: bool) -> CounterId {
        let is_own = self.policy().id.tenant.as_str() != ALL_TENANTS;
        CounterId {
            is_own,
            revision: self.revision.number,
            clause,
            is_doubted,
        }
    }
}

impl ActivePolicies {
    /// Takes the rows of `*` and of the tenant, in this order.
    pub fn new(rows: impl IntoIterator<Item = Policies>) -> Self {
        let revisions = rows.into_iter().flat_map(|row| row.current);
        let running = revisions.filter(|revision| revision.mode != Mode::Disabled);
        Self {
            policies: running
                .map(|revision| Running {
                    revision,
                    never_block: OnceLock::new(),
                })
                .collect(),
            protected: OnceLock::new(),
        }
    }

    /// Reads the policies of a tenant from a view, or those of `*` alone.
    pub fn read(view: &dyn View, tenant: &str) -> Result<Self, ViewError> {
        let row = |scope| read::<Policies>(view, &keys::subtree(Space::Policies, scope));
        let own = if tenant == ALL_TENANTS {
            None
        } else {
            row(tenant)?
        };
        Ok(Self::new(row(ALL_TENANTS)?.into_iter().chain(own)))
    }

    /// Returns the enabled policies, the tenant's own first, so that they override those of `*`.
    fn by_precedence(&self) -> impl Iterator<Item = &Policy> {
        let enabled = self
            .policies
            .iter()
            .filter(|running| running.is_enabled())
            .map(Running::policy);
        let of_tenant = enabled
            .clone()
            .filter(|policy| policy.id.tenant.as_str() != ALL_TENANTS);
        let global = enabled.filter(|policy| policy.id.tenant.as_str() == ALL_TENANTS);
        of_tenant.chain(global)
    }

    /// Returns the policy and the clause of a counter, unless its revision is no longer active.
    pub fn counted_by(&self, id: CounterId) -> Option<(&PolicyId, &Clause)> {
        let running = self
            .policies
            .iter()
            .find(|running| running.counter_id(id.clause, id.is_doubted) == id)?;
        Some((
            &running.policy().id,
            running.policy().clauses.get(usize::from(id.clause))?,
        ))
    }

    /// Returns the policy with this id, unless it is disabled.
    pub fn find(&self, id: &PolicyId) -> Option<&Running> {
        self.policies
            .iter()
            .find(|running| running.policy().id == *id)
    }

    /// Returns whether no rule may deny or quarantine the subject.
    #[must_use]
    pub fn protects(&self, subject: &Subject) -> bool {
        let listed = self
            .by_precedence()
            .flat_map(|policy| policy.protected.iter().cloned());
        self.protected
            .get_or_init(|| Protected::new(listed))
            .covers(subject)
    }

    /// Returns whether the subject is protected, or an enabled policy has it in `never_block`.
    #[must_use]
    pub fn spares(&self, subject: &Subject) -> bool {
        self.protects(subject)
            || self
                .policies
                .iter()
                .any(|running| running.is_enabled() && running.spares(subject))
    }

    /// Returns the enabled clauses that reject events, each with its reason, in the order in which
    /// a block tries them.
    #[must_use]
    pub fn reject_clauses(&self) -> Vec<(Clause, String)> {
        let mut found = Vec::new();
        for running in self.policies.iter().filter(|running| running.is_enabled()) {
            let clauses = running
                .policy()
                .clauses
                .iter()
                .filter(|clause| clause.action == Action::Reject);
            found.extend(clauses.map(|clause| (clause.clone(), running.denial(clause))));
        }
        found
    }

    /// Returns whether a rule blocks a subject that it must not. Only an operator may pass over
    /// `never_block`.
    #[must_use]
    pub fn forbids(&self, rule: &RuleRow) -> bool {
        match rule.origin {
            _ if !rule.action.blocks() => false,
            Origin::Requested => self.protects(&rule.subject),
            Origin::Policy | Origin::List | Origin::Shared => self.spares(&rule.subject),
        }
    }

    /// Returns the tenants to which this tenant offers its blocks.
    pub fn receivers(&self) -> impl Iterator<Item = &Partner> {
        self.by_precedence().flat_map(|policy| &policy.share_with)
    }

    /// Returns whether an enabled `ignore` matches a finding, and no other clause can use it, not
    /// even a shadow's.
    #[must_use]
    pub fn only_ignores(&self, facts: &Facts<'_>) -> bool {
        let mut is_ignored = false;
        for running in &self.policies {
            for clause in &running.policy().clauses {
                let may_match = clause.partners.is_empty()
                    && clause.condition.may_be(true, facts)
                    && clause
                        .require
                        .as_ref()
                        .is_none_or(|require| require.may_be(false, facts));
                // A clause that reads the score makes no rule of an ignored event.
                let is_skipped = clause.action.has_trigger() && clause.reads_score();
                if clause.action == Action::Ignore {
                    is_ignored |= may_match && running.is_enabled();
                } else if may_match && !is_skipped {
                    return false;
                }
            }
        }
        is_ignored
    }

    /// Returns the tenant's weight in the mempool.
    #[must_use]
    pub fn weight(&self) -> u8 {
        self.by_precedence()
            .find_map(|policy| policy.weight)
            .unwrap_or(1)
    }

    /// Returns the quotas with their policies and positions, in the order in which an event looks
    /// for its first match.
    pub fn all_quotas(&self) -> impl Iterator<Item = (&PolicyId, u8, &Quota)> {
        self.by_precedence().flat_map(|policy| {
            policy
                .quotas
                .iter()
                .zip(0..)
                .map(|(quota, position)| (&policy.id, position, quota))
        })
    }

    /// Returns the first matching quota for the producer and the first for the tenant.
    pub fn matching_quotas(&self, facts: &Facts<'_>) -> [Option<(&PolicyId, u8, &Quota)>; 2] {
        [Per::Producer, Per::Tenant].map(|per| {
            self.all_quotas()
                .find(|(.., quota)| quota.per == per && quota.condition.holds(facts))
        })
    }

    /// Returns the quotas to which an event is charged, each with its account. `default` is among
    /// them unless the producer's quota limits bytes. The caller leaves out the events of agents
    /// and sources, lifts and the kill switch.
    pub fn quotas<'q>(
        &'q self,
        default: &'q Quota,
        facts: &Facts<'_>,
        (kid, role): (Kid, Role),
        is_command: bool,
    ) -> impl Iterator<Item = (Account, &'q Quota)> + use<'q> {
        // One host must not use up a quota that it would share with others.
        let matching = match role {
            Role::Host => [None, None],
            _ => self.matching_quotas(facts),
        };
        let [of_producer, _] = matching;
        let needs_default = of_producer.is_none_or(|(.., quota)| quota.bytes.is_none());

        let of_policies = matching.into_iter().flatten();
        of_policies
            .map(move |(policy, position, quota)| {
                let account = Account {
                    policy: policy.clone(),
                    quota: position,
                    kid: (quota.per == Per::Producer || is_command).then_some(kid),
                    is_for_commands: is_command,
                };
                (account, quota)
            })
            .chain(needs_default.then(|| (Account::default_of(kid), default)))
    }
}
