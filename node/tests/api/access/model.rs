//! A chain with random events of three tenants and four clearances, and principals with random
//! grants.
//!
//! [`Member`] states the rules of visibility a second time, and shares no code with the node's
//! decision.

use std::collections::BTreeMap;

use cybermesh_effects::{Account, items, system_items};
use cybermesh_executor::tree::TreeView as _;
use cybermesh_fixtures::agents::issue_ticket;
use cybermesh_fixtures::cluster::{GENESIS_TIME_US, producer};
use cybermesh_fixtures::events::signed_redrive;
use cybermesh_fixtures::readers::{periods, set_reader};
use cybermesh_fixtures::rng::Rng;
use cybermesh_keys::Signer as _;
use cybermesh_model::rows::{Origin, RuleAction, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::{Evidence, Item, ItemKind, Pair, Signed, VoteStatement};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::keys::{Algorithm, ValidatorSignature};
use cybermesh_proto::message::SignedRedrive;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::redrive::Proof;
use cybermesh_proto::message::pb::control::v1::{GapProof, Grant, PolicyMode, Redrive, SetPolicy};
use cybermesh_proto::message::pb::event::v1::{Event, Label, RuleRequest, Trace};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BlockId, Digest, Epoch, Height, ValidatorIndex, View};

use crate::api::access::client::Client;
use crate::api::access::server::{frozen, serve, settings};
use crate::api::test_node::rights::{grant, key_principal, unlimited};
use crate::api::test_node::{Node, agents};

pub const TENANTS: [&str; 3] = ["acme", "globex", "initech"];
pub const SCOPES: [&str; 4] = ["acme", "globex", "initech", "*"];
pub const ADDRESSES: [&str; 3] = ["203.0.113.7", "203.0.113.8", "203.0.113.9"];
pub const PREFIX: &str = "203.0.113.0/24";
pub const CASES: [&str; 2] = ["case-a", "case-b"];
const DEVICES: [&str; 3] = ["", "detector-1", "detector-2"];
const BLOCK_EVENTS: usize = 16;
const RANDOM_MEMBERS: usize = 6;

const ROLES: [(&str, &str); 7] = [
    ("viewer", "chain events rules"),
    ("analyst", "chain events rules submit"),
    ("operator", "chain events rules submit node"),
    ("auditor", "chain events rules node audit"),
    ("administrator", "chain events rules submit node audit"),
    ("producer", "chain submit"),
    ("agent", "chain rules submit"),
];

/// A principal with its client.
pub struct Member {
    pub grants: Vec<Grant>,
    pub client: Client,
}

/// Returns the event that an item contains.
fn event_of(item: &Item) -> Option<Event> {
    let signed = match item.kind() {
        ItemKind::Event => SignedEvent::decode(item.bytes()),
        ItemKind::Redrive => Ok(SignedRedrive::decode(item.bytes())
            .unwrap()
            .origin()
            .clone()),
        ItemKind::Governance | ItemKind::Evidence | ItemKind::Report => return None,
    };
    Some(signed.unwrap().event().clone())
}

impl Member {
    /// Returns whether one grant has both the permission and the property. Every grant with an end
    /// has ended.
    fn has_grant(&self, permission: &str, property: impl Fn(&Grant) -> bool) -> bool {
        self.grants.iter().any(|grant| {
            let (_, permissions) = ROLES.iter().find(|(role, _)| *role == grant.role).unwrap();
            grant.expires_at_ms == 0 && permissions.contains(permission) && property(grant)
        })
    }

    pub fn has(&self, permission: &str) -> bool {
        self.has_grant(permission, |_| true)
    }

    pub fn has_for(&self, permission: &str, tenant: &str) -> bool {
        self.has_grant(permission, |grant| {
            grant.tenant == "*" || grant.tenant == tenant
        })
    }

    fn has_unlimited(&self, permission: &str) -> bool {
        self.has_grant(permission, |grant| *grant == unlimited(&grant.role))
    }

