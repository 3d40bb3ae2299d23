//! Tests `policy` and `gateway list --quotas`: offline, and on one real cluster with the tenants `acme` and `globex`.

use std::fs;

use cybermesh_model::policy::Policy;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{GovernanceTransaction, SetPolicy, SignedGovernance};
use cybermesh_proto::wire::encode_canonical;
use prost::Message as _;
use serde_json::{Value, json};

use crate::cli_access::{Cluster, ONE_KEY, TWO_KEYS};
use crate::common::Workspace;

const SSH: &str = r#"policy:
  name: ssh
  version: 1.0.0
  tenant: acme
  rules:
    - name: guessing
      condition: event.labels.service == "ssh" # a comment, which the chain does not store
      count: 2
      within: 1h
      action: block
      for: 1h
    - name: mail
      condition: event.labels.service == "smtp"
      action: count
  tests:
    - repeat: 2
      event: {type: Anomaly.Found.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {service: ssh}}
      expect: block
"#;

const LIMITS: &str = r#"policy:
  name: limits
  version: 1.0.0
  tenant: "*"
  weight: 2
  quotas:
    - {condition: '"bulk" in producer.groups', per: producer, priority: low}
    - {per: producer, events: 4/30d}
    - {per: tenant, bytes: 1MiB/30d}
"#;

/// Returns these columns of each row of a table.
fn table(rows: &Value, columns: &[&str]) -> Vec<String> {
    let line = |row: &Value| {
        Vec::from_iter(
            columns.iter().map(|name| row[name].as_str().map_or(row[name].to_string(), str::to_owned)),
        )
        .join(" ")
    };
    rows.as_array().unwrap().iter().map(line).collect()
}

#[track_caller]
fn assert_contains(text: &Value, part: &str) {
    assert!(text.as_str().is_some_and(|text| text.contains(part)), "{text} lacks {part:?}");
}

fn workspace_with(policy: &str) -> Workspace {
    let workspace = Workspace::new();
    fs::write(workspace.folder.path().join("ssh.yaml"), policy).unwrap();
    workspace
}

#[test]
fn mistake_in_a_file_gets_its_line_and_a_caret() {
    let workspace = workspace_with(&SSH.replace("action: count", "acton: count"));
    for verb in ["validate", "test", "add"] {
        let (exit, error, _) = workspace.fails(&["policy", verb, "ssh.yaml"], &[]);
        let lines: Vec<_> = error.lines().collect();
        assert!(exit == 2 && lines[0].starts_with("ssh.yaml:14:7: "), "{verb}: {error}");
        assert_eq!(lines[1..], ["  |       acton: count", "  |       ^"]);
    }
    fs::write(workspace.folder.path().join("ssh.yaml"), b"policy: \xff").unwrap();
    assert_eq!(workspace.fails(&["policy", "validate", "ssh.yaml"], &[]).0, 2);
}

#[test]
fn failing_test_ends_with_1_and_stops_add_before_it_connects() {
    let workspace = workspace_with(SSH);
    assert_eq!(workspace.json(&["policy", "validate", "ssh.yaml"])["clauses"], 2);
    assert_eq!(workspace.json(&["policy", "test", "ssh.yaml"])["result"], "1 of 1 test passed");

    let workspace = workspace_with(&SSH.replace("count: 2", "count: 3"));
    let output = workspace.run(&["policy", "test", "ssh.yaml"], &[]);
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(printed.starts_with("0 of 1 test passed") && printed.contains("FAILED"), "{printed}");
    assert_eq!(output.status.code(), Some(1));
    let (exit, error, _) = workspace.fails(&["policy", "add", "ssh.yaml"], &[]);
    assert!(exit == 1 && error.starts_with("a test of ssh.yaml fails"), "{error}");

    assert_contains(&workspace_with(LIMITS).json(&["policy", "test", "ssh.yaml"])["result"], "has no tests");
}

#[test]
fn further_policies_of_the_guide_are_valid() {
    let guide = include_str!("../../docs/guides/policies.md");
    let examples: Vec<_> =
        guide.split("```yaml").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert!(examples.len() >= 2);
    for example in examples {
        workspace_with(example).json(&["policy", "validate", "ssh.yaml"]);
    }
}

