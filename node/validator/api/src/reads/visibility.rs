//! Gives each row, item and record the permission and the label that a client needs to see it.
//!
//! No `match` in this file has a wildcard arm, so a new kind of data does not compile until it has
//! an audience.

use cybermesh_model::chain::Topic;
use cybermesh_model::rows::Space;
use cybermesh_proto::access::{ALL_TENANTS, Label, Permission};
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::{BareEvent, SignedEvent};
use cybermesh_proto::message::SignedRedrive;
use cybermesh_proto::message::pb::control::v1::{AgentRecord, Reputation, RuleRecord};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::{Code, Refusal};
use cybermesh_state::store::Transaction;
use prost::Message as _;

use super::needs::SNAPSHOT;
use crate::access::Grants;

/// The clients that may see an object.
#[derive(Clone, Debug)]
pub(crate) struct Audience {
    /// Each of these permissions suffices.
    permissions: &'static [Permission],
    owner: Owner,
}

/// A [`Label`] that owns its text.
#[derive(Clone, Debug)]
enum Owner {
    Fixed(Label<'static>),
    Tenant(String),
    Event {
        tenant: String,
        clearance: u32,
        layer: u32,
        device: String,
        event_type: String,
    },
    /// A tenant's pending rules. A client also needs `events`, which the role `agent` lacks, so
    /// that it cannot enforce them.
    Pending(String),
    /// The object discloses all others, so a client needs all rights of a snapshot.
    Snapshot,
}

/// The spaces whose scopes can be paths below a tenant.
pub(crate) const PATH_SPACES: [Space; 3] = [Space::Subjects, Space::Rules, Space::Peers];

const CHAIN: Audience = Audience::fixed(&[Permission::Chain], Label::Common);
const NODE: Audience = Audience::fixed(&[Permission::Node], Label::Common);
const AUDIT: Audience = Audience::fixed(&[Permission::Audit], Label::Mixed);
/// The audience of bytes that this version cannot decode.
const UNKNOWN: Audience = Audience::fixed(&[Permission::Events], Label::Everything);

impl Audience {
    /// The audience of decisions.
    pub(crate) const CHAIN: Self = CHAIN;

    const fn fixed(permissions: &'static [Permission], label: Label<'static>) -> Self {
        Self {
            permissions,
            owner: Owner::Fixed(label),
        }
    }

    pub(crate) fn label(&self) -> Label<'_> {
        match &self.owner {
            Owner::Fixed(label) => *label,
            Owner::Snapshot => Label::Everything,
            Owner::Tenant(tenant) | Owner::Pending(tenant) => Label::Tenant(tenant),
            Owner::Event {
                tenant,
                clearance,
                layer,
                device,
                event_type,
            } => Label::Event {
                tenant,
                clearance: *clearance,
                layer: *layer,
                device,
                event_type,
            },
        }
    }

    pub(crate) fn includes(&self, grants: &Grants) -> bool {
        self.missing(grants).is_none()
            && self
                .permissions
                .iter()
                .any(|permission| grants.allow(*permission, self.label()))
    }

    /// Returns a right that the client needs beside one of the permissions, and lacks.
    fn missing(&self, grants: &Grants) -> Option<(Permission, Label<'_>)> {
        let needed = match &self.owner {
            Owner::Snapshot => SNAPSHOT,
            Owner::Pending(tenant) => &[(Permission::Events, Label::Tenant(tenant))],
            Owner::Fixed(_) | Owner::Tenant(_) | Owner::Event { .. } => &[],
        };
        needed
            .iter()
            .copied()
            .find(|(permission, label)| !grants.allow(*permission, *label))
    }

    /// Returns the right by which the client sees the object. Otherwise, the result has a
    /// permission that the client has only within other limits, or else the first one that would
    /// suffice.
    pub(crate) fn right(&self, grants: &Grants) -> (Permission, Label<'_>) {
        if let Some(missing) = self.missing(grants) {
            return missing;
        }
        let granted = |label| {
            self.permissions
                .iter()
                .find(|permission| grants.allow(**permission, label))
        };
        let closest = granted(self.label()).or_else(|| granted(Label::Common));
        (
            closest
                .or(self.permissions.first())
                .copied()
                .unwrap_or(Permission::Audit),
            self.label(),
        )
    }

    /// Returns the audience of one event or another item. The other events of a bundle have
    /// audiences of their own.
    pub(crate) fn of_transaction(transaction: &Transaction) -> Self {
        match transaction.kind() {
            ItemKind::Event | ItemKind::Redrive => transaction
                .event()
                .map_or(UNKNOWN, |event| Self::of_event(&event)),
            ItemKind::Governance => AUDIT,
            ItemKind::Evidence | ItemKind::Report => NODE,
        }
    }

