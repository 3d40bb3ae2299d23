//! Gives each row, item and record the permission and the label that a client needs to see it.
//!
//! No `match` in this file has a wildcard arm, so a new kind of data does not compile until it has an audience.

use cybermesh_executor::chain::Topic;
use cybermesh_executor::rows::{KeyRow, RuleRow, Space, decode, keys, read};
use cybermesh_executor::view::{View, ViewError, space_of};
use cybermesh_proto::access::{ALL_TENANTS, Label, Permission};
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::SignedRedrive;
use cybermesh_proto::message::pb::control::v1::{PolicyRule, Reputation};
use cybermesh_proto::{Digest, Kid};
use prost::Message as _;

use crate::access::Grants;

/// The key of a producer's row begins with space, version and key id.
const KID_PREFIX_BYTES: usize = 2 + size_of::<Kid>();

/// The key of the automatic rule of a joint score ends with these bytes.
const JOINT_RULE_SUFFIX: &[u8] = &[0, 1, b'*'];

/// The clients that may see an object.
#[derive(Clone, Debug)]
pub(super) struct Audience {
    /// Each of these permissions suffices.
    permissions: &'static [Permission],
    owner: Owner,
}

/// A [`Label`] that owns its text.
#[derive(Clone, Debug)]
enum Owner {
    Fixed(Label<'static>),
    Tenant(String),
    Event { tenant: String, clearance: u32, layer: u32, device: String },
}

const CHAIN: Audience = Audience::fixed(&[Permission::Chain], Label::Common);
const NODE: Audience = Audience::fixed(&[Permission::Node], Label::Common);
const AUDIT: Audience = Audience::fixed(&[Permission::Audit], Label::Mixed);
/// The audience of bytes that this version cannot decode.
const UNKNOWN: Audience = Audience::fixed(&[Permission::Events], Label::Everything);

impl Audience {
    /// The audience of decisions.
    pub(super) const CHAIN: Self = CHAIN;
    /// The clients that may submit every event.
    pub(super) const ANY_SUBMISSION: Self = Self::fixed(&[Permission::Submit], Label::Everything);

    const fn fixed(permissions: &'static [Permission], label: Label<'static>) -> Self {
        Self { permissions, owner: Owner::Fixed(label) }
    }

    pub(super) fn label(&self) -> Label<'_> {
        match &self.owner {
            Owner::Fixed(label) => *label,
            Owner::Tenant(tenant) => Label::Tenant(tenant),
            Owner::Event { tenant, clearance, layer, device } => {
                Label::Event { tenant, clearance: *clearance, layer: *layer, device }
            }
        }
    }

    pub(super) fn includes(&self, grants: &Grants) -> bool {
        self.permissions.iter().any(|permission| grants.allow(*permission, self.label()))
    }

    /// Returns the permission by which the client sees the object. Otherwise, the result is a permission that the
    /// client has only within other limits, or else the first one that would suffice.
    pub(super) fn permission(&self, grants: &Grants) -> Permission {
        let granted = |label| self.permissions.iter().find(|permission| grants.allow(**permission, label));
        let closest = granted(self.label()).or_else(|| granted(Label::Common));
        closest.or(self.permissions.first()).copied().unwrap_or(Permission::Audit)
    }

    /// Returns the audience of an item of a block.
    pub(super) fn of_item(item: &Item) -> Self {
        Self::of_bytes(item.kind(), item.bytes())
    }

    fn of_bytes(kind: ItemKind, bytes: &[u8]) -> Self {
        let event = match kind {
            ItemKind::Event => SignedEvent::decode(bytes),
            ItemKind::Redrive => SignedRedrive::decode(bytes).and_then(|redrive| redrive.origin()),
            ItemKind::Governance => return AUDIT,
            ItemKind::Evidence | ItemKind::Report => return NODE,
        };
        let Ok(signed) = event else { return UNKNOWN };
        let event = signed.event();
        let (tenant, device) = (event.tenant.clone(), event.device_id.clone());
        let owner = Owner::Event { tenant, clearance: event.clearance, layer: event.layer, device };
        Self { permissions: &[Permission::Events], owner }
    }

