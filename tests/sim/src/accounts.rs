//! The accounts that submit items: producers, a flooding producer, an operator, the administrator,
//! a ticket and its agents.
//!
//! Items are signed in the production format. Each producer numbers its events without gaps, and
//! resends a bundle until its events have outcomes.

use cybermesh_fixtures::agents::{enforcement, issue_ticket};
use cybermesh_fixtures::events::nonce_of;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::consensus::{Item, ItemKind, Validator};
use cybermesh_proto::event::{BundleDraft, Demand, Nonce};
use cybermesh_proto::event_type::{AGENT_ENFORCED, AGENT_ENROL};
use cybermesh_proto::genesis::{Reach, RegisteredKey, Role};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::{Algorithm, KeyList};
use cybermesh_proto::message::pb::control::v1 as control;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1 as pb;
use cybermesh_proto::message::{Enrolment, RULE_REQUEST_TYPE, agent_event, signature_list};
use cybermesh_proto::pae::pae;
use cybermesh_proto::wire::{List, Text, encode_canonical};
use cybermesh_proto::{ChainId, Height, ItemId, domain::Domain};
use prost::Message as _;

use crate::keys::{KeyPair, SignScheme};

/// The network name of all runs.
pub const NETWORK: &str = "simulator";
/// Four producers of two tenants exercise fair queuing, scores and quotas.
pub const PRODUCERS: usize = 4;
/// Six agents give two of each behaviour.
pub const AGENTS: usize = 6;
/// The scope of the ticket.
const FLEET: &str = "acme/edge";
/// The last valid time of transactions, which no run reaches: 2026-03-22, 80 days after virtual
/// time 0.
const VALID_UNTIL_MS: u64 = 1_774_137_600_000;

/// An account with its key list.
pub struct Account {
    tenant: &'static str,
    name: String,
    keys: Vec<KeyPair>,
    key_list: KeyList,
}

/// All accounts of a run.
pub struct Accounts {
    producers: Vec<Account>,
    operator: Account,
    flooder: Account,
    administrator: Account,
    ticket: Account,
    agents: Vec<Account>,
}

impl Account {
    fn new(
        scheme: &dyn SignScheme,
        name: &str,
        tenant: &'static str,
        algorithms: &[Algorithm],
    ) -> Self {
        let keys: Vec<_> = algorithms
            .iter()
            .map(|algorithm| scheme.pair(name, *algorithm))
            .collect();
        let public = keys
            .iter()
            .map(|key| (key.algorithm, key.public.clone()))
            .collect();
        let key_list = KeyList::new(public).expect("keys of the right lengths");
        Self {
            tenant,
            name: name.to_owned(),
            keys,
            key_list,
        }
    }

    fn registered(&self, types: &str) -> RegisteredKey {
        let text = |text: &str| Text::new(text).expect("short");
        RegisteredKey {
            role: Role::Producer,
            key_list: self.key_list.clone(),
            tenant: text(self.tenant),
            subject: text(&self.name),
            types: List::new(vec![Text::new(types).expect("short")]).expect("one"),
            demand: Demand::Ed25519,
            standing_bp: 3_000,
            reach: Reach::OwnTenant,
            groups: List::default(),
        }
    }

    fn signatures(&self, message: &[u8]) -> Vec<pb::Signature> {
        let halves = self
            .keys
            .iter()
            .map(|key| (key.algorithm, (key.sign)(message)))
            .collect();
        signature_list(self.key_list.kid(), halves)
    }

    fn event(&self, seq: u64, now_ms: u64, content: pb::Event) -> pb::Event {
        pb::Event {
            schema_version: 1,
            network: NETWORK.into(),
            tenant: self.tenant.into(),
            producer: self.key_list.kid().0.as_bytes().to_vec(),
            seq,
            created_at_ms: now_ms,
            confidence_bp: 8_000,
            content_sha256: sha256(&[&content.payload]).as_bytes().to_vec(),
            ..content
        }
    }

