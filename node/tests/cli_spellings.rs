//! Tests the further spellings of `policy`, `dlq` and `audit`, and the merged forms of `agent` and `gateway`.

use std::fs;

use cybermesh_service::time::now_ms;
use serde_json::json;

use crate::cli_access::Cluster;
use crate::common::Workspace;

const POLICY: &str = r#"policy:
  name: trusted
  version: 1.0.0
  tenant: acme
  rules:
    - {name: all, condition: '"zeek" in producer.groups', action: block, for: 1h}
"#;
const EVENT: &str = r#"{"type":"Login.Fail.v1","entity_kind":"ip","entity_value":"203.0.113.7"}"#;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn dead_letters_are_selected_by_status_and_purged_by_days() {
    let workspace = Workspace::new();
    let letter = |id: &str, days: u64, stage: &str| {
        let input =
            json!({"stage": stage, "time_ms": 0, "headers": [], "mapping": "", "decided": [], "sent": []});
        let time_ms = now_ms() - days * 86_400_000;
        json!({"id": id, "time_ms": time_ms, "reason": "", "place": "", "record": "junk", "input": input})
    };
    let lines = format!(
        "{}\n{}\n",
        letter("0123456700000000", 3, "open"),
        letter("0123456711111111", 1, "requested")
    );
    fs::write(workspace.folder.path().join("log.dead"), lines).unwrap();
    let dlq = |line: &str| workspace.json(&words(&format!("dlq {line} --data .")));

    assert_eq!(dlq("list --status failed")["result"], "2 dead letters");
    assert_eq!(dlq("list --status retrying")["result"], "1 dead letter");
    assert_eq!(dlq("list --status expired")["result"], "0 dead letters");

    assert_eq!(workspace.fails(&words("dlq show log.dead/01234567 --data ."), &[]).0, 2);
    dlq("purge --older-than 2");
    assert_eq!(dlq("list")["result"], "1 dead letter");
    assert_eq!(dlq("inspect log.dead/01234567")["record"], "junk");
}

#[test]
fn options_of_another_form_are_refused() {
    let workspace = Workspace::new();
    for line in [
        "agent list acme/a --tickets",
        "agent remove acme/a --with-agents",
        "gateway list --quotas --since 1h",
        "gateway list --quotas --all",
    ] {
        let error = String::from_utf8(workspace.run(&words(line), &[]).stderr).unwrap();
        assert!(error.contains("cannot be used with"), "{line}: {error}");
    }
}

#[test]
fn one_event_meets_the_policy_of_the_chain_and_a_short_id_withdraws_a_ticket() {
    let cluster = Cluster::start();
    fs::write(cluster.path("trusted.yaml"), POLICY).unwrap();
    cluster.change("policy add trusted.yaml");
    cluster.ok(&format!(
        "auth register probe --role producer --signs --group zeek {}",
        crate::cli_access::TWO_KEYS
    ));

    for (options, outcome) in [
        ("trusted --agent probe", "block"),
        ("trusted --agent det-1", "nothing"),
        ("trusted.yaml", "nothing"),
    ] {
        assert_eq!(
            cluster.ok(&format!("policy test {options} --payload {EVENT}"))["outcome"],
            outcome,
            "{options}"
        );
    }
    cluster.exits(2, "policy test trusted --payload {}");
    cluster.exits(5, &format!("policy test unknown --payload {EVENT}"));

    cluster.change("policy add sshd");
    cluster.ok("policy show sshd");

    cluster.change("agent ticket --scope acme/edge --count 1 --ttl 1h");
    let ticket = || cluster.ok("agent list --tickets")["tickets"][0].clone();
    cluster.change(&format!("agent remove --ticket {:.16}", ticket()["id"].as_str().unwrap()));
    assert_eq!(ticket()["state"], "withdrawn");

    assert_eq!(cluster.ok("audit query --agent probe --from 2d --to 1d")["result"], "no line matches");
    cluster.ok("audit verify --from 1h");
}
