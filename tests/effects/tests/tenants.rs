//! Tests that the findings of one tenant bind no other tenant, unless the chain shares findings.

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, governance, signed, with_rule_request, with_verdict};
use cybermesh_effects::system_items::parameters;
use cybermesh_effects::{Account, Setup, TestChain};
use cybermesh_executor::rows::{Conduct, RuleRow, Space, decode, keys};
use cybermesh_executor::score::ScoreRow;
use cybermesh_executor::subject::Subject;
use cybermesh_executor::view::{LAST_HASH, View as _};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_proto::{Code, Digest};

const NOW: u64 = BEGIN_MS + 1000;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

/// A chain with the detectors `a-1`, `a-2`, `b-1`, `b-2`, `c-1` and `c-2`, and an analyst and an operator for each
/// of the tenants `a`, `b` and `c`.
struct Tenants {
    chain: TestChain,
    now: u64,
    /// The last sequence number or nonce. Streams tolerate the gaps.
    number: u64,
}

fn account(name: &str) -> Account {
    match name.split_once('-').unwrap() {
        (tenant, "analyst") => Account::analyst(name, tenant),
        (tenant, "operator") => Account::operator(name, tenant),
        (tenant, _) => Account::producer(name, tenant),
    }
}

fn user(name: &str) -> Subject {
    Subject::parse("user", name).unwrap()
}

fn producer(name: &str) -> Subject {
    Subject::parse("producer", &account(name).kid().to_string()).unwrap()
}

impl Tenants {
    fn new() -> Self {
        let of_tenant =
            |tenant: &str| ["1", "2", "analyst", "operator"].map(|job| account(&format!("{tenant}-{job}")));
        let accounts = ["a", "b", "c"].into_iter().flat_map(of_tenant).collect();
        Self { chain: TestChain::new(&Setup { accounts, ..Setup::default() }), now: NOW, number: 0 }
    }

    fn set(&mut self, name: &str, value: u64) {
        self.number += 1;
        let action = parameters(&[(name, value)]);
        let item = governance(self.chain.chain.id, 1000, self.number, action, &["admin-1", "admin-2"]);
        assert_eq!(self.chain.block(self.now, vec![item]), [Code::GovernanceApplied]);
    }

    fn event(&mut self, name: &str, subject: &Subject) -> Event {
        self.number += 1;
        let Subject { kind, value } = subject;
        let event = event(&account(name), 0, self.number, self.now, kind.as_str(), value.as_str());
        Event { severity_id: 6, ..event }
    }

    /// Decides a block with one fatal finding of each detector, and returns the findings.
    fn report(&mut self, names: &[&str], subject: &Subject) -> Vec<Item> {
        let items: Vec<_> =
            names.iter().map(|name| signed(&account(name), &self.event(name, subject))).collect();
        assert_eq!(self.chain.block(self.now, items.clone()), vec![Code::EventApplied; names.len()]);
        items
    }

    fn refute(&mut self, analyst: &str, subject: &Subject, finding: &Item) -> Code {
        let verdict =
            with_verdict(self.event(analyst, subject), "Verdict.Refute.v1", finding.identity().unwrap());
        self.chain.block(self.now, vec![signed(&account(analyst), &verdict)])[0]
    }

    fn wait(&mut self, ms: u64) {
        self.now += ms;
        self.chain.block(self.now, Vec::new());
    }

    /// Lists all rules as `scope of the key>scope of the rule`.
    fn rules(&self) -> Vec<String> {
        let mut rules = Vec::new();
        for row in self.chain.store.scan(Space::Rules as u8, &Digest::ZERO, &LAST_HASH).unwrap() {
            let row = row.unwrap();
            let rule: RuleRow = decode(&row.key, &row.value).unwrap();
            rules.push(format!("{}>{}", keys::scope_of(&row.key).unwrap(), rule.scope));
        }
        rules.sort();
        rules
    }

    /// Counts the findings in the scores of `a`, `b`, `c` and `*`.
    fn findings(&self, subject: &Subject) -> [usize; 4] {
        let row = |scope: &str| self.chain.row::<ScoreRow>(&keys::score(scope, subject)).unwrap_or_default();
        ["a", "b", "c", "*"].map(|scope| row(scope).contributions.len())
    }

    fn is_quarantined(&self, name: &str) -> bool {
        let conduct = self.chain.row::<Conduct>(&keys::by_kid(Space::Conduct, &account(name).kid()));
        conduct.is_some_and(|conduct| conduct.quarantined != 0)
    }
}

#[test]
fn findings_of_two_tenants_never_make_a_rule_for_a_third() {
    let mut tenants = Tenants::new();
    tenants.report(&["a-1", "b-1"], &user("eve"));
    assert!(tenants.rules().is_empty(), "two tenants do not corroborate each other");
    tenants.report(&["a-2", "b-2"], &user("eve"));
    assert_eq!(tenants.rules(), ["a>a", "b>b"]);
    assert_eq!(tenants.findings(&user("eve")), [2, 2, 0, 0]);
}