    fn sign(&self, event: &pb::Event) -> Item {
        self.bundle([(event.encode_to_vec(), nonce_of(event))])
    }

    fn bundle(&self, events: impl IntoIterator<Item = (Vec<u8>, Nonce)>) -> Item {
        let draft = BundleDraft::new(events);
        let signatures = self.signatures(&draft.signing_bytes());
        ItemKind::Event
            .item(draft.assemble(signatures))
            .expect("the bundle fits into an item")
    }
}

impl Accounts {
    /// Creates the accounts with keys of `scheme`.
    #[must_use]
    pub fn new(scheme: &dyn SignScheme) -> Self {
        let producer = |number: usize| {
            let tenant = ["acme", "globex"][number % 2];
            Account::new(
                scheme,
                &format!("detector-{number}"),
                tenant,
                &[Algorithm::Ed25519],
            )
        };
        let both = [Algorithm::Ed25519, Algorithm::MlDsa65];
        Self {
            producers: (0..PRODUCERS).map(producer).collect(),
            operator: Account::new(scheme, "operator", "acme", &[Algorithm::Ed25519]),
            flooder: Account::new(scheme, "flooder", "acme", &[Algorithm::Ed25519]),
            administrator: Account::new(scheme, "administrator", "", &both),
            ticket: Account::new(scheme, "ticket", "acme", &both),
            agents: (0..AGENTS)
                .map(|number| Account::new(scheme, &agent_path(number), "acme", &both))
                .collect(),
        }
    }

    /// The keys that the genesis registers.
    #[must_use]
    pub fn registry(&self) -> Vec<RegisteredKey> {
        let mut keys: Vec<_> = self
            .producers
            .iter()
            .map(|producer| producer.registered("*"))
            .collect();
        keys.push(self.flooder.registered("*"));
        keys.push(self.operator.registered("Rule.*"));
        keys.sort_by_key(|key| key.key_list.kid());
        keys
    }

    /// The administrator's keys.
    #[must_use]
    pub fn administrator(&self) -> &KeyList {
        &self.administrator.key_list
    }

    /// Builds a finding with `payload` bytes of payload. `seq` also selects the service and the
    /// severity.
    #[must_use]
    pub fn finding(&self, producer: usize, seq: u64, now_ms: u64, payload: usize) -> pb::Event {
        let content = pb::Event {
            r#type: "Anomaly.Found.v1".into(),
            entity_kind: "service".into(),
            entity_value: format!("service-{}", seq % 5),
            severity_id: u32::try_from(seq % 7).unwrap_or_default(),
            content_type: "application/octet-stream".into(),
            payload: vec![0; payload].into(),
            ..pb::Event::default()
        };
        self.producers[producer % PRODUCERS].event(seq, now_ms, content)
    }

    /// Signs consecutive findings of a producer, with new nonces.
    #[must_use]
    pub fn bundle(&self, producer: usize, findings: &[pb::Event], rng: &mut Rng) -> Item {
        let events = findings
            .iter()
            .map(|finding| (finding.encode_to_vec(), rng.array()));
        self.producers[producer % PRODUCERS].bundle(events)
    }

    /// Builds a large, low-severity event of the flooding producer.
    #[must_use]
    pub fn flood(&self, seq: u64, now_ms: u64) -> Item {
        let content = pb::Event {
            r#type: "Flow.Seen.v1".into(),
            entity_kind: "flow".into(),
            entity_value: "any".into(),
            severity_id: 1,
            content_type: "application/octet-stream".into(),
            payload: vec![0; 600].into(),
            ..pb::Event::default()
        };
        self.flooder.sign(&self.flooder.event(seq, now_ms, content))
    }

