//! Tests that the findings of one tenant bind no other tenant, unless the chain shares findings.

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, governance, signed, with_rule_request, with_verdict};
use cybermesh_effects::system_items::{grant, parameters, register, set_principal};
use cybermesh_effects::{Account, Setup, TestChain};
use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::rows::{Conduct, RuleRow, Space, decode, keys};
use cybermesh_model::score::ScoreRow;
use cybermesh_model::subject::Subject;
use cybermesh_proto::Code;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_proto::state_proof::scope_of;

const NOW: u64 = BEGIN_MS + 1000;
pub const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

/// A chain with the detectors `a-1`, `a-2`, `b-1`, `b-2`, `c-1` and `c-2`, and an analyst and an operator for each
/// of the tenants `a`, `b` and `c`. The operator of `c` may request the rules of all tenants.
#[derive(Clone)]
pub struct Tenants {
    pub chain: TestChain,
    pub now: u64,
    /// The last sequence number or nonce. Streams tolerate the gaps.
    number: u64,
}

pub fn account(name: &str) -> Account {
    match name.split_once('-').unwrap() {
        (tenant, "analyst") => Account::analyst(name, tenant),
        ("c", "operator") => Account::operator(name, "c").all_tenants(),
        (tenant, "operator") => Account::operator(name, tenant),
        (tenant, _) => Account::producer(name, tenant),
    }
}

pub fn user(name: &str) -> Subject {
    Subject::parse("user", name).unwrap()
}

pub fn producer(name: &str) -> Subject {
    Subject::parse("producer", &account(name).kid().to_string()).unwrap()
}

impl Tenants {
    pub fn new() -> Self {
        let of_tenant =
            |tenant: &str| ["1", "2", "analyst", "operator"].map(|job| account(&format!("{tenant}-{job}")));
        let accounts = ["a", "b", "c"].into_iter().flat_map(of_tenant).collect();
        Self { chain: TestChain::new(&Setup { accounts, ..Setup::default() }), now: NOW, number: 0 }
    }

    pub fn set(&mut self, name: &str, value: u64) {
        self.govern(parameters(&[(name, value)]));
    }

    pub fn govern(&mut self, action: Action) {
        assert_eq!(self.propose(action), Code::GovernanceApplied);
    }

    /// Decides a transaction of a quorum.
    pub fn propose(&mut self, action: Action) -> Code {
        self.number += 1;
        let item = governance(self.chain.chain.id, 1000, self.number, action, &["admin-1", "admin-2"]);
        self.chain.block(self.now, vec![item])[0]
    }

    pub fn event(&mut self, name: &str, subject: &Subject) -> Event {
        self.number += 1;
        let Subject { kind, value } = subject;
        let event = event(&account(name), 0, self.number, self.now, kind.as_str(), value.as_str());
        Event { severity_id: 6, ..event }
    }

    /// Returns one fatal finding of each detector.
    pub fn items(&mut self, names: &[&str], subject: &Subject) -> Vec<Item> {
        names.iter().map(|name| signed(&account(name), &self.event(name, subject))).collect()
    }

    /// Decides a request to deny a subject for an hour, or to lift that rule.
    pub fn request(&mut self, operator: &str, word: &str, scope: &str, subject: &Subject) -> Code {
        let (word, ttl_ms, action) = match word {
            "Lift" => (word, 0, 1),
            "Unallow" => ("Lift", 0, 2),
            _ => (word, HOUR, 0),
        };
        let request = RuleRequest {
            scope: scope.into(),
            ttl_ms,
            action,
            reason: "test".into(),
            priority: 0,
            proposal: Vec::new(),
        };
        let event = with_rule_request(self.event(operator, subject), &format!("Rule.{word}.v1"), &request);
        self.chain.block(self.now, vec![signed(&account(operator), &event)])[0]
    }