    fn of_event(event: &BareEvent) -> Self {
        let event = event.event();
        let tenant = event.tenant.clone();
        let device = event.device_id.clone();
        let event_type = event.r#type.clone();
        let owner = Owner::Event {
            tenant,
            clearance: event.clearance,
            layer: event.layer,
            device,
            event_type,
        };
        Self {
            permissions: &[Permission::Events],
            owner,
        }
    }

    /// Returns the clients that may submit the transaction that has this audience.
    pub(crate) fn submitters(&self) -> Self {
        let owner = match &self.owner {
            Owner::Fixed(_) | Owner::Pending(_) | Owner::Snapshot => Owner::Fixed(Label::Common),
            owner @ (Owner::Tenant(_) | Owner::Event { .. }) => owner.clone(),
        };
        Self {
            permissions: &[Permission::Submit],
            owner,
        }
    }

    /// Returns the audience of an outbound record. `item` is the item that the record describes, if
    /// any.
    pub(crate) fn of_record(topic: Topic, value: &[u8], item: Option<&Transaction>) -> Self {
        match topic {
            Topic::Events | Topic::Dlq => item.map_or(UNKNOWN, Self::of_transaction),
            Topic::Evidence => item.map_or(NODE, Self::of_transaction),
            Topic::Policy => {
                RuleRecord::decode(value).map_or(UNKNOWN, |rule| Self::of_rule(&rule.scope))
            }
            Topic::Reputation => match Reputation::decode(value) {
                Ok(Reputation {
                    quarantine: Some(_),
                    ..
                }) => NODE,
                Ok(score) => Self::of_score(&score.scope),
                Err(_) => UNKNOWN,
            },
            Topic::Agents => {
                AgentRecord::decode(value).map_or(UNKNOWN, |record| Self::of_fleet(&record.agent))
            }
            Topic::Audit => AUDIT,
        }
    }

    /// A rule for all tenants binds each of them, so each may read it.
    fn of_rule(scope: &str) -> Self {
        if scope == ALL_TENANTS {
            Self::fixed(&[Permission::Rules], Label::Common)
        } else {
            Self::of_fleet(scope)
        }
    }

    /// Paths, tickets and agents have the audience of their tenant's rules.
    fn of_fleet(scope: &str) -> Self {
        Self {
            permissions: &[Permission::Rules],
            owner: Owner::Tenant(tenant_of(scope).into()),
        }
    }

    fn of_score(scope: &str) -> Self {
        Self {
            permissions: &[Permission::Rules],
            owner: Owner::Tenant(scope.into()),
        }
    }

    /// Returns the audience of a subtree, from its id or from any of its keys. A proof shows the
    /// hashes of other rows of the subtree and its salt, so all rows and all absences in a subtree
    /// have the same audience.
    pub(crate) fn of_subtree(key: &[u8]) -> Self {
        let (Some(space), Some(scope)) = (Space::of(key), scope_of(key)) else {
            return UNKNOWN;
        };
        // Absent subtrees of invented paths would show the hashed ids of all subtrees of the
        // tenant.
        if scope.contains('/') && !PATH_SPACES.contains(&space) {
            return UNKNOWN;
        }
        let common = match space {
            Space::Scopes
            | Space::Tickets
            | Space::Agents
            | Space::Peers
            | Space::Hosts
            | Space::BlockingHosts
            | Space::Subjects => {
                return Self::of_fleet(scope);
            }
            Space::Activity | Space::Budgets => return Self::of_score(scope),
            Space::Rules | Space::RuleCounts | Space::Revisions => return Self::of_rule(scope),
            // A producer reads its quotas and their usage, so `submit` suffices.
            Space::Policies | Space::Usage => {
                return Self {
                    permissions: &[Permission::Rules, Permission::Submit],
                    ..Self::of_rule(scope)
                };
            }
            // Producers encrypt for these keys, and the clients that read events decrypt with them.
            Space::Readers => {
                let owner = Owner::Tenant(scope.into());
                return Self {
                    permissions: &[Permission::Events, Permission::Submit],
                    owner,
                };
            }
            // The readers of events see the reports, and the readers of rules see the records about
            // them.
            Space::Sources | Space::SourceCounts => {
                return Self {
                    permissions: &[Permission::Events, Permission::Rules],
                    ..Self::of_fleet(scope)
                };
            }
            // A marker tells of a command, which may have made a pending rule. An offer belongs to
            // its source. The list of host rules includes the pending ones.
            Space::Pending | Space::Markers | Space::Offers | Space::HostRules => {
                return Self {
                    permissions: &[Permission::Rules],
                    owner: Owner::Pending(scope.into()),
                };
            }
            // A producer reads its own sequence numbers, so `submit` suffices.
            Space::Conduct | Space::Streams | Space::Chunks | Space::Marks | Space::Redriven => {
                let owner = Owner::Tenant(scope.into());
                return Self {
                    permissions: &[Permission::Events, Permission::Submit],
                    owner,
                };
            }
            Space::Parameters
            | Space::Epochs
            | Space::Administrators
            | Space::Keys
            | Space::KeyLists
            | Space::KeyParts
            | Space::Quarantines
            | Space::Seen
            | Space::Heads
            | Space::Logs
            | Space::Recent => CHAIN,
            Space::Tenants => Self::fixed(&[Permission::Chain, Permission::Rules], Label::Common),
            Space::Offenses | Space::Reported => NODE,
            Space::Roles | Space::Principals | Space::RightsRevision => AUDIT,
            Space::Due | Space::AgentDue | Space::AgentClock | Space::Review => {
                Self::fixed(&[Permission::Rules], Label::Mixed)
            }
            Space::Secret => Self {
                permissions: &[Permission::Audit],
                owner: Owner::Snapshot,
            },
        };
        // These spaces have no rows in a tenant's scope, but a proof of that would show which
        // subtrees the tenant has.
        if scope == ALL_TENANTS {
            common
        } else {
            UNKNOWN
        }
    }
}

