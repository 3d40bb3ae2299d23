//! Checks the forms in which shippers and syslog servers pass lines on, with `cybermesh gateway check`.

use serde_json::{Value, json};

use crate::cli::gateway_check::check;
use crate::cli::presets::{ATTACKER, INNOCENT, NONE, blocked, run, with};

const PREFIX: &str = "2026-03-01T10:00:00Z web-1 sshd[7]: ";

fn failure(address: &str) -> String {
    format!("Failed password for root from {address} port 4711 ssh2")
}

/// Checks five copies of each record with a source that has these settings.
fn check_source(settings: &str, records: &[Value]) -> Value {
    let config = format!(
        "network = 'n'\ntenant = 'acme'\nhome_networks = ['198.18.0.0/16']\n[[source]]\nfile = 'log'\nnumber = 1\n{settings}"
    );
    let log: String = records
        .iter()
        .map(|record| record.to_string() + "\n")
        .collect();
    check(
        "--config gateway.toml",
        &[("gateway.toml", &config), ("log", &log.repeat(5))],
    )
}

#[test]
fn check_names_the_setting_with_which_wrapped_lines_block() {
    let alert = json!({"source": {"scope": "Ip", "value": ATTACKER}, "remediation": true, "scenario": "probing"});
    for (preset, line) in [
        ("sshd", format!("{PREFIX}{}\n", failure(ATTACKER))),
        ("crowdsec", alert.to_string()),
    ] {
        for member in ["log", "message"] {
            let records = [json!({"date": 1, member: line})];
            let setting = format!("unwrap = \"{member}\"");

            let answer = check_source(&format!("preset = '{preset}'"), &records);
            let quoted = json!(setting).to_string();
            assert!(
                answer.to_string().contains(quoted.trim_matches('"')),
                "{answer}"
            );

            let answer = check_source(&format!("preset = '{preset}'\n{setting}"), &records);
            assert_eq!(blocked(&answer), [ATTACKER], "{answer}");
        }
    }
}

#[test]
fn missing_or_other_member_is_refused() {
    let records = [
        json!({"message": "x"}),
        json!({"log": {"a": 1}}),
        json!("bare"),
    ];
    let answer = check_source("preset = 'sshd'\nunwrap = 'log'", &records);
    assert_eq!(
        (&answer["refused"], &answer["filtered"]),
        (&json!(15), &json!(0))
    );
}

#[test]
fn wrapped_entry_of_the_journal_counts_only_if_root_has_sent_it_through_syslog() {
    let entry = |address, changes| {
        let entry = json!({"message": failure(address), "_UID": "0", "_TRANSPORT": "syslog", "SYSLOG_IDENTIFIER": "sshd"});
        with(entry, changes)
    };
    let root_entry = json!({"MESSAGE": failure(INNOCENT), "_UID": "0", "_TRANSPORT": "syslog", "SYSLOG_IDENTIFIER": "sshd"});
    let records = [
        entry(ATTACKER, json!({})),
        entry(INNOCENT, json!({"_UID": "1000"})),
        entry(INNOCENT, json!({"_TRANSPORT": "stdout"})),
        entry(
            INNOCENT,
            json!({"_UID": "1000", "message": format!("{PREFIX}{}", failure(INNOCENT))}),
        ),
        entry(
            INNOCENT,
            json!({"_UID": "1000", "message": root_entry.to_string()}),
        ),
        json!({"message": failure(INNOCENT)}),
    ];
    let answer = check_source("preset = 'sshd'\nunwrap = 'message'", &records);
    assert_eq!(blocked(&answer), [ATTACKER], "{answer}");
}

#[test]
fn lines_of_rfc_5424_count_only_for_sshd() {
    let line = |head: &str, address| {
        format!(
            "<38>1 2026-03-01T10:00:00.5+01:00 web-1 {head} {}",
            failure(address)
        )
    };
    for head in [
        "sshd 7 - -",
        "sshd-session - - [origin ip=\"a\\]b\"][meta sequenceId=\"1\"]",
    ] {
        assert_eq!(
            blocked(&run("sshd", &vec![line(head, ATTACKER); 5])),
            [ATTACKER],
            "{head}"
        );
    }
    for head in ["shop 7 - -", "shop 7 - - sshd 7 - -", "sshd 7 - - user"] {
        assert_eq!(
            blocked(&run("sshd", &vec![line(head, INNOCENT); 5])),
            NONE,
            "{head}"
        );
    }
}

#[test]
fn penalty_for_failed_logins_counts_and_no_other_dropped_connection_does() {
    let dropped = |address, reason| {
        format!("{PREFIX}drop connection #0 from [{address}]:4711 on [10.0.0.1]:22 {reason}")
    };
    let mut lines = vec![dropped(ATTACKER, "penalty: failed authentication"); 5];
    for reason in [
        "Maxstartups",
        "penalty: connections without attempting authentication",
    ] {
        lines.extend(vec![dropped(INNOCENT, reason); 5]);
    }
    assert_eq!(blocked(&run("sshd", &lines)), [ATTACKER]);
}

#[test]
fn report_flags_a_blocked_address_that_has_also_logged_in() {
    let login = |address| {
        format!("{PREFIX}Accepted publickey for ann from {address} port 1 ssh2: ED25519 SHA256:x")
    };
    let mut lines = vec![format!("{PREFIX}{}", failure(ATTACKER)); 5];
    lines.extend([login(ATTACKER), login(INNOCENT), login(ATTACKER)]);
    assert_eq!(run("sshd", &lines)["logged_in"], json!({ATTACKER: 2}));
}

#[test]
fn failed_login_under_another_tag_is_told_from_other_lines() {
    let line = format!(
        "2026-03-01T10:00:00Z web-1 3f2a9c1b7d44[7]: {}",
        failure(INNOCENT)
    );
    let answer = run("sshd", &vec![line; 5]);
    assert!(
        answer
            .to_string()
            .contains("matches only the end of the line"),
        "{answer}"
    );
    assert_eq!(blocked(&answer), NONE);
}

#[test]
fn home_that_covers_everything_and_a_wildcard_are_refused() {
    for (options, cause) in [
        (
            "--sshd log --home-network 0.0.0.0/0",
            "every attacker would be at home",
        ),
        ("--config gateway.toml", "takes no wildcards"),
    ] {
        let config =
            "network = 'n'\ntenant = 't'\n[[source]]\nfile = '*.log'\nnumber = 1\npreset = 'sshd'";
        let answer = check(options, &[("log", ""), ("gateway.toml", config)]);
        assert!(answer.to_string().contains(cause), "{answer}");
    }
}
