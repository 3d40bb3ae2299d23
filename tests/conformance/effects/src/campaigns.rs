//! The campaigns of a [random scenario](crate::scenario): runs of related events, which reach the
//! limits that independent random events would miss.

use std::collections::BTreeMap;

use cybermesh_fixtures::rng::Rng;
use cybermesh_model::rows::{PendingRule, RuleRow, Space, decode};
use cybermesh_proto::Kid;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::Text;
use serde_json::json;

use crate::accounts::Account;
use crate::attacks::{answer, attacker};
use crate::chain::TestChain;
use crate::fleet::Step;
use crate::items::{event, id, signed_with_byte, with_labels, with_verdict};
use crate::system_items::{register, revoke_stolen, set_groups};

const TENANT: &str = "acme";
/// The detectors have more owners than a row has entries. Two owners have two keys each.
const DETECTORS: usize = 12;
const OWNERS: usize = 10;
/// The position of the account that signs commands.
const ANALYST: usize = DETECTORS;
/// Only the first two detectors sweep, so that their budgets fill and their refuted rules add up.
const SWEEPERS: usize = 2;

/// The detectors and the analyst of one tenant.
pub(crate) struct Campaigns {
    /// The detectors, and then the analyst.
    pub accounts: Vec<Account>,
    /// The last sequence number of each key.
    last_seqs: BTreeMap<Kid, u64>,
    /// The key of an operator whom the detectors accuse.
    insider: Kid,
    /// The subject of the last agreement, which often returns.
    subject: (&'static str, String),
    now_ms: u64,
}

impl Campaigns {
    pub(crate) fn new(insider: Kid) -> Self {
        let mut accounts: Vec<_> = (0..DETECTORS)
            .map(|position| detector(position, 0))
            .collect();
        accounts.push(Account::new(
            "on-call",
            TENANT,
            Role::Producer,
            &["Anomaly.*", "Rule.*", "Verdict.*"],
        ));
        Self {
            accounts,
            last_seqs: BTreeMap::new(),
            insider,
            subject: ("user", "mallory".into()),
            now_ms: 0,
        }
    }

    /// Returns the steps of one campaign, or none.
    pub(crate) fn steps(&mut self, rng: &mut Rng, fixture: &TestChain, now_ms: u64) -> Vec<Step> {
        self.now_ms = now_ms;
        match rng.below(32) {
            0..6 => self.agree(rng),
            6..11 => self.sweep(rng),
            11..16 => self.refute(rng, fixture),
            16..19 => self.answer_out_of_order(rng, fixture),
            19..21 => self.steal(rng),
            21 => vec![Step::Govern(set_groups(
                &self.accounts[rng.index(2 * SWEEPERS)],
                &["edge"],
            ))],
            _ => Vec::new(),
        }
    }

    /// Many keys report one subject, with equal and nearly equal weights.
    fn agree(&mut self, rng: &mut Rng) -> Vec<Step> {
        let (kind, value) = attacker(rng);
        match rng.below(8) {
            0 => self.subject = ("producer", self.insider.0.to_string()),
            1 => self.subject = ("producer", rng.pick(&self.accounts).kid().0.to_string()),
            2..5 => self.subject = (kind, value.into()),
            _ => {}
        }

        let (kind, value) = self.subject.clone();
        let mut signers: Vec<_> = (0..=ANALYST).collect();
        rng.shuffle(&mut signers);
        let mut steps = Vec::new();
        for signer in signers.into_iter().skip(rng.index(4)) {
            let confidence_bp = *rng.pick(&[900, 1000, 3200, 3200, 3398, 3400, 10_000]);
            let finding = Event {
                confidence_bp,
                ..self.event(signer, kind, &value)
            };
            steps.push(self.send(signer, &finding));
        }
        steps
    }

    /// One key reports many subjects of one family. The IPv6 subjects share a /48.
    fn sweep(&mut self, rng: &mut Rng) -> Vec<Step> {
        let (signer, family, first) = (rng.index(SWEEPERS), rng.below(7), rng.between(1, 12));
        let mut steps = Vec::new();
        for number in first..first + rng.between(14, 22) {
            let (kind, value) = match family {
                0 => ("user", format!("guest-{number}")),
                1 => ("ip", format!("198.18.7.{number}")),
                2 => ("ip", format!("64:ff9b::198.18.9.{number}")),
                3 => ("ip", format!("2002:c612:901::{number}")),
                4 => ("ip", format!("2001:db8:4::{number}")),
                _ => ("cidr", format!("2001:db8:4:{number}::/64")),
            };
            let mut finding =
                with_labels(self.event(signer, kind, &value), &[("service", "sweep")]);
            if rng.once_in(8) {
                finding.r#type = if number % 2 == 0 {
                    "Evidence.Attach.v1"
                } else {
                    "Policy.Proposed.v1"
                }
                .into();
            }
            steps.push(self.send(signer, &finding));
        }
        steps
    }

