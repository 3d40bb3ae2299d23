//! Runs the README's four commands without a variable or an option that names the cluster.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::process::{Command, Stdio};

use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_support::{Wait, reserve_ports};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};

use super::Dev;
use super::agents::Agent as Running;

const NO_CLUSTER: &str = "no trusted genesis hash is configured";
/// The user who has called `sudo`.
const CALLER: u32 = 54_321;

/// Returns a command in a shell that has only the user's state folder.
fn command(dev: &Dev, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    command.args(line.split(' ')).current_dir(dev.folder.path());
    command.env_clear().env("XDG_STATE_HOME", dev.folder.path());
    command
}

fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn console_of_dev_gives_a_fresh_code(dev: &Dev) {
    let mut ask = command(dev, "console --code --output json");
    let output = ask.env("TMPDIR", std::env::temp_dir()).output().unwrap();
    let fresh: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let [url, code] = ["url", "code"].map(|name| fresh[name].as_str().unwrap());
    assert!(dev.printed.contains(&format!("  console  {url}\n  code  ")), "{}", dev.printed);
    assert!(!dev.printed.contains(code));
}

#[test]
fn alert_in_a_log_reaches_the_agent_and_is_explained() {
    let mut dev = Dev::start_with(&["--bus", "none"]);
    console_of_dev_gives_a_fresh_code(&dev);
    let alert = |attacker: &str| {
        let record = json!({
            "timestamp": utc_from_ms(now_ms()), "host": "fw-1", "event_type": "alert", "proto": "TCP", "app_proto": "http",
            "src_ip": attacker, "dest_ip": "192.168.0.5",
            "alert": {"signature": "ET EXPLOIT Log4j attempt", "category": "Attempted Administrator Privilege Gain", "severity": 1},
        });
        format!("{record}\n")
    };
    let (log, old) = (dev.folder.path().join("eve.json"), alert("203.0.113.1"));
    fs::write(&log, &old).unwrap();
    let mut gateway = command(&dev, "gateway --suricata eve.json --home-network 192.168.0.0/16");
    let mut gateway = Running(gateway.stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(gateway.0.stderr.take().unwrap()).lines();
    let first: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(first["event"], "dev_used");
    assert!(lines.any(|line| line.unwrap().contains("gateway_following")));
    // A home of its own keeps the test from the agent of a developer's machine, which would take precedence.
    let is_enrolled = fs::exists("/var/lib/cybermesh-agent/agent.json").unwrap_or(true);
    let mut agent = command(&dev, "agent --file denied.txt --format plain --log warn");
    let _agent = Running(
        agent.envs(is_enrolled.then(|| ("CYBERMESH_AGENT_HOME", dev.path("agent")))).spawn().unwrap(),
    );
    let mut file = fs::File::options().append(true).open(&log).unwrap();
    file.write_all(alert("203.0.113.66").as_bytes()).unwrap();

    let wait = Wait::begin();
    let rule = loop {
        let answer =
            crate::common::as_read(&command(&dev, "rule explain 203.0.113.66").output().unwrap().stdout);
        if answer["agents"] == "acme/dev (enforcing)" {
            break answer;
        }
        wait.pause(answer);
    };
    assert_eq!(rule["made_by"], "policy */suricata");
    assert_eq!(rule["rows"][0]["title"], "ET EXPLOIT Log4j attempt");
    assert_eq!(rule["rows"][0]["sensor"], "suricata on fw-1, key sensor");
    assert!(rule["proven"].as_str().unwrap().starts_with("height "), "{rule}");
    assert_eq!(fs::read_to_string(dev.folder.path().join("denied.txt")).unwrap(), "203.0.113.66\n");

    let check = printed(&mut command(
        &dev,
        "gateway check --suricata eve.json --home-network 192.168.0.0/16 --policies-of acme",
    ));
    assert!(check.contains("would block 2 subjects"), "{check}");
    assert_eq!(check.matches("note: using the cluster of `cybermesh dev`").count(), 1, "{check}");

    drop(gateway);
    gateway_refuses_a_link_as_its_lock(&dev);
    if geteuid().is_root() {
        root_trusts_only_the_caller_of_sudo(&dev);
    }
    if !is_enrolled {
        // A home that cannot be examined is not a missing one.
        symlink("agent", dev.folder.path().join("agent")).unwrap();
        let text = printed(command(&dev, "agent status").env("CYBERMESH_HOME", "."));
        assert!(text.contains("./agent"), "{text}");
    }
    pointer_yields_to_another_cluster(&dev);
    pointer_that_others_can_change_is_ignored(&dev);
    dev.0.process.kill().unwrap();
    dev.0.process.wait().unwrap();
    assert!(printed(&mut command(&dev, "rule list")).contains(NO_CLUSTER));
}

fn gateway_refuses_a_link_as_its_lock(dev: &Dev) {
    let mut files = fs::read_dir(dev.path("producers")).unwrap().map(|entry| entry.unwrap().path());
    let lock = files.find(|file| file.extension().is_some_and(|end| end == "lock")).unwrap();
    let target = dev.folder.path().join("passwd");
    fs::write(&target, "root").unwrap();
    fs::remove_file(&lock).unwrap();
    symlink(&target, &lock).unwrap();
    let mut gateway = command(dev, "gateway --suricata eve.json --home-network 192.168.0.0/16");
    let mut gateway =
        Running(gateway.env("SUDO_UID", CALLER.to_string()).stderr(Stdio::piped()).spawn().unwrap());
    let lines = BufReader::new(gateway.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(
        lines
            .take_while(|line| !line.contains("gateway_following"))
            .any(|line| line.contains("symbolic link"))
    );
    assert_eq!(fs::read_to_string(target).unwrap(), "root");
}

/// Only root can give a file to another user.
fn root_trusts_only_the_caller_of_sudo(dev: &Dev) {
    chown(dev.path("node-4/data"), Some(CALLER), None).unwrap();
    dev.expect("node rollback --home node-4", "error", "belongs to another user");

    let sudo = |user: u32, line: &str, folder: &std::path::Path| {
        printed(command(dev, line).env("SUDO_UID", user.to_string()).current_dir(folder))
    };
    for (path, folder, refusal) in [
        (dev.folder.path().join("cybermesh/dev"), dev.folder.path().to_owned(), "another user can change"),
        (dev.path("endpoints.json"), dev.path(""), "belongs to another user"),
        (dev.path(""), dev.path(""), "belongs to another user"),
    ] {
        chown(&path, Some(CALLER), None).unwrap();
        assert!(sudo(CALLER, "rule list", &folder).starts_with("1 active rule"), "{}", path.display());
        assert!(sudo(CALLER + 1, "rule list", &folder).contains(refusal), "{}", path.display());
        let named = printed(command(dev, "rule list").env("CYBERMESH_HOME", ".").current_dir(dev.path("")));
        assert!(named.starts_with("1 active rule"), "{named}");
        chown(&path, Some(0), None).unwrap();
    }
    // The caller gets the files that root creates in the caller's folder, but not the existing ones.
    chown(dev.path("producers"), Some(CALLER), None).unwrap();
    let files = || fs::read_dir(dev.path("producers")).unwrap().map(|entry| entry.unwrap().path());
    let lock = files().find(|file| file.is_symlink()).unwrap();
    for owner in [CALLER, 0] {
        fs::remove_file(&lock).unwrap();
        if owner == 0 {
            fs::write(&lock, "").unwrap();
        }
        let mut gateway = command(dev, "gateway --suricata eve.json --home-network 192.168.0.0/16");
        let mut gateway =
            Running(gateway.env("SUDO_UID", CALLER.to_string()).stderr(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(gateway.0.stderr.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("gateway_following")));
        assert_eq!(fs::metadata(&lock).unwrap().uid(), owner);
    }
}

#[test]
fn temporary_cluster_lies_in_the_state_folder_until_dev_ends() {
    let state = tempfile::TempDir::new().unwrap();
    let mut dev = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    dev.args(["dev", "--port", &reserve_ports().to_string(), "--bus", "none"])
        .env("XDG_STATE_HOME", state.path());
    let mut dev = Running(dev.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(dev.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let line = lines.find(|line| line.starts_with("  folder")).unwrap();
    let folder = state.path().join("cybermesh");
    assert!(line.contains(&format!("{}/dev-", folder.display())), "{line}");
    let cluster = std::path::Path::new(line.trim_start_matches("  folder").trim());
    assert!(cluster.exists());
    kill_process(Pid::from_child(&dev.0), Signal::TERM).unwrap();
    dev.0.wait().unwrap();
    assert!(!cluster.parent().unwrap().exists());
}

fn pointer_yields_to_another_cluster(dev: &Dev) {
    assert!(printed(command(dev, "rule list").env("CYBERMESH_HOME", "mistyped")).contains(NO_CLUSTER));
    let other = format!("rule list --genesis {}", "07".repeat(32));
    assert!(printed(&mut command(dev, &other)).contains("no node is configured"));
}

fn pointer_that_others_can_change_is_ignored(dev: &Dev) {
    for path in [dev.folder.path().join("cybermesh/dev"), dev.path("")] {
        let before = fs::metadata(&path).unwrap().permissions();
        fs::set_permissions(&path, Permissions::from_mode(before.mode() | 0o002)).unwrap();
        let text = printed(&mut command(dev, "rule list"));
        assert!(text.contains("another user can change") && text.contains(NO_CLUSTER), "{text}");
        fs::set_permissions(&path, before).unwrap();
    }
    assert!(printed(&mut command(dev, "rule list")).starts_with("1 active rule"));
}
