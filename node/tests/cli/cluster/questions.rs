//! Asks an analyst's daily questions about the demo's data, with the commands that the demo
//! suggests.

use cybermesh_harness::Dev;
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::column;
use super::{VOLATILE, listed_producer};

pub(super) fn demo_has_an_answer_to_each_question(dev: &Dev) {
    let printed = dev.process.log();
    let (_, asked) = printed.split_once("Ask about the demo's data:\n").unwrap();
    let commands: Vec<_> = asked
        .lines()
        .map(|line| line.split_once("cybermesh ").unwrap().1)
        .collect();
    // The demo repeats its attacks until they are blocked, so the length and the order of these
    // lists vary.
    let expected: [&[&str]; 5] = [
        &[
            "sshd on web-1, key edge-1",
            "Failed password for root",
            "INC-1042",
            "reported by node-",
        ],
        &["ip 198.51.100.23", "Scan::Port_Scan"],
        &["lifted", "alice", "*/suricata"],
        &["mail-1", "silent"],
        &["urn:acme:host:web-1", "isolated", "investigating"],
    ];
    assert_eq!(commands.len(), expected.len(), "{asked}");
    for (command, parts) in commands.into_iter().zip(expected) {
        let answer = dev.cli(command).ok().stdout;
        assert!(
            parts.iter().all(|part| answer.contains(part)),
            "{command} lacks one of {parts:?}:\n{answer}"
        );
    }
    assert_eq!(
        column(
            &dev.cli("rule list --pending").json(),
            "pending_rules",
            "held"
        ),
        ["shadow"]
    );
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
        ("--severity critical", 2),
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
        let list = dev
            .cli(format!("event list {options}"))
            .as_json()
            .run()
            .json();
        assert_eq!(
            list["events"].as_array().map(Vec::len),
            Some(count),
            "{options}: {list}"
        );
    }
    assert_snapshot!(dev.cli("event list --since 1h --until 2h").run().masked_with(VOLATILE), @"
    --- stderr
    error: the range of time is empty
      do  give --since the earlier time
    --- exit code 2
    ");
    assert_snapshot!(dev.cli("event list --subject deploy").run().masked_with(VOLATILE), @"
    0 events, newest first
      proven  each event, with its time, producer and outcome
      searched  only subjects of the kind host; try another, such as --kind user
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]
    ");
    assert_snapshot!(dev.cli("event list --timeline inc-1042").run().masked_with(VOLATILE), @"
    case inc-1042: 0 events about 0 resources
      proven  each event, with its time, producer and outcome
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]
      note  ids are case-sensitive; `cybermesh event list` shows them in the column `case`
    --- exit code 5
    ");
    let id = "ab".repeat(32);
    assert_snapshot!(dev.cli(format!("event show --offline {id}")).run(), @"
    --- stderr
    error: abababababababababababababababababababababababababababababababab: No such file or directory (os error 2)
      do       an id needs a node; run `cybermesh event show abababababababababababababababababababababababababababababababab`
    --- exit code 5
    ");
}

fn top_lists_count_by_name(dev: &Dev) {
    let mut transcript = String::new();
    for options in [
        "subjects --label detector=sshd",
        "titles --label user=admin",
        "targets --title port_scan",
        "types",
        "producers",
    ] {
        let top = dev
            .cli(format!("event top {options} --since 1h --limit 1"))
            .ok();
        // The head has the number of all events, which varies.
        let masked = top.masked();
        let (_, table) = masked.split_once("\n\n").unwrap();
        transcript += &format!("$ {options}\n{table}");
    }
    assert_snapshot!(transcript, @"
    $ subjects --label detector=sshd
      subject  events  last event  its severity  its title
      ip 198.51.100.23  16  [TIME]  low  Failed password for root
    $ titles --label user=admin
      title  events  last event  its severity  its subject
      Failed password for invalid user admin  7  [TIME]  low  ip 198.51.100.45
    $ targets --title port_scan
      target  events  last event  its severity  its title
      db-1  5  [TIME]  medium  Scan::Port_Scan
    $ types
      type  events  last event  its severity  its title
      Login.Fail.v1  39  [TIME]  low  Failed password for bob
    $ producers
      producer  events  last event  its severity  its title
      edge-1  25  [TIME]  critical  Accepted password for deploy from a guessing address
    ");
}

fn producers_show_verdicts_conduct_and_quota(dev: &Dev) {
    let lines = ["edge-1", "edge-2", "mail-1"].map(|name| listed_producer(dev, name));
    assert_snapshot!(lines.join("\n"), @"
    edge-1  acme  active  [AGE] ago  25  [RATE]  0  0  0  100 %  [USED] % of 100/h
    edge-2  acme  active  [AGE] ago  6  [RATE]  1  0  0  100 %  [USED] % of 100/h
    mail-1  globex  silent  none found  0  [RATE]  0  0  0  100 %  –
    ");
    // The line ends with the confirmed, refuted and false findings, the conduct and the quota.
    let listed = listed_producer(dev, "sensor");
    assert!(
        listed.contains("[RATE]  0  0  1  100 %"),
        "one refuted rule casts no doubt on a key: {listed}"
    );

    let activity = |list: Value| {
        list["detectors"]
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["name"] == "edge-1")
            .unwrap()["activity"]
            .clone()
    };
    let [now, later] = ["", "--since 2100-01-01T00:00:00Z --tenant acme"]
        .map(|options| activity(dev.cli(format!("gateway list {options}")).json()));
    assert_eq!(
        (&later["events"], &later["last_event_at"]),
        (&json!(0), &now["last_event_at"])
    );
    let first = dev.cli("gateway list --limit 1").json();
    let second = dev
        .cli(format!(
            "gateway list --limit 1 --from {}",
            first["next_page_token"].as_str().unwrap()
        ))
        .json();
    assert!(
        first["detectors"][0]["id"].as_str() < second["detectors"][0]["id"].as_str(),
        "pages follow the keys"
    );
}

fn pages_add_up_to_the_export(dev: &Dev) {
    let list = "event list --producer edge-1";
    let first = dev.cli(format!("{list} --limit 20")).json();
    let second = dev
        .cli(format!(
            "{list} --limit 20 --from {}",
            first["next_page_token"].as_str().unwrap()
        ))
        .json();
    assert!(second["next_page_token"].is_null(), "{second}");
    let paged = [
        first["events"].as_array().unwrap().clone(),
        second["events"].as_array().unwrap().clone(),
    ]
    .concat();
    let export = dev
        .cli(format!(
            "{list} --all --oldest-first --no-verify --output jsonl"
        ))
        .ok();
    let exported: Vec<Value> = export
        .stdout
        .lines()
        .rev()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!((exported.len(), &exported), (25, &paged));
    assert_snapshot!(export.masked_with(VOLATILE).split_once("--- stderr\n").unwrap().1, @"
    25 events, oldest first
      proven  nothing; `cybermesh event show EVENT` proves an event
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]
    ");
}

fn formula_in_a_title_is_defused_except_in_json(dev: &Dev) {
    let event = json!({
        "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "stream": 2, "seq": 1, "confidence": 0,
        "entity_kind": "user", "entity_value": "mallory", "title": "=HYPERLINK(\"x\")",
    });
    std::fs::write(dev.path("formula.json"), event.to_string()).unwrap();
    dev.cli("event sign formula.json --key producers/sensor.key --out formula.bin")
        .ok();
    assert_eq!(
        dev.cli("event send formula.bin").json()["outcome"],
        "event.applied"
    );
    let list = "event list --subject mallory --kind user";
    assert_eq!(
        dev.cli(list).json()["events"][0]["event"]["title"],
        event["title"]
    );
    let csv = dev.cli(format!("{list} --output csv")).ok();
    assert_snapshot!(csv.masked_with(&[VOLATILE, &[(r"(?m),\d+\r?$", ",[N]")]].concat()), @r#"
    time,producer,subject,severity,title,target,outcome,case,event,tenant,type,resource,labels,height
    "[TIME]","sensor","user mallory","unknown","'=HYPERLINK(""x"")",,"event.applied",,"[ID]","acme","Anomaly.Found.v1",,"{}",[N]
    --- stderr
    1 event, newest first
      proven  each event, with its time, producer and outcome
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]
    "#);
}
