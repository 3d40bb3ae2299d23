//! An entry of the key registry: a key list with its owner, tenant and permissions.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::event::Demand;
use crate::event_type::{
    AGENT_ENFORCED, AGENT_ENROL, is_evidence, is_reserved, is_type_pattern, may_sign,
};
use crate::keys::KeyList;
use crate::limits::{EVENT_TEXT_MAX, GROUPS_MAX, KEY_TYPES_MAX, NAME_BYTES_MAX};
use crate::refusal::ensure;
use crate::scope::{is_short_name, is_tenant};
use crate::wire::{List, Text};
use crate::{Code, Refusal, numbered};

numbered! {
    /// The role of a registered key.
    Role {
        /// Signs events.
        Producer = 1 "producer",
        /// Signs operator transactions.
        Service = 2 "service",
        /// Signs enrolments of agents, or acknowledgements of enforcement.
        Agent = 3 "agent",
        /// Signs the findings of one agent's host. Only an enrolment registers such a key.
        Host = 4 "host",
    }
}

impl Role {
    /// Returns the role whose keys may sign events of this type.
    #[must_use]
    pub fn of_event(event_type: &str) -> Self {
        if [AGENT_ENROL, AGENT_ENFORCED].contains(&event_type) {
            Self::Agent
        } else {
            Self::Producer
        }
    }

    /// Returns the role that [`Self::of_event`] must name for the events of such a key.
    #[must_use]
    pub const fn signs_as(self) -> Self {
        match self {
            Self::Host => Self::Producer,
            other => other,
        }
    }

    /// Returns whether the role rules out a type, whatever the key's type list says.
    #[must_use]
    pub fn forbids(self, event_type: &str) -> bool {
        self == Self::Host && (is_evidence(event_type) || is_reserved(event_type))
    }
}

numbered! {
    /// The tenants whose rules a key may request and lift.
    Reach {
        OwnTenant = 0 "for its own tenant",
        AllTenants = 1 "for its own tenant, and for all tenants",
    }
}

/// The groups of a key, ascending.
pub type Groups = List<Text<NAME_BYTES_MAX>, GROUPS_MAX>;

/// A key in the initial registry.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct RegisteredKey {
    /// The role of the key.
    pub role: Role,
    /// The public keys.
    pub key_list: KeyList,
    /// The tenant that the key belongs to.
    pub tenant: Text<NAME_BYTES_MAX>,
    /// The name of the key's owner.
    pub subject: Text<NAME_BYTES_MAX>,
    /// The event types that the key may sign, ascending: exact, `Entity.*`, or `*`.
    pub types: List<Text<EVENT_TEXT_MAX>, KEY_TYPES_MAX>,
    /// The required signatures.
    pub demand: Demand,
    /// The weight of the key's findings, in basis points.
    pub standing_bp: u16,
    /// The key's authority over rules.
    pub reach: Reach,
    /// The groups by which policies know the key.
    pub groups: Groups,
}

/// The full weight, in basis points.
pub const STANDING_MAX: u16 = 10_000;

impl RegisteredKey {
    /// Returns whether the key may sign events of this type.
    #[must_use]
    pub fn allows(&self, event_type: &str) -> bool {
        may_sign(self.types.iter().map(Text::as_str), event_type)
    }

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let rule = |holds: bool, note: &'static str| ensure(holds, Code::GenesisRegistry, note);
        let named = !self.tenant.as_str().is_empty() && !self.subject.as_str().is_empty();
        rule(named, "a key has no tenant or no subject")?;
        let has_one_tenant = is_tenant(self.tenant.as_str());
        rule(
            has_one_tenant,
            "no key may have the tenant `*`, or a tenant with `/`",
        )?;

        let valid = self
            .types
            .iter()
            .all(|pattern| is_type_pattern(pattern.as_str()));
        rule(valid, "a key has an invalid event type pattern")?;
        let ascending = self.types.is_sorted_by(|a, b| a < b);
        rule(
            ascending,
            "the event types of a key are not strictly ascending",
        )?;

        let has_valid_groups = self.groups.is_sorted_by(|a, b| a < b)
            && self
                .groups
                .iter()
                .all(|group| is_short_name(group.as_str()));
        rule(
            has_valid_groups,
            "the groups of a key are invalid, or not strictly ascending",
        )?;
        let possible = self.standing_bp <= STANDING_MAX;
        rule(
            possible,
            "the standing of a key exceeds 10,000 basis points",
        )?;
        rule(
            self.role != Role::Host,
            "only an enrolment registers a host key",
        )?;
        let has_types = self.role != Role::Producer || !self.types.is_empty();
        rule(has_types, "a producer has no permitted event type")
    }
}

impl Reach {
    /// Returns whether a key of the tenant `own` may command the rules of `tenant`. No key reaches
    /// another single tenant, because a command is an event of the key's tenant, whose viewers
    /// would read it.
    #[must_use]
    pub fn covers(self, own: &str, tenant: &str) -> bool {
        tenant == own || (tenant == crate::access::ALL_TENANTS && self == Self::AllTenants)
    }

    /// Converts the field `all_tenants` of a transaction.
    #[must_use]
    pub const fn of(all_tenants: bool) -> Self {
        if all_tenants {
            Self::AllTenants
        } else {
            Self::OwnTenant
        }
    }
}
