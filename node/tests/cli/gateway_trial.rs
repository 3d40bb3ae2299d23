//! Tests `gateway check` as a first trial: on the logs of several hosts, as they lie on their
//! disks.

use std::fs;
use std::process::Command;

use cybermesh_harness::{Workspace, cli};
use cybermesh_support::mmdb;
use insta::assert_snapshot;
use serde_json::{Value, json};

use crate::cli::gateway_check::check;
use crate::cli::presets::blocked;

const SLOW: &str = "203.0.113.7";
const LOUD: &str = "198.51.100.66";

/// Returns wrong passwords at these seconds after 10:00 UTC, as a host with this offset from UTC
/// logs them.
fn failures(
    host: &str,
    hours_east: u32,
    address: &str,
    seconds: impl IntoIterator<Item = u32>,
) -> String {
    let line = |second| {
        let time = format!(
            "2026-03-01T{}:{:02}:{:02}+0{hours_east}:00",
            10 + hours_east,
            second / 60,
            second % 60
        );
        format!("{time} {host} sshd[7]: Failed password for root from {address} port 1 ssh2\n")
    };
    seconds.into_iter().map(line).collect()
}

fn write(workspace: &Workspace, name: &str, text: impl AsRef<[u8]>) {
    let path = workspace.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn compress(workspace: &Workspace, tool: &str, name: &str) {
    assert!(
        Command::new(tool)
            .arg(workspace.path(name))
            .status()
            .unwrap()
            .success()
    );
}

fn trial(workspace: &Workspace, options: &str) -> Value {
    let answer = workspace
        .cli(format!("--output json gateway check {options}"))
        .run()
        .json();
    assert!(answer["error"].is_null(), "{answer}");
    answer
}

#[test]
fn attacker_below_the_limit_of_each_of_three_hosts_is_found_in_rotated_logs() {
    let workspace = Workspace::new();
    write(&workspace, "a/auth.log.2", failures("web-1", 0, SLOW, [0]));
    write(
        &workspace,
        "a/auth.log.1",
        failures("web-1", 0, SLOW, [180]) + &failures("web-1", 0, LOUD, 200..220),
    );
    write(
        &workspace,
        "b/auth.log",
        failures("web-2", 1, SLOW, [60, 240, 400]),
    );
    write(
        &workspace,
        "c/auth.log",
        failures("mail-1", 9, SLOW, [120, 300]),
    );
    compress(&workspace, "gzip", "a/auth.log.2");
    compress(&workspace, "xz", "c/auth.log");

    // The second name of a file must not make its failures count twice.
    let logs = "a/auth.log.1 a/auth.log.2.gz b/auth.log ./b/auth.log --sshd c/auth.log.xz";
    assert_snapshot!(workspace.cli(format!("gateway check --sshd {logs} --policy sshd")).run(), @"
    read 27 records of 4 logs
      events    27
      filtered  0
      refused   0
      hosts     mail-1, web-1, web-2
      period    2026-03-01T10:00:00.000Z to 2026-03-01T10:06:40.000Z
      policies  defaults, sshd

      action  subject           hosts  attempts  dropped  times  first                     reason                                                           title
      block   ip 198.51.100.66  1      20        15       1      2026-03-01T10:03:24.000Z  policy */sshd, clause brute-force: 5 events in 4 s, offence 1    Failed SSH login
      block   ip 203.0.113.7    3      7         2        1      2026-03-01T10:04:00.000Z  policy */sshd, clause brute-force: 5 events in 240 s, offence 1  Failed SSH login

    the policies would block 2 subjects, and propose 0
    agents would have dropped 17 of 27 attempts (62 %)
    1 attacker stayed under every per-host threshold and was caught by cross-host correlation: 203.0.113.7
    ");
}

#[test]
fn with_host_keys_one_host_blocks_only_for_itself_and_six_block_for_all() {
    let workspace = Workspace::new();
    let spread = (1..=6).map(|host| failures(&format!("web-{host}"), 0, SLOW, [host]));
    let log = spread.collect::<String>()
        + &failures("web-1", 0, LOUD, 200..220)
        + &failures("web-2", 0, LOUD, [230]);
    write(&workspace, "auth.log", log);

    let answer = trial(&workspace, "--host-keys --sshd auth.log --policy sshd");
    let rows = answer["subjects"].as_array().unwrap().iter();
    let rows: Vec<_> = rows
        .map(|row| ["action", "subject", "dropped"].map(|name| row[name].as_str().unwrap()))
        .collect();
    assert_eq!(
        rows,
        [
            ["block", "ip 203.0.113.7", "0"],
            ["block_on_host", "ip 198.51.100.66", "15"]
        ]
    );
}

#[test]
fn logs_of_fail2ban_name_no_host_so_each_file_with_its_rotations_is_one() {
    let workspace = Workspace::new();
    let found = format!(
        "2026-03-01 10:00:01,250 fail2ban.filter [7]: INFO [shop] Found {SLOW} - 2026-03-01 10:00:00\n"
    );
    for name in ["a/fail2ban.log", "a/fail2ban.log.1", "b/fail2ban.log"] {
        write(&workspace, name, found.repeat(3));
    }

    let apart = trial(
        &workspace,
        "--fail2ban a/fail2ban.log b/fail2ban.log --trust-jail shop",
    );
    assert_eq!(
        (&apart["hosts"], &apart["pass_each_host_alone"]),
        (&json!(["a/fail2ban.log", "b/fail2ban.log"]), &json!([SLOW]))
    );
    let rotated = trial(
        &workspace,
        "--fail2ban a/fail2ban.log a/fail2ban.log.1 b/fail2ban.log --trust-jail shop",
    );
    assert_eq!(
        (blocked(&rotated), &rotated["pass_each_host_alone"]),
        (vec![SLOW], &json!([]))
    );
}

#[test]
fn attempts_count_as_dropped_only_while_the_block_lasts() {
    // The block begins with the fifth failure, and lasts ten minutes.
    let log = failures("web-1", 0, LOUD, [0, 1, 2, 3, 4, 4, 5, 603, 604, 605]);
    let answer = check("--sshd log", &[("log", &log)]);
    assert_eq!(
        (&answer["attempts"], &answer["dropped"]),
        (&json!(10), &json!(2))
    );
}

#[test]
fn report_says_what_it_has_assumed_about_times() {
    let log = format!("Mar  1 10:00:00 web-1 sshd[7]: Invalid user eve from {SLOW} port 1");
    let expected = [
        "times without an offset are in +02:00",
        "dates without a year lie in the last twelve months",
    ];
    assert_eq!(
        check("--sshd log --time-zone +02:00", &[("log", &log)])["assumed"],
        json!(expected)
    );
    assert_eq!(
        check("--sshd log", &[("log", &failures("web-1", 0, SLOW, [0]))])["assumed"],
        json!([])
    );
}

#[test]
fn log_without_an_event_is_named_with_its_likely_cause() {
    let ban = format!("2026-03-01 10:00:02,500 fail2ban.actions [7]: NOTICE  [sshd] Ban {SLOW}");
    let bare = format!("Failed password for root from {SLOW} port 1 ssh2");
    for (option, log, expected) in [
        ("--sshd", "", "the log is empty"),
        ("--sshd", &ban, "it looks like a log for --fail2ban"),
        ("--sshd", &bare, "lack syslog's `TIME HOST sshd[PID]:`"),
        (
            "--sshd",
            "Mar  1 10:00:00 web-1 sshd[7]: Accepted publickey for ann",
            "sshd has logged no failed login",
        ),
        (
            "--sshd",
            "Mar  1 10:00:00 web-1 sshd(pam_unix)[7]: authentication failure; rhost=192.0.2.1",
            "only PAM's lines",
        ),
        (
            "--sshd",
            "LPKSHHRH\0\0",
            "pipe in `journalctl -o json --file FILE`",
        ),
        (
            "--fail2ban",
            &failures("web-1", 0, SLOW, [0]),
            "it looks like a log for --sshd",
        ),
        (
            "--zeek",
            "#separator \\x09",
            "`redef LogAscii::use_json = T;`",
        ),
    ] {
        let answer = check(&format!("{option} log"), &[("log", log)]);
        let [row] = &answer["logs"].as_array().unwrap()[..] else {
            panic!("{answer}")
        };
        assert!(
            row["log"] == "log" && row["likely_cause"].as_str().unwrap().contains(expected),
            "{row}"
        );
    }
}

#[test]
fn truncated_archive_is_named_and_the_other_logs_count() {
    let workspace = Workspace::new();
    write(&workspace, "whole", failures("web-1", 0, LOUD, 0..5));
    for (tool, name) in [("gzip", "cut.gz"), ("xz", "cut.xz")] {
        write(&workspace, "cut", failures("web-2", 0, SLOW, 0..3000));
        compress(&workspace, tool, "cut");
        let bytes = fs::read(workspace.path(name)).unwrap();
        write(&workspace, name, &bytes[..60]);

        let answer = trial(&workspace, &format!("--sshd {name} whole"));
        assert_eq!(
            (&answer["logs"][0]["log"], &answer["logs"][0]["problem"]),
            (&json!(name), &json!("damaged")),
            "{answer}"
        );
        assert_eq!(blocked(&answer), [LOUD]);
    }
}

#[test]
fn policy_spares_one_network_and_blocks_another() {
    let workspace = Workspace::new();
    let networks = [
        ("203.0.113.0/24", mmdb::network(64500, "Our ISP")),
        ("198.51.100.0/24", mmdb::network(64501, "Bulletproof")),
    ];
    write(&workspace, "asn.mmdb", mmdb::file(&networks));
    let page = include_str!("../../../docs/guides/gateway.md");
    let blocks = page
        .split("```yaml\n")
        .skip(1)
        .map(|block| block.split_once("```").unwrap().0);
    let [hosters, exemption] = blocks
        .filter(|block| block.contains("geo_asn"))
        .collect::<Vec<_>>()[..]
    else {
        panic!("the guide has two examples")
    };
    write(&workspace, "hosters.yaml", hosters);
    let blocking = "      action: block\n";
    let sshd = include_str!("../../../deploy/policies/sshd.yaml");
    write(
        &workspace,
        "sshd.yaml",
        sshd.replace(blocking, &format!("{exemption}{blocking}")),
    );
    let other = "192.0.2.9";
    let log = [(SLOW, 0..9), (LOUD, 0..1), (other, 0..5)]
        .map(|(address, seconds)| failures("web-1", 0, address, seconds));
    write(&workspace, "log", log.concat());

    let labelled = trial(
        &workspace,
        "--sshd log --geo asn.mmdb --policy hosters.yaml sshd.yaml",
    );
    assert_eq!(blocked(&labelled), [other, LOUD]);
    assert_eq!(labelled["geo"], json!({ "countries": 0, "networks": 10 }));
    assert_eq!(
        blocked(&trial(
            &workspace,
            "--sshd log --policy hosters.yaml sshd.yaml"
        )),
        [SLOW, other]
    );
}

#[test]
fn both_logs_of_one_host_are_one_host_and_each_login_is_one_attempt() {
    let workspace = Workspace::new();
    write(&workspace, "w/auth.log", failures("web-1", 0, SLOW, 0..3));
    let found = format!(
        "2026-03-01 10:00:01,250 fail2ban.filter [7]: INFO [sshd] Found {SLOW} - 2026-03-01 10:00:00\n"
    );
    write(&workspace, "w/fail2ban.log", found.repeat(3));

    let answer = trial(&workspace, "--sshd w/auth.log --fail2ban w/fail2ban.log");
    assert_eq!(
        (&answer["hosts"], &answer["attempts"]),
        (&json!(["web-1"]), &json!(3))
    );
    assert_eq!(
        trial(&workspace, "--fail2ban w/fail2ban.log")["attempts"],
        3
    );
}

#[test]
fn report_warns_of_one_host_in_several_directories_and_of_an_unknown_group() {
    let workspace = Workspace::new();
    for name in ["a/auth.log", "a/auth.log.1", "b/auth.log"] {
        write(&workspace, name, failures("localhost", 0, SLOW, [0]));
    }
    assert_eq!(
        trial(&workspace, "--sshd a/auth.log a/auth.log.1 --group daily")["warning"],
        Value::Null
    );
    assert_eq!(
        trial(&workspace, "--sshd a/auth.log b/auth.log --group dayly")["warning"],
        "logs in 2 directories name the host localhost, so they count as one host, and a copy counts twice; \
         no policy names the group dayly; check its spelling"
    );
}

#[test]
fn log_in_reverse_order_gives_the_same_blocks() {
    let reversed = check(
        "--sshd log",
        &[("log", &failures("web-1", 0, LOUD, (0..20).rev()))],
    );
    assert_eq!(
        (blocked(&reversed), &reversed["dropped"]),
        (vec![LOUD], &json!(15))
    );
}

/// The events pass between two threads in batches, and the rehearsals are compacted twice.
#[test]
fn each_event_of_a_long_log_counts_once() {
    let mut log = String::new();
    for number in 0..500 {
        let address = format!("44.0.{}.{}", number / 256, number % 256);
        log += &failures("web-1", 0, &address, number..number + 5);
    }

    let report = check("--sshd log --limit 1000", &[("log", &log)]);

    assert_eq!(report["attempts"], 2500);
    assert_eq!(blocked(&report).len(), 500);
}

#[test]
fn millions_of_blank_lines_do_not_stall_the_check() {
    let log = "\n".repeat(2_000_000) + &failures("web-1", 0, LOUD, 0..5);
    assert_eq!(blocked(&check("--sshd log", &[("log", &log)])), [LOUD]);
}

#[test]
fn running_gateway_takes_one_log_of_a_preset() {
    let directory = tempfile::tempdir().unwrap();
    cli(&directory, "gateway --sshd auth.log --sshd auth.log.1").exits(2);
}
