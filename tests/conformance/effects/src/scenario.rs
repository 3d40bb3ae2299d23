//! A seeded random scenario with valid and hostile events, bundles, replays, gaps, verdicts, rules,
//! attacks, agents, hosts, campaigns, lists, partners, policies, log reports and governance changes.

use std::collections::BTreeMap;
use std::ops::Range;

use cybermesh_fixtures::readers::{periods, set_reader};
use cybermesh_fixtures::rng::Rng;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{PrincipalRow, RoleRow, Space, keys};
use cybermesh_proto::access::{FirstPrincipal, Grant, Permission};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::{Genesis, Role};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1 as control;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::wire::{List, Text, encode_canonical};
use cybermesh_proto::{Digest, ItemId, Kid};

use crate::accounts::Account;
use crate::attacks::{Attack, NEW_TENANT, SUBJECTS, answer, attacker, has_proposed, rule_request};
use crate::bundling;
use crate::campaigns::Campaigns;
use crate::chain::{BEGIN_MS, Setup, TestChain, genesis};
use crate::fleet::{Fleet, Step};
use crate::hosts::Hosts;
use crate::items::{event, governance, signed_with_byte, with_verdict};
use crate::partners::Partners;
use crate::random_policy::{Authors, describe, groups};
use crate::system_items::{
    chain_of, grant, parameters, principal_change, revoke, revoke_principal, role_change,
    set_rights,
};

/// A generator of random blocks.
pub struct Scenario {
    rng: Rng,
    /// The source of the validators' reports and of upgrades.
    releases: Rng,
    /// The account of the previous event, which often sends the next one too.
    sender: Option<Account>,
    /// The last events of the previous block, which a crashed producer sends again.
    unconfirmed: Vec<Item>,
    accounts: Vec<Account>,
    next: BTreeMap<(Kid, u32), u64>,
    past_events: Vec<(ItemId, String, String)>,
    replay: Vec<Item>,
    nonce: u64,
    fleet: Fleet,
    attack: Attack,
    campaigns: Campaigns,
    partners: Partners,
    hosts: Hosts,
    /// The authors of the policies, who keep their files.
    pub authors: Authors,
    /// The time of the next block, in ms.
    pub now_ms: u64,
}

/// The first accounts are detectors.
const DETECTORS: usize = 14;
/// The positions of the accounts that sign verdicts or rules. The last three may request the rules
/// of all tenants.
const STAFF: Range<usize> = DETECTORS..22;
/// The position of the operator that detectors often accuse.
const INSIDER: usize = DETECTORS + 2;
/// The position of the second key of one owner. Administrators revoke it while its pending rule
/// waits.
const SPARE: usize = STAFF.end - 2;

/// The roles that transactions name. The genesis lacks the last two.
const ROLES: [&str; 5] = ["administrator", "analyst", "hunter", "viewer", "visitor"];
/// The principals that transactions name. The genesis has only the first.
const PRINCIPALS: [&str; 4] = ["cert:client", "group:sso/soc", "key:ci", "user:sso/ann"];

