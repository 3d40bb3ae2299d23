//! Tests host keys: what one host can and cannot cause, its limits, and how its rules end.
//!
//! Host `n` of the tenant `a` has the path `a/edge/NN`, and a ticket of its own.

mod adversary;
mod attackers;

use std::ops::Range;

use cybermesh_effects::agents::{kid, signed_by};
use cybermesh_effects::items::{id, signed, with_verdict};
use cybermesh_effects::system_items::{amend, renew, revoke_stolen};
use cybermesh_effects::{Account, codes};
use cybermesh_fixtures::agents::{issue_ticket, remove_agent, with_groups, withdraw_ticket};
use cybermesh_fixtures::fake::key_list;
use cybermesh_model::rows::{
    BlockingHosts, Mode, Origin, RuleAction, RuleCounts, RuleRow, Space, Usage, decode, keys,
};
use cybermesh_model::subject::Subject;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::{Event, SourceReport};
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::{Code, ItemId};

use crate::tenants::{HOUR, Tenants, account, user};

const ONCE: &str = "action: block, for: 1h";
const THRICE: &str = "action: block, for: 1h, count: 3, within: 10m";

fn path(host: usize) -> String {
    format!("a/edge/{host:02}")
}

/// Returns the name of a host key.
fn key(host: usize) -> String {
    format!("a-host{host}")
}

fn ticket(host: usize) -> String {
    format!("ticket {host}")
}

fn address() -> Subject {
    Subject::parse("ip", "203.0.113.7").unwrap()
}

/// Returns a policy with copies of one clause, which match all events.
fn policy(clause: &str, copies: usize) -> String {
    let clauses: Vec<_> = (0..copies)
        .map(|copy| format!("{{name: c{copy}, condition: 'true', {clause}}}"))
        .collect();
    let clauses = clauses.join(", ");
    format!(
        "policy: {{name: hosts, version: 1, tenant: a, max_blocks: 10000, rules: [{clauses}], \
         quotas: [{{per: tenant, bytes: 5MiB/min}}, {{per: producer, bytes: 5MiB/min}}]}}"
    )
}

impl Tenants {
    fn with_hosts(count: usize, policy: &str) -> Self {
        let mut tenants = Self::new();
        assert_eq!(
            tenants.chain.set_policy(tenants.now, policy, Mode::Enabled),
            Code::GovernanceApplied
        );
        for host in 0..count {
            tenants.enrol_host(host);
        }
        tenants
    }

    fn enrol_host(&mut self, host: usize) {
        let (ticket, path) = (ticket(host), path(host));
        let action = issue_ticket(&key_list(&ticket), "a/edge", 1, self.now + HOUR, false);
        self.govern(with_groups(action, &["sshd"]));
        let event = self
            .chain
            .host_enrolment(&ticket, &path, &key(host), &path, self.now);
        assert_eq!(self.send(signed_by(&ticket, &event)), Code::AgentApplied);
    }

    /// Decides a block with these events of a host key.
    fn send_as(&mut self, host: usize, events: &[Event]) -> Vec<Code> {
        let account = account(&key(host));
        codes(&self.decide(events.iter().map(|event| signed(&account, event)).collect()))
    }

    /// Decides a block with one finding of each of these hosts about [`address`].
    fn fail_on(&mut self, hosts: impl IntoIterator<Item = usize>) {
        let names: Vec<_> = hosts.into_iter().map(key).collect();
        self.report(
            &names.iter().map(String::as_str).collect::<Vec<_>>(),
            &address(),
        );
    }

    /// Decides a block in which a host reports one subject for each number.
    fn flood(&mut self, host: usize, numbers: Range<usize>, subject: fn(usize) -> Subject) {
        self.now += 1;
        let events: Vec<_> = numbers
            .map(|number| self.event(&key(host), &subject(number)))
            .collect();
        assert_eq!(
            self.send_as(host, &events),
            vec![Code::EventApplied; events.len()]
        );
    }

    fn refute_id(&mut self, subject: &Subject, event: ItemId) {
        let verdict = with_verdict(self.event("a-analyst", subject), "Verdict.Refute.v1", event);
        assert_eq!(
            self.send(signed(&account("a-analyst"), &verdict)),
            Code::EventApplied
        );
    }

    /// Returns the unexpired rule by which a policy blocks a subject in exactly this scope.
    fn ban(&self, scope: &str, subject: &Subject) -> Option<RuleRow> {
        let key = keys::rule(subject, scope, Origin::Policy, RuleAction::Deny.into());
        self.chain
            .row::<RuleRow>(&key)
            .filter(|rule| rule.expires_ms > self.now)
    }