    fn covers(&self, permission: &str, event: &Event) -> bool {
        let patterns = [
            event.r#type.clone(),
            format!("{}.*", event.r#type.split('.').next().unwrap()),
        ];
        self.has_grant(permission, |grant| {
            (grant.tenant == "*" || grant.tenant == event.tenant)
                && event.clearance <= grant.clearance
                && event.layer <= grant.layer.unwrap_or(u32::MAX)
                && (grant.device.is_empty() || grant.device == event.device_id)
                && (grant.types.is_empty()
                    || patterns.iter().any(|pattern| grant.types.contains(pattern)))
        })
    }

    pub fn sees(&self, item: &Item) -> bool {
        match event_of(item) {
            Some(event) => self.covers("events", &event),
            None if item.kind() == ItemKind::Governance => self.has_for("audit", "*"),
            None => self.has("node"),
        }
    }

    pub fn may_submit(&self, item: &Item) -> bool {
        event_of(item).map_or_else(|| self.has("submit"), |event| self.covers("submit", &event))
    }

    /// A rule for all tenants binds each tenant.
    pub fn sees_rule(&self, scope: &str) -> bool {
        if scope == "*" {
            self.has("rules")
        } else {
            self.has_for("rules", scope)
        }
    }

    pub fn sees_streams_of(&self, tenant: &str) -> bool {
        self.has_for("events", tenant) || self.has_for("submit", tenant)
    }

    /// Returns whether the member may read the subtree of this key or id.
    pub fn sees_row(&self, key: &[u8]) -> bool {
        let scope = str::from_utf8(key[1..].split(|byte| *byte == 0).next().unwrap()).unwrap();
        let scope = scope.split('/').next().unwrap();
        match Space::of(key).unwrap() {
            Space::Subjects | Space::Scopes | Space::Tickets | Space::Agents | Space::Peers => {
                self.has_for("rules", scope)
            }
            Space::Activity | Space::Budgets | Space::Hosts | Space::BlockingHosts => {
                self.has_for("rules", scope)
            }
            Space::Pending | Space::Markers | Space::Offers | Space::HostRules => {
                self.has_for("rules", scope) && self.has_for("events", scope)
            }
            Space::Rules | Space::RuleCounts | Space::Revisions => self.sees_rule(scope),
            Space::Policies | Space::Usage if scope == "*" => {
                self.has("rules") || self.has("submit")
            }
            Space::Policies | Space::Usage => {
                self.has_for("rules", scope) || self.has_for("submit", scope)
            }
            Space::Conduct | Space::Streams | Space::Chunks | Space::Marks | Space::Redriven => {
                self.sees_streams_of(scope)
            }
            Space::Sources | Space::SourceCounts => {
                self.has_for("events", scope) || self.has_for("rules", scope)
            }
            Space::Readers => self.has_for("events", scope) || self.has_for("submit", scope),
            _ if scope != "*" => self.has_unlimited("events"),
            Space::Due | Space::AgentDue | Space::AgentClock | Space::Review => {
                self.has_for("rules", "*")
            }
            Space::Roles | Space::Principals | Space::RightsRevision => self.has_for("audit", "*"),
            Space::Offenses | Space::Reported => self.has("node"),
            Space::Secret => self.sees_snapshots(),
            _ => self.has("chain"),
        }
    }

    pub fn sees_snapshots(&self) -> bool {
        self.has_unlimited("audit")
            && self.has_unlimited("events")
            && self.has_for("rules", "*")
            && self.has("node")
    }
}

/// Makes the events of one producer for each tenant.
pub struct Producers {
    pub accounts: Vec<Account>,
    rng: Rng,
    seq: u64,
}

/// Returns the producer of a tenant, each of whose strong findings makes a rule.
pub fn account(tenant: &str) -> Account {
    let role = cybermesh_proto::genesis::Role::Producer;
    let mut account = Account::new(tenant, tenant, role, &["*", "Rule.*"])
        .in_group("trusted")
        .ed25519_only();
    account.key.key_list = producer(tenant, Algorithm::MlDsa44).key_list().clone();
    account
}

/// Returns the key of the deny that a policy makes.
pub fn automatic_rule(subject: &Subject, scope: &str) -> Vec<u8> {
    keys::rule(subject, scope, Origin::Policy, RuleAction::Deny.into())
}

impl Producers {
    fn new(rng: Rng) -> Self {
        Self {
            accounts: TENANTS.map(account).to_vec(),
            rng,
            seq: 0,
        }
    }

