//! A chain for the tests of policies, pending rules and quotas, which checks its counts of rules
//! after every block.

use std::collections::BTreeMap;

use cybermesh_effects::items::{
    bundle_with, event, id, with_labels, with_rule_request, with_verdict,
};
use cybermesh_effects::policies::compiled;
use cybermesh_effects::proofs::History;
use cybermesh_effects::system_items::parameters;
use cybermesh_effects::{Account, BEGIN_MS, Setup, TestChain, codes};
use cybermesh_executor::context::applied::{Applied, OutboundBody};
use cybermesh_model::chain::Topic;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::policy::{Policy, PolicyId};
use cybermesh_model::rows::{
    Activity, Conduct, Due, Held, Mode, PendingRule, Policies, Row, RuleAction, RuleCounts,
    RuleRow, Space, decode, keys,
};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{Leaf, SetPolicy};
use cybermesh_proto::message::pb::event::v1::{Event, Label, RuleRequest};
use cybermesh_proto::wire::{Text, encode_canonical};
use cybermesh_proto::{Code, Digest, Kid};
use prost::Message;

use crate::by_quorum;

pub const SECOND: u64 = 1000;
pub const MINUTE: u64 = 60 * SECOND;
pub const HOUR: u64 = 60 * MINUTE;
pub const DAY: u64 = 24 * HOUR;

// The severities of findings. By default they weigh 100, 2,000, 5,000, 9,000 and 10,000 bp.
pub const INFORMATIONAL: u32 = 1;
pub const MEDIUM: u32 = 3;
pub const HIGH: u32 = 4;
pub const CRITICAL: u32 = 5;
pub const FATAL: u32 = 6;

/// The attacker.
pub const EVE: &str = "203.0.113.7";
/// The only subject that the genesis protects.
pub const VAULT: &str = "192.0.2.7";

/// The built-in policy `score`.
pub const SCORE: &str = include_str!("../../deploy/policies/score.yaml");

const NAMES: [&str; 15] = [
    "det",
    "det-2",
    "edge",
    "edge-2",
    "sole",
    "mute",
    "globex",
    "globex-2",
    "ann",
    "ann-2",
    "bob",
    "cy",
    "analyst",
    "service",
    "ann-model",
];

/// Returns an account. All belong to `acme`, except those that are named after another tenant.
pub fn account(name: &str) -> Account {
    match name {
        "sole" => Account::producer(name, "acme").in_group("trusted"),
        "edge" | "edge-2" => Account::producer(name, "acme")
            .in_group("sshd")
            .in_group("suricata"),
        "mute" => Account::producer(name, "acme").standing(0),
        "globex" | "globex-2" => Account::producer(name, "globex"),
        "ann" | "bob" => Account::operator(name, "acme").all_tenants(),
        "ann-2" => {
            let mut second_key = Account::operator(name, "acme").all_tenants();
            second_key.key.subject = Text::new("ann").unwrap();
            second_key
        }
        "ann-model" => {
            let mut detector = Account::producer(name, "acme");
            detector.key.subject = Text::new("ann").unwrap();
            detector
        }
        "cy" => Account::operator(name, "acme"),
        "hooli" | "initech" | "umbrella" => {
            Account::new(name, name, Role::Producer, &["*", "Rule.*"])
        }
        "feed" => Account::new(name, "acme", Role::Producer, &["Rule.DenyList.v1"]),
        "analyst" => Account::analyst(name, "acme"),
        "service" => Account::new(name, "acme", Role::Service, &[]),
        _ => Account::producer(name, "acme"),
    }
}

/// Parses an address, a prefix, a user's name, or `KIND VALUE`.
pub fn subject(text: &str) -> Subject {
    if let Some((kind, value)) = text.split_once(' ')
        && let Some(subject) = Subject::parse(kind, value)
    {
        return subject;
    }
    ["ip", "cidr", "user"]
        .into_iter()
        .find_map(|kind| Subject::parse(kind, text))
        .unwrap()
}

/// Returns the subject of an account's key.
pub fn key_of(name: &str) -> String {
    format!("producer {}", account(name).kid())
}

/// Compiles the policy `TENANT/NAME` from its further fields, in YAML's flow style.
pub fn policy(id: &str, fields: &str) -> Policy {
    let (tenant, name) = id.split_once('/').unwrap();
    let text = format!("policy: {{name: {name}, version: 1.0.0, tenant: '{tenant}', {fields}}}");
    cybermesh_policy::parse(&text)
        .unwrap_or_else(|error| panic!("{error:?} in {text}"))
        .policy
}