    /// Builds a request for a rule that expires after `ttl_ms`, which creates a due time.
    #[must_use]
    pub fn rule(&self, seq: u64, now_ms: u64, ttl_ms: u64, scope: String) -> Item {
        let request = pb::RuleRequest {
            scope,
            priority: 1,
            ttl_ms,
            reason: "a while".into(),
            ..Default::default()
        };
        let content = pb::Event {
            r#type: "Rule.Deny.v1".into(),
            entity_kind: "host".into(),
            entity_value: format!("host-{seq}.example"),
            content_type: RULE_REQUEST_TYPE.into(),
            payload: request.encode_to_vec().into(),
            ..pb::Event::default()
        };
        self.operator
            .sign(&self.operator.event(seq, now_ms, content))
    }

    /// Builds the action that issues the ticket of all agents.
    #[must_use]
    pub fn issue_ticket(&self) -> Action {
        issue_ticket(&self.ticket.key_list, FLEET, AGENTS as u32, 1 << 52, true)
    }

    /// Builds the enrolment of an agent.
    #[must_use]
    pub fn enrolment(&self, chain: ChainId, number: usize, now_ms: u64) -> Item {
        let (agent, ticket) = (&self.agents[number], self.ticket.key_list.kid());
        let payload = pb::Enrolment {
            key_list: encode_canonical(&agent.key_list),
            attributes: Vec::new(),
            signatures: agent.signatures(&Enrolment::signing_bytes(chain, ticket, &agent.name)),
            ..pb::Enrolment::default()
        };
        self.ticket.sign(&agent_event(
            AGENT_ENROL,
            NETWORK,
            ticket,
            &agent.name,
            now_ms,
            payload.encode_to_vec(),
        ))
    }

    /// Builds an agent's acknowledgement of `height`.
    #[must_use]
    pub fn acknowledgement(
        &self,
        chain: ChainId,
        number: usize,
        height: Height,
        now_ms: u64,
    ) -> Item {
        let agent = &self.agents[number];
        let payload = enforcement(height).to_message(chain).encode_to_vec();
        agent.sign(&agent_event(
            AGENT_ENFORCED,
            NETWORK,
            agent.key_list.kid(),
            &agent.name,
            now_ms,
            payload,
        ))
    }

    /// Builds a governance transaction signed by the administrator.
    #[must_use]
    pub fn governance(&self, chain: ChainId, nonce: u64, action: Action) -> Item {
        let transaction = control::GovernanceTransaction {
            chain: chain.0.as_bytes().to_vec(),
            valid_until_ms: VALID_UNTIL_MS,
            nonce: [[0; 8], nonce.to_be_bytes()].concat(),
            reason: "simulated".into(),
            action: Some(action),
        }
        .encode_to_vec();
        let signatures = self
            .administrator
            .signatures(&pae(Domain::GOVERNANCE, &transaction));
        let signed = control::SignedGovernance {
            transaction,
            signatures,
        };
        ItemKind::Governance
            .item(signed.encode_to_vec())
            .expect("the transaction fits into an item")
    }
}

/// Returns the IDs of the events of a bundle, or the ID of another item.
#[must_use]
pub fn transaction_ids(item: &Item) -> Vec<ItemId> {
    match item.bundle() {
        Some(bundle) => bundle.events().iter().map(|event| event.id()).collect(),
        None => vec![item.identity().expect("clients build valid items")],
    }
}

/// Returns the path of an agent.
#[must_use]
pub fn agent_path(number: usize) -> String {
    format!("{FLEET}/host-{number}")
}

/// Builds an action that removes or adds a validator.
#[must_use]
pub fn change_validators(leaves: Option<&Validator>, joins: Option<&Validator>) -> Action {
    Action::ChangeValidators(control::ChangeValidators {
        remove: leaves
            .map(|validator| validator.name.as_str().to_owned())
            .into_iter()
            .collect(),
        add: joins.map(encode_canonical).into_iter().collect(),
    })
}

/// Builds an action that sets a chain parameter.
#[must_use]
pub fn change_parameter(name: &str, value: u64) -> Action {
    let parameters = vec![control::Parameter {
        name: name.into(),
        value,
    }];
    Action::ChangeParameters(control::ChangeParameters { parameters })
}