    /// Returns a finding, a piece of evidence, a request for a rule, or an event that the chain
    /// rejects.
    pub fn event(&mut self) -> Item {
        self.seq += 1;
        let Self { accounts, rng, seq } = self;
        let (account, address) = (rng.pick(&accounts[..]), *rng.pick(&ADDRESSES));
        let mut event = Event {
            network: "vectors".into(),
            severity_id: 6,
            trace: Some(Trace {
                correlation_id: (*rng.pick(&CASES)).into(),
                ..Trace::default()
            }),
            clearance: *rng.pick(&[0, 1, 2, 3]),
            layer: *rng.pick(&[0, 3, 7]),
            device_id: (*rng.pick(&DEVICES)).into(),
            ..items::event(account, 0, *seq, GENESIS_TIME_US / 1000, "ip", address)
        };
        let scope = (*rng.pick(&SCOPES)).to_owned();
        let request = RuleRequest {
            scope,
            ttl_ms: 3_600_000,
            reason: "a test".into(),
            ..RuleRequest::default()
        };
        match *seq % 8 {
            0 => event.r#type = "Evidence.Added.v1".into(),
            1 => event.created_at_ms += 86_400_000,
            2 => event.tenant = (*rng.pick(&TENANTS)).into(),
            3 => event = items::with_rule_request(event, "Rule.Deny.v1", &request),
            4 => {
                (event.entity_kind, event.entity_value) = ("cidr".into(), PREFIX.into());
                event = items::with_rule_request(event, "Rule.Allow.v1", &request);
            }
            5 => {
                event.labels = vec![Label {
                    name: "pii".into(),
                    value: "true".into(),
                }]
            }
            _ => {}
        }
        // Only admission verifies signatures, and the test node has none.
        items::signed_with(account, &event, &[Algorithm::Ed25519])
    }

    fn block(&mut self) -> Vec<Item> {
        (0..BLOCK_EVENTS).map(|_| self.event()).collect()
    }
}

fn random_grant(rng: &mut Rng) -> Grant {
    Grant {
        role: rng.pick(&ROLES).0.into(),
        tenant: (*rng.pick(&SCOPES)).into(),
        clearance: *rng.pick(&[0, 1, 2, 3, u32::MAX]),
        layer: *rng.pick(&[None, None, Some(0), Some(3)]),
        device: (*rng.pick(&["", "", "", "detector-1"])).into(),
        ..Grant::default()
    }
}

/// Returns the grants of each member: the cases that chance might miss, and then random ones.
fn all_grants(rng: &mut Rng) -> Vec<Vec<Grant>> {
    let ended = Grant {
        expires_at_ms: 1,
        ..unlimited("administrator")
    };
    let mut all = vec![
        vec![
            Grant {
                clearance: 1,
                ..grant("viewer", "acme")
            },
            ended,
        ],
        vec![Grant {
            clearance: 2,
            layer: Some(3),
            ..grant("producer", "globex")
        }],
        // The limits of these two grants must not combine.
        vec![
            Grant {
                clearance: 3,
                ..grant("analyst", "initech")
            },
            grant("agent", "*"),
        ],
        vec![Grant {
            device: "detector-1".into(),
            ..unlimited("administrator")
        }],
        vec![Grant {
            clearance: u32::MAX,
            ..grant("auditor", "acme")
        }],
        vec![unlimited("auditor")],
        // This member reads every event, but not the secret, with which it could test guesses of
        // the audit log.
        vec![unlimited("operator")],
        vec![Grant {
            types: vec!["Evidence.*".into(), "Rule.Deny.v1".into()],
            ..unlimited("administrator")
        }],
        vec![
            Grant {
                types: vec!["Anomaly.*".into()],
                ..unlimited("analyst")
            },
            grant("viewer", "acme"),
        ],
    ];
    for _ in 0..RANDOM_MEMBERS {
        let count = rng.between(1, 3);
        all.push((0..count).map(|_| random_grant(rng)).collect());
    }
    all
}

/// Returns the action that gives a tenant rejected events, pending rules and the usage of a quota.
fn set_policy(tenant: &str) -> Action {
    let file = format!(
        r#"policy:
  name: model
  version: 1.0.0
  tenant: {tenant}
  rules:
    - {{name: pii, condition: event.labels.pii == "true", action: reject, message: No personal data}}
    - {{name: all, condition: event.labels.pii != "true", action: propose, for: 1h}}
  quotas:
    - {{per: tenant, events: 1000/min}}
"#
    );
    let policy = encode_canonical(&cybermesh_policy::parse(&file).unwrap().policy);
    Action::SetPolicy(SetPolicy {
        policy,
        revision: 0,
        mode: PolicyMode::Enabled.into(),
    })
}

/// Returns a redrive that the chain rejects, but that contains the event.
pub fn redrive(node: &Node, event: &Item) -> Item {
    let redrive = Redrive {
        chain: node.chain_id().0.as_bytes().to_vec(),
        operator: node.producer.key_list().kid().0.as_bytes().to_vec(),
        origin: event.bytes().to_vec(),
        proof: Some(Proof::Gap(GapProof::default())),
        ..Redrive::default()
    };
    ItemKind::Redrive
        .item(signed_redrive(&redrive, &node.producer))
        .unwrap()
}

/// Returns evidence of two conflicting votes of the last validator.
fn offense(node: &Node) -> Item {
    let vote = |byte: u8| Signed {
        statement: VoteStatement {
            chain: node.chain_id(),
            epoch: Epoch::ZERO,
            view: View::new(1),
            height: Height::new(1),
            block: BlockId(Digest::new([byte; 32])),
        },
        author: ValidatorIndex::new(3).unwrap(),
        signature: ValidatorSignature::new(vec![0; 64]).unwrap(),
    };
    ItemKind::Evidence
        .item(encode_canonical(&Evidence::Votes(Pair::new(
            vote(1),
            vote(2),
        ))))
        .unwrap()
}

/// A node, its blocks and its clients.
pub struct Model {
    pub node: Node,
    pub producers: Producers,
    /// The items of each height, from height 1.
    pub blocks: Vec<Vec<Item>>,
    /// All items by their id in hex.
    pub items: BTreeMap<String, Item>,
    keys: Vec<(String, Vec<Grant>)>,
}

impl Model {
    pub fn new(seed: u64) -> Self {
        let (mut node, mut rng) = (Node::new(), Rng::chacha(seed));
        let (mut actions, mut keys) = (Vec::new(), Vec::new());
        for (number, grants) in all_grants(&mut rng).into_iter().enumerate() {
            let (key, action) = key_principal(&format!("member-{number}"), 0, grants.clone());
            actions.push(action);
            keys.push((key, grants));
        }
        let mut producers = Producers::new(rng);
        actions.extend(producers.accounts.iter().map(system_items::register));
        actions.extend(TENANTS.map(set_policy));
        actions.extend(TENANTS.map(|tenant| set_reader(tenant, "soc", 0, periods(0, 1))));
        let rights: Vec<_> = actions
            .into_iter()
            .map(|action| node.governance_item(action))
            .collect();
        // Only the node's own producer may bind all tenants. The tests use its lower numbers.
        let for_all = vec![rule(&node, 100, "Deny", "*", ADDRESSES[0])];
        let mut blocks = vec![
            rights,
            producers.block(),
            producers.block(),
            for_all,
            producers.block(),
        ];
        let others = [redrive(&node, &blocks[1][0]), offense(&node)];
        blocks[4].extend(others);
        for tenant in TENANTS {
            let (ticket, agent) = (
                agents::key(&format!("ticket of {tenant}")),
                node.agent(&format!("{tenant}/a")),
            );
            blocks[3].push(node.governance_item(issue_ticket(
                ticket.key_list(),
                tenant,
                1,
                1 << 50,
                true,
            )));
            blocks[4].push(node.enrolment(&ticket, &agent));
        }
        for block in &blocks {
            node.decide(block.clone());
        }
        let items = blocks
            .iter()
            .flatten()
            .map(|item| (item.identity().unwrap().to_string(), item.clone()));
        let items = items.collect();
        Self {
            node,
            producers,
            blocks,
            items,
            keys,
        }
    }