/// The object on which a client's right to submit an item depends.
pub(crate) struct Submitted {
    owner: Audience,
    /// The index of the deciding event, and the number of events in its bundle.
    place: Option<(u8, usize)>,
}

impl Submitted {
    /// The object that stands for every event.
    pub(crate) const ANY: Self = Self {
        owner: UNKNOWN,
        place: None,
    };

    /// Chooses the first event of a bundle that the grants do not cover, or else one with the
    /// highest clearance.
    ///
    /// Signatures authorize an item that contains no event, and admission refuses an undecodable or
    /// oversized one, so every submitter may send these.
    pub(crate) fn of(item: Option<&Item>, grants: &Grants) -> Self {
        let Some(bundle) = item.and_then(Item::bundle) else {
            let redrive = item.filter(|item| item.kind() == ItemKind::Redrive);
            let redrive = redrive.and_then(|item| SignedRedrive::decode(item.bytes()).ok());
            let owner = redrive.map_or(CHAIN, |redrive| Audience::of_event(redrive.event()));
            return Self { owner, place: None };
        };

        let events = bundle.events();
        let is_covered = |event: &SignedEvent| {
            grants.allow(Permission::Submit, Audience::of_event(event).label())
        };
        let highest = events
            .iter()
            .max_by_key(|event| event.event().clearance)
            .unwrap_or(bundle.first());
        let deciding = events
            .iter()
            .find(|event| !is_covered(event))
            .unwrap_or(highest);
        Self {
            owner: Audience::of_event(deciding),
            place: Some((deciding.index(), events.len())),
        }
    }

    pub(crate) fn label(&self) -> Label<'_> {
        self.owner.label()
    }

    /// Names the deciding event in a refusal for the limits of a grant.
    pub(crate) fn blame(&self, refusal: Refusal) -> Refusal {
        match self.place {
            Some((index, count)) if refusal.code == Code::AuthzDenyLimits => {
                refusal.at_event(index, count)
            }
            Some(_) | None => refusal,
        }
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_fixtures::events::{anomaly, signed, signed_redrive};
    use cybermesh_fixtures::raw_events::producer;
    use cybermesh_proto::message::pb::control::v1::Redrive;
    use cybermesh_proto::message::pb::event::v1::Event;

    use super::{Grants, ItemKind, Label, Submitted};

    #[test]
    fn inadmissible_redrive_gives_no_text_to_the_access_decision() {
        let signer = producer();
        let origin = signed(
            &Event {
                tenant: "a\nb".into(),
                ..anomaly(&signer, 1)
            },
            &signer,
        );
        let item = ItemKind::Redrive
            .item(signed_redrive(
                &Redrive {
                    origin,
                    ..Redrive::default()
                },
                &signer,
            ))
            .unwrap();
        assert!(item.event().is_some());
        assert!(matches!(
            Submitted::of(Some(&item), &Grants::default()).label(),
            Label::Common
        ));
    }
}
