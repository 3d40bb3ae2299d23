//! Runs the presets `sshd` and `fail2ban`, whose policies count failed logins.

use serde_json::{Value, json};

use crate::cli::gateway_check::check;
use crate::cli::presets::{ATTACKER, HOME, INNOCENT, NONE, auth_log, blocked, ruled, run, with};

#[test]
fn sshd_blocks_at_the_fifth_failure_in_each_format() {
    let failure = format!("Failed password for root from {ATTACKER} port 4711 ssh2");
    let journal = json!({
        "MESSAGE": failure, "_UID": "0", "SYSLOG_IDENTIFIER": "sshd-session", "__REALTIME_TIMESTAMP": "1772359200000000",
        "_TRANSPORT": "syslog",
    });
    let formats = [
        auth_log(&failure),
        auth_log(&format!(
            "error: PAM: Authentication failure for root from {ATTACKER}"
        )),
        auth_log(&format!(
            "User root from {ATTACKER} not allowed because none of user's groups are listed in AllowGroups"
        )),
        auth_log(&format!(
            "Failed password for invalid user eve from {ATTACKER} port 4711 ssh2"
        )),
        auth_log(&format!(
            "Failed keyboard-interactive/pam for invalid user eve from {ATTACKER} port 1 ssh2"
        )),
        auth_log(&format!(
            "Connection closed by authenticating user root {ATTACKER} port 4711 [preauth]"
        )),
        auth_log(&format!(
            "Disconnected from authenticating user root {ATTACKER} port 4711 [preauth]"
        )),
        auth_log(&format!(
            "Disconnecting authenticating user root {ATTACKER} port 1: x {INNOCENT} port 2: y"
        )),
        auth_log(&format!("Invalid user  from {ATTACKER} port 4711")),
        format!("2026-03-01T10:00:00.123456+01:00 web-1 sshd-session[812]: {failure}"),
        auth_log(&format!("{failure}\r")),
        journal.to_string(),
    ];

    // Each format has its own attacker, so one log can hold all formats.
    let attackers: Vec<_> = (0..formats.len())
        .map(|nth| format!("203.0.113.{}", 100 + nth))
        .collect();
    let lines = formats
        .iter()
        .zip(&attackers)
        .map(|(line, attacker)| line.replace(ATTACKER, attacker));
    let lines = lines.collect::<Vec<_>>().join("\n");
    assert_eq!(blocked(&run("sshd", &[&lines; 4])), NONE);
    let answer = run("sshd", &[&lines; 5]);
    let mut found = blocked(&answer);
    found.sort_unstable();
    assert_eq!(found, attackers);

    let folded = [
        auth_log(&failure),
        auth_log(&format!("message repeated 4 times: [ {failure}]")),
    ];
    assert_eq!(blocked(&run("sshd", &folded)), [ATTACKER]);
    assert_eq!(
        blocked(&run(
            "sshd",
            &[&auth_log(&failure.replace(ATTACKER, HOME)); 5]
        )),
        NONE
    );
}

#[test]
fn sshd_counts_one_failed_login_once() {
    let pam = format!(
        "pam_unix(sshd:auth): authentication failure; uid=0 tty=ssh ruser= rhost={ATTACKER}"
    );
    let unknown = [
        format!("Invalid user eve from {ATTACKER} port 4711"),
        pam.clone(),
        format!("Failed password for invalid user eve from {ATTACKER} port 4711 ssh2"),
        format!("error: PAM: Authentication failure for illegal user eve from {ATTACKER}"),
        format!("Connection closed by invalid user eve {ATTACKER} port 4711 [preauth]"),
    ];
    let known = [
        pam,
        format!("Failed password for root from {ATTACKER} port 4711 ssh2"),
        format!("Connection closed by authenticating user root {ATTACKER} port 4711 [preauth]"),
    ];
    for connection in [&unknown[..], &known] {
        let lines = connection
            .iter()
            .map(|line| auth_log(line))
            .collect::<Vec<_>>()
            .join("\n");
        assert_eq!(blocked(&run("sshd", &[&lines; 4])), NONE);
        assert_eq!(blocked(&run("sshd", &[&lines; 5])), [ATTACKER]);
    }
}