    /// Returns the size in bytes of each row of one space and scope.
    fn sizes(&self, space: Space, scope: &str) -> Vec<usize> {
        let rows = self.chain.rows(space);
        let of_scope = rows.iter().filter(|(key, _)| scope_of(key) == Some(scope));
        of_scope
            .map(|(key, value)| key.len() + value.len())
            .collect()
    }

    fn rule_counts(&self) -> RuleCounts {
        self.chain
            .row(&keys::subtree(Space::RuleCounts, "a"))
            .unwrap()
    }
}

fn guest(number: usize) -> Subject {
    user(&format!("guest-{number}"))
}

/// Returns an IPv6 address in a /48 of its own.
fn ipv6(number: usize) -> Subject {
    Subject::parse("ip", &format!("2001:db8:{number:x}::1")).unwrap()
}

#[test]
fn offence_blocks_on_its_host_and_that_of_a_second_host_blocks_for_the_tenant() {
    let mut tenants = Tenants::with_hosts(2, &policy(THRICE, 1));
    tenants.fail_on([0; 9]);
    assert_eq!(tenants.rules(), ["a/edge/00"]);

    tenants.wait(23 * HOUR);
    tenants.fail_on([1; 3]);
    assert_eq!(tenants.rules(), ["a", "a/edge/01"]);
}

#[test]
fn findings_of_host_keys_make_no_score_and_do_not_add_up_with_trusted_ones() {
    let mut tenants = Tenants::with_hosts(3, &policy(THRICE, 1));
    tenants.fail_on(0..3);
    assert_eq!(tenants.findings(&address()), [0; 4]);

    tenants.report(&["a-1", "a-1"], &address());
    assert!(tenants.rules().is_empty());
    tenants.report(&["a-1"], &address());
    assert_eq!(tenants.rules(), ["a"]);
}

#[test]
fn restricted_event_counts_only_on_its_host_and_leaves_the_tenants_rule_shareable() {
    let mut tenants = Tenants::with_hosts(3, &policy(ONCE, 1));
    let restricted = Event {
        clearance: 1,
        ..tenants.event(&key(0), &address())
    };
    tenants.send_as(0, &[restricted]);
    tenants.fail_on([1]);
    assert_eq!(tenants.rules(), ["a/edge/00", "a/edge/01"]);

    tenants.fail_on([2]);
    assert!(tenants.ban("a", &address()).unwrap().is_shareable);
    assert!(!tenants.ban("a/edge/02", &address()).unwrap().is_shareable);
}

#[test]
fn host_key_signs_neither_commands_nor_evidence_even_if_its_types_list_them() {
    let mut tenants = Tenants::with_hosts(1, &policy(ONCE, 1));
    let amended = Account::new(&key(0), "a", Role::Host, &["*", "Rule.*", "Verdict.*"]);
    tenants.govern(Action::AmendKey(amend(&amended, 10_000)));

    for (name, expected) in [
        ("Evidence.Attach.v1", Code::AuthzDenyType),
        ("Person.Erase.v1", Code::AuthzDenyType),
        ("Rule.Deny.v1", Code::AuthzDenyType),
        ("Verdict.Refute.v1", Code::AuthzDenyType),
        ("Agent.Enforced.v1", Code::AuthnDenyRevoked),
        ("Login.Fail.v1", Code::EventApplied),
    ] {
        let event = Event {
            r#type: name.into(),
            ..tenants.event(&key(0), &address())
        };
        assert_eq!(tenants.send_as(0, &[event]), [expected], "{name}");
    }
}

#[test]
fn renewal_of_a_host_key_is_refused() {
    let mut tenants = Tenants::with_hosts(1, &policy(ONCE, 1));
    let renewal = |name: &str| renew(kid(name), &key_list("successor"), HOUR);
    assert_eq!(
        tenants.propose(renewal(&key(0))),
        Code::GovernanceKeyUnknown
    );
    assert_eq!(tenants.propose(renewal("a-1")), Code::GovernanceApplied);
}

#[test]
fn flood_beyond_2048_subjects_evicts_only_the_rows_of_its_host() {
    let mut tenants = Tenants::with_hosts(2, &policy(THRICE, 1));
    tenants.fail_on([1]);
    tenants.flood(0, 0..2000, guest);
    tenants.flood(0, 2000..2100, guest);
    let rows = ["a/edge/00", "a/edge/01"].map(|scope| tenants.sizes(Space::Subjects, scope).len());
    assert_eq!(rows, [2048, 1]);
}