    /// Returns the members as clients of the same server as `local`.
    pub fn members(&self, local: &Client) -> Vec<Member> {
        let member = |(key, grants): &(String, Vec<Grant>)| Member {
            grants: grants.clone(),
            client: local.with_token(key),
        };
        self.keys.iter().map(member).collect()
    }

    /// Serves the present height. The function returns `local`, which sees everything, and the
    /// members.
    pub async fn serve(&self) -> (Client, Vec<Member>) {
        let local = serve(frozen(&self.node), settings()).await;
        let members = self.members(&local);
        (local, members)
    }

    /// Reads all rows from the store, in the order of their keys.
    pub fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let state = self.node.engine.state.current();
        let subtrees = state
            .tree()
            .entries()
            .flat_map(|(id, _)| state.tree().rows_from(id, Digest::ZERO));
        let mut rows: Vec<_> = subtrees.collect();
        rows.sort();
        rows
    }
}

/// Returns a request of the node's own producer, which may bind every scope.
pub fn rule(node: &Node, seq: u64, action: &str, scope: &str, value: &str) -> Item {
    let request = RuleRequest {
        scope: scope.into(),
        ttl_ms: 3_600_000,
        reason: "a test".into(),
        ..RuleRequest::default()
    };
    let shape = |event: &mut Event| {
        *event = items::with_rule_request(event.clone(), &format!("Rule.{action}.v1"), &request);
        event.entity_kind = if value.contains('/') { "cidr" } else { "ip" }.into();
        event.entity_value = value.into();
    };
    if !scope.starts_with("globex") {
        return node.event_with(seq, shape);
    }

    // Only a key of its own commands a tenant.
    let own = account("globex");
    let mut event = Event {
        network: "vectors".into(),
        ..items::event(&own, 0, seq, node.began_us / 1000, "ip", value)
    };
    shape(&mut event);
    items::signed_with(&own, &event, &[Algorithm::Ed25519])
}