#[test]
fn sshd_blocks_the_sender_of_a_hostile_user_name() {
    for user in [
        format!("x from {INNOCENT} port 22"),
        format!("x from {INNOCENT} port 22 ssh2"),
        format!("authenticating user x {INNOCENT} port 22 [preauth]"),
        auth_log(&format!("Invalid user x from {INNOCENT} port 22")),
        "\u{1b}[2J\u{202e}\"ü".repeat(500),
    ] {
        let connection = [
            auth_log(&format!("Invalid user {user} from {ATTACKER} port 4711")),
            auth_log(&format!(
                "Failed password for invalid user {user} from {ATTACKER} port 4711 ssh2"
            )),
            auth_log(&format!(
                "Received disconnect from {ATTACKER} port 4711:11: {user}"
            )),
            // sshd can cut this line at the end of the name.
            auth_log(&format!("Connection closed by invalid user {user}")),
        ];
        let answer = run(
            "sshd",
            &connection.iter().cycle().take(20).collect::<Vec<_>>(),
        );
        assert_eq!(
            (&answer["events"], blocked(&answer)),
            (&json!(10), vec![ATTACKER]),
            "{user}"
        );
    }
}

#[test]
fn sshd_filters_the_lines_of_other_services_and_users() {
    let forged = format!("Invalid user x from {INNOCENT} port 22");
    let valid = json!({"MESSAGE": forged, "_UID": "0", "_TRANSPORT": "syslog", "SYSLOG_IDENTIFIER": "sshd"});
    let entry = |changes| with(valid.clone(), changes).to_string();
    let lines = [
        format!("Mar  1 10:00:00 web-1 mallory: {forged}"),
        format!("Mar  1 10:00:00 web-1 sshd: {forged}"),
        format!("Mar  1 10:00:00 web-1 mallory: {}", auth_log(&forged)),
        format!("Mar  1 10:00:00 web-1 sudo[7]: mallory : COMMAND=/bin/echo sshd[812]: {forged}"),
        forged.clone(),
        json!({"ip": INNOCENT, "host": "web-1"}).to_string(),
        entry(json!({"_UID": "1000"})),
        entry(json!({"MESSAGE": auth_log(&forged), "_UID": null})),
        entry(json!({"SYSLOG_IDENTIFIER": "cron"})),
        entry(json!({"_TRANSPORT": "stdout"})),
        entry(json!({"MESSAGE": [27, 255]})),
    ];
    assert_eq!(run("sshd", &lines)["filtered"], lines.len());
    assert_eq!(run("sshd", &[entry(json!({}))])["events"], 1);
}

#[test]
fn sshd_blocks_ten_invalid_names_but_not_ten_real_users() {
    let slowly = |message: &str| {
        let line = |hour| {
            format!(
                "2026-03-01T{hour}:00:00Z web-1 sshd[7]: {}",
                message.replace("NAME", &format!("u{hour}"))
            )
        };
        run("sshd", &(10..20).map(line).collect::<Vec<_>>())
    };
    assert_eq!(
        blocked(&slowly(&format!(
            "Invalid user NAME from {ATTACKER} port 1"
        ))),
        [ATTACKER]
    );

    for real in [
        format!("Failed password for NAME from {INNOCENT} port 1 ssh2"),
        format!("Connection closed by authenticating user NAME {INNOCENT} port 1 [preauth]"),
        // sshd also writes this line for a real user whom `AllowGroups` keeps out.
        format!("Failed password for invalid user NAME from {INNOCENT} port 1 ssh2"),
    ] {
        let answer = slowly(&real);
        assert_eq!(
            (&answer["events"], &answer["subjects"]),
            (&json!(10), &json!([])),
            "{real}"
        );
    }
}