#[test]
fn signer_of_a_forged_policy_gets_a_warning_and_no_text() {
    let workspace = Workspace::new();
    let escaping = Policy { version: "1\u{1b}[2J".into(), ..Policy::defaults() };
    for policy in [b"no policy".to_vec(), encode_canonical(&escaping)] {
        let transaction = GovernanceTransaction {
            chain: vec![7; 32],
            valid_until_height: 100,
            nonce: vec![7; 16],
            reason: "test".into(),
            action: Some(Action::SetPolicy(SetPolicy { policy, revision: 0, mode: 1 })),
        };
        let motion = SignedGovernance { transaction: transaction.encode_to_vec(), signatures: Vec::new() };
        fs::write(workspace.folder.path().join("forged.gov"), motion.encode_to_vec()).unwrap();
        let shown = workspace.json(&["gov", "show", "forged.gov"]);
        assert_contains(&shown["result"], "set an invalid policy");
        assert!(shown["text"].is_null() && !shown.to_string().contains("[2J"), "{shown}");
    }
}

#[test]
fn administrators_manage_policies_and_see_what_they_do() {
    let cluster = Cluster::start();
    cluster.change("auth register globex --role analyst --tenant globex");
    cluster.change("auth register det --role producer --tenant acme");
    fs::write(cluster.path("ssh.yaml"), SSH).unwrap();
    fs::write(cluster.path("limits.yaml"), LIMITS).unwrap();
    new_chain_has_the_default_policy(&cluster);
    signers_see_the_text_of_the_tree_and_a_late_motion_is_stale(&cluster);
    shadow_counts_and_enabled_policy_blocks(&cluster);
    quotas_show_the_usage_by_name(&cluster);
    groups_and_approvals_are_set_and_listed(&cluster);
    mistakes_are_refused_before_anyone_signs(&cluster);
    same_name_in_two_tenants_needs_the_tenant(&cluster);
    history_keeps_a_removed_policy(&cluster);
}

fn send(cluster: &Cluster, seq: u64) {
    let event = json!({
        "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "seq": seq,
        "entity_kind": "ip", "entity_value": "203.0.113.7", "labels": {"service": "ssh"},
    });
    fs::write(cluster.path("event.json"), event.to_string()).unwrap();
    cluster.ok(&format!("event sign event.json --key producers/det-1.key --out {seq}.bin"));
    assert_eq!(cluster.ok(&format!("event send {seq}.bin"))["outcome"], "event.applied");
}

fn new_chain_has_the_default_policy(cluster: &Cluster) {
    let listed = cluster.read("policy list");
    assert_eq!(table(&listed["rows"], &["policy", "mode", "since"]), ["*/defaults enabled genesis"]);
    assert_eq!(listed["complete_for"], "every tenant");
    assert_eq!(table(&cluster.ok("policy history")["revisions"], &["height", "revision"]), ["0 1"]);
    assert_eq!(cluster.ok("gateway list --quotas")["result"], "no quota is in force");
    // The printed text is a file that means the same policy.
    let text = cluster.ok("policy show defaults")["text"].clone();
    assert_contains(&text, "10.0.0.0/8");
    let printed = crate::common::run(&cluster.path("."), &["policy", "show", "defaults"], &[]).stdout;
    fs::write(cluster.path("defaults.yaml"), printed).unwrap();
    assert_eq!(cluster.ok(&format!("policy add defaults.yaml {TWO_KEYS}"))["result"], "nothing to change");
}