/// Returns the field `rules` with one clause about failed logins.
pub fn on_failure(fields: &str) -> String {
    format!(r#"rules: [{{name: guessing, condition: 'event.type == "Login.Fail.v1"', {fields}}}]"#)
}

pub fn labelled(event: Event, name: &str, value: &str) -> Event {
    Event {
        labels: vec![Label {
            name: name.into(),
            value: value.into(),
        }],
        ..event
    }
}

pub fn sign(event: &Event) -> Item {
    let kid = Kid(Digest::from_slice(&event.producer).unwrap());
    bundle_with(
        kid,
        std::slice::from_ref(event),
        &[Algorithm::Ed25519, Algorithm::MlDsa44],
        0,
    )
}

pub struct Site {
    pub chain: TestChain,
    pub now: u64,
    /// The result of the newest block.
    pub last: Applied,
    /// The proofs of all blocks. Its own chain stays at height 0.
    pub history: History,
    seqs: BTreeMap<String, u64>,
}

impl Site {
    /// Starts at the beginning of a slot of `max_blocks`.
    pub fn new() -> Self {
        let setup = Setup {
            accounts: NAMES.map(account).into(),
            protected: vec![("ip", VAULT)],
            ..Setup::default()
        };
        let mut chain = TestChain::new(&setup);
        let now = BEGIN_MS.next_multiple_of(5 * MINUTE);
        let mut history = History::new(chain.clone());
        let last = chain.batches(now, Vec::new());
        history.record(Vec::new(), &last);
        Self {
            chain,
            now,
            last,
            history,
            seqs: BTreeMap::new(),
        }
    }

    /// Starts with the enabled policy `acme/ssh`.
    pub fn with(fields: &str) -> Self {
        let mut site = Self::new();
        site.enable("acme/ssh", fields);
        site
    }

    /// Starts with the built-in policies for the score, `sshd` and Suricata. `edge` and `edge-2`
    /// are their detectors.
    pub fn with_built_in_policies() -> Self {
        Self::new()
            .and(SCORE)
            .and(include_str!("../../deploy/policies/sshd.yaml"))
            .and(include_str!("../../deploy/policies/suricata.yaml"))
    }

    /// Enables the policy of a file.
    pub fn and(mut self, yaml: &str) -> Self {
        assert_eq!(
            self.try_policy(&compiled(yaml), Mode::Enabled),
            Code::GovernanceApplied
        );
        self
    }

    /// Decides a block at the present time, and returns the outcomes of its items.
    pub fn block(&mut self, items: Vec<Item>) -> Vec<Code> {
        self.last = self.chain.batches(self.now, vec![items.clone()]);
        self.history.record(items, &self.last);

        self.assert_one_expiry_for_each_row();
        self.assert_counts_match_the_rules();
        codes(&self.last)
    }

    fn assert_one_expiry_for_each_row(&self) {
        let expiring = [
            Space::Rules,
            Space::Pending,
            Space::Markers,
            Space::Budgets,
            Space::Offers,
        ];
        let rows: usize = expiring
            .iter()
            .map(|space| self.chain.rows(*space).len())
            .sum();
        let expiries = self
            .all::<Due>()
            .iter()
            .filter(|due| {
                !matches!(
                    Space::of(due.key.as_slice()),
                    Some(Space::Subjects | Space::Keys | Space::Conduct)
                )
            })
            .count();
        assert_eq!(expiries, rows, "each of these rows has one expiry");
    }

    fn assert_counts_match_the_rules(&self) {
        let mut counted = 0;
        for counts in self.all::<RuleCounts>() {
            counted += counts.automatic.rules.all + counts.automatic.pending.all + counts.requested;
            counted += counts.denied.all
                + counts.allowed.all
                + counts.shared.all
                + counts.shared_pending.all;
        }

        // A kill switch takes no room among the rules, so the tenants do not count it.
        let rules = self
            .rules()
            .iter()
            .filter(|rule| rule.action != RuleAction::Suspend)
            .count();
        let stored = rules + self.pending_rules().len();
        assert_eq!(
            counted, stored as u64,
            "the tenants count each rule and pending rule"
        );
    }

    pub fn wait(&mut self, ms: u64) {
        self.now += ms;
        self.block(Vec::new());
    }

    /// Returns the next sequence number of an account, starting at 1.
    fn next(&mut self, name: &str) -> u64 {
        *self
            .seqs
            .entry(name.into())
            .and_modify(|seq| *seq += 1)
            .or_insert(1)
    }

    pub fn transaction(&mut self, action: Action) -> Item {
        let nonce = self.next("nonce");
        by_quorum(&self.chain, nonce, action)
    }

    pub fn govern(&mut self, action: Action) -> Code {
        let item = self.transaction(action);
        self.block(vec![item])[0]
    }

    pub fn set(&mut self, name: &str, value: u64) {
        assert_eq!(
            self.govern(parameters(&[(name, value)])),
            Code::GovernanceApplied
        );
    }

    pub fn policies(&self, tenant: &str) -> Policies {
        self.chain
            .row(&keys::subtree(Space::Policies, tenant))
            .unwrap_or_default()
    }

    /// Returns the change that replaces the present revision of a policy.
    pub fn change(&self, policy: &Policy, mode: Mode) -> SetPolicy {
        let revision = self.chain.revision_of(&policy.id);
        SetPolicy {
            policy: encode_canonical(policy),
            revision,
            mode: u8::from(mode).into(),
        }
    }

    pub fn try_policy(&mut self, policy: &Policy, mode: Mode) -> Code {
        self.govern(Action::SetPolicy(self.change(policy, mode)))
    }

    pub fn set_policy(&mut self, id: &str, fields: &str, mode: Mode) {
        assert_eq!(
            self.try_policy(&policy(id, fields), mode),
            Code::GovernanceApplied
        );
    }

    pub fn enable(&mut self, id: &str, fields: &str) {
        self.set_policy(id, fields, Mode::Enabled);
    }

    /// Returns a failed login, which is too light for its producer to count in the score.
    pub fn event(&mut self, name: &str, about: &str) -> Event {
        let Subject { kind, value } = subject(about);
        let event = event(
            &account(name),
            0,
            self.next(name),
            self.now,
            kind.as_str(),
            value.as_str(),
        );
        Event {
            r#type: "Login.Fail.v1".into(),
            severity_id: INFORMATIONAL,
            ..event
        }
    }

    /// Returns an alert for which the built-in policy `suricata` blocks.
    pub fn alert(&mut self, name: &str, about: &str) -> Event {
        let event = Event {
            r#type: "Ids.Alert.v1".into(),
            severity_id: HIGH,
            ..self.event(name, about)
        };
        with_labels(
            event,
            &[
                ("detector", "suricata"),
                ("handshake", "true"),
                ("role", "attacker"),
            ],
        )
    }

    /// Decides a block with one alert about each subject, and returns the alerts.
    pub fn alerts(
        &mut self,
        name: &str,
        subjects: impl IntoIterator<Item: AsRef<str>>,
    ) -> Vec<Event> {
        let alerts: Vec<_> = subjects
            .into_iter()
            .map(|about| self.alert(name, about.as_ref()))
            .collect();
        self.apply(&alerts);
        alerts
    }

    /// Decides a block of failed logins as the preset `sshd` reports them, and returns them.
    pub fn logins(&mut self, name: &str, about: &str, count: usize) -> Vec<Event> {
        let labels = [("detector", "sshd"), ("service", "ssh"), ("user", "root")];
        let logins: Vec<_> = (0..count)
            .map(|_| with_labels(self.event(name, about), &labels))
            .collect();
        self.apply(&logins);
        logins
    }

    pub fn verdict(&mut self, word: &str, finding: &Event) -> Event {
        let about = format!("{} {}", finding.entity_kind, finding.entity_value);
        with_verdict(
            self.event("analyst", &about),
            &format!("Verdict.{word}.v1"),
            id(finding),
        )
    }

    pub fn judge(&mut self, word: &str, finding: &Event) -> Code {
        let verdict = self.verdict(word, finding);
        self.send(&[verdict])[0]
    }

    pub fn conduct(&self, name: &str) -> Conduct {
        self.chain
            .row(&keys::conduct(account(name).id()))
            .unwrap_or_default()
    }

    /// Returns whether the newest block has written a row of this space.
    pub fn wrote(&self, space: Space) -> bool {
        self.last
            .writes
            .iter()
            .any(|(key, _)| Space::of(key) == Some(space))
    }

    pub fn send(&mut self, events: &[Event]) -> Vec<Code> {
        self.block(events.iter().map(sign).collect())
    }

    /// Decides a block of events that must all take effect.
    pub fn apply(&mut self, events: &[Event]) {
        for code in self.send(events) {
            assert!(
                matches!(code, Code::EventApplied | Code::EventAppliedLate),
                "{code:?}"
            );
        }
    }

    /// Decides a block of failed logins of this moment.
    pub fn fail_logins(&mut self, about: &str, count: usize) {
        self.fail_logins_ago(about, &vec![0; count]);
    }

    /// Decides a block of failed logins with these ages.
    pub fn fail_logins_ago(&mut self, about: &str, ages_ms: &[u64]) {
        let mut logins = Vec::new();
        for age_ms in ages_ms {
            logins.push(Event {
                created_at_ms: self.now - age_ms,
                ..self.event("det", about)
            });
        }
        self.apply(&logins);
    }

    /// Decides a block with one finding of each detector.
    pub fn report(&mut self, names: &[&str], about: &str, severity_id: u32) {
        let mut findings = Vec::new();
        for name in names {
            findings.push(Event {
                r#type: "Anomaly.Found.v1".into(),
                severity_id,
                ..self.event(name, about)
            });
        }
        self.apply(&findings);
    }

    pub fn request(
        &mut self,
        operator: &str,
        word: &str,
        about: &str,
        request: RuleRequest,
    ) -> Code {
        let request = RuleRequest {
            reason: "test".into(),
            ..request
        };
        let event = with_rule_request(
            self.event(operator, about),
            &format!("Rule.{word}.v1"),
            &request,
        );
        self.send(&[event])[0]
    }

    /// Requests a rule for an hour.
    pub fn make(&mut self, operator: &str, word: &str, scope: &str, about: &str) -> Code {
        self.request(
            operator,
            word,
            about,
            RuleRequest {
                scope: scope.into(),
                ttl_ms: HOUR,
                ..Default::default()
            },
        )
    }

    pub fn lift(&mut self, operator: &str, action: RuleAction, scope: &str, about: &str) -> Code {
        let request = RuleRequest {
            scope: scope.into(),
            action: u8::from(action).into(),
            ..Default::default()
        };
        self.request(operator, "Lift", about, request)
    }

    pub fn approve(&mut self, operator: &str, pending: &PendingRule) -> Code {
        let RuleRow {
            subject,
            scope,
            action,
            ..
        } = &pending.rule;
        let request = RuleRequest {
            scope: scope.to_string(),
            action: u8::from(*action).into(),
            pending: pending.id().as_bytes().to_vec(),
            ..Default::default()
        };
        self.request(
            operator,
            "Approve",
            &format!("{} {}", subject.kind, subject.value),
            request,
        )
    }

    pub fn all<R: Row>(&self) -> Vec<R> {
        self.chain
            .rows(R::SPACE)
            .iter()
            .map(|(key, value)| decode(key, value).unwrap())
            .collect()
    }

    pub fn rules(&self) -> Vec<RuleRow> {
        self.all()
    }

    pub fn pending_rules(&self) -> Vec<PendingRule> {
        self.all()
    }

    /// Returns the only rule.
    #[track_caller]
    pub fn rule(&self) -> RuleRow {
        let [rule] = self.rules().try_into().unwrap();
        rule
    }

    /// Returns the only pending rule.
    #[track_caller]
    pub fn pending_rule(&self) -> PendingRule {
        let [pending] = self.pending_rules().try_into().unwrap();
        pending
    }

    /// Lists the subjects of all rules.
    pub fn ruled_subjects(&self) -> Vec<String> {
        self.rules()
            .iter()
            .map(|rule| rule.subject.value.to_string())
            .collect()
    }

    /// Lists the reasons of all pending rules, ascending.
    pub fn pending_reasons(&self) -> Vec<Held> {
        let mut reasons: Vec<_> = self
            .pending_rules()
            .iter()
            .map(|pending| pending.held)
            .collect();
        reasons.sort();
        reasons
    }

    /// Returns a subject's row in `acme`.
    pub fn subject_row(&self, about: &str) -> SubjectRow {
        self.chain
            .row(&keys::score("acme", &subject(about)))
            .unwrap_or_default()
    }

    pub fn score(&self, about: &str) -> u16 {
        self.subject_row(about)
            .score(self.now, &Parameters::default())
            .bp
    }

    /// Returns what the policy `TENANT/NAME` has done for `acme`.
    pub fn activity(&self, id: &str) -> Activity {
        let (tenant, name) = id.split_once('/').unwrap();
        let id = PolicyId {
            tenant: Text::new(tenant).unwrap(),
            name: Text::new(name).unwrap(),
        };
        self.chain
            .row(&keys::activity("acme", &id))
            .unwrap_or_default()
    }

    /// Decodes the newest block's records on a topic, except those that a node rebuilds from an
    /// item.
    pub fn records<M: Message + Default>(&self, topic: Topic) -> Vec<M> {
        let mut records = Vec::new();
        for row in self
            .last
            .outbound
            .iter()
            .filter(|row| row.topic == topic as u16)
        {
            if let OutboundBody::Inline(bytes) = &row.body {
                let leaf = Leaf::decode(bytes.as_slice()).unwrap();
                records.push(M::decode(leaf.value.as_slice()).unwrap());
            }
        }
        records
    }
}
