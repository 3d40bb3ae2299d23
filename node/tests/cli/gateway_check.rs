//! Tests how `cybermesh gateway check` reads logs, counts records and replays events.

use std::fs;

use cybermesh_harness::{Output, cli};
use insta::assert_snapshot;
use serde_json::{Value, json};

const CONFIG: &str = r#"
network = "cybermesh"
tenant = "acme"

[[source]]
file = "log"
number = 0
when = 'record.level != "debug"'

[source.event]
type = "Scan.Detect.v1"
entity_kind = "ip"
entity_value = "${record.ip}"
severity_id = 4
confidence_bp = "${record.score * 10000.0}"
created_at = "${record.when}"
"#;

/// Runs the command in a directory with these files, of which `stdin` is its input.
fn report(options: &str, files: &[(&str, &str)]) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let mut command = cli(&directory, format!("gateway check {options}"));
    for (name, text) in files {
        match *name {
            "stdin" => command = command.stdin(text),
            _ => fs::write(directory.path().join(name), text).unwrap(),
        }
    }
    command.run()
}

/// Returns the answer or the error of [`report`] as JSON, with the exit code as `exit`.
pub fn check(options: &str, files: &[(&str, &str)]) -> Value {
    let output = report(&format!("--output json {options}"), files);
    let mut answer = output.json();
    answer["exit"] = output.code.into();
    answer
}

fn failures(address: &str, minutes: &[u8]) -> String {
    let line = |minute| {
        format!(
            "2026-03-01T10:{minute:02}:00Z web-1 sshd[7]: Invalid user eve from {address} port 1\n"
        )
    };
    minutes.iter().map(line).collect()
}

#[test]
fn log_of_one_record_shows_its_event() {
    let record = json!({"ip": "203.0.113.9", "level": "high", "score": 0.87, "when": "2026-12-17T15:59:24Z"});
    for text in [
        format!("{record}"),
        format!("{record:#}\n"),
        format!("[{record}]"),
    ] {
        let shown = check(
            "--config gateway.toml record.json",
            &[("gateway.toml", CONFIG), ("record.json", &text)],
        );
        assert_eq!(
            (&shown["subject"], &shown["confidence"]),
            (&json!("ip 203.0.113.9"), &json!(8700)),
            "{shown}"
        );
        assert_eq!(
            (&shown["created_at"], &shown["exit"]),
            (&json!(1_797_523_164_000_u64), &json!(0))
        );
    }
}

#[test]
fn bad_lines_are_counted_with_field_and_sample_and_the_next_line_goes_on() {
    let good = r#"{"ip": "203.0.113.9", "level": "high", "score": 0.5}"#;
    let without_score = r#"{"ip": "203.0.113.9", "level": "high"}"#;
    let (overlong, no_address) = ("x".repeat(3 << 20), good.replace("203.0.113.9", "nowhere"));
    let lines = [
        "{\u{1b}",
        good,
        without_score,
        "",
        without_score,
        &overlong,
        &no_address,
        r#"{"level": "debug"}"#,
        good,
    ];
    let answer = check(
        "--config gateway.toml",
        &[("gateway.toml", CONFIG), ("log", &lines.join("\n"))],
    );
    let counts =
        ["records", "events", "filtered", "refused", "exit"].map(|name| answer[name].clone());
    assert_eq!(counts, [8, 2, 1, 5, 1], "{answer}");
    let row = |start| {
        let mut rows = answer["skipped"].as_array().unwrap().iter();
        rows.find(|row| row["reason"].as_str().unwrap().starts_with(start))
            .unwrap()
    };
    assert_eq!(row("confidence_bp")["records"], "2");
    assert_eq!(
        row("confidence_bp")["sample"],
        format!("log:3: {without_score}")
    );
    assert_eq!(row("entity_value")["records"], "1");
    assert_eq!(row("the record is not valid JSON")["sample"], "log:1: {?");
}

#[test]
fn misspelt_person_refuses_the_record_and_an_optional_one_warns() {
    let record = r#"{"ip": "203.0.113.9", "level": "high", "score": 0.5, "user": "ann"}"#;
    let [required, optional] = ["usr", "?usr"].map(|path| {
        let source = format!("number = 0\nencrypt_for = 'soc'\nperson = '${{record.{path}}}'");
        let config = CONFIG.replace("number = 0", &source);
        check(
            "--config gateway.toml",
            &[("gateway.toml", &config), ("log", record)],
        )
    });
    assert_eq!(
        [&required["refused"], &required["exit"], &optional["events"]],
        [1, 1, 1],
        "{required}"
    );
    assert!(
        required["skipped"][0]["reason"]
            .as_str()
            .unwrap()
            .contains("finds no ${record.usr}")
    );
    assert!(
        optional["warning"]
            .as_str()
            .unwrap()
            .contains("no record has had ${record.?usr}")
    );
}

