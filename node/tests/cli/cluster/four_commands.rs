//! Runs the README's four commands without a variable or an option that names the cluster.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use cybermesh_harness::{Cli, Dev, Need, Signal, cli, needs, reserve_ports, start_dev};
use cybermesh_service::time::{now_ms, utc_from_ms};
use insta::assert_snapshot;
use serde_json::{Value, json};

const GATEWAY: &str = "gateway --suricata eve.json --home-network 192.168.0.0/16";
/// The user who has called `sudo`.
const CALLER: u32 = 54_321;

/// Prepares a command in another shell, which has only the user's state directory.
fn other_shell(dev: &Dev, line: &str) -> Cli {
    cli(&dev.state, line).env_remove("SUDO_UID")
}

#[track_caller]
fn assert_lists_the_rule(command: &Cli) {
    // The node that answers may be a moment behind the one that took the rule.
    let list = command.until_json(|list| list["rules"] != json!([]));
    assert_eq!(list["rules"].as_array().map(Vec::len), Some(1), "{list}");
}

fn console_of_dev_gives_a_fresh_code(dev: &Dev) {
    let fresh = other_shell(dev, "console --code").json();
    let [url, code] = ["url", "code"].map(|name| fresh[name].as_str().unwrap());
    let printed = dev.process.log();
    assert!(
        printed.contains(&format!("  console  {url}\n  code  ")),
        "{printed}"
    );
    assert!(!printed.contains(code));
}