impl Scenario {
    /// Creates the scenario of a seed and its test chain.
    #[must_use]
    pub fn new(seed: u64) -> (Self, TestChain) {
        let mut rng = Rng::new(seed);
        let mut accounts = Vec::new();
        for (number, tenant) in
            (0..DETECTORS).zip(["acme", "globex", "initech"].into_iter().cycle())
        {
            let account = Account::producer(&format!("det-{number}"), tenant);
            let standing = *rng.pick(&[0, 2000, 5000, 8000, 10_000]);
            let account = account.standing(standing);
            let account = if rng.once_in(6) {
                account.in_group("edge")
            } else {
                account
            };
            accounts.push(if rng.once_in(4) {
                account.ed25519_only()
            } else {
                account
            });
        }
        let all = ["Anomaly.*", "Rule.*", "Verdict.*"];
        accounts.push(Account::new("both", "acme", Role::Producer, &all));
        for tenant in ["acme", "globex"] {
            accounts.push(Account::analyst(&format!("ana-{tenant}"), tenant));
            accounts.push(Account::operator(&format!("op-{tenant}"), tenant));
        }
        for (name, owner) in [
            ("chief", "chief"),
            ("chief-spare", "chief"),
            ("deputy", "deputy"),
        ] {
            let mut account = Account::operator(name, "initech").all_tenants();
            account.key.subject = Text::new(owner).unwrap();
            accounts.push(account);
        }
        let protected = vec![
            ("cidr", "192.0.2.0/24"),
            ("host", "vault.example"),
            ("user", "root"),
        ];
        let campaigns = Campaigns::new(accounts[INSIDER].kid());
        let partners = Partners::new(seed);
        let hosts = Hosts::new(seed);
        let registered = [
            accounts.clone(),
            campaigns.accounts.clone(),
            partners.accounts.clone(),
            vec![hosts.operator.clone()],
        ]
        .concat();
        let setup = Setup {
            accounts: registered,
            protected,
            ..Setup::default()
        };
        let client = FirstPrincipal {
            name: Text::new(PRINCIPALS[0]).unwrap(),
            grants: List::new(vec![grant("administrator", "*")]).unwrap(),
            api_keys: List::default(),
        };
        let fixture = chain_of(Genesis {
            principals: List::new(vec![client]).unwrap(),
            ..genesis(&setup)
        });
        let scenario = Self {
            attack: Attack::new(&mut rng, DETECTORS, accounts[INSIDER].kid()),
            campaigns,
            partners,
            hosts,
            authors: Authors::default(),
            rng,
            releases: Rng::new(!seed),
            sender: None,
            unconfirmed: Vec::new(),
            accounts,
            next: BTreeMap::new(),
            past_events: Vec::new(),
            replay: Vec::new(),
            nonce: 0,
            fleet: Fleet::default(),
            now_ms: BEGIN_MS,
        };
        (scenario, fixture)
    }

    /// The items of the next block, with bundles of random sizes.
    pub fn block(&mut self, fixture: &TestChain, most: u64) -> Vec<Item> {
        let items = self.unbundled_block(fixture, most);
        self.bundle(&items)
    }

    /// Bundles the events of [`Self::unbundled_block`] at random.
    pub fn bundle(&mut self, items: &[Item]) -> Vec<Item> {
        bundling::merge(&mut self.rng, items)
    }

    /// The items of the next block, each event in a bundle of its own.
    pub fn unbundled_block(&mut self, fixture: &TestChain, most: u64) -> Vec<Item> {
        let step = [10, 1000, 60_000, 700_000, 7_200_000, 200_000_000];
        let indices = [0, 0, 0, 1, 1, 1, 2, 3, 3, 4, 5];
        let index: usize = *self.rng.pick(&indices);
        self.now_ms += 1 + self.rng.below(step[index]);
        let count = self.rng.below(most) + 1;
        let mut items = if self.rng.once_in(4) {
            std::mem::take(&mut self.unconfirmed)
        } else {
            Vec::new()
        };
        let mut steps = self.campaigns.steps(&mut self.rng, fixture, self.now_ms);
        steps.extend(self.partners.steps(fixture, &mut self.authors, self.now_ms));
        steps.extend(self.hosts.steps(fixture, &mut self.authors, self.now_ms));
        for step in steps {
            items.push(self.item_of(fixture, step));
        }
        items.extend((0..count).map(|_| self.item(fixture)));
        let last = &items[items.len().saturating_sub(4)..];
        self.unconfirmed = last
            .iter()
            .filter(|item| item.bundle().is_some())
            .cloned()
            .collect();
        items.extend(crate::upgrades::items(&mut self.releases, fixture));
        items
    }