#[test]
fn large_subject_rows_of_a_host_stay_within_a_mebibyte() {
    let mut tenants = Tenants::with_hosts(1, &policy(THRICE, 64));
    tenants.flood(0, 0..200, guest);
    tenants.flood(0, 200..400, guest);
    let bytes: usize = tenants.sizes(Space::Subjects, "a/edge/00").iter().sum();
    assert!((1_040_000..=1_048_576).contains(&bytes), "{bytes}");
}

#[test]
fn host_adds_1000_counts_an_hour_to_the_fleet_and_its_offences_still_count() {
    let mut tenants = Tenants::with_hosts(2, &policy(THRICE, 1));
    tenants.flood(0, 0..1010, guest);
    assert_eq!(tenants.sizes(Space::Subjects, "a/*").len(), 1000);

    tenants.fail_on([1, 1, 1, 0, 0, 0]);
    assert_eq!(tenants.rules(), ["a", "a/edge/00", "a/edge/01"]);

    tenants.wait(HOUR + 300_000);
    tenants.flood(0, 2000..2001, guest);
    assert_eq!(tenants.sizes(Space::Subjects, "a/*").len(), 1002);
}

#[test]
fn host_gets_2048_rules_of_which_ipv6_and_pending_ones_see_a_part() {
    for (clause, subject, expected) in [
        (ONCE, guest as fn(usize) -> Subject, 2048),
        (ONCE, ipv6, 1536),
        ("action: propose, for: 1h", guest, 1024),
    ] {
        let mut tenants = Tenants::with_hosts(1, &policy(clause, 1));
        tenants.flood(0, 0..expected + 10, subject);
        let only_host_rules = RuleCounts {
            host_rules: expected as u64,
            hosts: 1,
            ..RuleCounts::default()
        };
        assert_eq!(tenants.rule_counts(), only_host_rules);
    }
}

#[test]
fn host_keeps_room_for_128_rules_when_the_tenant_has_none() {
    let mut tenants = Tenants::with_hosts(2, &policy(ONCE, 1));
    tenants.set("rules_max", 200);
    tenants.flood(0, 0..200, guest);
    tenants.flood(1, 200..400, guest);
    let rules = ["a/edge/00", "a/edge/01"].map(|scope| tenants.sizes(Space::Rules, scope).len());
    assert_eq!(rules, [150, 128]);
}

#[test]
fn host_key_is_charged_a_mebibyte_a_minute_and_no_quota_of_a_policy() {
    let mut tenants = Tenants::with_hosts(1, &policy(THRICE, 1));
    tenants.fail_on([0]);
    let [(key, value)] = &tenants.chain.rows(Space::Usage)[..] else {
        panic!("the host key has more than its default quota");
    };
    let rate = decode::<Usage>(key, value).unwrap().bytes.unwrap().rate;
    assert_eq!((rate.amount, rate.period_ms), (1_048_576, 60_000));
}

#[test]
fn host_key_has_4_streams_with_16_bitmaps_and_32_groups_of_marks() {
    let mut tenants = Tenants::with_hosts(1, &policy(THRICE, 1));
    let finding = tenants.event(&key(0), &address());
    let mut send = |stream, seq, severity_id| {
        tenants.send_as(
            0,
            &[Event {
                stream,
                seq,
                severity_id,
                ..finding.clone()
            }],
        )[0]
    };

    for stream in 0..4 {
        assert_eq!(send(stream, 1, 1), Code::EventApplied);
    }
    assert_eq!(send(4, 1, 1), Code::EventTooManyStreams);

    for chunk in 1..=16 {
        assert_eq!(send(0, 1024 * chunk + 2, 1), Code::EventApplied);
    }
    assert_eq!(send(0, 1024 * 17 + 2, 1), Code::EventWindowFull);

    // A conflict passes for a duplicate once its group of marks is gone.
    for group in 1..=32 {
        assert_eq!(send(1, 32 * group + 1, 1), Code::EventApplied);
    }
    assert_eq!(
        [send(1, 1, 2), send(1, 33, 2)],
        [Code::EventSeqUsed, Code::EventSeqTaken]
    );
}