#[test]
fn alert_in_a_log_reaches_the_agent_and_is_explained() {
    let mut dev = Dev::start_with("--bus none");
    console_of_dev_gives_a_fresh_code(&dev);
    let alert = |attacker: &str| {
        let record = json!({
            "timestamp": utc_from_ms(now_ms()), "host": "fw-1", "event_type": "alert", "proto": "TCP", "app_proto": "http",
            "src_ip": attacker, "dest_ip": "192.168.0.5", "http": {"status": 404},
            "alert": {"signature": "ET EXPLOIT Log4j attempt", "category": "Attempted Administrator Privilege Gain", "severity": 1},
        });
        format!("{record}\n")
    };
    let (log, old) = (dev.state.path().join("eve.json"), alert("203.0.113.1"));
    fs::write(&log, &old).unwrap();
    let mut gateway = other_shell(&dev, GATEWAY).spawn();
    gateway.until_logged("gateway_following");
    let first: Value = serde_json::from_str(gateway.log().lines().next().unwrap()).unwrap();
    assert_eq!(first["event"], "dev_used");
    // A home of its own keeps the test from the agent of a developer's machine, which would take
    // precedence.
    let is_enrolled = fs::exists("/var/lib/cybermesh-agent/agent.json").unwrap_or(true);
    let mut agent = other_shell(&dev, "agent --file denied.txt --format plain --log warn");
    if is_enrolled {
        agent = agent.env("CYBERMESH_AGENT_HOME", dev.path("agent"));
    }
    let _agent = agent.spawn();
    let mut file = fs::File::options().append(true).open(&log).unwrap();
    file.write_all(alert("203.0.113.66").as_bytes()).unwrap();

    rule_is_enforced_and_explained(&dev);

    drop(gateway);
    gateway_refuses_a_link_as_its_lock(&dev);
    if !is_enrolled {
        // A home that cannot be examined is not a missing one.
        symlink("agent", dev.state.path().join("agent")).unwrap();
        assert_snapshot!(other_shell(&dev, "agent status").env("CYBERMESH_HOME", ".").run().masked(), @"
        --- stderr
        error: ./agent: Too many levels of symbolic links (os error 40)
          do  check the permissions and the disk
        --- exit code 1
        ");
    }
    pointer_yields_to_another_cluster(&dev);
    pointer_that_others_can_change_is_ignored(&dev);
    dev.process.stop(Signal::KILL);
    assert_snapshot!(other_shell(&dev, "rule list").run(), @"
    --- stderr
    error: no trusted genesis hash is configured
      do       start `cybermesh dev`, set CYBERMESH_HOME to the directory of endpoints.json, or give --genesis and --node
    --- exit code 2
    ");
}

fn rule_is_enforced_and_explained(dev: &Dev) {
    let explain = other_shell(dev, "rule explain 203.0.113.66");
    let explained = explain.until(|output| output.stdout.contains("acme/dev (enforcing)"));
    let volatile = [(r"\(in .*\)", "(in [REST])"), (r"[\d.]+ %", "[SCORE]")];
    assert_snapshot!(explained.masked_with(&volatile), @"
    ip 203.0.113.66 is blocked
      rule  deny ip 203.0.113.66, for tenant acme
      made by  policy */suricata
      reason  policy */suricata revision 2, clause priority-1: 1 event, offence 1
      since  [TIME]
      until  [TIME] (in [REST])
      score  [SCORE]
      producers  1
      score of  tenant acme
      agents  acme/dev (enforcing)
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      event  title  detector  severity  decided at
      [ID]  ET EXPLOIT Log4j attempt  suricata on fw-1, key sensor  high  [TIME]
    --- stderr
    note: using the cluster of `cybermesh dev` in [DIR]/cluster
    ");
    assert_eq!(
        fs::read_to_string(dev.state.path().join("denied.txt")).unwrap(),
        "203.0.113.66\n"
    );

    let check =
        "gateway check --suricata eve.json --home-network 192.168.0.0/16 --policies-of acme";
    assert_snapshot!(other_shell(dev, check).run().masked(), @"
    read 2 records
      events  2
      filtered  0
      refused  0
      hosts  fw-1
      period  [TIME] to [TIME]
      policies  anomalies, crowdsec, defaults, fail2ban, falco, ocsf, score, sshd, suricata, wazuh, zeek

      action  subject  hosts  attempts  dropped  times  first  reason  title
      block  ip 203.0.113.1  1  1  0  1  [TIME]  policy */suricata, clause priority-1: 1 event, offence 1  ET EXPLOIT Log4j attempt
      block  ip 203.0.113.66  1  1  0  1  [TIME]  policy */suricata, clause priority-1: 1 event, offence 1  ET EXPLOIT Log4j attempt

    the policies would block 2 subjects, and propose 0
    agents would have dropped 0 of 2 attempts (0 %)
    --- stderr
    note: using the cluster of `cybermesh dev` in [DIR]/cluster
    ");
}

fn lock_of_the_gateway(dev: &Dev) -> PathBuf {
    let mut files = fs::read_dir(dev.path("producers"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    files
        .find(|file| file.extension().is_some_and(|end| end == "lock"))
        .unwrap()
}

fn gateway_refuses_a_link_as_its_lock(dev: &Dev) {
    let lock = lock_of_the_gateway(dev);
    let target = dev.state.path().join("passwd");
    fs::write(&target, "root").unwrap();
    fs::remove_file(&lock).unwrap();
    symlink(&target, &lock).unwrap();
    let mut gateway = other_shell(dev, GATEWAY)
        .env("SUDO_UID", CALLER.to_string())
        .spawn();
    gateway.until_logged("symbolic link");
    let log = gateway.log();
    assert!(
        !log.split_once("symbolic link")
            .unwrap()
            .0
            .contains("gateway_following"),
        "{log}"
    );
    assert_eq!(fs::read_to_string(target).unwrap(), "root");
}

#[test]
fn root_trusts_only_the_caller_of_sudo() {
    // Only root can give a file to another user.
    needs(&[Need::Root]);
    let dev = &Dev::start_with("--bus none");
    dev.cli("rule deny 203.0.113.66 --reason test").ok();
    fs::write(dev.state.path().join("eve.json"), "").unwrap();
    // The first start of a gateway creates its lock.
    other_shell(dev, GATEWAY)
        .spawn()
        .until_logged("gateway_following");

    chown(dev.path("node-4/data"), Some(CALLER), None).unwrap();
    assert_snapshot!(dev.cli("node rollback --home node-4").run().masked(), @"
    --- stderr
    error: node-4 belongs to another user
      code  config.home (551)
      meaning  A file or directory is missing, in use or already there, or does not fit the other files of the home.
      because  the node could not open the files that root writes; run the command with `runuser -u $(id -un 54321) --`
      do  Check the named path. Never restore an old copy of a node's `data/`.
    --- exit code 1
    ");

    for (path, directory, refusal) in [
        (
            dev.state.path().join("cybermesh/dev"),
            dev.state.path().to_owned(),
            "another user can change",
        ),
        (
            dev.path("endpoints.json"),
            dev.path(""),
            "belongs to another user",
        ),
        (dev.path(""), dev.path(""), "belongs to another user"),
    ] {
        chown(&path, Some(CALLER), None).unwrap();
        let list = cli(&directory, "rule list").env("XDG_STATE_HOME", dev.state.path());
        assert_lists_the_rule(&list.clone().env("SUDO_UID", CALLER.to_string()));
        let refused = list.env("SUDO_UID", (CALLER + 1).to_string()).run();
        assert!(
            refused.stderr.contains(refusal),
            "{}: {refused}",
            path.display()
        );
        assert_lists_the_rule(
            &dev.cli("rule list")
                .env("CYBERMESH_HOME", ".")
                .env_remove("SUDO_UID"),
        );
        chown(&path, Some(0), None).unwrap();
    }
    // The caller gets the files that root creates in the caller's directory, but not the existing
    // ones.
    chown(dev.path("producers"), Some(CALLER), None).unwrap();
    let lock = lock_of_the_gateway(dev);
    for owner in [CALLER, 0] {
        fs::remove_file(&lock).unwrap();
        if owner == 0 {
            fs::write(&lock, "").unwrap();
        }
        other_shell(dev, GATEWAY)
            .env("SUDO_UID", CALLER.to_string())
            .spawn()
            .until_logged("gateway_following");
        assert_eq!(fs::metadata(&lock).unwrap().uid(), owner);
    }
}

#[test]
fn temporary_cluster_lies_in_the_state_directory_until_dev_ends() {
    let state = tempfile::TempDir::new().unwrap();
    let mut dev = start_dev(&state, format!("--port {} --bus none", reserve_ports())).spawn();
    let line = dev.until_logged("  directory  ");
    assert!(
        line.contains(&format!("{}/cybermesh/dev-", state.path().display())),
        "{line}"
    );
    let cluster = Path::new(line.trim_start_matches("  directory").trim());
    assert!(cluster.exists());
    dev.stop(Signal::TERM);
    assert!(!cluster.parent().unwrap().exists());
}

fn pointer_yields_to_another_cluster(dev: &Dev) {
    let list = other_shell(dev, "rule list");
    assert_snapshot!(list.clone().env("CYBERMESH_HOME", "mistyped").run(), @r#"
    --- stderr
    error: no trusted genesis hash is configured: CYBERMESH_HOME is "mistyped", which has no readable endpoints.json
      do       start `cybermesh dev`, set CYBERMESH_HOME to the directory of endpoints.json, or give --genesis and --node
    --- exit code 2
    "#);
    assert_snapshot!(list.arg("--genesis").arg("07".repeat(32)).run(), @"
    --- stderr
    error: no node is configured
      do       set CYBERMESH_HOME to the directory of endpoints.json, or give --node
    --- exit code 2
    ");
}

fn pointer_that_others_can_change_is_ignored(dev: &Dev) {
    let list = other_shell(dev, "rule list");
    let mut refusals = String::new();
    for path in [dev.state.path().join("cybermesh/dev"), dev.path("")] {
        let before = fs::metadata(&path).unwrap().permissions();
        fs::set_permissions(&path, Permissions::from_mode(before.mode() | 0o002)).unwrap();
        refusals += &list.run().masked();
        fs::set_permissions(&path, before).unwrap();
    }
    assert_snapshot!(refusals, @"
    --- stderr
    warning: ignoring [DIR]/cybermesh/dev: another user can change [DIR]/cybermesh/dev; run `chmod go-w [DIR]/cybermesh/dev`; or else name the cluster with CYBERMESH_HOME or with options
    error: no trusted genesis hash is configured
      do  start `cybermesh dev`, set CYBERMESH_HOME to the directory of endpoints.json, or give --genesis and --node
    --- exit code 2
    --- stderr
    warning: ignoring [DIR]/cybermesh/dev: another user can change [DIR]/cluster; run `chmod go-w [DIR]/cluster`; or else name the cluster with CYBERMESH_HOME or with options
    error: no trusted genesis hash is configured
      do  start `cybermesh dev`, set CYBERMESH_HOME to the directory of endpoints.json, or give --genesis and --node
    --- exit code 2
    ");
    assert_lists_the_rule(&list);
}