    fn item(&mut self, fixture: &TestChain) -> Item {
        if self.rng.once_in(45) {
            let action = self.action(fixture);
            return self.govern(fixture, action);
        }
        if self.rng.once_in(if fixture.parent.height.get() < 4 {
            10
        } else {
            70
        }) {
            let action = self.authors.change(&mut self.rng, fixture);
            return self.govern(fixture, action);
        }
        if self.rng.once_in(60) {
            let action = self.change_reader(fixture);
            return self.govern(fixture, action);
        }
        if self.rng.once_in(7) {
            let step = self
                .fleet
                .step(&mut self.rng, fixture, &self.accounts, self.now_ms);
            return self.item_of(fixture, step);
        }
        if !self.replay.is_empty() && self.rng.once_in(15) {
            return self.rng.pick(&self.replay).clone();
        }
        if self.attack.left == 0 && self.rng.once_in(15) {
            self.attack = Attack::new(&mut self.rng, DETECTORS, self.accounts[INSIDER].kid());
        }
        if self.attack.left > 0 && !self.rng.once_in(4) {
            return self.attack_finding();
        }
        let among = if self.rng.once_in(2) {
            STAFF
        } else {
            0..self.accounts.len()
        };
        let account = match self.sender.take() {
            Some(sender) if self.rng.once_in(3) => sender,
            _ => self.rng.pick(&self.accounts[among]).clone(),
        };
        self.sender = Some(account.clone());
        let (mut kind, mut value) = *self.rng.pick(&SUBJECTS);
        if self.rng.once_in(5) {
            (kind, value) = attacker(&mut self.rng);
        }
        let stream = if self.rng.once_in(12) {
            self.rng.below(70) as u32
        } else {
            0
        };
        let seq = self.seq(account.kid(), stream);
        let mut event = event(&account, stream, seq, self.now_ms, kind, value);
        if self.rng.once_in(20) {
            event.entity_kind = "producer".into();
            // Most of these findings concern a detector and two operators, so that their
            // quarantines overlap.
            let anybody = self.rng.index(self.accounts.len());
            let suspect = *self.rng.pick(&[0, INSIDER, SPARE, anybody]);
            event.entity_value = self.accounts[suspect].kid().0.to_string();
        }
        self.vary(&mut event);
        let event = self.shape(fixture, &account, event);
        self.sign(&account, event)
    }

    fn item_of(&mut self, fixture: &TestChain, step: Step) -> Item {
        match step {
            Step::Govern(action) => self.govern(fixture, action),
            Step::Send(item) => self.remember(item),
        }
    }

    fn attack_finding(&mut self) -> Item {
        let producer = if self.rng.once_in(4) {
            self.rng.index(DETECTORS)
        } else {
            self.attack.producer
        };
        let account = self.accounts[producer].clone();
        let (seq, (kind, value)) = (self.seq(account.kid(), 0), self.attack.subject.clone());
        let at_ms = self.attack.next_ms(&mut self.rng, self.now_ms);
        self.sign(&account, event(&account, 0, seq, at_ms, kind, &value))
    }

    fn sign(&mut self, account: &Account, event: Event) -> Item {
        let event = describe(&mut self.rng, event);
        let id = crate::items::id(&event);
        self.past_events
            .push((id, event.entity_kind.clone(), event.entity_value.clone()));
        let both = [Algorithm::Ed25519, Algorithm::MlDsa44];
        let algorithms = if self.rng.once_in(20) {
            &both[..1]
        } else {
            &both
        };
        let item = signed_with_byte(account, &event, algorithms, id.0.as_bytes()[0]);
        self.remember(item)
    }

    /// Keeps some events for a later replay.
    fn remember(&mut self, item: Item) -> Item {
        if self.rng.once_in(4) {
            self.replay.push(item.clone());
        }
        assert!(item.bundle().is_some());
        item
    }

    fn seq(&mut self, kid: Kid, stream: u32) -> u64 {
        let next = self.next.entry((kid, stream)).or_insert(1);
        let leap = match self.rng.below(400) {
            0 => self.rng.below(3000),
            1 => 500_000 + self.rng.below(3000),
            2 => self.rng.below(1 << 40),
            3..30 => self.rng.below(5),
            _ => 0,
        };
        let seq = *next + leap;
        // Most large jumps are outliers, after which the stream continues at its old position.
        if leap < 5 || self.rng.once_in(3) {
            *next = seq + 1;
        }
        seq
    }