    /// The analyst refutes events that rules and pending rules cite.
    fn refute(&mut self, rng: &mut Rng, fixture: &TestChain) -> Vec<Step> {
        let mut rules = caused_rules(fixture);
        rules.retain(|rule| rule.scope.as_str() == TENANT);
        rng.shuffle(&mut rules);
        let mut steps = Vec::new();
        for rule in rules.iter().take(14) {
            let mut value = rule.subject.value.as_str().to_owned();
            // A verdict about a narrower prefix also reaches the pending rule of its /48.
            if rng.once_in(2) {
                value = value.replace("/48", "/64");
            }
            let word = *rng.pick(&["Verdict.Refute.v1", "Verdict.FalsePositive.v1"]);
            let cited = rule.rests_on[rng.index(rule.rests_on.len())];
            let verdict = with_verdict(
                self.event(ANALYST, rule.subject.kind.as_str(), &value),
                word,
                cited,
            );
            steps.push(self.send(ANALYST, &verdict));
        }
        steps
    }

    /// The analyst approves or lifts rules twice each, and the second command arrives first.
    fn answer_out_of_order(&mut self, rng: &mut Rng, fixture: &TestChain) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..3 {
            let Some(first) = answer(rng, fixture, self.event(ANALYST, "", "")) else {
                continue;
            };
            let second = Event {
                seq: self.next_seq(ANALYST),
                ..first.clone()
            };
            steps.extend([self.send(ANALYST, &second), self.send(ANALYST, &first)]);
        }
        steps
    }

    /// Administrators revoke a detector's key as stolen, and give its owner a new one.
    fn steal(&mut self, rng: &mut Rng) -> Vec<Step> {
        let position = rng.index(DETECTORS);
        let stolen = std::mem::replace(
            &mut self.accounts[position],
            detector(position, self.now_ms),
        );
        vec![
            Step::Govern(revoke_stolen(stolen.kid())),
            Step::Govern(register(&self.accounts[position])),
        ]
    }

    fn next_seq(&mut self, signer: usize) -> u64 {
        let seq = self
            .last_seqs
            .entry(self.accounts[signer].kid())
            .or_default();
        *seq += 1;
        *seq
    }

    fn event(&mut self, signer: usize, kind: &str, value: &str) -> Event {
        let seq = self.next_seq(signer);
        event(&self.accounts[signer], 0, seq, self.now_ms, kind, value)
    }

    fn send(&self, signer: usize, event: &Event) -> Step {
        let algorithms = [Algorithm::Ed25519, Algorithm::MlDsa44];
        Step::Send(signed_with_byte(
            &self.accounts[signer],
            event,
            &algorithms,
            id(event).0.as_bytes()[0],
        ))
    }
}

/// Returns the file of a policy that acts on campaigns.
pub(crate) fn policy_file(rng: &mut Rng) -> String {
    let agreed = "subject.score >= 6000 && subject.producers >= 2";
    let clauses = json!([
        {"name": "sweep", "action": "block", "for": ["1h", "2d"], "condition": "event.labels.service == 'sweep'"},
        {
            "name": "agreed", "action": "quarantine", "for": ["10m", "4h"], "condition": agreed,
            "require": "subject.kind == 'ip'",
        },
        {
            "name": "persistent", "action": rng.pick(&["block", "block", "propose"]), "for": "1d",
            "condition": "subject.producers >= 3", "count": rng.pick(&[3, 12]), "within": "1d",
        },
    ]);
    let policy = json!({
        "name": "campaigns", "version": "1.0.0", "tenant": rng.pick(&[TENANT, TENANT, "*"]), "rules": clauses,
        "max_blocks": rng.pick(&[12, 20, 1000]), "propose_if": "producer.conduct < 6666",
    });
    json!({"policy": policy}).to_string()
}

fn detector(position: usize, since_ms: u64) -> Account {
    let mut account = Account::producer(&format!("sensor-{position}-{since_ms}"), TENANT);
    account.key.subject = Text::new(&format!("sensor-{}", position % OWNERS)).unwrap();
    account
}

/// Returns the rules and pending rules of the tenant and its paths that a clause caused, and that
/// cite an event.
pub(crate) fn caused_rules(fixture: &TestChain) -> Vec<RuleRow> {
    let mut rules: Vec<RuleRow> = fixture
        .rows(Space::Rules)
        .iter()
        .map(|(key, value)| decode(key, value).unwrap())
        .collect();
    for (key, value) in fixture.rows(Space::Pending) {
        rules.push(decode::<PendingRule>(&key, &value).unwrap().rule);
    }
    rules.retain(|rule| {
        rule.cause.is_some()
            && !rule.rests_on.is_empty()
            && tenant_of(rule.scope.as_str()) == TENANT
    });
    rules
}
