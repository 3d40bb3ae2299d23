//! Tests `cluster init --policy`, whose policies the first node adds to the running chain.

use std::fs;
use std::process::{Child, Command, Stdio};

use cybermesh_server::home::Home;
use cybermesh_support::{Wait, reserve_ports};

use crate::common::Workspace;

const OWN: &str = "policy: {name: own, version: '1', tenant: acme, never_block: [198.51.100.0/24]}";

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn new_chain_gets_its_policies_and_logs_a_refused_change_as_an_error() {
    let workspace = Workspace::new();
    let folder = workspace.folder.path();
    fs::write(folder.join("own.yaml"), OWN).unwrap();
    let port = reserve_ports();
    let init = format!(
        "cluster init --dir net --port {port} --open-keys --producer sensor:suricata,sshd --tenant acme \
         --protect ip=192.0.2.1 --policy sshd --policy own.yaml"
    );
    let mut mistyped = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    let refused =
        mistyped.args(init.replace("2.1", "2.0/24").split(' ')).current_dir(folder).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("would protect nothing"));
    workspace.json(&Vec::from_iter(init.split(' ')));
    let genesis = Home::open(&folder.join("net/node-1"), &[]).unwrap().genesis;
    let sensor = genesis.genesis().registry.iter().find(|key| key.subject.as_str() == "sensor").unwrap();
    assert_eq!(Vec::from_iter(sensor.groups.iter().map(ToString::to_string)), ["sshd", "suricata"]);

    let start = |home: &str, log: Stdio| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(["start", "--home", home, "--set", "storage.reserve_mib=256"]).current_dir(folder);
        Node(command.stderr(log).spawn().unwrap())
    };
    let [first, _others @ ..] =
        ["net/node-1", "net/node-2", "net/node-3", "net/node-4"].map(|home| start(home, Stdio::null()));
    let wait = Wait::begin();
    loop {
        let list = workspace.run(&["policy", "list"], &[("CYBERMESH_HOME", "net")]);
        let list = String::from_utf8(list.stdout).unwrap();
        let waiting = fs::read_dir(folder.join("net/node-1/first-changes")).unwrap().count();
        if ["*/protected", "*/sshd", "acme/own"].iter().all(|policy| list.contains(policy)) && waiting == 0 {
            break;
        }
        wait.pause(format_args!("{waiting} files wait: {list}"));
    }

    // Of two changes to one revision, the chain applies only one.
    for version in ["2", "3"] {
        fs::write(folder.join("own.yaml"), OWN.replace("'1'", &format!("'{version}'"))).unwrap();
        let file = format!("net/node-1/first-changes/{version}.gov");
        for (exit, line) in [
            (8, format!("policy add own.yaml --key net/administrators/admin-1.key --motion {file}")),
            (0, format!("gov sign --offline {file} --key net/administrators/admin-2.key")),
        ] {
            let output = workspace.run(&Vec::from_iter(line.split(' ')), &[("CYBERMESH_HOME", "net")]);
            assert_eq!(
                output.status.code(),
                Some(exit),
                "{line}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }
    drop(first);
    let _first = start("net/node-1", fs::File::create(folder.join("log")).unwrap().into());
    loop {
        let log = fs::read_to_string(folder.join("log")).unwrap();
        let mut failed = log.lines().filter(|line| line.contains("first_change_failed"));
        if log.contains("first_change_decided")
            && failed.any(|line| line.contains("governance.stale_revision"))
            && [2, 3].iter().any(|nth| folder.join(format!("net/node-1/first-changes/{nth}.failed")).exists())
        {
            break;
        }
        wait.pause(log);
    }
}

#[test]
fn policy_that_the_chain_would_refuse_stops_init_before_it_writes_a_file() {
    let workspace = Workspace::new();
    fs::write(workspace.folder.path().join("own.yaml"), OWN).unwrap();
    for (options, why) in [
        ("--policy snort", "neither a preset nor a file"),
        ("--policy all --policy zeek", "another policy has this name"),
        ("--policy own.yaml --producer sensor --tenant globex", "no key of this tenant"),
    ] {
        let line = format!("cluster init --dir net --open-keys {options}");
        let (exit, error, _) = workspace.fails(&Vec::from_iter(line.split(' ')), &[]);
        assert!(exit == 2 && error.contains(why), "{error}");
        assert!(!workspace.folder.path().join("net").exists());
    }
}