#[test]
fn unsorted_log_is_replayed_at_its_own_times() {
    let log =
        failures("203.0.113.1", &[55, 44, 33, 22, 11]) + &failures("203.0.113.2", &[4, 3, 2, 1, 0]);
    assert_snapshot!(report("--sshd -", &[("stdin", &log)]), @"
    read 10 records
      events    10
      filtered  0
      refused   0
      hosts     web-1
      period    2026-03-01T10:00:00.000Z to 2026-03-01T10:55:00.000Z
      policies  defaults, suricata, zeek, wazuh, falco, sshd, fail2ban, crowdsec, ocsf, anomalies, score

      action  subject         hosts  attempts  dropped  times  first                     reason                                                                   title
      block   ip 203.0.113.2  1      5         0        1      2026-03-01T10:04:00.000Z  policy */sshd, clause refused-connections: 5 events in 240 s, offence 1  Failed SSH login

    the policies would block 1 subject, and propose 0
    agents would have dropped 0 of 10 attempts (0 %)
    ");
}

#[test]
fn private_address_is_blocked_only_without_never_block() {
    let log = failures("10.0.0.7", &[0; 5]);
    let options = "--sshd log --home-network 192.168.0.0/16";
    assert_eq!(check(options, &[("log", &log)])["subjects"], json!([]));
    let answer = check(
        &format!("{options} --without-never-block"),
        &[("log", &log)],
    );
    assert_eq!(answer["subjects"][0]["subject"], "ip 10.0.0.7");
}

#[test]
fn policy_file_of_a_tenant_replaces_those_of_the_presets() {
    let rule =
        r#"{name: one, condition: 'subject.value == "203.0.113.1"', action: quarantine, for: 1h}"#;
    let policy = format!("policy: {{name: own, version: 1, tenant: globex, rules: [{rule}]}}");
    let log = failures("203.0.113.1", &[0]) + &failures("203.0.113.2", &[0; 5]);
    let answer = check(
        "--sshd log --policy own.yaml",
        &[("log", &log), ("own.yaml", &policy)],
    );
    let [row] = &answer["subjects"].as_array().unwrap()[..] else {
        panic!("{answer}")
    };
    assert_eq!(
        (&row["action"], &row["subject"]),
        (&json!("quarantine"), &json!("ip 203.0.113.1"))
    );
}

#[test]
fn policy_for_another_group_acts_only_with_that_group() {
    let clause = r#"{name: all, condition: '"edge" in producer.groups', action: block, for: 1h}"#;
    let policy = format!("policy: {{name: own, version: 1, tenant: acme, rules: [{clause}]}}");
    let files = [
        ("log", &*failures("203.0.113.1", &[0])),
        ("own.yaml", &policy),
    ];
    assert_eq!(
        check("--sshd log --policy own.yaml", &files)["subjects"],
        json!([])
    );
    assert_eq!(
        check("--sshd log --policy own.yaml --group edge", &files)["subjects"][0]["action"],
        "block"
    );
}

#[test]
fn several_logs_are_read_together_but_one_file_needs_a_source() {
    let files = [
        ("auth.log", &*failures("203.0.113.1", &[0; 5])),
        (
            "bans",
            "2026-03-01 10:00:00,000 fail2ban.actions [7]: NOTICE  [shop] Ban 203.0.113.2",
        ),
    ];
    let options = "--sshd auth.log --fail2ban bans --trust-jail shop";
    assert_eq!(
        check(options, &files)["subjects"].as_array().unwrap().len(),
        2
    );
    assert_eq!(
        check(&format!("bans {options}"), &files)["do"],
        "pass --source with one of: auth.log, bans"
    );
    assert_eq!(
        check(&format!("{options} --source bans"), &files)["events"],
        1
    );
}

#[test]
fn invalid_file_ends_with_the_code_that_systemd_does_not_restart() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("gateway.toml"), "tenat = 'acme'").unwrap();
    cli(&directory, "gateway --config gateway.toml").exits(2);
}

#[test]
fn event_that_a_policy_rejects_is_reported_as_rejected() {
    let policy = "policy: {name: none, version: 1, tenant: acme, \
        rules: [{name: all, condition: 'true', action: reject}]}";
    let log = failures("203.0.113.9", &[1, 2]);
    let options = "--sshd auth.log --policy none.yaml";
    let files = [("auth.log", log.as_str()), ("none.yaml", policy)];

    let text = report(options, &files).stdout;

    let line = text.lines().find(|line| line.contains("rejected"));
    let words: Vec<_> = line.expect(&text).split_whitespace().collect();
    assert_eq!(words, ["rejected", "2", "events"]);
    assert_eq!(check(options, &files)["denied"], 2);
}