#[test]
fn shared_findings_of_two_tenants_make_a_rule_for_all() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.report(&["a-1", "a-2"], &user("eve"));
    assert_eq!(tenants.rules(), ["*>a"], "the findings of one tenant still bind only that tenant");
    tenants.report(&["b-1"], &user("eve"));
    assert_eq!(tenants.rules(), ["*>*"]);
    assert_eq!(tenants.findings(&user("eve")), [0, 0, 0, 3]);
}

#[test]
fn shared_findings_of_two_tenants_count_more_than_two_of_one() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.set("corroboration", 4);
    tenants.report(&["a-1", "a-2"], &user("eve"));
    assert!(tenants.rules().is_empty());
    tenants.report(&["a-1", "b-1"], &user("mallory"));
    assert_eq!(tenants.rules(), ["*>*"]);
}

#[test]
fn verdict_reaches_only_the_findings_of_its_tenant() {
    for (shared, refusal) in [(0, Code::VerdictUnknown), (1, Code::VerdictTenant)] {
        let mut tenants = Tenants::new();
        tenants.set("shared_findings", shared);
        let findings = tenants.report(&["a-1", "a-2"], &user("eve"));
        assert_eq!(tenants.refute("b-analyst", &user("eve"), &findings[0]), refusal);
        assert_eq!(tenants.rules().len(), 1);
        assert_eq!(tenants.refute("a-analyst", &user("eve"), &findings[0]), Code::EventApplied);
        assert!(tenants.rules().is_empty());
    }
}

#[test]
fn tenant_quarantines_a_foreign_producer_only_through_shared_findings() {
    let mut tenants = Tenants::new();
    tenants.report(&["a-1", "a-2"], &producer("b-1"));
    assert_eq!(tenants.rules(), ["a>a"]);
    assert!(!tenants.is_quarantined("b-1"));
    tenants.set("shared_findings", 1);
    tenants.report(&["a-1", "a-2"], &producer("b-1"));
    assert!(tenants.is_quarantined("b-1"));
}

#[test]
fn end_of_a_foreign_rule_does_not_end_a_quarantine() {
    let mut tenants = Tenants::new();
    tenants.report(&["a-1", "a-2"], &producer("b-analyst"));
    tenants.wait(HOUR / 2);
    tenants.report(&["b-1", "b-2"], &producer("b-analyst"));
    tenants.wait(HOUR / 2);
    assert_eq!(tenants.rules(), ["b>b"]);
    assert!(tenants.is_quarantined("b-analyst"));
}

#[test]
fn quarantine_from_two_scores_ends_with_the_second_rule() {
    for first in [0, 1] {
        let mut tenants = Tenants::new();
        for shared in [first, 1 - first] {
            assert_eq!(tenants.is_quarantined("b-analyst"), shared != first);
            tenants.set("shared_findings", shared);
            let reporters = if shared == 0 { ["b-1", "b-2"] } else { ["a-1", "c-1"] };
            tenants.report(&reporters, &producer("b-analyst"));
            tenants.wait(HOUR / 2);
        }
        assert_eq!((tenants.rules().len(), tenants.is_quarantined("b-analyst")), (1, true));
        tenants.wait(HOUR / 2);
        assert_eq!((tenants.rules().len(), tenants.is_quarantined("b-analyst")), (0, false));
    }
}

#[test]
fn tenant_never_has_two_automatic_rules_about_one_subject() {
    let mut tenants = Tenants::new();
    for (shared, expected) in [(0, "a>a"), (1, "*>a"), (0, "a>a")] {
        tenants.set("shared_findings", shared);
        tenants.report(&["a-1", "a-2"], &user("eve"));
        assert_eq!(tenants.rules(), [expected]);
    }
}

#[test]
fn rule_keeps_the_joint_score_and_that_of_its_own_tenant_from_expiring() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.report(&["c-1"], &user("eve"));
    tenants.set("shared_findings", 0);
    tenants.report(&["a-1", "b-1"], &user("eve"));
    let request = RuleRequest { ttl_ms: 15 * DAY, reason: "test".into(), ..RuleRequest::default() };
    let deny = with_rule_request(tenants.event("a-operator", &user("eve")), "Rule.Deny.v1", &request);
    tenants.chain.block(NOW, vec![signed(&account("a-operator"), &deny)]);
    tenants.wait(14 * DAY);
    tenants.report(&["a-1", "b-1"], &user("new"));
    assert_eq!(tenants.findings(&user("eve")), [1, 0, 0, 1]);
}

#[test]
fn automatic_rule_keeps_only_its_own_score_from_expiring() {
    let mut tenants = Tenants::new();
    tenants.set("rule_ttl_ms", 15 * DAY);
    tenants.report(&["a-1", "a-2", "b-1"], &user("eve"));
    tenants.wait(14 * DAY);
    tenants.report(&["c-1"], &user("new"));
    assert_eq!(tenants.findings(&user("eve")), [2, 0, 0, 0]);
}
