//! The host keys of a [random scenario](crate::scenario). Six hosts in two groups report the same
//! few subjects, an operator undoes their rules, and administrators replace the hosts.

use std::collections::BTreeMap;

use cybermesh_fixtures::agents::{issue_ticket, remove_agent, with_groups, withdraw_ticket};
use cybermesh_fixtures::fake::key_list;
use cybermesh_fixtures::rng::Rng;
use cybermesh_model::rows::{AgentRow, Mode, RuleRow, keys};
use cybermesh_proto::Kid;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, SourceReport};
use cybermesh_proto::scope::prefixes;
use serde_json::json;

use crate::accounts::Account;
use crate::agents::{kid, signed_by};
use crate::campaigns::caused_rules;
use crate::chain::TestChain;
use crate::fleet::Step;
use crate::items::{event, signed, with_labels, with_rule_request, with_verdict};
use crate::random_policy::Authors;
use crate::system_items::{revoke, revoke_stolen};

const TENANT: &str = "acme";
const PATHS: [&str; 6] = [
    "acme/db/1",
    "acme/db/2",
    "acme/web/1",
    "acme/web/10",
    "acme/web/2",
    "acme/web/3",
];
/// Trusted keys report the first and the last one too.
const ATTACKERS: [(&str, &str); 5] = [
    ("ip", "203.0.113.7"),
    ("ip", "198.24.0.1"),
    ("cidr", "2001:db8:7:1::/64"),
    ("cidr", "198.24.2.0/23"),
    ("user", "mallory"),
];
/// The position of the operator among the signers. The hosts come first.
const OPERATOR: usize = PATHS.len();

/// The hosts of one tenant.
pub(crate) struct Hosts {
    /// The account that signs lifts and verdicts.
    pub operator: Account,
    /// The height at which each host last enrolled. It is part of the names of the host's keys.
    heights: [u64; PATHS.len()],
    rng: Rng,
    last_seqs: BTreeMap<Kid, u64>,
    /// The steps of the next block.
    steps: Vec<Step>,
    now_ms: u64,
}

