//! Tests `policy` and `gateway list --quotas` on one real cluster with the tenants `acme` and
//! `globex`.

use std::fs;

use cybermesh_harness::{Cluster, TWO_KEYS};
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::access::{assert_denied, cluster_with_tls};
use super::agents::ONE_KEY;
use crate::cli::policies::{LIMITS, SSH};

/// Returns these columns of each row of a table.
fn table(rows: &Value, columns: &[&str]) -> Vec<String> {
    let line = |row: &Value| {
        columns
            .iter()
            .map(|name| {
                row[name]
                    .as_str()
                    .map_or(row[name].to_string(), str::to_owned)
            })
            .collect::<Vec<_>>()
            .join(" ")
    };
    rows.as_array().unwrap().iter().map(line).collect()
}

#[track_caller]
fn assert_contains(text: &Value, part: &str) {
    assert!(
        text.as_str().is_some_and(|text| text.contains(part)),
        "{text} lacks {part:?}"
    );
}

#[test]
fn administrators_manage_policies_and_see_what_they_do() {
    let cluster = cluster_with_tls();
    cluster.govern("auth register globex --role analyst --tenant globex");
    cluster.govern("auth register det --role producer --tenant acme");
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
        "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "seq": seq, "confidence": 0,
        "entity_kind": "ip", "entity_value": "203.0.113.7", "labels": {"service": "ssh"},
    });
    fs::write(cluster.path("event.json"), event.to_string()).unwrap();
    cluster
        .cli(format!(
            "event sign event.json --key producers/det-1.key --out {seq}.bin"
        ))
        .ok();
    assert_eq!(
        cluster.cli(format!("event send {seq}.bin")).json()["outcome"],
        "event.applied"
    );
}

