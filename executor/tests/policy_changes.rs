//! Tests the changes of policies: their revisions, their bounds, and the review of the rules that follows.

use cybermesh_effects::items::governance;
use cybermesh_effects::policy_load::{for_worst, worst};
use cybermesh_executor::tree::{part, prove};
use cybermesh_model::condition::{
    Condition, FlagField, Likeness, Node, NumberField, Operand, Order, TextField,
};
use cybermesh_model::policy::{Policy, check_totals};
use cybermesh_model::rows::{Held, Mode, Origin, Policies, Review, Revision, RuleAction, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::Code;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::limits::{ADMINISTRATORS_MAX, GOVERNANCE_BYTES_MAX, POLICY_BYTES_MAX, VALUE_BYTES_MAX};
use cybermesh_proto::message::pb::control::v1::SetPolicy;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::snapshot::{PartRequest, TreeName};
use cybermesh_proto::state_proof::{StateProof, subtree_of};
use cybermesh_proto::wire::{Blob, Text, decode_canonical, encode_canonical};
use cybermesh_verify::check_state;

use crate::policies::{at_once, ssh};
use crate::site::{DAY, EVE, MINUTE, Site, on_failure, policy, sign, subject};
use crate::years::continued;

const FLAG: Node = Node::Flag(FlagField::Encrypted);

#[test]
fn revisions_count_all_changes_of_a_tenant_and_each_keeps_its_text() {
    let mut site = Site::with(&ssh(20));
    let leaf: AuditLeaf = decode_canonical(&site.last.audit_leaves[0]).unwrap();
    assert!(matches!(leaf.entry, AuditEntry::GovernanceChange(change) if change.name.as_str() == "acme/ssh"));
    site.put("acme/other", "", Mode::Shadow);
    site.put("acme/ssh", &ssh(20), Mode::Removed);
    assert_eq!(site.policies("acme").named("ssh"), None);
    site.enable("acme/ssh", &ssh(5));
    let history =
        [1, 2, 3, 4].map(|number| site.chain.row::<Revision>(&keys::revision("acme", number)).unwrap());
    let modes = history.each_ref().map(|revision| revision.mode);
    assert_eq!(modes, [Mode::Enabled, Mode::Shadow, Mode::Removed, Mode::Enabled]);
    assert_eq!(*history[0].policy, policy("acme/ssh", &ssh(20)));
    assert_eq!(site.policies("acme").current, [history[1].clone(), history[3].clone()]);
}

#[test]
fn change_that_names_another_revision_is_stale() {
    let mut site = Site::with(&ssh(20));
    let delayed = site.change(&policy("acme/ssh", ""), Mode::Disabled);
    site.enable("acme/ssh", &ssh(10));
    let before = site.policies("acme");
    for revision in [0, delayed.revision, 3] {
        let change = SetPolicy { revision, ..delayed.clone() };
        assert_eq!(site.govern(Action::SetPolicy(change)), Code::GovernanceStaleRevision);
    }
    assert_eq!(site.policies("acme"), before);
}

#[test]
fn policy_acts_from_the_next_item_of_its_block() {
    let mut site = Site::new();
    let change = site.change(&policy("acme/ssh", &on_failure("action: reject")), Mode::Enabled);
    let [before, after] = [(); 2].map(|()| sign(&site.event("det", EVE)));
    let items = vec![before, site.transaction(Action::SetPolicy(change)), after];
    assert_eq!(site.block(items), [Code::EventApplied, Code::GovernanceApplied, Code::PolicyDenied]);
}

/// Returns a policy whose only clause has this condition.
fn with_nodes(name: &str, nodes: Vec<Node>) -> Policy {
    let mut policy = policy(&format!("acme/{name}"), &on_failure("action: count"));
    policy.clauses[0].condition = Condition(nodes);
    policy
}

fn nested(levels: u16) -> Vec<Node> {
    (1..levels).rev().map(Node::Not).chain([FLAG]).collect()
}

#[test]
fn executor_refuses_a_tree_that_the_compiler_would_not_write() {
    let title = || Operand::Field(TextField::Title);
    let net = |text| subject(text).net().unwrap();
    let invalid = [
        vec![FLAG, FLAG],
        vec![Node::All(2), FLAG],
        vec![Node::All(2), Node::Any(2), FLAG, FLAG],
        vec![Node::Not(0)],
        vec![Node::Not(2), FLAG, FLAG],
        nested(17),
        vec![Node::OneOf((title(), vec!["b".into(), "a".into()]))],
        vec![Node::Text((title(), Likeness::Equal, Operand::Literal("a\u{202e}b".into())))],
        vec![Node::Text((Operand::Label("Upper".into()), Likeness::Equal, title()))],
        vec![Node::Group("\" || true".into())],
        vec![Node::Within(vec![net("10.0.0.0/8"), net("10.1.0.0/16")])],
    ];
    let mut site = Site::new();
    for nodes in invalid {
        let code = site.try_policy(&with_nodes("ssh", nodes.clone()), Mode::Enabled);
        assert_eq!(code, Code::GovernancePolicy, "{nodes:?}");
    }
    for nodes in [nested(16), vec![Node::Within(vec![net("10.0.0.0/8"), net("11.1.0.0/16")])]] {
        assert_eq!(site.try_policy(&with_nodes("ssh", nodes), Mode::Enabled), Code::GovernanceApplied);
    }
}

#[test]
fn executor_refuses_invalid_fields_and_bytes() {
    let faults: [fn(&mut Policy); 9] = [
        |policy| policy.protected.push(subject(EVE)),
        |policy| policy.id.tenant = Text::new("nobody").unwrap(),
        |policy| policy.id.name = Text::new("a/b").unwrap(),
        |policy| policy.clauses.push(policy.clauses[0].clone()),
        |policy| policy.clauses[0].trigger = None,
        |policy| policy.clauses[0].trigger.as_mut().unwrap().count = 0,
        |policy| policy.clauses[0].trigger.as_mut().unwrap().within_ms = DAY + 1,
        |policy| policy.clauses[0].trigger.as_mut().unwrap().for_ms.clear(),
        |policy| policy.never_block.push(Subject { kind: Text::new("ip").unwrap(), ..subject("eve") }),
    ];
    let mut site = Site::new();
    for (number, fault) in faults.into_iter().enumerate() {
        let mut policy = policy("acme/ssh", &ssh(20));
        fault(&mut policy);
        assert_eq!(site.try_policy(&policy, Mode::Enabled), Code::GovernancePolicy, "fault {number}");
    }
    let mut change = site.change(&policy("acme/ssh", &ssh(20)), Mode::Enabled);
    change.policy.push(0);
    assert_eq!(site.govern(Action::SetPolicy(change)), Code::GovernancePolicy);
    assert_eq!(site.policies("acme"), Policies::default());
}

#[test]
fn policies_of_a_tenant_share_each_bound_even_when_disabled() {
    fn tests(node: Node, count: usize) -> Policy {
        with_nodes("a", [vec![Node::All(count as u16)], vec![node; count]].concat())
    }
    fn rules(fields: &str, count: usize) -> Policy {
        let mut policy = policy("acme/a", &on_failure(fields));
        policy.clauses = vec![policy.clauses[0].clone(); count];
        for (number, rule) in policy.clauses.iter_mut().enumerate() {
            rule.name = Text::new(&number.to_string()).unwrap();
        }
        policy
    }
    const TITLE: Operand = Operand::Field(TextField::Title);
    type Build = fn(usize) -> Policy;
    let bounds: [(usize, Build); 8] = [
        (64, |count| rules("action: count", count)),
        (4, |count| rules("count: 100, within: 1m, action: block, for: 1h", count)),
        (16, |count| rules("count: 2, distinct: event.title, within: 1m, action: block, for: 1h", count)),
        (1024, |count| tests(FLAG, count - 1)),
        (256, |count| tests(Node::Group("a".into()), count)),
        (16, |count| tests(Node::Text((TITLE, Likeness::Contains, TITLE)), count)),
        (4096, |count| tests(Node::OneOf((TITLE, (0..count).map(|at| format!("{at:04}")).collect())), 1)),
        (16, |count| policy("acme/a", &format!("quotas: [{}]", "{per: tenant, events: 1/s},".repeat(count)))),
    ];
    for (number, (most, build)) in bounds.into_iter().enumerate() {
        let mut site = Site::new();
        assert_eq!(site.try_policy(&build(most - 1), Mode::Disabled), Code::GovernanceApplied, "{number}");
        for (count, code) in [(2, Code::GovernancePolicy), (1, Code::GovernanceApplied)] {
            let second = Policy { id: policy("acme/b", "").id, ..build(count) };
            assert_eq!(site.try_policy(&second, Mode::Enabled), code, "bound {number}");
        }
    }
}

#[test]
fn only_one_enabled_policy_of_a_tenant_sets_the_weight() {
    let mut site = Site::with("weight: 2");
    assert_eq!(site.try_policy(&policy("acme/second", "weight: 2"), Mode::Enabled), Code::GovernancePolicy);
    site.put("acme/second", "weight: 2", Mode::Shadow);
}

#[test]
fn executor_refuses_a_reject_an_ignore_or_a_quota_that_reads_the_score_or_the_conduct() {
    let mut site = Site::new();
    for field in [NumberField::Score, NumberField::Producers, NumberField::Conduct] {
        let condition = Condition(vec![Node::Number((field, Order::AtLeast, 1))]);
        let mut deny = policy("acme/ssh", &on_failure("action: reject"));
        deny.clauses[0].condition = condition.clone();
        let mut ignore = policy("acme/ssh", &on_failure("action: ignore"));
        ignore.clauses[0].require = Some(condition.clone());
        let mut quota = policy("acme/ssh", "quotas: [{per: tenant, events: 1/s}]");
        quota.quotas[0].condition = condition.clone();

        for policy in [deny, ignore, quota] {
            assert_eq!(site.try_policy(&policy, Mode::Enabled), Code::GovernancePolicy, "{policy:?}");
        }
        assert_eq!(site.try_policy(&with_nodes("ssh", condition.0), Mode::Enabled), Code::GovernanceApplied);
    }
}

/// Expects that a proof and a snapshot's part can carry a row.
fn expect_provable(site: &Site, key: &[u8]) {
    let (store, height) = (&site.chain.store, site.chain.parent.height);
    let proof = prove(store, height, key).unwrap();
    let proof: StateProof = decode_canonical(&encode_canonical(&proof)).unwrap();
    check_state(&proof, &site.last.decision).unwrap();
    assert!(proof.value.is_some());
    let request = PartRequest::all(height, TreeName::new(subtree_of(key).unwrap().to_vec()).unwrap());
    assert!(part(store, &request).unwrap().unwrap().rows.iter().any(|(found, _)| found.as_slice() == key));
}

/// Adds entries to `never_block` of the first policy until the policies have exactly the greatest size.
pub fn filled(mut policies: Vec<Policy>) -> Vec<Policy> {
    let room = |policies: &[Policy]| {
        POLICY_BYTES_MAX - policies.iter().map(|policy| encode_canonical(policy).len()).sum::<usize>()
    };
    while room(&policies) > 250 {
        policies[0].never_block.push(subject(&"u".repeat(100)));
    }
    let rest = room(&policies) - 8;
    policies[0].never_block.push(subject(&"u".repeat(rest)));
    assert_eq!((room(&policies), check_totals(&Vec::from_iter(&policies))), (0, Ok(())));
    policies
}

#[test]
fn largest_policy_fits_a_transaction_of_all_administrators() {
    let mut site = Site::new();
    let mut largest = filled(worst("acme", 1)).remove(0);
    let names = Vec::from_iter((0..ADMINISTRATORS_MAX).map(|number| format!("admin-{number}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let change = Action::SetPolicy(site.change(&largest, Mode::Enabled));
    let item = governance(site.chain.chain.id, site.chain.until_ms(), 1, change, &names);
    assert!(item.bytes().len() + VALUE_BYTES_MAX <= GOVERNANCE_BYTES_MAX);
    assert_eq!(site.try_policy(&largest, Mode::Enabled), Code::GovernanceApplied);
    expect_provable(&site, &keys::revision("acme", 1));
    assert_eq!(site.try_policy(&policy("acme/more", ""), Mode::Enabled), Code::GovernancePolicy);
    largest.version.push('1');
    assert!(largest.check().is_err());
}

#[test]
fn largest_row_of_policies_fits_its_limit_and_a_proof() {
    let mut site = Site::new();
    for policy in filled(worst("acme", 16)) {
        assert_eq!(site.try_policy(&policy, Mode::Enabled), Code::GovernanceApplied);
    }
    expect_provable(&site, &keys::subtree(Space::Policies, "acme"));
    let mut row = site.policies("acme");
    for revision in &mut row.current {
        revision.number = 1 << 62;
        revision.reason = Blob::new(vec![b'r'; VALUE_BYTES_MAX]).unwrap();
        decode_canonical::<Revision>(&encode_canonical(revision)).unwrap();
    }
    decode_canonical::<Policies>(&encode_canonical(&row)).unwrap();
}

#[test]
fn tenant_has_at_most_twenty_policies() {
    let mut site = Site::new();
    (0..20).for_each(|number| site.put(&format!("acme/p{number}"), "", Mode::Disabled));
    assert_eq!(site.try_policy(&policy("acme/more", ""), Mode::Enabled), Code::GovernancePolicy);
    site.put("acme/p0", "", Mode::Removed);
    site.enable("acme/more", "");
}

#[test]
fn row_with_all_counters_of_the_largest_policies_fits_a_proof() {
    let mut site = Site::new();
    assert_eq!(site.try_policy(&Policy::defaults(), Mode::Removed), Code::GovernanceApplied);
    site.put("*/protected", "", Mode::Removed);
    for policy in [worst("*", 1), worst("acme", 1)].concat() {
        assert_eq!(site.try_policy(&policy, Mode::Enabled), Code::GovernanceApplied);
    }
    let first_ms = site.now - 2 * MINUTE;
    let events = Vec::from_iter((0..70).map(|number| for_worst(site.event("det", EVE), number, first_ms)));
    site.apply(&events);
    let counters = site.row(EVE).counters;
    assert_eq!((counters.len(), counters.iter().map(|counter| counter.counts.len()).sum()), (128, 1600));
    expect_provable(&site, &keys::score("acme", &subject(EVE)));
}

#[test]
fn new_never_block_ends_automatic_rules_and_pending_rules_but_no_requested_rule() {
    let mut site = Site::with(&at_once("block"));
    site.enable("acme/propose", &at_once("propose"));
    site.fail(EVE, 1);

    site.make("cy", "Deny", "acme", EVE);
    assert_eq!((site.rules().len(), site.pending_rules().len()), (2, 1));
    site.enable("*/friends", "never_block: [203.0.113.0/24]");
    assert_eq!((site.rule().origin, site.pending_rules()), (Origin::Requested, vec![]));
}

#[test]
fn rule_ends_with_its_clause_and_outlasts_any_other_change() {
    let changes = [
        (ssh(50), Mode::Enabled, 1),
        (ssh(2).replace("guessing", "renamed"), Mode::Enabled, 0),
        (on_failure("action: count"), Mode::Enabled, 0),
        (ssh(2), Mode::Shadow, 0),
        (ssh(2), Mode::Disabled, 0),
        (ssh(2), Mode::Removed, 0),
    ];
    for (fields, mode, left) in changes {
        let mut site = Site::with(&ssh(2));
        site.fail(EVE, 2);
        site.put("acme/ssh", &fields, mode);
        assert_eq!(site.rules().len(), left, "{fields} {mode:?}");
    }
}

#[test]
fn pending_rules_of_a_shadow_end_when_it_is_enabled() {
    let mut site = Site::new();
    site.put("acme/ssh", &ssh(2), Mode::Shadow);
    site.fail(EVE, 2);
    site.enable("acme/another", "");
    assert_eq!(site.held(), [Held::Shadow]);
    site.enable("acme/ssh", &ssh(2));
    assert_eq!((site.pending_rules(), site.rules()), (vec![], vec![]));
}

/// Returns a chain whose review has ended 1,024 of 2,000 rules and none of 400 pending rules, in two tenants.
fn in_review() -> Site {
    let mut site = Site::new();
    site.enable("*/ssh", &format!("max_blocks: 1000, {}", at_once("block")));
    let mut events = Vec::new();
    for name in ["det", "globex"] {
        events.extend((0..1200).map(|number| site.event(name, &format!("user-{number}"))));
    }
    site.apply(&events);
    site.put("*/ssh", "", Mode::Removed);
    assert_eq!((site.rules().len(), site.pending_rules().len()), (976, 400));
    site
}

#[test]
fn review_takes_1024_rows_in_each_block_and_asks_for_the_next() {
    let mut site = in_review();
    assert_eq!(site.last.due.unwrap().get(), site.now * 1000);
    site.wait(1);
    assert_eq!((site.rules().len(), site.pending_rules().len()), (0, 352));
    site.wait(1);
    assert_eq!((site.pending_rules(), site.all::<Review>()), (vec![], vec![]));
    assert!(site.last.due.unwrap().get() > (site.now + 60 * MINUTE) * 1000, "only the budgets are left");
}

#[test]
fn continued_chain_finishes_the_review() {
    let mut site = in_review();
    site.chain = continued(site.chain, site.last.decision.clone());
    site.wait(1);
    site.wait(1);
    assert_eq!((site.rules(), site.pending_rules()), (vec![], vec![]));
}

#[test]
fn continued_chain_keeps_policies_counters_offences_pending_rules_and_usage() {
    let mut site = Site::with(&format!("quotas: [{{per: producer, events: 100/1d}}], {}", ssh(3)));
    assert_eq!(site.try_policy(&Policy::defaults(), Mode::Disabled), Code::GovernanceApplied);
    site.fail(EVE, 3);
    site.fail("198.51.0.0/16", 3);
    site.wait(10 * MINUTE);
    site.fail(EVE, 2);
    site.lift("cy", RuleAction::Deny, "acme", "nobody");
    let spaces = [
        Space::Policies,
        Space::Revisions,
        Space::Activity,
        Space::Usage,
        Space::Pending,
        Space::Budgets,
        Space::Markers,
    ];
    let before = spaces.map(|space| site.chain.rows(space));
    site.chain = continued(site.chain, site.last.decision.clone());
    assert_eq!(spaces.map(|space| site.chain.rows(space)), before);
    assert!(before.iter().all(|rows| !rows.is_empty()));
    site.now += 1;
    site.fail(EVE, 1);
    assert_eq!(site.rule().cause.unwrap().offence, 2);
    assert_eq!(site.approve("cy", &site.pending_rule()), Code::EventApplied);
}