#[test]
fn sshd_counts_over_a_day_only_for_the_group_daily() {
    let line = |hour| {
        format!(
            "2026-03-01T{hour:02}:00:00Z web-1 sshd[7]: Failed password for root from {ATTACKER} port 1 ssh2\n"
        )
    };
    let log: String = (0..20).map(line).collect();
    assert_eq!(blocked(&check("--sshd log", &[("log", &log)])), NONE);
    assert_eq!(
        blocked(&check("--sshd log --group daily", &[("log", &log)])),
        [ATTACKER]
    );
}

fn found(jail: &str, address: &str) -> String {
    format!(
        "2026-03-01 10:00:01,250 fail2ban.filter         [7]: INFO    [{jail}] Found {address} - 2026-03-01 10:00:00"
    )
}

fn ban(jail: &str, address: &str) -> String {
    format!("2026-03-01 10:00:02,500 fail2ban.actions        [7]: NOTICE  [{jail}] Ban {address}")
}

/// Checks a log of fail2ban in which the jails `shop` and `mail` are trusted.
fn run_trusting(lines: &[String]) -> Value {
    let options = "--fail2ban log --trust-jail shop,mail --home-network 198.18.0.0/16";
    check(options, &[("log", &lines.join("\n"))])
}

#[test]
fn fail2ban_adds_up_the_failures_of_trusted_jails() {
    let jails = [
        "shop",
        "shop",
        "postfix-sasl",
        "recidive",
        "mail",
        "mail",
        "shop",
    ];
    let failures = jails.map(|jail| found(jail, ATTACKER));
    assert_eq!(run_trusting(&failures[..6])["subjects"], json!([]));
    assert_eq!(blocked(&run_trusting(&failures)), [ATTACKER]);
}

#[test]
fn fail2ban_blocks_a_ban_of_a_trusted_jail_outside_the_home_networks() {
    let addresses = [
        ATTACKER,
        HOME,
        "10.0.0.7",
        "8.8.8.8",
        "127.0.0.1",
        "fe80::1",
    ];
    let answer = run_trusting(&addresses.map(|address| ban("shop", address)));
    assert_eq!(
        (&answer["events"], blocked(&answer)),
        (&json!(6), vec![ATTACKER])
    );
}

#[test]
fn fail2ban_makes_no_rule_for_another_jail_and_names_it() {
    for jail in [
        "named-refused",
        "asterisk",
        "nginx-limit-req",
        "postfix",
        "postfix-sasl",
        "dovecot",
        "sshd",
        "nginx-http-auth",
    ] {
        let answer = run("fail2ban", &[ban(jail, INNOCENT), ban(jail, ATTACKER)]);
        let [row] = &answer["jails"].as_array().unwrap()[..] else {
            panic!("{answer}")
        };
        assert_eq!(
            (&answer["subjects"], &row["jail"], &row["ignored_bans"]),
            (&json!([]), &json!(jail), &json!("2"))
        );
        assert!(
            row["to_block_them"]
                .as_str()
                .unwrap()
                .ends_with("safer than --trust-jail NAME"),
            "{row}"
        );

        let answer = run(
            "fail2ban",
            &[ban(jail, INNOCENT), ban("recidive", INNOCENT)],
        );
        assert_eq!(
            (blocked(&answer), ruled(&answer, "propose")),
            (vec![], vec![INNOCENT]),
            "{jail}"
        );
        assert!(
            answer["subjects"][0]["reason"]
                .as_str()
                .unwrap()
                .contains("clause recidive"),
            "{answer}"
        );
    }
}