    /// Decides a block with one fatal finding of each detector, and returns the findings.
    pub fn report(&mut self, names: &[&str], subject: &Subject) -> Vec<Item> {
        let items = self.items(names, subject);
        assert_eq!(self.chain.block(self.now, items.clone()), vec![Code::EventApplied; names.len()]);
        items
    }

    pub fn refute(&mut self, analyst: &str, subject: &Subject, finding: &Item) -> Code {
        let verdict =
            with_verdict(self.event(analyst, subject), "Verdict.Refute.v1", finding.identity().unwrap());
        self.chain.block(self.now, vec![signed(&account(analyst), &verdict)])[0]
    }

    pub fn wait(&mut self, ms: u64) {
        self.now += ms;
        self.chain.block(self.now, Vec::new());
    }

    pub fn rule_rows(&self) -> Vec<RuleRow> {
        self.chain.rows(Space::Rules).iter().map(|(key, value)| decode(key, value).unwrap()).collect()
    }

    /// Lists the scopes of all rules, ascending.
    pub fn rules(&self) -> Vec<String> {
        let mut scopes = Vec::new();
        for (key, value) in self.chain.rows(Space::Rules) {
            let rule: RuleRow = decode(&key, &value).unwrap();
            assert_eq!(scope_of(&key), Some(rule.scope.as_str()), "a rule lies in the scope that it binds");
            scopes.push(rule.scope.to_string());
        }
        scopes
    }

    /// Lists the scores of a subject that hold a rule, as `scope of the score>scope of the rule`.
    pub fn holders(&self, subject: &Subject) -> Vec<String> {
        let held = |scope: &str| {
            Some(format!("{scope}>{}", self.chain.row::<ScoreRow>(&keys::score(scope, subject))?.rule?))
        };
        ["*", "a", "b", "c"].into_iter().filter_map(held).collect()
    }

    /// Counts the findings in the scores of `a`, `b`, `c` and `*`.
    pub fn findings(&self, subject: &Subject) -> [usize; 4] {
        let row = |scope: &str| self.chain.row::<ScoreRow>(&keys::score(scope, subject)).unwrap_or_default();
        ["a", "b", "c", "*"].map(|scope| row(scope).contributions.len())
    }

    fn is_quarantined(&self, name: &str) -> bool {
        let conduct = self.chain.row::<Conduct>(&keys::conduct(account(name).id()));
        conduct.is_some_and(|conduct| conduct.quarantined != 0)
    }
}

#[test]
fn findings_of_two_tenants_never_make_a_rule_for_a_third() {
    let mut tenants = Tenants::new();
    tenants.report(&["a-1", "b-1"], &user("eve"));
    assert!(tenants.rules().is_empty(), "two tenants do not corroborate each other");
    tenants.report(&["a-2", "b-2"], &user("eve"));
    assert_eq!(tenants.rules(), ["a", "b"]);
    assert_eq!(tenants.findings(&user("eve")), [2, 2, 0, 0]);
}

#[test]
fn shared_findings_of_two_tenants_make_a_rule_for_all() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.report(&["a-1", "a-2"], &user("eve"));
    assert_eq!(tenants.rules(), ["a"], "the findings of one tenant still bind only that tenant");
    tenants.report(&["b-1"], &user("eve"));
    assert_eq!(tenants.rules(), ["*"]);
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
    assert_eq!(tenants.rules(), ["*"]);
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
fn only_a_rule_for_all_tenants_quarantines_a_foreign_producer() {
    let mut tenants = Tenants::new();
    tenants.report(&["a-1", "a-2"], &producer("b-1"));
    assert_eq!(tenants.rules(), ["a"]);
    assert!(!tenants.is_quarantined("b-1"));
    tenants.set("shared_findings", 1);
    tenants.report(&["a-1", "a-2"], &producer("b-1"));
    assert!(!tenants.is_quarantined("b-1"), "the rule of the joint score binds only the tenant a");
    tenants.report(&["c-1"], &producer("b-1"));
    assert!(tenants.is_quarantined("b-1"));
}