fn signers_see_the_text_of_the_tree_and_a_late_motion_is_stale(cluster: &Cluster) {
    let proposed = cluster
        .exits(8, &format!("policy add ssh.yaml --shadow --motion first.gov --reason trial {ONE_KEY}"));
    cluster.exits(8, &format!("policy add ssh.yaml --motion late.gov {ONE_KEY}"));
    let text = &proposed["text"];
    assert_contains(text, r#"event.labels.service == "ssh""#);
    assert!(!text.as_str().unwrap().contains("comment"), "{text}");
    for line in ["gov show first.gov", "gov sign --offline first.gov --key administrators/admin-2.key"] {
        let shown = cluster.ok(line);
        assert_contains(&shown["result"], "set the policy acme/ssh to shadow");
        assert_eq!((&shown["text"], &shown["replaces"]), (text, &json!("nothing")));
    }
    let printed = crate::common::run(&cluster.path("."), &["gov", "show", "first.gov"], &[]).stdout;
    assert!(String::from_utf8(printed).unwrap().contains(text.as_str().unwrap()));
    cluster.exits(5, "policy show ssh");
    assert_eq!(cluster.ok("gov submit first.gov")["outcome"], "governance.applied");
    assert_eq!(cluster.ok("policy show ssh")["text"], *text);

    cluster.ok("gov sign --offline late.gov --key administrators/admin-2.key");
    assert_eq!(cluster.exits(1, "gov submit late.gov")["outcome"], "governance.stale_revision");
    let changes = table(&cluster.ok("gov list")["transactions"], &["changes", "reason"]);
    assert!(changes.contains(&"set the policy acme/ssh to shadow trial".into()), "{changes:?}");
}

fn shadow_counts_and_enabled_policy_blocks(cluster: &Cluster) {
    let matches = |shown: &Value| table(&shown["clauses"], &["name", "action", "matches"]);
    (1..=2).for_each(|seq| send(cluster, seq));
    let shown = cluster.ok("policy show ssh");
    assert_eq!(matches(&shown), ["guessing block 2", "mail count 0"]);
    assert_eq!((&shown["mode"], &shown["blocks"]), (&json!("shadow"), &json!(0)));

    assert_eq!(cluster.change("policy enable ssh")["replaces"], "revision 1");
    assert_eq!(cluster.ok(&format!("policy enable acme/ssh {TWO_KEYS}"))["result"], "nothing to change");
    assert_eq!(matches(&cluster.ok("policy show ssh"))[0], "guessing block 0");
    cluster.change("policy add limits.yaml");
    let unused =
        table(&cluster.ok("gateway list --quotas --tenant acme")["usage"], &["producer", "used", "priority"]);
    assert_eq!(unused, ["(each) – low", "(each) 0 any", "(all) 0 any"]);
    send(cluster, 3);
    let counters = json!([cluster.read("rule explain 203.0.113.7 --scope acme")["rows"][0]]);
    assert_eq!(table(&counters, &["policy", "clause", "counted"]), ["acme/ssh guessing 1 of 2"]);
    (4..=5).for_each(|seq| send(cluster, seq));
    cluster.exits(2, &format!("policy add ssh.yaml --shadow {TWO_KEYS}"));
    let shown = cluster.ok("policy show acme/ssh");
    assert_eq!((matches(&shown)[0].as_str(), &shown["blocks"]), ("guessing block 3", &json!(1)));
    assert_eq!(cluster.read("rule list")["result"], "1 active rule");
}

fn quotas_show_the_usage_by_name(cluster: &Cluster) {
    let usage = cluster.ok("gateway list --quotas")["usage"].clone();
    let lines = table(&usage, &["tenant", "producer", "unit", "used", "limit", "percent", "policy"]);
    assert_eq!(lines[1], "acme det-1 events 3 4/30d 75 */limits");
    assert_eq!(lines[4], "globex (each) events 0 4/30d 0 */limits");
    assert_contains(&usage[0]["condition"], r#""bulk" in producer.groups"#);
    let sent: u64 = (3..=5).map(|seq| fs::metadata(cluster.path(&format!("{seq}.bin"))).unwrap().len()).sum();
    let used: u64 = usage[2]["used"].as_str().unwrap().parse().unwrap();
    assert!((sent * 9 / 10..=sent).contains(&used), "{used} of {sent} bytes");
    // A producer sees why it is refused, and nothing of other tenants.
    let own = cluster.ok("gateway list --quotas --token-file det/client.token");
    assert_eq!((table(&own["usage"], &["tenant"]).len(), &own["complete_for"]), (3, &json!("tenant acme")));
    cluster
        .denied("gateway list --quotas --tenant globex --token-file det/client.token", "authz.deny.limits");
}

fn groups_and_approvals_are_set_and_listed(cluster: &Cluster) {
    cluster.ok("key create det-2.key --open-keys");
    let register = "key register det-2.key.pub --tenant acme --owner det-2 --type *";
    let registered = cluster.change(&format!("{register} --group edge --group bulk --group edge"));
    assert_eq!(registered["groups"], json!(["bulk", "edge"]));
    cluster.change("key register --amend det-2.key.pub --type * --group core");
    let key = cluster.read(&format!("proof show key {}", registered["key"].as_str().unwrap()));
    assert_eq!(table(&key["rows"], &["groups"]), ["bulk, edge", "core"]);
    let nine: String = (1..=9).map(|number| format!(" --group g{number}")).collect();
    assert_contains(&cluster.exits(2, &format!("{register}{nine} {TWO_KEYS}"))["error"], "at most 8");

    cluster.exits(2, &format!("gov set approvals=3 {TWO_KEYS}"));
    cluster.change("gov set approvals=2");
    let parameters = table(&cluster.read("proof show parameters")["rows"], &["name", "value"]);
    assert!(parameters.contains(&"approvals 2".into()), "{parameters:?}");
}

fn mistakes_are_refused_before_anyone_signs(cluster: &Cluster) {
    let refused =
        |exit, line: &str| cluster.exits(exit, &format!("{line} --motion never.gov"))["error"].clone();
    fs::write(cluster.path("second.yaml"), LIMITS.replace("name: limits", "name: second")).unwrap();
    assert_contains(&refused(2, "policy add second.yaml"), "sets this field: `weight`");
    let many = "    - {per: tenant, events: 9/min}\n".repeat(14);
    let many = format!("policy:\n  name: many\n  version: 1.0.0\n  tenant: '*'\n  quotas:\n{many}");
    fs::write(cluster.path("many.yaml"), many).unwrap();
    cluster.ok("policy validate many.yaml");
    assert_contains(&refused(2, "policy add many.yaml"), "at most 16 quotas");
    assert_contains(
        &cluster.exits(5, "policy add ssh.yaml --tenant acne --motion never.gov")["because"],
        "no tenant acne",
    );
    assert_contains(&refused(5, "policy enable shh"), "no policy shh");
    assert!(!cluster.path("never.gov").exists());
}

fn same_name_in_two_tenants_needs_the_tenant(cluster: &Cluster) {
    assert_contains(&cluster.change("policy add ssh.yaml --tenant globex")["text"], "globex");
    assert_eq!(cluster.exits(2, "policy show ssh")["do"], "write one of acme/ssh, globex/ssh");
    cluster.exits(2, &format!("policy disable ssh {TWO_KEYS}"));
    let names = |line: &str| table(&cluster.ok(line)["policies"], &["policy"]);
    assert_eq!(names("policy list --tenant acme"), ["*/defaults", "*/limits", "acme/ssh"]);
    assert_eq!(
        names("policy list --token-file globex/client.token"),
        ["*/defaults", "*/limits", "globex/ssh"]
    );
    assert_eq!(cluster.ok("policy show ssh --token-file globex/client.token")["blocks"], 0);
    cluster.denied("policy show acme/ssh --token-file globex/client.token", "authz.deny.limits");
    let hidden = cluster.exits(2, &format!("policy disable ssh --token-file globex/client.token {TWO_KEYS}"));
    assert_contains(&hidden["do"], "globex/ssh");
    let history = cluster.ok("policy history ssh --token-file globex/client.token");
    assert_eq!(table(&history["revisions"], &["height", "policy"]), ["null globex/ssh"]);
}

fn history_keeps_a_removed_policy(cluster: &Cluster) {
    fs::write(cluster.path("ssh.yaml"), SSH.replace("1.0.0", "1.1.0").replace("smtp", "imap")).unwrap();
    cluster.change("policy add ssh.yaml");
    cluster.change("policy disable acme/ssh");
    assert_eq!(cluster.read("rule list")["result"], "0 active rules");
    let height = cluster.change("policy remove acme/ssh")["height"].clone();
    cluster.exits(5, "policy show acme/ssh");
    assert_eq!(
        table(&cluster.ok("policy history acme/ssh")["revisions"], &["revision", "version", "mode"]),
        ["1 1.0.0 shadow", "2 1.0.0 enabled", "3 1.1.0 enabled", "4 1.1.0 disabled", "5 1.1.0 removed"]
    );
    let newest = cluster.ok("policy history ssh --limit 1");
    assert_eq!((&newest["result"], &newest["revisions"][0]["height"]), (&json!("1 of 6 revisions"), &height));
    assert_contains(&cluster.ok("policy show acme/ssh --revision 2")["text"], "smtp");
    assert_contains(&cluster.ok("policy show acme/ssh --revision 3")["text"], "imap");
    cluster.exits(5, "policy show acme/ssh --revision 6");
    let audited = table(&cluster.ok("audit list --limit 100000")["lines"], &["method", "object"]);
    assert_eq!(audited.iter().filter(|line| *line == "set_policy acme/ssh").count(), 5);
    assert_eq!(cluster.change("policy add ssh.yaml")["replaces"], "nothing");
}