#[test]
fn fifth_source_of_a_host_key_is_refused() {
    let mut tenants = Tenants::with_hosts(1, &policy(THRICE, 1));
    let reports = ["web/1", "web/2", "web/3", "web/4", "web/5"].map(|name| {
        tenants.chain.source_report(
            &account(&key(0)),
            name,
            SourceReport::default(),
            tenants.now,
        )
    });
    assert_eq!(tenants.send_as(0, &reports[..4]), [Code::AgentApplied; 4]);
    assert_eq!(tenants.send_as(0, &reports[4..]), [Code::SourceTooMany]);
}

#[test]
fn one_lift_ends_the_rules_of_40_hosts_of_which_the_state_names_the_first_32() {
    let blocking = |tenants: &Tenants| {
        let row: BlockingHosts = tenants
            .chain
            .row(&keys::blocking_hosts("a", &address()))
            .unwrap();
        (
            row.hosts,
            row.first
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        )
    };
    let mut tenants = Tenants::with_hosts(40, &policy(ONCE, 1));
    tenants.fail_on((0..40).map(|turn| turn * 7 % 40));
    assert_eq!(blocking(&tenants), (40, (0..32).map(path).collect()));

    for host in [0, 39, 32] {
        assert_eq!(
            tenants.request("a-operator", "Lift", &path(host), &address()),
            Code::EventApplied
        );
    }
    assert_eq!(
        blocking(&tenants),
        (37, (1..32).chain([33]).map(path).collect())
    );

    tenants.wait(1);
    tenants.fail_on([0, 39, 32]);
    assert_eq!(tenants.rules().len(), 41);
    assert_eq!(
        tenants.request("a-operator", "Lift", "a", &address()),
        Code::EventApplied
    );
    for space in [
        Space::Rules,
        Space::Scopes,
        Space::HostRules,
        Space::BlockingHosts,
    ] {
        assert_eq!(tenants.chain.rows(space), [], "{space:?}");
    }
}

#[test]
fn verdict_ends_the_rules_that_cite_its_event_and_leaves_those_of_other_hosts() {
    let mut tenants = Tenants::with_hosts(2, &policy(ONCE, 1));
    tenants.fail_on([0]);
    let finding = tenants.event(&key(1), &address());
    tenants.send_as(1, std::slice::from_ref(&finding));
    assert_eq!(tenants.rules(), ["a", "a/edge/00", "a/edge/01"]);

    tenants.refute_id(&address(), id(&finding));
    assert_eq!(tenants.rules(), ["a/edge/00"]);
}

#[test]
fn withdrawal_with_agents_ends_all_rules_that_their_host_keys_helped_to_cause() {
    let mut tenants = Tenants::with_hosts(2, &policy(ONCE, 1));
    tenants.fail_on(0..2);
    tenants.govern(withdraw_ticket(kid(&ticket(0)), false));
    assert_eq!(tenants.rules(), ["a", "a/edge/00", "a/edge/01"]);

    tenants.govern(withdraw_ticket(kid(&ticket(0)), true));
    assert_eq!(tenants.rules(), ["a/edge/01"]);
}

#[test]
fn stolen_agent_key_takes_its_host_key_and_that_keys_rules_with_it() {
    let mut tenants = Tenants::with_hosts(2, &policy(ONCE, 1));
    tenants.fail_on(0..2);
    tenants.govern(revoke_stolen(kid(&path(0))));
    assert_eq!(tenants.rules(), ["a/edge/01"]);

    let finding = tenants.event(&key(0), &address());
    assert_eq!(tenants.send_as(0, &[finding]), [Code::AuthnDenyRevoked]);
}

#[test]
fn removal_ends_the_host_key_and_deletes_its_subject_rows_but_not_its_rules() {
    let mut tenants = Tenants::with_hosts(2, &policy(ONCE, 1));
    tenants.fail_on([0]);
    assert_eq!(tenants.sizes(Space::Subjects, "a/edge/00").len(), 1);

    tenants.govern(remove_agent(&path(0), kid(&path(0))));
    tenants.wait(1);
    assert_eq!(tenants.sizes(Space::Subjects, "a/edge/00").len(), 0);
    let finding = tenants.event(&key(0), &address());
    assert_eq!(tenants.send_as(0, &[finding]), [Code::AuthnDenyRevoked]);

    // The offence of the removed host no longer counts for the tenant.
    tenants.fail_on([1]);
    assert_eq!(tenants.rules(), ["a/edge/00", "a/edge/01"]);
    assert_eq!(tenants.rule_counts().hosts, 1);
}