#[test]
fn end_of_a_foreign_rule_does_not_end_a_quarantine() {
    let mut tenants = Tenants::new();
    tenants.report(&["a-1", "a-2"], &producer("b-analyst"));
    tenants.wait(DAY);
    tenants.report(&["b-1", "b-2"], &producer("b-analyst"));
    tenants.wait(DAY);
    assert_eq!(tenants.rules(), ["b"]);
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
            tenants.wait(DAY);
        }
        assert_eq!((tenants.rules().len(), tenants.is_quarantined("b-analyst")), (1, true));
        tenants.wait(DAY);
        assert_eq!((tenants.rules().len(), tenants.is_quarantined("b-analyst")), (0, false));
    }
}

#[test]
fn tenant_never_has_two_automatic_rules_about_one_subject() {
    let mut tenants = Tenants::new();
    for (shared, expected) in [(0, "a>a"), (1, "*>a"), (0, "a>a")] {
        tenants.set("shared_findings", shared);
        tenants.report(&["a-1", "a-2"], &user("eve"));
        assert_eq!(tenants.rules(), ["a"]);
        assert_eq!(tenants.holders(&user("eve")), [expected]);
    }
}

#[test]
fn rule_of_the_joint_score_moves_to_the_scope_that_it_binds() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.report(&["a-1", "a-2"], &user("eve"));
    assert_eq!([tenants.rules(), tenants.holders(&user("eve"))], [["a"], ["*>a"]]);
    tenants.report(&["b-1"], &user("eve"));
    assert_eq!([tenants.rules(), tenants.holders(&user("eve"))], [["*"], ["*>*"]]);
    tenants.wait(3 * DAY);
    assert_eq!((tenants.rules().len(), tenants.holders(&user("eve")).len()), (0, 0));
}

#[test]
fn only_the_findings_of_a_tenant_delete_its_expired_scores() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.report(&["c-1"], &user("eve"));
    tenants.set("shared_findings", 0);
    tenants.report(&["a-1", "b-1"], &user("eve"));
    tenants.wait(14 * DAY);
    for (shared, detector, left) in
        [(0, "c-1", [1, 1, 0, 1]), (0, "a-1", [0, 1, 0, 1]), (1, "b-1", [0, 1, 0, 0])]
    {
        tenants.set("shared_findings", shared);
        tenants.report(&[detector], &user("new"));
        assert_eq!(tenants.findings(&user("eve")), left, "{detector}");
    }
}

#[test]
fn automatic_rule_keeps_its_own_score_until_it_ends() {
    let mut tenants = Tenants::new();
    tenants.set("rule_ttl_ms", 30 * DAY);
    tenants.report(&["a-1", "a-2", "b-1"], &user("eve"));
    tenants.wait(14 * DAY);
    tenants.report(&["a-1", "b-1"], &user("new"));
    assert_eq!(tenants.findings(&user("eve")), [2, 0, 0, 0]);
    tenants.wait(DAY);
    tenants.report(&["a-1"], &user("new"));
    assert_eq!(tenants.findings(&user("eve")), [0, 0, 0, 0]);
}

#[test]
fn rule_for_a_tenant_is_refused_until_its_first_key_or_grant() {
    let by_key = register(&Account::producer("det", "d"));
    let by_grant = set_principal("cert:ann", 0, &[grant("viewer", "d")], &[]);
    for action in [by_key, by_grant] {
        let mut tenants = Tenants::new();
        assert_eq!(tenants.request("a-operator", "Deny", "d", &user("eve")), Code::RuleScope);
        for word in ["Deny", "Lift"] {
            assert_eq!(tenants.request("c-operator", word, "d", &user("eve")), Code::RuleTenant);
        }
        assert!(!tenants.chain.store.tree().has_tenant("d"));
        tenants.govern(action);
        assert!(tenants.chain.store.tree().has_tenant("d"));
        assert_eq!(tenants.request("c-operator", "Deny", "d", &user("eve")), Code::EventApplied);
        assert_eq!(tenants.rules(), ["d"]);
    }
}