fn new_chain_has_the_default_policy(cluster: &Cluster) {
    assert_snapshot!(cluster.cli("policy list").ok().masked(), @"
    1 policy
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      policy  revision  version  mode  since  reason
      */defaults  1  1.0.0  enabled  genesis
    ");
    assert_eq!(
        table(
            &cluster.cli("policy history").json()["revisions"],
            &["height", "revision"]
        ),
        ["0 1"]
    );
    let quotas = cluster.cli("gateway list --quotas --tenant acme").json();
    assert_eq!(
        table(&quotas["usage"], &["producer", "limit", "policy"]),
        ["(each) 4GiB/h (default)"]
    );
    // The printed text is a file that means the same policy.
    let text = cluster.cli("policy show defaults").json()["text"].clone();
    assert_contains(&text, "10.0.0.0/8");
    let printed = cluster.cli("policy show defaults").ok().stdout;
    fs::write(cluster.path("defaults.yaml"), printed).unwrap();
    assert_eq!(
        cluster
            .cli(format!("policy add defaults.yaml {TWO_KEYS}"))
            .json()["result"],
        "nothing to change"
    );
}

fn signers_see_the_text_of_the_tree_and_a_late_motion_is_stale(cluster: &Cluster) {
    let proposed = cluster
        .cli(format!(
            "policy add ssh.yaml --shadow --motion first.gov --reason trial {ONE_KEY}"
        ))
        .json_exits(8);
    cluster
        .cli(format!("policy add ssh.yaml --motion late.gov {ONE_KEY}"))
        .json_exits(8);
    let text = &proposed["text"];
    assert_contains(text, r#"event.labels.service == "ssh""#);
    assert!(!text.as_str().unwrap().contains("comment"), "{text}");
    for line in [
        "gov show first.gov",
        "gov sign --offline first.gov --key administrators/admin-2.key",
    ] {
        let shown = cluster.cli(line).json();
        assert_contains(&shown["result"], "set the policy acme/ssh to shadow");
        assert_eq!(
            (&shown["text"], &shown["replaces"]),
            (text, &json!("nothing"))
        );
    }
    let printed = cluster.cli("gov show first.gov").ok().stdout;
    assert!(printed.contains(text.as_str().unwrap()), "{printed}");
    cluster.cli("policy show ssh").json_exits(5);
    assert_eq!(
        cluster.cli("gov submit first.gov").json()["outcome"],
        "governance.applied"
    );
    assert_eq!(cluster.cli("policy show ssh").json()["text"], *text);

    cluster
        .cli("gov sign --offline late.gov --key administrators/admin-2.key")
        .ok();
    assert_eq!(
        cluster.cli("gov submit late.gov").json_exits(1)["outcome"],
        "governance.stale_revision"
    );
    let changes = table(
        &cluster.cli("gov list").json()["transactions"],
        &["changes", "reason"],
    );
    assert!(
        changes.contains(&"set the policy acme/ssh to shadow trial".into()),
        "{changes:?}"
    );
}

fn shadow_counts_and_enabled_policy_blocks(cluster: &Cluster) {
    let matches = |shown: &Value| table(&shown["clauses"], &["name", "action", "matches"]);
    for seq in 1..=2 {
        send(cluster, seq);
    }
    let shown = cluster.cli("policy show ssh").json();
    assert_eq!(matches(&shown), ["guessing block 2", "mail count 0"]);
    assert_eq!(
        (&shown["mode"], &shown["blocks"]),
        (&json!("shadow"), &json!(0))
    );

    assert_eq!(
        cluster.govern("policy enable ssh")["replaces"],
        "revision 1"
    );
    assert_eq!(
        cluster
            .cli(format!("policy enable acme/ssh {TWO_KEYS}"))
            .json()["result"],
        "nothing to change"
    );
    assert_eq!(
        matches(&cluster.cli("policy show ssh").json())[0],
        "guessing block 0"
    );
    cluster.govern("policy add limits.yaml");
    let unused = table(
        &cluster.cli("gateway list --quotas --tenant acme").json()["usage"],
        &["producer", "used", "priority"],
    );
    assert_eq!(unused[..3], ["(each) – low", "(each) 0 any", "(all) 0 any"]);
    send(cluster, 3);
    assert_snapshot!(cluster.cli("rule explain 203.0.113.7 --scope acme").run().masked(), @"
    ip 203.0.113.7 is not blocked
      because  no operator and no policy blocks the subject now; clause guessing of policy acme/ssh has counted 1 of 2
      score  0 %
      producers  0
      score of  tenant acme
      finding  Anomaly.Found.v1 at [TIME] (event [ID])
      its effect  clause guessing of policy acme/ssh counts it, but needs 2 such events within 1h
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant acme

      policy  clause  counted  within  last rule ended
      acme/ssh  guessing  1 of 2  1h  –
    ");
    for seq in 4..=5 {
        send(cluster, seq);
    }
    cluster
        .cli(format!("policy add ssh.yaml --shadow {TWO_KEYS}"))
        .json_exits(2);
    let shown = cluster.cli("policy show acme/ssh").json();
    assert_eq!(
        (matches(&shown)[0].as_str(), &shown["blocks"]),
        ("guessing block 3", &json!(1))
    );
    assert_eq!(
        cluster.cli("rule list").json()["rules"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

fn quotas_show_the_usage_by_name(cluster: &Cluster) {
    let usage = cluster.cli("gateway list --quotas").json()["usage"].clone();
    let lines = table(
        &usage,
        &[
            "tenant", "producer", "unit", "used", "limit", "percent", "policy",
        ],
    );
    assert_eq!(lines[1], "acme det-1 events 3 4/30d 75 */limits");
    assert!(
        lines[3].starts_with("acme det-1 bytes ") && lines[3].ends_with(" 4GiB/h 0 (default)"),
        "{lines:?}"
    );
    assert_eq!(lines[5], "globex (each) events 0 4/30d 0 */limits");
    assert_contains(&usage[0]["condition"], r#""bulk" in producer.groups"#);
    let sent: u64 = (3..=5)
        .map(|seq| {
            fs::metadata(cluster.path(&format!("{seq}.bin")))
                .unwrap()
                .len()
        })
        .sum();
    let used: u64 = usage[2]["used"].as_str().unwrap().parse().unwrap();
    assert!(
        (sent * 9 / 10..=sent).contains(&used),
        "{used} of {sent} bytes"
    );
    // A producer sees why it is refused, and nothing of other tenants.
    let own = cluster
        .cli("gateway list --quotas --token-file det/client.token")
        .json();
    assert_eq!(
        (
            table(&own["usage"], &["tenant"]).len(),
            &own["complete_for"]
        ),
        (4, &json!("tenant acme"))
    );
    assert_denied(
        &cluster.cli("gateway list --quotas --tenant globex --token-file det/client.token"),
        "authz.deny.limits",
    );
}

fn groups_and_approvals_are_set_and_listed(cluster: &Cluster) {
    cluster.cli("key create det-2.key --open-keys").ok();
    let register = "key register det-2.key.pub --tenant acme --owner det-2 --type *";
    let registered = cluster.govern(format!("{register} --group edge --group bulk --group edge"));
    assert_eq!(registered["groups"], json!(["bulk", "edge"]));
    cluster.govern("key register --amend det-2.key.pub --type * --group core");
    let key = cluster
        .cli("proof show key")
        .arg(registered["key"].as_str().unwrap());
    assert_snapshot!(key.ok().masked_with(&[(r"(?m)^  \d+ ", "  [N]  ")]), @"
    key [ID]
      role  producer
      tenant  acme
      owner  det-2
      ended  no
      proven  height [N], [TIME] ([AGE] ago)

      from height  may sign  standing  signatures  all tenants  groups
      [N]   *  100 %  all keys  false  bulk, edge
      [N]   *  100 %  all keys  false  core
    ");
    let nine: String = (1..=9)
        .map(|number| format!(" --group g{number}"))
        .collect();
    assert_snapshot!(cluster.cli(format!("{register}{nine} {TWO_KEYS}")).exits(2), @"
    --- stderr
    error: a key has at most 8 groups
      do       leave a --group out
    --- exit code 2
    ");

    cluster
        .cli(format!("gov set approvals=3 {TWO_KEYS}"))
        .json_exits(2);
    cluster.govern("gov set approvals=2");
    assert_eq!(
        cluster.cli("proof show parameters").json()["numbers"]["approvals"],
        2
    );
}

fn mistakes_are_refused_before_anyone_signs(cluster: &Cluster) {
    let propose = |line: &str| cluster.cli(format!("{line} --motion never.gov"));
    fs::write(
        cluster.path("second.yaml"),
        LIMITS.replace("name: limits", "name: second"),
    )
    .unwrap();
    assert_snapshot!(propose("policy add second.yaml").exits(2), @"
    --- stderr
    error: */second does not fit beside the tenant's other policies: another enabled policy of the tenant sets this field: `weight`
      do       change this policy, or another one that `cybermesh policy list` shows
    --- exit code 2
    ");
    let many = "    - {per: tenant, events: 9/min}\n".repeat(14);
    let many = format!("policy:\n  name: many\n  version: 1.0.0\n  tenant: '*'\n  quotas:\n{many}");
    fs::write(cluster.path("many.yaml"), many).unwrap();
    cluster.cli("policy validate many.yaml").ok();
    assert_snapshot!(propose("policy add many.yaml").exits(2), @"
    --- stderr
    error: */many does not fit beside the tenant's other policies: a tenant has at most 16 quotas
      do       change this policy, or another one that `cybermesh policy list` shows
    --- exit code 2
    ");
    assert_snapshot!(propose("policy add ssh.yaml --tenant acne").exits(5), @"
    --- stderr
    error: node-1 refused the request
      code     api.not_found (530)
      meaning  The node has no entry with this id, name or height.
      because  the chain has no tenant acne; a tenant exists from its first key or grant
      do       Check the spelling. If the item was sent just now, retry in a moment.
    --- exit code 5
    ");
    assert_snapshot!(propose("policy enable shh").exits(5), @"
    --- stderr
    error: found no policy shh
      do       see `cybermesh policy list` and `cybermesh policy history`
    --- exit code 5
    ");
    assert!(!cluster.path("never.gov").exists());
}

fn same_name_in_two_tenants_needs_the_tenant(cluster: &Cluster) {
    assert_contains(
        &cluster.govern("policy add ssh.yaml --tenant globex")["text"],
        "globex",
    );
    assert_eq!(
        cluster.cli("policy show ssh").json_exits(2)["do"],
        "write one of acme/ssh, globex/ssh"
    );
    cluster
        .cli(format!("policy disable ssh {TWO_KEYS}"))
        .json_exits(2);
    let names = |line: &str| table(&cluster.cli(line).json()["policies"], &["policy"]);
    assert_eq!(
        names("policy list --tenant acme"),
        ["*/defaults", "*/limits", "acme/ssh"]
    );
    assert_eq!(
        names("policy list --token-file globex/client.token"),
        ["*/defaults", "*/limits", "globex/ssh"]
    );
    assert_eq!(
        cluster
            .cli("policy show ssh --token-file globex/client.token")
            .json()["blocks"],
        0
    );
    assert_denied(
        &cluster.cli("policy show acme/ssh --token-file globex/client.token"),
        "authz.deny.limits",
    );
    let hidden = cluster.cli(format!(
        "policy disable ssh --token-file globex/client.token {TWO_KEYS}"
    ));
    assert_snapshot!(hidden.exits(2), @"
    --- stderr
    error: the name may be ambiguous, because you may not read the policies of every tenant
      do       write the name with its tenant, such as globex/ssh
    --- exit code 2
    ");
    let history = cluster
        .cli("policy history ssh --token-file globex/client.token")
        .json();
    assert_eq!(
        table(&history["revisions"], &["height", "policy"]),
        ["null globex/ssh"]
    );
}

fn history_keeps_a_removed_policy(cluster: &Cluster) {
    fs::write(
        cluster.path("ssh.yaml"),
        SSH.replace("1.0.0", "1.1.0").replace("smtp", "imap"),
    )
    .unwrap();
    cluster.govern("policy add ssh.yaml");
    cluster.govern("policy disable acme/ssh");
    assert_snapshot!(cluster.cli("rule list").ok().masked(), @"
    0 active rules
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    ");
    let height = cluster.govern("policy remove acme/ssh")["height"].clone();
    cluster.cli("policy show acme/ssh").json_exits(5);
    assert_eq!(
        table(
            &cluster.cli("policy history acme/ssh").json()["revisions"],
            &["revision", "version", "mode"]
        ),
        [
            "1 1.0.0 shadow",
            "2 1.0.0 enabled",
            "3 1.1.0 enabled",
            "4 1.1.0 disabled",
            "5 1.1.0 removed"
        ]
    );
    let newest = cluster.cli("policy history ssh --limit 1").json();
    assert_eq!(
        (&newest["result"], &newest["revisions"][0]["height"]),
        (&json!("1 of 6 revisions"), &height)
    );
    assert_contains(
        &cluster.cli("policy show acme/ssh --revision 2").json()["text"],
        "smtp",
    );
    assert_contains(
        &cluster.cli("policy show acme/ssh --revision 3").json()["text"],
        "imap",
    );
    cluster
        .cli("policy show acme/ssh --revision 6")
        .json_exits(5);
    let audited = table(
        &cluster.cli("audit list --limit 100000").json()["lines"],
        &["method", "object"],
    );
    assert_eq!(
        audited
            .iter()
            .filter(|line| *line == "set_policy acme/ssh")
            .count(),
        5
    );
    assert_eq!(cluster.govern("policy add ssh.yaml")["replaces"], "nothing");
}
