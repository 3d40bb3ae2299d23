//! Random events and filters, and the answers that they must give.
//!
//! The expected answers derive from the sent events and their outcomes, and share no code with the
//! index.

use cybermesh_answers::{at, ms};
use cybermesh_api::pb;
use cybermesh_effects::{Account, items, system_items};
use cybermesh_fixtures::cluster::{GENESIS_TIME_US, producer};
use cybermesh_fixtures::rng::Rng;
use cybermesh_keys::Signer as _;
use cybermesh_proto::Code;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::Grant;
use cybermesh_proto::message::pb::event::v1::{Event, Label, Trace};
use cybermesh_state::is_final;
use serde_json::{Value, json};

use crate::api::access::model::{Member, TENANTS};
use crate::api::access::server::{frozen, serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{grant, key_principal, unlimited};

const GENESIS_MS: u64 = GENESIS_TIME_US / 1000;
const BLOCKS: u64 = 16;
pub const FILTERS: usize = 12;
const CLEARANCES: [u32; 2] = [0, 2];
const TYPES: [&str; 3] = ["Anomaly.Found.v1", "Login.Failed.v1", "Login.Failed.v12"];
/// Each subject has its kind, a notation and its canonical form. The last one is invalid, so its
/// events are rejected.
const SUBJECTS: [[&str; 3]; 6] = [
    ["ip", "203.0.113.7", "203.0.113.7"],
    ["ip", "203.0.113.77", "203.0.113.77"],
    ["ip", "2001:DB8:0::1", "2001:db8::1"],
    ["ip", "2001:db8::1", "2001:db8::1"],
    ["user", "ann lee", "ann lee"],
    ["ip", "nonsense", "nonsense"],
];
const LABELS: [&str; 3] = ["env=prod", "rule=a=b", "target=web-1"];
const TITLES: [&str; 4] = ["", "Port scan", "SSH Scan", "Log4j attempt"];
const RESOURCES: [&str; 3] = ["", "urn:web:1", "urn:web:2"];
const CASES: [&str; 3] = ["", "case-a", "case-b"];
const OUTCOMES: [Code; 3] = [
    Code::EventApplied,
    Code::EventDatedAhead,
    Code::EventSubject,
];

/// A decided event, as the test has sent it.
pub struct Row {
    pub height: u64,
    index: u32,
    outcome: Code,
    item: Item,
    pub event: Event,
    owner: String,
    pub kid: String,
    pub subject: String,
}

/// The blocks of the test node follow the genesis by a second each.
pub const fn time_of(height: u64) -> u64 {
    GENESIS_MS + 1000 * height
}

impl Row {
    /// Returns the title by which the event is found and ranked.
    pub fn title(&self) -> &str {
        match (self.event.title.as_str(), self.event.r#type.as_str()) {
            ("", "Anomaly.Found.v1") => "Anomaly.Found.v1",
            (title, _) => title,
        }
    }

    fn matches(&self, filter: &pb::Filter) -> bool {
        let event = &self.event;
        let any = |wanted: &[String], found: &[&str]| {
            wanted.is_empty() || wanted.iter().any(|value| found.contains(&value.as_str()))
        };
        let same = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
        let has_label = |wanted: &String| {
            event
                .labels
                .iter()
                .any(|label| *wanted == format!("{}={}", label.name, label.value))
        };
        let canonical = SUBJECTS.iter().find(|subject| subject[1] == filter.subject);
        ms(filter.since) <= time_of(self.height)
            && (filter.until.is_none() || time_of(self.height) < ms(filter.until))
            && same(&filter.tenant, &event.tenant)
            && any(&filter.producers, &[&self.owner, &self.kid])
            && any(&filter.types, &[&event.r#type])
            && any(&filter.outcomes, &[self.outcome.name()])
            && filter.severity
                <= if event.severity_id == 99 {
                    2
                } else {
                    event.severity_id
                }
            && filter.labels.iter().all(has_label)
            && self
                .title()
                .to_uppercase()
                .contains(&filter.title.to_uppercase())
            && same(&filter.resource, &event.resource)
            && same(&filter.kind, &event.entity_kind)
            && canonical.is_none_or(|[kind, _, value]| self.subject == format!("{kind} {value}"))
            && same(
                &filter.correlation_id,
                &event.trace.as_ref().unwrap().correlation_id,
            )
    }

    pub fn found(&self) -> pb::Item {
        pb::Item {
            id: self.item.identity().unwrap().to_string(),
            kind: "event".into(),
            height: self.height,
            index: self.index.into(),
            time: at(time_of(self.height)),
            outcome: Some(pb::Outcome::new(self.outcome.number().into())),
            event: self.item.event().as_deref().map(Into::into),
            producer_name: Some(self.owner.clone()),
            ..Default::default()
        }
    }

    pub fn summary(&self) -> Value {
        let id = self.item.identity().unwrap().to_string();
        json!([
            id,
            self.height,
            self.index,
            at(time_of(self.height)),
            self.outcome.name(),
            self.owner
        ])
    }
}

/// A node with random events of three tenants and two clearances.
pub struct World {
    pub node: Node,
    pub rng: Rng,
    pub accounts: Vec<Account>,
    pub keys: Vec<(String, Vec<Grant>)>,
    seq: u64,
    /// The certified and kept events, oldest first.
    pub rows: Vec<Row>,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let cleared = |tenant| Grant {
            clearance: 2,
            ..grant("viewer", tenant)
        };
        let grants = [
            vec![unlimited("viewer")],
            vec![grant("viewer", "*")],
            vec![grant("viewer", "acme")],
            vec![cleared("acme")],
            // The limits of these grants must not combine.
            vec![
                cleared("globex"),
                grant("viewer", "initech"),
                unlimited("producer"),
            ],
            vec![
                Grant {
                    device: "detector-1".into(),
                    ..cleared("initech")
                },
                Grant {
                    layer: Some(0),
                    ..cleared("*")
                },
            ],
            vec![
                Grant {
                    types: vec!["Login.Failed.v1".into()],
                    ..unlimited("viewer")
                },
                Grant {
                    types: vec!["Anomaly.*".into()],
                    ..grant("viewer", "acme")
                },
            ],
        ];
        let (mut actions, mut keys) = (Vec::new(), Vec::new());
        for (number, grants) in grants.into_iter().enumerate() {
            let (key, action) = key_principal(&format!("member-{number}"), 0, grants.clone());
            actions.push(action);
            keys.push((key, grants));
        }
        // Each tenant has two keys of the owner `ids`, which other tenants have too, and one key of
        // its own owner.
        let mut accounts = Vec::new();
        for tenant in TENANTS {
            for (number, owner) in ["ids", "ids", &format!("waf-{tenant}")]
                .into_iter()
                .enumerate()
            {
                let mut account = Account::producer(owner, tenant).ed25519_only();
                account.key.key_list = producer(&format!("{tenant}-{number}"), Algorithm::MlDsa44)
                    .key_list()
                    .clone();
                accounts.push(account);
            }
        }
        actions.extend(accounts.iter().map(system_items::register));
        let mut node = Node::new();
        node.govern(actions);
        Self {
            node,
            rng: Rng::chacha(seed),
            accounts,
            keys,
            seq: 0,
            rows: Vec::new(),
        }
    }

    /// Has merged segments, small segments, duplicates, empty blocks, and a block that is not
    /// certified.
    pub fn grown(seed: u64) -> Self {
        let mut world = Self::new(seed);
        for block in 0..BLOCKS {
            let count = if world.rng.once_in(6) {
                0
            } else {
                world.rng.between(5, 25)
            };
            let rows = (0..count).map(|_| world.event(|_| {})).collect();
            world.decide(rows);
            if block == BLOCKS / 2 {
                world.node.engine.state.merge_all_segments(true).unwrap();
            }
        }
        let uncertified = (0..10).map(|_| world.event(|_| {}).item).collect();
        world.node.apply(uncertified);
        for outcome in OUTCOMES {
            assert!(
                world.rows.iter().any(|row| row.outcome == outcome),
                "no event ended as {outcome:?}"
            );
        }
        world
    }

    /// Returns a random event, which has no position and no true outcome yet.
    pub fn event(&mut self, change: impl Fn(&mut Event)) -> Row {
        self.seq += 1;
        let rng = &mut self.rng;
        let (account, [kind, value, canonical]) = (rng.pick(&self.accounts), *rng.pick(&SUBJECTS));
        let label = |text: &str| {
            text.split_once('=').map(|(name, value)| Label {
                name: name.into(),
                value: value.into(),
            })
        };
        let created_ms = GENESIS_MS + if rng.once_in(8) { 86_400_000 } else { 0 };
        let mut event = Event {
            network: "vectors".into(),
            r#type: (*rng.pick(&TYPES)).into(),
            severity_id: *rng.pick(&[0, 1, 2, 3, 5, 6, 99]),
            confidence_bp: 100,
            title: TITLES[self.seq as usize % TITLES.len()].into(),
            labels: LABELS
                .into_iter()
                .filter(|_| rng.once_in(2))
                .filter_map(label)
                .collect(),
            resource: (*rng.pick(&RESOURCES)).into(),
            trace: Some(Trace {
                correlation_id: (*rng.pick(&CASES)).into(),
                user: "ann".into(),
                ..Trace::default()
            }),
            clearance: *rng.pick(&CLEARANCES),
            layer: *rng.pick(&[0, 3]),
            device_id: (*rng.pick(&["", "detector-1"])).into(),
            ..items::event(account, 0, self.seq, created_ms, kind, value)
        };
        change(&mut event);
        let item = items::signed_with(account, &event, &[Algorithm::Ed25519]);
        let (owner, kid) = (account.key.subject.to_string(), account.kid().to_string());
        let subject = format!("{kind} {canonical}");
        Row {
            height: 0,
            index: 0,
            outcome: Code::EventApplied,
            item,
            event,
            owner,
            kid,
            subject,
        }
    }

    /// Decides a block of these events and of a duplicate, which no answer may contain.
    pub fn decide(&mut self, rows: Vec<Row>) {
        let duplicate = self.rows.last().filter(|_| !rows.is_empty());
        let items = rows
            .iter()
            .chain(duplicate)
            .map(|row| row.item.clone())
            .collect();
        let height = self.node.decide(items).height;
        for ((index, row), decided) in (0..)
            .zip(rows)
            .zip(self.node.engine.state.items(height).unwrap())
        {
            let outcome = Code::from_number(decided.outcome).unwrap();
            assert!(is_final(decided.outcome), "{outcome:?}");
            self.rows.push(Row {
                height: height.get(),
                index,
                outcome,
                ..row
            });
        }
    }

    fn filter(&mut self, member: &Member) -> pb::Filter {
        fn some(rng: &mut Rng, values: &[&str]) -> Vec<String> {
            let count = if rng.once_in(5) { rng.between(1, 2) } else { 0 };
            (0..count).map(|_| (*rng.pick(values)).to_owned()).collect()
        }
        let rng = &mut self.rng;
        // Two of three times lie just beside a block's time.
        let mut time = |from: u64| time_of(from + rng.below(BLOCKS / 2)) + rng.below(3) - 1;
        let (since_ms, until_ms) = (time(1), time(BLOCKS / 2 + 3));
        let tenants: Vec<_> = TENANTS
            .into_iter()
            .filter(|tenant| member.has_for("events", tenant))
            .collect();
        let kid = rng.pick(&self.accounts).kid().to_string();
        let [kind, value, _] = if rng.once_in(4) {
            *rng.pick(&SUBJECTS)
        } else {
            [""; 3]
        };
        pb::Filter {
            since: if rng.once_in(3) { at(since_ms) } else { None },
            until: if rng.once_in(3) { at(until_ms) } else { None },
            tenant: some(rng, &tenants).pop().unwrap_or_default(),
            producers: some(rng, &["ids", "waf-acme", "waf-globex", &kid]),
            types: some(rng, &TYPES),
            severity: if rng.once_in(5) {
                *rng.pick(&[1, 2, 3, 6])
            } else {
                0
            },
            outcomes: some(rng, &OUTCOMES.map(Code::name)),
            labels: some(rng, &LABELS),
            resource: some(rng, &RESOURCES).pop().unwrap_or_default(),
            kind: kind.into(),
            subject: if rng.once_in(4) || cybermesh_answers::parse_subject(value, kind).is_err() {
                String::new()
            } else {
                value.into()
            },
            correlation_id: some(rng, &CASES).pop().unwrap_or_default(),
            title: some(rng, &["sCAN", "4j a", "y.found"])
                .pop()
                .unwrap_or_default(),
            findings: false,
            evidence: false,
        }
    }

    /// Returns no filter, each case alone, a title alone, and random filters.
    pub fn filters(&mut self, member: &Member) -> Vec<pb::Filter> {
        let cases = CASES.map(|case| pb::Filter {
            correlation_id: case.into(),
            ..pb::Filter::default()
        });
        let titled = pb::Filter {
            title: "scan".into(),
            ..pb::Filter::default()
        };
        cases
            .into_iter()
            .chain([titled])
            .chain((0..FILTERS).map(|_| self.filter(member)))
            .collect()
    }

    pub fn expected(&self, member: &Member, filter: &pb::Filter) -> Vec<&Row> {
        self.rows
            .iter()
            .filter(|row| row.matches(filter) && member.sees(&row.item))
            .collect()
    }

    pub async fn members(&self) -> Vec<Member> {
        let local = serve(frozen(&self.node), settings()).await;
        self.keys
            .iter()
            .map(|(key, grants)| Member {
                grants: grants.clone(),
                client: local.with_token(key),
            })
            .collect()
    }
}
