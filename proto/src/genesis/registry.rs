//! An entry of the key registry: a key list with its owner, tenant and permissions.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::event::Demand;
use crate::event_type::{AGENT_ENFORCED, AGENT_ENROL, is_covered, is_type_pattern};
use crate::keys::KeyList;
use crate::limits::{EVENT_TEXT_MAX, KEY_TYPES_MAX, NAME_BYTES_MAX};
use crate::refusal::ensure;
use crate::scope::is_tenant;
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
    }
}

impl Role {
    /// Returns the role whose keys may sign events of this type.
    #[must_use]
    pub fn of_event(event_type: &str) -> Self {
        if [AGENT_ENROL, AGENT_ENFORCED].contains(&event_type) { Self::Agent } else { Self::Producer }
    }
}

/// The two rights of a key over rules. The encoding is the sum of 1 for `denies_alone` and 2 for `all_tenants`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct Reach {
    /// The key's findings can create a rule without corroboration.
    pub denies_alone: bool,
    /// The key may request and lift the rules of other tenants, and rules for all tenants.
    pub all_tenants: bool,
}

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
}

/// The full weight, in basis points.
pub const STANDING_MAX: u16 = 10_000;

impl RegisteredKey {
    /// Returns whether the key may sign events of this type.
    #[must_use]
    pub fn allows(&self, event_type: &str) -> bool {
        is_covered(self.types.iter().map(Text::as_str), event_type)
    }

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let named = !self.tenant.as_str().is_empty() && !self.subject.as_str().is_empty();
        ensure(named, Code::GenesisRegistry, || "a key has no tenant or no subject".into())?;
        let has_one_tenant = is_tenant(self.tenant.as_str());
        ensure(has_one_tenant, Code::GenesisRegistry, || {
            "no key may have the tenant `*`, or a tenant with `/`".into()
        })?;
        let valid = self.types.iter().all(|pattern| is_type_pattern(pattern.as_str()));
        ensure(valid, Code::GenesisRegistry, || "a key has an invalid event type pattern".into())?;
        let ascending = self.types.windows(2).all(|pair| matches!(pair, [a, b] if a < b));
        ensure(ascending, Code::GenesisRegistry, || {
            "the event types of a key are not strictly ascending".into()
        })?;
        let possible = self.standing_bp <= STANDING_MAX;
        ensure(possible, Code::GenesisRegistry, || {
            "the standing of a key exceeds 10,000 basis points".into()
        })?;
        let has_types = self.role != Role::Producer || !self.types.is_empty();
        ensure(has_types, Code::GenesisRegistry, || "a producer has no permitted event type".into())
    }
}

impl From<Reach> for u8 {
    fn from(reach: Reach) -> Self {
        Self::from(reach.denies_alone) | (Self::from(reach.all_tenants) << 1)
    }
}

impl TryFrom<u8> for Reach {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        match number {
            0..=3 => Ok(Self { denies_alone: number & 1 != 0, all_tenants: number & 2 != 0 }),
            _ => Err("unknown reach"),
        }
    }
}