#[test]
fn fail2ban_offers_the_option_only_with_its_condition_and_for_a_plain_name() {
    for (jail, expected) in [
        (
            "shop",
            "add --trust-jail shop, if no client can make it ban another address; with --config, use trust_jails",
        ),
        (
            "ssh-iptables",
            "read sshd's own log with --sshd, which is safer than --trust-jail NAME",
        ),
        (
            "x;$(id)",
            "give the jail a name of letters, digits and `-`, for --trust-jail NAME",
        ),
    ] {
        assert_eq!(
            run("fail2ban", &[ban(jail, ATTACKER)])["jails"][0]["to_block_them"],
            expected
        );
    }
}

#[test]
fn fail2ban_trusts_no_jail_by_its_name() {
    for jail in [
        "nginx-login",
        "postfix-login",
        "postfix-sasl",
        "dovecot",
        "apache-shellshock",
    ] {
        let mut lines = vec![found(jail, INNOCENT); 20];
        lines.push(ban(jail, INNOCENT));
        let answer = check(
            "--fail2ban log --group daily",
            &[("log", &lines.join("\n"))],
        );
        assert_eq!(
            (&answer["events"], &answer["subjects"]),
            (&json!(21), &json!([])),
            "{jail}"
        );
    }
}

#[test]
fn fail2ban_warns_of_a_trusted_jail_that_is_not_in_the_log() {
    let lines = [ban("shop", ATTACKER), ban("other", INNOCENT)];
    let answer = check(
        "--fail2ban log --trust-jail shop --trust-jail shpo",
        &[("log", &lines.join("\n"))],
    );
    assert_eq!(
        (blocked(&answer), ruled(&answer, "propose")),
        (vec![ATTACKER], vec![])
    );
    assert_eq!(
        answer["warning"],
        "the logs have no record of the trusted jail shpo; check its spelling"
    );
}

#[test]
fn fail2ban_warns_of_a_trusted_jail_that_can_be_misled() {
    for (jail, words) in [
        ("sshd", "--sshd"),
        ("ssh", "--sshd"),
        ("nginx-http-auth", "ban any address"),
        ("postfix-sasl", "ban any address"),
        ("dovecot", "twice"),
        ("named-refused", "UDP"),
        ("recidive", "all jails"),
    ] {
        let answer = check(
            &format!("--fail2ban log --trust-jail {jail}"),
            &[("log", &ban(jail, ATTACKER))],
        );
        assert_eq!(
            (blocked(&answer), ruled(&answer, "propose")),
            (vec![ATTACKER], vec![]),
            "{jail}"
        );
        assert!(
            answer["warning"].as_str().unwrap().contains(words),
            "{answer}"
        );
    }
    let hostile = check(r#"--fail2ban log --trust-jail 'a"]||true'"#, &[("log", "")]);
    assert!(
        hostile["error"]
            .as_str()
            .unwrap()
            .contains("is no jail's name"),
        "{hostile}"
    );
}

#[test]
fn fail2ban_blocks_a_repeat_offender_for_a_week() {
    let [second, seventh, ninth] = ["03-02", "03-07", "03-09"].map(|day| {
        let later = ban("shop", ATTACKER).replace("03-01", day);
        let answer = run_trusting(&[ban("shop", ATTACKER), ban("recidive", ATTACKER), later]);
        assert_eq!(blocked(&answer), [ATTACKER]);
        answer["subjects"][0]["times"].clone()
    });
    assert_eq!(second, seventh);
    assert_ne!(
        seventh, ninth,
        "a further ban needs a new rule only after the week"
    );
}

#[test]
fn fail2ban_filters_restored_bans_and_hostile_names() {
    let lines = [
        ban("dovecot", INNOCENT).replace("Ban", "Restore Ban"),
        ban("dovecot", INNOCENT).replace("Ban", "Unban"),
        ban("users", "abe"),
        ban("users", &ban("dovecot", INNOCENT)),
        found("users", &format!("x] [dovecot] Found {INNOCENT}")),
    ];
    assert_eq!(run("fail2ban", &lines)["filtered"], lines.len());
}