    /// Returns the clients that may submit an item. Signatures authorize an item that contains no event, and
    /// admission refuses an undecodable one, so every submitter may send these.
    pub(super) fn of_submission(kind: ItemKind, bytes: &[u8]) -> Self {
        let owner = match Self::of_bytes(kind, bytes).owner {
            Owner::Fixed(_) => Owner::Fixed(Label::Common),
            owner @ (Owner::Tenant(_) | Owner::Event { .. }) => owner,
        };
        Self { permissions: &[Permission::Submit], owner }
    }

    /// Returns the audience of an outbound record. `item` is the item that the record describes, if any.
    pub(super) fn of_record(topic: Topic, value: &[u8], item: Option<&Item>) -> Self {
        match topic {
            Topic::Events | Topic::Dlq => item.map_or(UNKNOWN, Self::of_item),
            Topic::Evidence => item.map_or(NODE, Self::of_item),
            Topic::Policy => PolicyRule::decode(value).map_or(UNKNOWN, |rule| Self::of_rule(&rule.scope)),
            Topic::Reputation => {
                Reputation::decode(value).map_or(UNKNOWN, |score| Self::of_score(&score.scope))
            }
            Topic::Audit => AUDIT,
        }
    }

    /// A rule for all tenants binds each of them, so each may read it.
    fn of_rule(scope: &str) -> Self {
        let owner =
            if scope == ALL_TENANTS { Owner::Fixed(Label::Common) } else { Owner::Tenant(scope.into()) };
        Self { permissions: &[Permission::Rules], owner }
    }

    /// The joint score of all tenants mixes their findings, and only a grant for `*` covers its scope.
    fn of_score(scope: &str) -> Self {
        Self { permissions: &[Permission::Rules], owner: Owner::Tenant(scope.into()) }
    }

    /// Returns the audience of a row or of its absence, and the length of the key prefix that all rows with this
    /// audience share.
    pub(super) fn of_row(
        view: &dyn View,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(Self, usize), ViewError> {
        let Some(space) = Space::ALL.into_iter().find(|space| *space as u8 == space_of(key)) else {
            return Ok((UNKNOWN, 1));
        };
        let scope = keys::scope_of(key).unwrap_or(ALL_TENANTS);
        Ok(match space {
            Space::Parameters
            | Space::Epochs
            | Space::Administrators
            | Space::Keys
            | Space::Bundles
            | Space::KeyParts
            | Space::Quarantines
            | Space::Seen
            | Space::Heads
            | Space::Logs
            | Space::Recent
            | Space::Publisher
            | Space::Confirmed => (CHAIN, 1),
            Space::Offenses | Space::Reported | Space::Runs => (NODE, 1),
            Space::Roles | Space::Principals | Space::RightsRevision => (AUDIT, 1),
            Space::Due => (Self::fixed(&[Permission::Rules], Label::Mixed), 1),
            Space::Conduct | Space::Streams | Space::Chunks | Space::Marks | Space::Redriven => {
                (Self::of_producer(view, key)?, KID_PREFIX_BYTES)
            }
            Space::Subjects => (Self::of_score(scope), 3 + scope.len()),
            // A rule from shared findings has the scope `*` in its key, but may bind only one tenant.
            Space::Rules => match value.map(|value| decode::<RuleRow>(key, value)).transpose()? {
                Some(rule) => (Self::of_rule(rule.scope.as_str()), usize::MAX),
                // A proof of absence would tell a tenant that a refusal means another tenant's rule.
                None if key.ends_with(JOINT_RULE_SUFFIX) => (Self::of_score(scope), usize::MAX),
                None => (Self::of_rule(scope), usize::MAX),
            },
        })
    }

    /// A producer reads its own sequence numbers, so `submit` suffices. A key that is not registered has no rows.
    fn of_producer(view: &dyn View, key: &[u8]) -> Result<Self, ViewError> {
        let registered = match key.get(2..KID_PREFIX_BYTES).and_then(Digest::from_slice) {
            Some(kid) => read::<KeyRow>(view, &keys::by_kid(Space::Keys, &Kid(kid)))?,
            None => None,
        };
        let owner =
            registered.map_or(Owner::Fixed(Label::Common), |row| Owner::Tenant(row.tenant.to_string()));
        Ok(Self { permissions: &[Permission::Events, Permission::Submit], owner })
    }
}
