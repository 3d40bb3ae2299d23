//! Runs one hostile host key among honest ones, and checks every new rule against a record of the
//! honest events that owes nothing to the executor's counters.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_effects::agents::kid;
use cybermesh_effects::items::with_labels;
use cybermesh_fixtures::agents::withdraw_ticket;
use cybermesh_fixtures::rng::Rng;
use cybermesh_model::rows::{RuleRow, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::Code;
use cybermesh_proto::scope::prefixes;

use super::{address, guest, key, path, policy, ticket};
use crate::fleet::MINUTE;
use crate::tenants::{HOUR, Tenants, user};

const HONEST: usize = 4;
const CLAUSE: &str = "action: block, for: [1m, 20m], count: 3, within: 10m";
const COUNT: usize = 3;
const WITHIN: u64 = 10 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The finding of an honest host.
struct Failure {
    scope: String,
    subject: Subject,
    at_ms: u64,
    name: u64,
}

struct History {
    tenants: Tenants,
    rng: Rng,
    is_distinct: bool,
    /// The number of the hostile host. It returns under the next number after each withdrawal.
    adversary: usize,
    failures: Vec<Failure>,
    /// The end of the last rule of each scope and subject.
    ends: BTreeMap<(String, Subject), u64>,
    /// The subjects whose fleet row was evicted after the tenant's last rule.
    forgotten: BTreeSet<Subject>,
    /// The last time at which an operator, an analyst or the review ended a rule about a subject.
    undone: BTreeMap<Subject, u64>,
    /// How often each situation has occurred.
    reached: BTreeMap<&'static str, u64>,
}

impl History {
    fn new(seed: u64, is_distinct: bool) -> Self {
        let distinct = if is_distinct {
            ", distinct: event.labels.user"
        } else {
            ""
        };
        let mut tenants =
            Tenants::with_hosts(HONEST + 1, &policy(&format!("{CLAUSE}{distinct}"), 1));
        // The fleet then has 2 rows, and the adversary can use up most of the room for host rules.
        if seed.is_multiple_of(2) {
            tenants.set("scores_max", 8);
            tenants.set("rules_max", 4);
        }
        Self {
            tenants,
            rng: Rng::new(seed),
            is_distinct,
            adversary: HONEST,
            failures: Vec::new(),
            ends: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            undone: BTreeMap::new(),
            reached: BTreeMap::new(),
        }
    }

    fn step(&mut self) {
        let pause_ms = if self.rng.once_in(25) {
            *self.rng.pick(&[HOUR, 2 * DAY])
        } else {
            2 * MINUTE
        };
        self.tenants.now += 1 + self.rng.below(pause_ms);
        let subject = if self.rng.once_in(4) {
            user("eve")
        } else {
            address()
        };

        match self.rng.below(100) {
            0..45 => self.fail_honestly(&subject),
            45..85 => self.lie(&subject),
            85..90 => {
                let decoy = guest(self.rng.index(20));
                self.lie(&decoy);
            }
            90..98 => self.undo(&subject),
            _ => {
                self.tenants
                    .govern(withdraw_ticket(kid(&ticket(self.adversary)), true));
                self.note_early_ends("review");
                self.adversary += 1;
                self.tenants.enrol_host(self.adversary);
            }
        }
        self.check_new_rules();
    }

    /// An honest host reports a failure, and must block once its own failures reach the count.
    fn fail_honestly(&mut self, subject: &Subject) {
        let among = *self.rng.pick(&[1, HONEST]);
        let (host, name, now) = (self.rng.index(among), self.rng.below(5), self.tenants.now);
        let event = with_labels(
            self.tenants.event(&key(host), subject),
            &[("user", &name.to_string())],
        );
        assert_eq!(self.tenants.send_as(host, &[event]), [Code::EventApplied]);
        let scope = path(host);
        self.failures.push(Failure {
            scope: scope.clone(),
            subject: subject.clone(),
            at_ms: now,
            name,
        });

        let undone_ms = self.undone.get(subject).copied().unwrap_or(0);
        if self.has_met_count(
            &scope,
            subject,
            self.end(&scope, subject).max(undone_ms),
            now,
        ) {
            assert!(
                self.tenants.ban(&scope, subject).is_some(),
                "{scope} has no ban"
            );
            self.reach("honest ban");
        }
    }

    /// The adversary sends a few findings with any names and dates.
    fn lie(&mut self, subject: &Subject) {
        let host = self.adversary;
        let mut events = Vec::new();
        for _ in 0..self.rng.between(1, 7) {
            let name = self.rng.below(8).to_string();
            let mut event =
                with_labels(self.tenants.event(&key(host), subject), &[("user", &name)]);
            event.created_at_ms += *self.rng.pick(&[0, 0, 0, MINUTE]);
            event.created_at_ms -= *self.rng.pick(&[0, 0, 0, 0, MINUTE, WITHIN, DAY]);
            event.clearance = self.rng.once_in(40).into();
            events.push(event);
        }
        for code in self.tenants.send_as(host, &events) {
            assert!(matches!(code, Code::EventApplied | Code::EventAppliedLate));
        }
    }

    /// Refutes one of a subject's rules, or lifts it for its tenant, its group or its host.
    fn undo(&mut self, subject: &Subject) {
        let mut rules = self.tenants.rule_rows();
        rules.retain(|rule| rule.subject == *subject && rule.expires_ms > self.tenants.now);
        if rules.is_empty() {
            return;
        }

        let rule = self.rng.pick(&rules);
        if self.rng.once_in(2) {
            self.tenants.refute_id(subject, rule.rests_on[0]);
            self.note_early_ends("verdict");
        } else {
            let scopes: Vec<_> = prefixes(rule.scope.as_str()).skip(1).collect();
            let scope = *self.rng.pick(&scopes);
            assert_eq!(
                self.tenants.request("a-operator", "Lift", scope, subject),
                Code::EventApplied
            );
            self.note_early_ends("lift");
        }
    }

    fn note_early_ends(&mut self, cause: &'static str) {
        let now = self.tenants.now;
        for ((scope, subject), end_ms) in &mut self.ends {
            if *end_ms > now && self.tenants.ban(scope, subject).is_none() {
                *end_ms = now;
                self.undone.insert(subject.clone(), now);
                *self.reached.entry(cause).or_default() += 1;
            }
        }
    }

    fn check_new_rules(&mut self) {
        let now = self.tenants.now;
        for rule in self.tenants.rule_rows() {
            if rule.made_ms == now {
                self.check(&rule);
                self.ends
                    .insert((rule.scope.to_string(), rule.subject), rule.expires_ms);
            }
        }

        // The tenant forgets its last rule with the fleet row.
        for subject in [address(), user("eve")] {
            let row = self
                .tenants
                .chain
                .row::<SubjectRow>(&keys::score("a/*", &subject));
            if row.is_none() && self.end("a", &subject) > 0 {
                self.forgotten.insert(subject);
                self.reach("eviction");
            }
        }
    }

    fn check(&mut self, rule: &RuleRow) {
        let (scope, subject, now) = (rule.scope.as_str(), &rule.subject, self.tenants.now);
        if scope == path(self.adversary) {
            return;
        }

        // An honest host's rule follows from the failure that the host has just reported.
        let last_from_ms = if scope == "a" { now - DAY } else { now };
        assert!(
            self.has_met_count(scope, subject, self.end(scope, subject), last_from_ms),
            "honest events do not justify {rule:?}"
        );
        if scope == "a" {
            let is_by_adversary = rule.payer() == Some(kid(&key(self.adversary)));
            self.forgotten.remove(subject);
            self.reach(if is_by_adversary {
                "tenant rule by the adversary"
            } else {
                "tenant rule by an honest host"
            });
        }
    }

    /// Returns whether the honest failures in a scope have reached the count in one window. Only
    /// those from `from_ms` count, and the window ends no earlier than `last_from_ms`.
    fn has_met_count(
        &self,
        scope: &str,
        subject: &Subject,
        from_ms: u64,
        last_from_ms: u64,
    ) -> bool {
        let failures: Vec<_> = self
            .failures
            .iter()
            .filter(|failure| {
                failure.scope.starts_with(scope)
                    && failure.subject == *subject
                    && failure.at_ms >= from_ms
            })
            .collect();
        failures
            .iter()
            .filter(|last| last.at_ms >= last_from_ms)
            .any(|last| {
                let window = last.at_ms - WITHIN..=last.at_ms;
                let inside = failures
                    .iter()
                    .filter(|failure| window.contains(&failure.at_ms));
                if self.is_distinct {
                    inside
                        .map(|failure| failure.name)
                        .collect::<BTreeSet<_>>()
                        .len()
                        >= COUNT
                } else {
                    inside.count() >= COUNT
                }
            })
    }

    fn end(&self, scope: &str, subject: &Subject) -> u64 {
        if scope == "a" && self.forgotten.contains(subject) {
            return 0;
        }
        self.ends
            .get(&(scope.into(), subject.clone()))
            .copied()
            .unwrap_or(0)
    }

    fn reach(&mut self, situation: &'static str) {
        *self.reached.entry(situation).or_default() += 1;
    }
}

#[test]
fn hostile_host_causes_no_rule_beyond_itself_unless_honest_hosts_met_the_count() {
    for is_distinct in [false, true] {
        let mut reached = BTreeMap::new();
        for seed in 0..12 {
            let mut history = History::new(seed, is_distinct);
            history.reached = reached;
            for _ in 0..400 {
                history.step();
            }
            reached = history.reached;
        }

        // These are the three causes of an early end, evictions, honest bans, and the tenant's
        // rules by either side.
        assert_eq!(reached.len(), 7, "{reached:?}");
        assert!(reached.values().all(|times| *times >= 10), "{reached:?}");
    }
}