impl Hosts {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            operator: Account::new(
                "fleet-admin",
                TENANT,
                Role::Producer,
                &["Rule.*", "Verdict.*"],
            ),
            heights: [0; PATHS.len()],
            rng: Rng::new(seed.rotate_left(16) ^ 0x686f_7374),
            last_seqs: BTreeMap::new(),
            steps: Vec::new(),
            now_ms: 0,
        }
    }

    /// Returns the hosts' steps for the next block.
    pub(crate) fn steps(
        &mut self,
        fixture: &TestChain,
        authors: &mut Authors,
        now_ms: u64,
    ) -> Vec<Step> {
        self.now_ms = now_ms;
        if fixture.parent.height.get() == 0 || self.rng.once_in(16) {
            let mode = if self.rng.once_in(6) {
                *self.rng.pick(&Mode::ALL)
            } else {
                Mode::Enabled
            };
            let action = authors.set(fixture, policy_file(&mut self.rng), mode, 0);
            self.steps.push(Step::Govern(action));
        }
        self.enrol(fixture);

        let host = self.rng.index(PATHS.len());
        for _ in 0..2 {
            match self.rng.below(100) {
                0..50 => self.attack(),
                50..54 => self.sweep(host),
                54..82 => self.undo(fixture),
                82..91 => self.end(fixture, host),
                91..99 => self.exceed_limit(fixture, host),
                _ => self.flood(host),
            }
        }
        std::mem::take(&mut self.steps)
    }

    /// The absent hosts enrol with new keys, under a new ticket.
    fn enrol(&mut self, fixture: &TestChain) {
        let height = fixture.parent.height.get();
        let ticket = format!("detect-{height}");
        let absent: Vec<_> = (0..PATHS.len())
            .filter(|host| agent(fixture, *host).is_none())
            .collect();
        if !absent.is_empty() {
            let action = issue_ticket(&key_list(&ticket), TENANT, 6, self.now_ms + 1, false);
            self.steps
                .push(Step::Govern(with_groups(action, &["edge"])));
        }

        for host in absent {
            self.heights[host] = height;
            let name = self.key_name(host);
            let event = fixture.host_enrolment(
                &ticket,
                &format!("agent of {name}"),
                &name,
                PATHS[host],
                self.now_ms,
            );
            self.steps.push(Step::Send(signed_by(&ticket, &event)));
        }
    }

    /// One attacker tries a few hosts often, or many hosts a few times each.
    fn attack(&mut self) {
        let subject = *self.rng.pick(&ATTACKERS);
        let (first, hosts) = (self.rng.index(PATHS.len()), *self.rng.pick(&[1, 2, 2, 6]));
        let delay_ms = *self.rng.pick(&[0, 0, 0, 0, 60_000, 3_600_000, 86_400_000]);
        for _ in 0..self.rng.between(2, 9) {
            let host = (first + self.rng.index(hosts)) % PATHS.len();
            let labels = [
                ("service", "login"),
                ("user", *self.rng.pick(&["ann", "bob", "eve", "joe"])),
            ];
            let labels = &labels[..if self.rng.once_in(10) { 1 } else { 2 }];
            let mut finding = with_labels(self.event(host, subject), labels);
            finding.created_at_ms -= delay_ms + *self.rng.pick(&[0, 0, 0, 1, 1000]);
            match self.rng.below(30) {
                0 => finding.tlp = 5,
                1 => finding.r#type = "Policy.Proposed.v1".into(),
                _ => {}
            }
            self.send(host, &finding);
        }
    }

    /// Two hosts report more of one family than their budgets and their room allow.
    fn sweep(&mut self, first: usize) {
        let is_ipv6 = self.rng.once_in(2);
        for number in 0..14 {
            let value = if is_ipv6 {
                format!("2001:db8:7:{}::/64", number / 2)
            } else {
                format!("198.24.1.{}/32", number / 2)
            };
            let host = (first + number % 2) % PATHS.len();
            let finding = with_labels(self.event(host, ("cidr", &value)), &[("service", "scan")]);
            self.send(host, &finding);
        }
    }

    /// One host uses up its budget of counts, because 20 clauses count each of its events.
    fn flood(&mut self, host: usize) {
        for number in 0..52 {
            let finding = self.event(host, ("user", &format!("flood-{}", number / 2)));
            self.send(host, &with_labels(finding, &[("service", "flood")]));
        }
    }

    /// The operator refutes or lifts rules that host keys have caused.
    fn undo(&mut self, fixture: &TestChain) {
        let mut rules = caused_rules(fixture);
        rules.retain(|rule| {
            rule.cause
                .as_ref()
                .is_some_and(|cause| cause.policy.name.as_str() == "hosts")
        });
        self.rng.shuffle(&mut rules);

        for rule in rules.iter().take(2) {
            let value = rule.subject.value.as_str();
            let event = self.event(OPERATOR, (rule.subject.kind.as_str(), value));
            let command = if self.rng.once_in(3) {
                let entity_value = value.replace("/48", "/64");
                with_verdict(
                    Event {
                        entity_value,
                        ..event
                    },
                    "Verdict.Refute.v1",
                    rule.rests_on[0],
                )
            } else {
                self.lift(event, rule)
            };
            self.send(OPERATOR, &command);
        }
    }

    /// Lifts a rule for its tenant, its group or its host.
    fn lift(&mut self, event: Event, rule: &RuleRow) -> Event {
        let scopes: Vec<_> = prefixes(rule.scope.as_str()).skip(1).collect();
        let request = RuleRequest {
            scope: (*self.rng.pick(&scopes)).into(),
            action: u8::from(rule.action).into(),
            reason: "a customer".into(),
            ..RuleRequest::default()
        };
        with_rule_request(event, "Rule.Lift.v1", &request)
    }

    /// Administrators remove a host, withdraw its ticket, or first revoke its host key.
    fn end(&mut self, fixture: &TestChain, host: usize) {
        let Some(agent) = agent(fixture, host) else {
            return;
        };
        let host_key = kid(&self.key_name(host));
        match self.rng.below(6) {
            0 => self.steps.push(Step::Govern(revoke(host_key))),
            1 => self.steps.push(Step::Govern(revoke_stolen(host_key))),
            _ => {}
        }

        self.steps.push(Step::Govern(if self.rng.once_in(3) {
            withdraw_ticket(agent.ticket, true)
        } else {
            remove_agent(PATHS[host], agent.peer.kid)
        }));
    }

    /// A host signs forbidden types, or uses too many sources, streams, bitmaps or groups of marks.
    fn exceed_limit(&mut self, fixture: &TestChain, host: usize) {
        let finding = self.event(host, ("mailbox", "x@y"));
        let numbered = |stream, seq| Event {
            stream,
            seq,
            ..finding.clone()
        };
        let events: Vec<_> = match self.rng.below(5) {
            0 => [
                "Evidence.Attach.v1",
                "Person.Erase.v1",
                "Rule.Deny.v1",
                "Verdict.Refute.v1",
                "Agent.Enforced.v1",
            ]
            .map(|name| Event {
                r#type: name.into(),
                ..finding.clone()
            })
            .into(),
            1 => ["a/1", "a/2", "a/3", "a/4", "a/5"]
                .map(|name| {
                    fixture.source_report(
                        &self.account(host),
                        name,
                        SourceReport::default(),
                        self.now_ms,
                    )
                })
                .into(),
            2 => (0..5).map(|stream| numbered(stream, finding.seq)).collect(),
            3 => (0..19).map(|chunk| numbered(1, 2 + 1024 * chunk)).collect(),
            // Of the two conflicts at the end, only the second one still finds its mark.
            _ => (0..33)
                .map(|group| numbered(2, 1 + 32 * group))
                .chain([1, 33].map(|seq| Event {
                    severity_id: 1,
                    ..numbered(2, seq)
                }))
                .collect(),
        };
        for event in &events {
            self.send(host, event);
        }
    }

    fn key_name(&self, host: usize) -> String {
        format!("host-{host}-{}", self.heights[host])
    }

    fn account(&self, signer: usize) -> Account {
        match signer {
            OPERATOR => self.operator.clone(),
            host => Account::new(&self.key_name(host), TENANT, Role::Host, &["*"]),
        }
    }

    fn event(&mut self, signer: usize, (kind, value): (&str, &str)) -> Event {
        let account = self.account(signer);
        let seq = self.last_seqs.entry(account.kid()).or_default();
        *seq += 1;
        event(&account, 0, *seq, self.now_ms, kind, value)
    }

    fn send(&mut self, signer: usize, event: &Event) {
        self.steps
            .push(Step::Send(signed(&self.account(signer), event)));
    }
}

