//! Tests the messages of a node that fails to start or to join.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use crate::common::Workspace;
use tokio::net::TcpSocket;

/// The settings for all listen addresses of a node.
const LISTENERS: [&str; 4] = ["api.listen", "http.listen", "admin.listen", "network.listen"];

/// Starts node 1 while another socket listens on the address of `listener`, and returns the exit code,
/// standard error and the address.
fn start_with_port_taken(workspace: &Workspace, listener: &str) -> (Option<i32>, String, String) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _in = runtime.enter();
    let taken = TcpSocket::new_v4().unwrap();
    taken.set_reuseport(true).unwrap();
    taken.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let at = taken.local_addr().unwrap().to_string();
    let _taken = taken.listen(1).unwrap();
    let (exit, printed) = start(workspace, &[&format!("{listener}={at}")]);
    (exit, printed, at)
}

/// Starts node 1 on free ports and with a closed standard input, and returns the exit code and standard error.
fn start(workspace: &Workspace, settings: &[&str]) -> (Option<i32>, String) {
    let unset = LISTENERS.iter().filter(|name| !settings.iter().any(|setting| setting.starts_with(**name)));
    let ports: Vec<_> = unset.map(|name| format!("{name}=127.0.0.1:0")).collect();
    let mut arguments = vec!["start", "--with-parent", "--home", "cluster/node-1"];
    for setting in ports.iter().map(String::as_str).chain(settings.iter().copied()) {
        arguments.extend(["--set", setting]);
    }
    let output = workspace.run(&arguments, &[]);
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn port_in_use_is_reported_for_every_listener() {
    let workspace = Workspace::new();
    for listener in LISTENERS {
        let (exit, printed, at) = start_with_port_taken(&workspace, listener);
        assert_eq!(exit, Some(2), "{listener}: {printed}");
        assert!(printed.contains(&at), "{listener}: {printed}");
    }
}

#[test]
fn missing_address_has_an_exit_code_that_allows_a_restart() {
    let workspace = Workspace::new();
    for listener in ["admin.listen", "network.listen"] {
        let (exit, printed) = start(&workspace, &[&format!("{listener}=203.0.113.77:7000")]);
        assert_eq!(exit, Some(3), "{listener}: {printed}");
    }
}

#[test]
fn store_loss_is_logged_but_not_on_first_start() {
    let workspace = Workspace::new();
    // The node opens its stores before it binds the peer port.
    let lost = || start_with_port_taken(&workspace, "network.listen").1.contains("store_lost");
    assert!(!lost());
    fs::remove_dir_all(workspace.home(1).join("data")).unwrap();
    assert!(lost());
}

#[test]
fn home_and_the_files_of_a_node_are_closed_to_other_users() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let workspace = Workspace::new();
    start(&workspace, &[]);
    for path in [".", "keys", "data", "data/audit", "data/payload", "data/state"] {
        let mode = fs::metadata(workspace.home(1).join(path)).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{path} has mode {mode:o}");
    }
}

#[test]
fn corrupt_store_is_reported_with_a_remedy() {
    let workspace = Workspace::new();
    start_with_port_taken(&workspace, "network.listen");
    fs::write(workspace.home(1).join("data/payload/CURRENT"), "nonsense").unwrap();
    let doctor_output = workspace.run(&["node", "doctor", "--home", "cluster/node-1"], &[]);
    assert!(
        String::from_utf8_lossy(&doctor_output.stdout).contains("data/payload is damaged"),
        "{doctor_output:?}"
    );
    let (exit, printed) = start(&workspace, &[]);
    assert_eq!(exit, Some(0), "the node waits for a snapshot until its parent ends: {printed}");
    assert!(printed.contains("store_unusable") && printed.contains("data/payload is damaged"), "{printed}");
    // No snapshot may delete events that the node keeps forever. The damaged store is still in place.
    for window in ["storage.keep_blocks=forever", "storage.keep_events=forever"] {
        let (exit, printed) = start(&workspace, &[window]);
        assert_eq!(exit, Some(1), "{printed}");
        assert!(printed.contains("data/payload is damaged") && printed.contains("move it away"), "{printed}");
    }
}

#[test]
fn join_beside_an_engine_gives_up_below_the_disk_reserve() {
    let workspace = Workspace::new();
    // A node that has lost its stores runs an engine from the genesis, and asks for a snapshot.
    fs::remove_dir_all(workspace.home(1).join("data")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    command.args(["start", "--with-parent", "--set", "storage.reserve_mib=16777216", "--home"]);
    command.arg(workspace.home(1)).stdin(Stdio::piped()).stderr(Stdio::piped());
    for listener in LISTENERS {
        command.args(["--set", &format!("{listener}=127.0.0.1:0")]);
    }
    let mut node = command.spawn().unwrap();
    let mut log = BufReader::new(node.stderr.take().unwrap()).lines().map(Result::unwrap);
    let line = log.find(|line| line.contains("join_failed") || line.contains("join_progress"));
    node.kill().unwrap();
    node.wait().unwrap();
    assert!(line.as_ref().is_some_and(|line| line.contains("the disk of the snapshot is full")), "{line:?}");
}
