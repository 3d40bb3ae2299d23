//! The vocabulary of access control: principals, permissions, roles and grants.
//!
//! A *principal* is the name under which a client acts. A *role* is a set of permissions, and may
//! inherit from other roles. A *grant* gives a principal one role, within limits. The chain stores
//! roles and grants, and each node enforces them at its API. [`Grant::covers`] is the one
//! comparison of limits, for reading and for submitting. See `docs/concepts/rights.md`.

use core::fmt;

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::event_type::{is_covered, is_type_pattern};
use crate::limits::{EVENT_TEXT_MAX, NAME_BYTES_MAX};
use crate::protobuf::pb::control::v1 as pb;
use crate::protobuf::pb::event::v1::Event;
use crate::scope::is_tenant;
pub use crate::scope::{ALL_TENANTS, is_short_name};
use crate::wire::{List, NUMBER_MAX, NumberOutOfRange, Text};
use crate::{Digest, numbered};

/// The role with all permissions. No transaction changes this role, so its principals are never
/// locked out.
pub const ADMINISTRATOR: &str = "administrator";
/// A principal's name has at most 256 bytes, like every other text of an event.
pub const PRINCIPAL_BYTES_MAX: usize = 256;
/// A principal has at most 32 grants, because each request compares all of them.
pub const GRANTS_MAX: usize = 32;
/// A grant has at most 16 patterns of event types, because a node compares each event with all of
/// them.
const GRANT_TYPES_MAX: usize = 16;
/// A principal has at most 4 API keys, enough for an overlap during a renewal.
pub const API_KEYS_MAX: usize = 4;
/// A chain has at most 256 roles, which bounds every walk along their inheritance.
pub const ROLES_MAX: usize = 256;
/// A role inherits directly from at most 8 roles, more than there are permissions.
pub const INHERITS_MAX: usize = 8;
/// A transaction changes at most 256 roles and principals, because each of them needs an audit
/// leaf.
pub const RIGHTS_CHANGES_MAX: usize = 256;

/// The name of a principal. [`is_principal`] tells which names are valid.
pub type PrincipalName = Text<PRINCIPAL_BYTES_MAX>;
/// The patterns of event types in a grant. They mean the same as those of a producer's key.
pub type GrantTypes = List<Text<EVENT_TEXT_MAX>, GRANT_TYPES_MAX>;

/// Returns [`ALL_TENANTS`] as the name of a tenant.
#[must_use]
pub fn all_tenants() -> Text<NAME_BYTES_MAX> {
    Text::of_char::<'*'>()
}

numbered! {
    /// The right to use one group of calls and data.
    Permission {
        /// Status, decisions and public keys.
        Chain = 1 "chain",
        /// Events, their outcomes and cases.
        Events = 2 "events",
        /// Rules and scores.
        Rules = 4 "rules",
        /// The submission of anything signed.
        Submit = 8 "submit",
        /// Peers, and the reports and offenses of validators.
        Node = 16 "node",
        /// Audit logs, rights and governance transactions.
        Audit = 32 "audit",
        /// Whole heights, with the outbound records of all tenants.
        Records = 64 "records",
    }
}

/// A set of permissions, encoded as the sum of their numbers.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, Debug, Default, serde::Serialize, serde::Deserialize,
)]
#[serde(try_from = "u8", into = "u8")]
pub struct Permissions(u8);

/// The roles with which every chain begins, sorted by name.
pub const FIRST_ROLES: [(&str, &[Permission]); 8] = {
    use Permission::{Audit, Chain, Events, Node, Records, Rules, Submit};
    [
        (ADMINISTRATOR, &Permission::ALL),
        ("agent", &[Chain, Rules, Submit]),
        ("analyst", &[Chain, Events, Rules, Submit]),
        ("auditor", &[Chain, Events, Rules, Node, Audit, Records]),
        (BRIDGE_ROLE, &[Chain, Submit, Records]),
        ("operator", &[Chain, Events, Rules, Submit, Node]),
        ("producer", &[Chain, Submit]),
        ("viewer", &[Chain, Events, Rules]),
    ]
};

/// One role of a principal, with the limits within which it applies.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Grant {
    /// The name of the role.
    pub role: Text<NAME_BYTES_MAX>,
    /// The tenant, or [`ALL_TENANTS`].
    pub tenant: Text<NAME_BYTES_MAX>,
    /// The highest clearance of a covered event.
    pub clearance: u32,
    /// The highest layer of a covered event, or `None` for all layers.
    pub layer: Option<u32>,
    /// The only device whose events are covered, or `None` for all devices.
    pub device: Option<Text<EVENT_TEXT_MAX>>,
    /// The time in ms at which the grant ends, or `None` if it lasts.
    pub expires_ms: Option<u64>,
    /// The patterns of the covered event types, strictly ascending. An empty list covers all types.
    pub types: GrantTypes,
}