fn agent(fixture: &TestChain, host: usize) -> Option<AgentRow> {
    fixture.row(&keys::agent(PATHS[host]))
}

/// Returns the file of a policy that acts on the hosts' findings.
fn policy_file(rng: &mut Rng) -> String {
    let login = "event.labels.service == 'login' && 'edge' in producer.groups";
    let mut clauses = vec![
        json!({
            "name": "often", "action": rng.pick(&["block", "block", "block", "propose"]), "condition": login,
            "count": rng.pick(&[2, 3, 3]), "within": rng.pick(&["1m", "1h"]), "for": [rng.pick(&["1s", "10m"]), "2d"],
        }),
        json!({
            "name": "names", "action": rng.pick(&["block", "quarantine"]), "condition": login,
            "count": 3, "distinct": "event.labels.user", "within": "1d", "for": rng.pick(&["1m", "1d"]),
        }),
        json!({"name": "scan", "action": "block", "for": "1h", "condition": "event.labels.service == 'scan'"}),
    ];
    clauses.extend((0..20).map(|number| {
        json!({
            "name": format!("flood-{number}"), "action": "block", "for": "1s", "count": 3, "within": "1m",
            "condition": "event.labels.service == 'flood'",
        })
    }));
    let policy = json!({
        "name": "hosts", "version": "1.0.0", "tenant": TENANT, "rules": clauses,
        "max_blocks": rng.pick(&[4, 12, 1000]), "propose_if": "subject.kind == 'user' && event.labels.user == 'joe'",
    });
    json!({"policy": policy}).to_string()
}
