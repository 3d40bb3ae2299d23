//! Asks an analyst's daily questions about the demo's data, with the commands that the demo suggests.

use serde_json::{Value, json};

use super::Dev;
use crate::common::run;

/// Returns the values of one column of a table.
fn column<'a>(answer: &'a Value, table: &str, name: &str) -> Vec<&'a Value> {
    answer[table].as_array().unwrap_or_else(|| panic!("{answer}")).iter().map(|row| &row[name]).collect()
}

impl Dev {
    /// Returns the standard output and the standard error of a command that succeeds.
    fn text(&self, line: &str) -> (String, String) {
        let home = self.path("");
        let output =
            run(&home, &Vec::from_iter(line.split(' ')), &[("CYBERMESH_HOME", home.to_str().unwrap())]);
        assert!(output.status.success(), "{line}: {output:?}");
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

pub(super) fn demo_has_an_answer_to_each_question(dev: &Dev) {
    let (_, asked) = dev.printed.split_once("Ask about the demo's data:\n").unwrap();
    let commands = Vec::from_iter(asked.lines().map(|line| line.split_once("cybermesh ").unwrap().1));
    let expected: [&[&str]; 5] = [
        &["sshd on web-1, key edge-1", "Failed password for root", "INC-1042", "only the word of node-1"],
        &["ip 198.51.100.23", "Scan::Port_Scan"],
        &["lifted", "alice", "*/suricata"],
        &["mail-1", "silent"],
        &["urn:acme:host:web-1", "isolated", "investigating"],
    ];
    assert_eq!(commands.len(), expected.len(), "{asked}");
    for (command, parts) in commands.into_iter().zip(expected) {
        let (answer, _) = dev.text(command);
        assert!(
            parts.iter().all(|part| answer.contains(part)),
            "{command} lacks one of {parts:?}:\n{answer}"
        );
    }
    assert_eq!(column(&dev.line("rule list --pending"), "pending_rules", "held"), ["shadow"]);
    each_filter_selects_its_events(dev);
    top_lists_count_by_name(dev);
    producers_show_verdicts_conduct_and_quota(dev);
    pages_add_up_to_the_export(dev);
    formula_in_a_title_is_defused_except_in_json(dev);
}

fn each_filter_selects_its_events(dev: &Dev) {
    for (options, count) in [
        ("--producer edge-2 --producer alice", 11),
        ("--type Network.Scan.v1 --outcome event.applied", 5),
        ("--type Network.Scan.v1 --outcome policy.denied", 0),
        ("--severity critical", 1),
        ("--label detector=sshd --label user=admin", 7),
        ("--resource urn:acme:host:web-1", 2),
        ("--subject deploy --kind user", 2),
        ("--kind user", 2),
        ("--label detector=sshd --title ADMIN", 7),
        ("--target db-1", 5),
        ("--case INC-1042 --since 2000-01-01", 5),
        ("--case INC-1042 --since 1h", 5),
        ("--until 1h", 0),
        ("--tenant globex", 0),
    ] {
        assert_eq!(
            column(&dev.line(&format!("event list {options}")), "events", "event").len(),
            count,
            "{options}"
        );
    }
    dev.expect("event list --since 1h --until 2h", "error", "range of time is empty");
    dev.says("event list --subject deploy", "searched", "kind host; try another, such as --kind user");
    dev.expect("event list --timeline inc-1042", "note", "case-sensitive");
    dev.expect(&format!("event show --offline {}", "ab".repeat(32)), "do", "cybermesh event show abab");
}

fn top_lists_count_by_name(dev: &Dev) {
    for (options, noun, name, events) in [
        ("subjects --label detector=sshd", "subject", "ip 198.51.100.23", 16),
        ("titles --label user=admin", "title", "Failed password for invalid user admin", 7),
        ("targets --title port_scan", "target", "db-1", 5),
        ("types", "type", "Login.Fail.v1", 24),
        ("producers", "producer", "edge-1", 25),
    ] {
        let top = dev.read(&format!("event top {options} --since 1h --limit 1"));
        assert_eq!(
            [column(&top, "rows", noun), column(&top, "rows", "events")],
            [[&json!(name)], [&json!(events.to_string())]]
        );
    }
}

fn producers_show_verdicts_conduct_and_quota(dev: &Dev) {
    let list = dev.read("gateway list");
    let of =
        |name: &str| list["rows"].as_array().unwrap().iter().find(|row| row["producer"] == name).unwrap();
    assert_eq!([&of("edge-2")["confirmed"], &of("edge-2")["false_positives"]], ["1", "0"], "{list}");
    assert_eq!([&of("sensor")["confirmed"], &of("sensor")["false_positives"]], ["0", "1"], "{list}");
    assert_eq!(of("sensor")["conduct"], "100 %", "one refuted rule casts no doubt on a key");
    assert!(of("edge-1")["quota_used"].as_str().unwrap().contains("% of 100/"), "{list}");
    assert_eq!([&of("edge-1")["state"], &of("mail-1")["state"]], ["active", "silent"], "{list}");

    let activity = |list: Value| {
        list["detectors"].as_array().unwrap().iter().find(|row| row["name"] == "edge-1").unwrap()["activity"]
            .clone()
    };
    let [now, later] = ["", "--since 2100-01-01T00:00:00Z --tenant acme"]
        .map(|options| activity(dev.line(&format!("gateway list {options}"))));
    assert_eq!((&later["events"], &later["last_event_at"]), (&json!(0), &now["last_event_at"]));
    let first = dev.line("gateway list --limit 1");
    let second =
        dev.line(&format!("gateway list --limit 1 --from {}", first["next_page_token"].as_str().unwrap()));
    assert!(
        first["detectors"][0]["id"].as_str() < second["detectors"][0]["id"].as_str(),
        "pages follow the keys"
    );
}

fn pages_add_up_to_the_export(dev: &Dev) {
    let list = "event list --producer edge-1";
    let first = dev.line(&format!("{list} --limit 20"));
    let second =
        dev.line(&format!("{list} --limit 20 --from {}", first["next_page_token"].as_str().unwrap()));
    assert!(second["next_page_token"].is_null(), "{second}");
    let paged =
        [first["events"].as_array().unwrap().clone(), second["events"].as_array().unwrap().clone()].concat();
    let (lines, notes) = dev.text(&format!("{list} --all --oldest-first --no-verify --output jsonl"));
    let exported: Vec<Value> = lines.lines().rev().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((exported.len(), &exported), (25, &paged));
    assert!(notes.contains("25 events") && notes.contains("only the word of"), "{notes}");
}

fn formula_in_a_title_is_defused_except_in_json(dev: &Dev) {
    let event = json!({
        "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "stream": 2, "seq": 1,
        "entity_kind": "user", "entity_value": "mallory", "title": "=HYPERLINK(\"x\")",
    });
    std::fs::write(dev.path("formula.json"), event.to_string()).unwrap();
    dev.line("event sign formula.json --key producers/sensor.key --out formula.bin");
    dev.expect("event send formula.bin", "outcome", "event.applied");
    let list = "event list --subject mallory --kind user";
    assert_eq!(dev.line(list)["events"][0]["event"]["title"], event["title"]);
    let (csv, _) = dev.text(&format!("{list} --output csv"));
    assert!(csv.starts_with("time,producer,subject,") && csv.lines().count() == 2, "{csv}");
    assert!(csv.contains(r#","'=HYPERLINK(""x"")","#), "{csv}");
}