/// A principal of the genesis.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct FirstPrincipal {
    /// The principal's name.
    pub name: PrincipalName,
    /// The principal's grants, which name only [`FIRST_ROLES`].
    pub grants: List<Grant, GRANTS_MAX>,
    /// The SHA-256 of each API key, ascending.
    pub api_keys: List<Digest, API_KEYS_MAX>,
}

/// The role of a bridge's credential. The nodes expect each principal with it to reach Kafka.
pub const BRIDGE_ROLE: &str = "bridge";

/// The part of an object that the limits of a grant are compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Label<'a> {
    /// The object concerns every tenant, like a decision, a public key or a rule for all tenants.
    Common,
    /// The object belongs to one tenant, like a score or a rule.
    Tenant(&'a str),
    /// The object is an event, or contains one.
    Event {
        /// The event's tenant.
        tenant: &'a str,
        /// The clearance that the event requires.
        clearance: u32,
        /// The event's layer.
        layer: u32,
        /// The event's device, which may be empty.
        device: &'a str,
        /// The event's type.
        event_type: &'a str,
    },
    /// The object mixes the data of tenants, like the audit log.
    Mixed,
    /// The object may contain any event, like a snapshot.
    Everything,
}

impl<'a> Label<'a> {
    /// Returns the label of an event.
    #[must_use]
    pub fn of(event: &'a Event) -> Self {
        let Event {
            tenant,
            clearance,
            layer,
            device_id,
            r#type,
            ..
        } = event;
        Self::Event {
            tenant,
            clearance: *clearance,
            layer: *layer,
            device: device_id,
            event_type: r#type,
        }
    }

    /// Returns the object's tenant: [`ALL_TENANTS`] if it mixes tenants, and nothing if it is
    /// common to all.
    #[must_use]
    pub const fn tenant(&self) -> &'a str {
        match self {
            Self::Common => "",
            Self::Tenant(tenant) | Self::Event { tenant, .. } => tenant,
            Self::Mixed | Self::Everything => ALL_TENANTS,
        }
    }
}

impl Grant {
    /// Returns a grant of `role` without any limit.
    #[must_use]
    pub fn unlimited(role: Text<NAME_BYTES_MAX>) -> Self {
        let tenant = all_tenants();
        let types = List::default();
        Self {
            role,
            tenant,
            clearance: u32::MAX,
            layer: None,
            device: None,
            expires_ms: None,
            types,
        }
    }

    /// Reads a grant of a transaction, or returns `None` if a field is invalid.
    #[must_use]
    pub fn from_message(grant: &pb::Grant) -> Option<Self> {
        let grant = Self {
            role: Text::new(&grant.role)?,
            tenant: Text::new(&grant.tenant)?,
            clearance: grant.clearance,
            layer: grant.layer,
            device: if grant.device.is_empty() {
                None
            } else {
                Some(Text::new(&grant.device)?)
            },
            expires_ms: (grant.expires_at_ms != 0).then_some(grant.expires_at_ms),
            types: List::new(
                grant
                    .types
                    .iter()
                    .map(|pattern| Text::new(pattern))
                    .collect::<Option<_>>()?,
            )?,
        };
        grant.is_valid().then_some(grant)
    }

    /// Returns whether a transaction can express this grant. The role need not exist.
    pub(crate) fn is_valid(&self) -> bool {
        is_short_name(self.role.as_str())
            && (self.tenant.as_str() == ALL_TENANTS || is_tenant(self.tenant.as_str()))
            && self
                .device
                .as_ref()
                .is_none_or(|device| !device.as_str().is_empty())
            && self
                .expires_ms
                .is_none_or(|end| (1..=NUMBER_MAX).contains(&end))
            && self.types.is_sorted_by(|a, b| a < b)
            && self.patterns().all(is_type_pattern)
    }

    fn patterns(&self) -> impl Iterator<Item = &str> {
        self.types.iter().map(Text::as_str)
    }