    fn vary(&mut self, event: &mut Event) {
        event.severity_id = *self.rng.pick(&[0, 1, 2, 3, 4, 4, 5, 5, 6, 6, 99]);
        event.confidence_bp = *self.rng.pick(&[0, 1, 2500, 5000, 9000, 10_000, 10_000]);
        event.created_at_ms = match self.rng.below(12) {
            0 => self.now_ms + self.rng.below(600_001),
            1 => self.now_ms.saturating_sub(self.rng.below(400_000_000)),
            2 => self.now_ms.saturating_sub(300_000),
            3 => 0,
            _ => self.now_ms.saturating_sub(self.rng.below(2000)),
        };
        if self.rng.once_in(60) {
            event.tenant = "globex".into();
        }
        if self.rng.once_in(60) {
            event.r#type = (*self.rng.pick(&[
                "Evidence.Attach.v1",
                "Person.Erase.v1",
                "Policy.Proposed.v1",
                "Verdict.Undo.v1",
                "Rule.Deny.v2",
                "Other.Thing.v1",
            ]))
            .into();
        }
    }

    /// Turns analysts' events into verdicts and operators' events into rule requests.
    fn shape(&mut self, fixture: &TestChain, account: &Account, event: Event) -> Event {
        let may = |word: &str| {
            account
                .key
                .types
                .iter()
                .any(|pattern| pattern.as_str().starts_with(word))
        };
        let is_verdict = may("Verdict") && (!may("Anomaly") || self.rng.once_in(2));
        if is_verdict && !self.past_events.is_empty() {
            return self.verdict(event);
        }
        let asks = may("Rule") && (!may("Anomaly") || self.rng.once_in(2));
        if !asks {
            return event;
        }
        if self.rng.once_in(2)
            && let Some(answer) = answer(&mut self.rng, fixture, event.clone())
        {
            return answer;
        }
        rule_request(&mut self.rng, event)
    }

    fn verdict(&mut self, mut event: Event) -> Event {
        let from = self.past_events.len().saturating_sub(25);
        let (id, kind, value) = self.rng.pick(&self.past_events[from..]).clone();
        if !self.rng.once_in(8) {
            (event.entity_kind, event.entity_value) = (kind, value);
        }
        let word = *self.rng.pick(&[
            "Verdict.Confirm.v1",
            "Verdict.Refute.v1",
            "Verdict.FalsePositive.v1",
        ]);
        let mut event = with_verdict(event, word, id);
        match self.rng.below(20) {
            0 => event.resource = event.resource.to_uppercase().replace("URN:", "urn:"),
            1 => event.resource = String::new(),
            _ => {}
        }
        event
    }

    fn govern(&mut self, fixture: &TestChain, action: Action) -> Item {
        self.nonce += 1;
        let until = fixture.until_ms();
        governance(
            fixture.chain.id,
            until,
            self.nonce,
            action,
            &["admin-1", "admin-2"],
        )
    }

    fn action(&mut self, fixture: &TestChain) -> Action {
        if self.rng.once_in(4) && has_proposed(fixture, self.accounts[SPARE].kid()) {
            return revoke(self.accounts[SPARE].kid());
        }
        let account = self.rng.pick(&self.accounts).clone();
        let kid = account.kid().0.as_bytes().to_vec();
        match self.rng.below(52) {
            0 | 10 => Action::RevokeKey(control::RevokeKey {
                kid,
                stolen: self.rng.once_in(2),
            }),
            1..4 | 45.. => Action::AmendKey(control::AmendKey {
                kid,
                types: account
                    .key
                    .types
                    .iter()
                    .map(|pattern| pattern.as_str().to_owned())
                    .collect(),
                ed25519_only: self.rng.once_in(3),
                standing_bp: self.rng.below(10_001) as u32,
                all_tenants: self.rng.once_in(3),
                groups: groups(&mut self.rng),
            }),
            4..6 => self.join(),
            6..10 => Action::ChangeParameters(control::ChangeParameters {
                parameters: self.parameters(),
            }),
            11..14 => parameters(&[(
                "half_life_ms",
                *self.rng.pick(&[60_000, 3_600_000, 86_400_000]),
            )]),
            14..30 => self.change_rights(fixture),
            30..33 => {
                let (rows, bytes) =
                    *self
                        .rng
                        .pick(&[(3, 100_000), (12, 1500), (1000, 600), (1000, 100_000)]);
                parameters(&[
                    ("chunks_max", 1),
                    ("score_bytes_max", bytes),
                    ("scores_max", rows),
                ])
            }
            33..36 => parameters(&[("rules_max", *self.rng.pick(&[1, 3, 12, 1000, 1000, 1000]))]),
            36..42 => parameters(&[("approvals", *self.rng.pick(&[1, 2, 2, 2]))]),
            _ => revoke_principal(PRINCIPALS[self.rng.index(PRINCIPALS.len())]),
        }
    }

    /// Sets or removes one of more readers than a tenant may have.
    fn change_reader(&mut self, fixture: &TestChain) -> Action {
        let tenant = if self.rng.once_in(8) {
            NEW_TENANT
        } else {
            "acme"
        };
        let name = format!("reader-{}", self.rng.below(11));
        let present = fixture
            .row::<Reader>(&keys::reader(tenant, &name))
            .map_or(0, |row| row.revision);
        let count = *self.rng.pick(&[0, 1, 1, 1, 1, 2]);
        set_reader(
            tenant,
            &name,
            self.revision(present),
            periods(self.now_ms, count),
        )
    }

    /// Changes one to three rows.
    fn change_rights(&mut self, fixture: &TestChain) -> Action {
        let (mut roles, mut principals) = (BTreeMap::new(), BTreeMap::new());
        for _ in 0..*self.rng.pick(&[1, 1, 2, 3]) {
            if self.rng.once_in(2) {
                let name = *self.rng.pick(&ROLES);
                roles.insert(name, self.change_role(fixture, name));
            } else {
                let name = *self.rng.pick(&PRINCIPALS);
                principals.insert(name, self.change_principal(fixture, name));
            }
        }
        set_rights(
            roles.into_values().collect(),
            principals.into_values().collect(),
        )
    }

    fn change_role(&mut self, fixture: &TestChain, name: &str) -> control::SetRole {
        let row: RoleRow = fixture
            .row(&keys::by_name(Space::Roles, name))
            .unwrap_or_default();
        let permissions: Vec<_> = Permission::ALL
            .into_iter()
            .filter(|_| self.rng.once_in(2))
            .collect();
        let inherits: Vec<_> = ROLES.into_iter().filter(|_| self.rng.once_in(5)).collect();
        role_change(name, self.revision(row.revision), &permissions, &inherits)
    }

    fn change_principal(&mut self, fixture: &TestChain, name: &str) -> control::SetPrincipal {
        let row: PrincipalRow = fixture
            .row(&keys::by_name(Space::Principals, name))
            .unwrap_or_default();
        let grants: Vec<_> = (0..self.rng.below(3)).map(|_| self.grant()).collect();
        let count = if name.starts_with("key:") {
            self.rng.below(3)
        } else {
            0
        };
        let mut api_keys: Vec<_> = (0..count).map(|_| Digest::new(self.rng.array())).collect();
        api_keys.sort();
        let change = principal_change(name, self.revision(row.revision), &grants, &api_keys);
        control::SetPrincipal {
            suspended: self.rng.once_in(3),
            ..change
        }
    }

    fn grant(&mut self) -> Grant {
        let role = *self.rng.pick(&ROLES);
        let tenant = *self.rng.pick(&["acme", "globex", "*", NEW_TENANT]);
        Grant {
            clearance: *self.rng.pick(&[0, 3, u32::MAX]),
            layer: *self.rng.pick(&[None, Some(0), Some(7)]),
            device: self.rng.once_in(4).then(|| Text::new("cam-7").unwrap()),
            expires_ms: self.rng.once_in(4).then_some(self.now_ms + 60_000),
            types: List::truncated((tenant == "globex").then(|| Text::new("Login.*").unwrap())),
            ..grant(role, tenant)
        }
    }

    /// Returns the present revision of a row, and sometimes a wrong one.
    fn revision(&mut self, present: u64) -> u64 {
        if self.rng.once_in(4) {
            self.rng.below(present + 2)
        } else {
            present
        }
    }

    /// Registers a new producer.
    fn join(&mut self) -> Action {
        let account = Account::producer(&format!("new-{}", self.nonce), "initech");
        let standing_bp = self.rng.below(10_001) as u32;
        let key = control::RegisterKey {
            role: control::Role::Producer.into(),
            key_list: encode_canonical(&account.key.key_list),
            tenant: account.tenant().into(),
            subject: "new".into(),
            types: vec!["*".into()],
            ed25519_only: false,
            standing_bp,
            all_tenants: false,
            groups: groups(&mut self.rng),
        };
        self.accounts.push(account);
        Action::RegisterKey(key)
    }

    /// Returns a random parameter change, which is sometimes out of bounds.
    fn parameters(&mut self) -> Vec<control::Parameter> {
        let (name, _, least, most) = *self.rng.pick(Parameters::TABLE);
        let span = (most - least).min(1 << 40);
        let value = if self.rng.once_in(5) {
            most + 1
        } else {
            least + self.rng.below(span + 1)
        };
        vec![control::Parameter {
            name: name.into(),
            value,
        }]
    }
}