    /// Returns whether an object with this label lies within the limits. The caller checks role and
    /// expiry.
    #[must_use]
    pub fn covers(&self, label: Label<'_>) -> bool {
        let has_all_tenants = self.tenant.as_str() == ALL_TENANTS;
        let has_tenant = |tenant: &str| has_all_tenants || self.tenant.as_str() == tenant;
        match label {
            Label::Common => true,
            Label::Tenant(tenant) => has_tenant(tenant),
            Label::Event {
                tenant,
                clearance,
                layer,
                device,
                event_type,
            } => {
                has_tenant(tenant)
                    && clearance <= self.clearance
                    && self.layer.is_none_or(|highest| layer <= highest)
                    && self
                        .device
                        .as_ref()
                        .is_none_or(|only| only.as_str() == device)
                    && (self.types.is_empty() || is_covered(self.patterns(), event_type))
            }
            Label::Mixed => has_all_tenants,
            Label::Everything => {
                has_all_tenants
                    && self.clearance == u32::MAX
                    && self.layer.is_none()
                    && self.device.is_none()
                    && self.types.is_empty()
            }
        }
    }
}

impl From<&Grant> for pb::Grant {
    fn from(grant: &Grant) -> Self {
        Self {
            role: grant.role.as_str().to_owned(),
            tenant: grant.tenant.as_str().to_owned(),
            clearance: grant.clearance,
            layer: grant.layer,
            device: grant
                .device
                .as_ref()
                .map(|device| device.as_str().to_owned())
                .unwrap_or_default(),
            expires_at_ms: grant.expires_ms.unwrap_or_default(),
            types: grant.patterns().map(str::to_owned).collect(),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} of tenant {}", self.role, self.tenant)?;
        match self.clearance {
            u32::MAX => write!(out, ", any clearance")?,
            clearance => write!(out, ", clearance {clearance}")?,
        }
        if let Some(layer) = self.layer {
            write!(out, ", layer {layer}")?;
        }
        if let Some(device) = &self.device {
            write!(out, ", device {device}")?;
        }
        for pattern in self.patterns() {
            write!(out, ", type {pattern}")?;
        }
        Ok(())
    }
}

impl Permission {
    /// Returns the permission with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|permission| permission.name() == name)
    }
}

impl Permissions {
    /// Returns the set of these permissions.
    #[must_use]
    pub fn of(permissions: &[Permission]) -> Self {
        Self(
            permissions
                .iter()
                .fold(0, |set, permission| set | *permission as u8),
        )
    }

    /// Returns the set whose numbers have this sum, or `None` if the sum contains an unknown
    /// permission.
    #[must_use]
    pub fn from_number(sum: u32) -> Option<Self> {
        Self::try_from(u8::try_from(sum).ok()?).ok()
    }

    /// Returns whether the set has this permission.
    #[must_use]
    pub const fn contains(self, permission: Permission) -> bool {
        self.0 & permission as u8 != 0
    }

    /// Returns the permissions of both sets.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Lists the permissions in the order of their numbers.
    pub fn iter(self) -> impl Iterator<Item = Permission> {
        Permission::ALL
            .into_iter()
            .filter(move |permission| self.contains(*permission))
    }
}

impl From<Permissions> for u8 {
    fn from(permissions: Permissions) -> Self {
        permissions.0
    }
}

impl TryFrom<u8> for Permissions {
    type Error = NumberOutOfRange;

    fn try_from(set: u8) -> Result<Self, Self::Error> {
        if set <= Self::of(&Permission::ALL).0 {
            Ok(Self(set))
        } else {
            Err(NumberOutOfRange("unknown permission"))
        }
    }
}

/// Returns whether the state can store a principal of this name: `spiffe://…`, `cert:NAME`,
/// `user:ISSUER/SUBJECT`, `group:ISSUER/NAME` or `key:NAME`, in printable ASCII. The principal
/// `local` gets its role from a node's settings.
#[must_use]
pub fn is_principal(name: &str) -> bool {
    let is_valid = match name.split_once(':') {
        Some(("spiffe", rest)) => rest.strip_prefix("//").is_some_and(|rest| !rest.is_empty()),
        Some(("cert", rest)) => !rest.is_empty(),
        Some(("user" | "group", rest)) => rest
            .split_once('/')
            .is_some_and(|(issuer, rest)| is_short_name(issuer) && !rest.is_empty()),
        Some(("key", rest)) => is_short_name(rest),
        _ => false,
    };
    is_valid && PrincipalName::new(name).is_some()
}

/// Returns whether API keys are the credentials of this principal. An API key names its principal
/// as `key:NAME`, so no other principal could use one.
#[must_use]
pub fn uses_api_keys(principal: &str) -> bool {
    principal.starts_with("key:")
}

/// Returns whether a principal may have these hashes of API keys.
pub(crate) fn api_keys_are_valid(principal: &str, hashes: &[Digest]) -> bool {
    (hashes.is_empty() || uses_api_keys(principal))
        && hashes.len() <= API_KEYS_MAX
        && hashes.is_sorted_by(|a, b| a < b)
}
