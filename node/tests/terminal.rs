//! Runs the program as a person does: on a pseudo-terminal, and with mistakes.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};

use cybermesh_client::Endpoints;
use serde_json::json;

use crate::common::Workspace;

const WIDTH: usize = 80;

/// Starts a shell command on a pseudo-terminal. `$CM` is the program.
fn on_terminal(workspace: &Workspace, line: &str) -> Child {
    let mut script = Command::new("timeout");
    script.args(["60", "script", "-qec", &format!("stty cols {WIDTH} rows 24; {line}"), "/dev/null"]);
    script.envs([("CM", env!("CARGO_BIN_EXE_cybermesh")), ("TERM", "xterm"), ("SHELL", "/bin/sh")]);
    script.env("CYBERMESH_HOME", ".").env_remove("NO_COLOR").current_dir(workspace.folder.path());
    script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
}

fn shown(workspace: &Workspace, line: &str) -> String {
    let mut script = on_terminal(workspace, line);
    let text = std::io::read_to_string(script.stdout.take().unwrap()).unwrap();
    script.wait().unwrap();
    text
}

/// Returns a workspace whose endpoints.json lists one node, which is down.
fn with_node() -> Workspace {
    let workspace = Workspace::new();
    let nodes = [json!({"name": "node-1", "grpc": "127.0.0.1:1", "http": "127.0.0.1:2"})];
    let endpoints = json!({"genesis": workspace.genesis(), "nodes": nodes});
    std::fs::write(workspace.folder.path().join(Endpoints::FILE), endpoints.to_string()).unwrap();
    workspace
}

#[test]
fn only_a_terminal_gets_colours_and_tables_of_its_width() {
    let workspace = Workspace::new();
    let line = "\"$CM\" node doctor --home cluster/node-1 2>/dev/null";
    let coloured = shown(&workspace, line);
    let plain = shown(&workspace, &format!("NO_COLOR=1 {line}"));
    let piped = shown(&workspace, &format!("{line} | cat"));

    assert!(coloured.contains("\x1b[36m"), "{coloured}");
    assert!(!plain.contains('\x1b') && !piped.contains('\x1b'), "{plain}{piped}");

    let fits =
        |text: &str| text.split("\r\n\r\n").nth(1).unwrap().lines().all(|line| line.chars().count() <= WIDTH);
    assert!(fits(&plain) && !fits(&piped), "{plain}{piped}");
}

#[test]
fn slow_command_shows_progress_and_erases_it_before_its_result() {
    let workspace = with_node();
    let mut script = on_terminal(&workspace, "mkfifo slow; \"$CM\" rule list --token-file slow");
    let mut screen = BufReader::new(script.stdout.take().unwrap());

    let mut before = Vec::new();
    screen.read_until(b')', &mut before).unwrap();
    assert!(before.ends_with(b" s)"), "{}", String::from_utf8_lossy(&before));

    std::fs::write(workspace.folder.path().join("slow"), "token").unwrap();
    let mut after = String::new();
    screen.read_to_string(&mut after).unwrap();
    script.wait().unwrap();
    let (_, last) = after.rsplit_once("\x1b[2K").unwrap();
    assert!(last.contains("error:") && !last.contains(" s)"), "{after:?}");
}

#[test]
fn each_common_mistake_is_answered_with_the_right_words() {
    let workspace = with_node();
    for (line, answer) in [
        ("unblock 203.0.113.7", "cybermesh rule lift"),
        ("block 203.0.113.7", "cybermesh rule deny"),
        ("rule list --node node1", "node-1 (127.0.0.1:1)"),
        ("rule list --node 127.0.0.1:2", "node-1 (127.0.0.1:1)"),
        ("rule list --node localhost:2", "not that of gRPC"),
        ("--reference rule list", "take no command"),
    ] {
        let output = workspace.run(&Vec::from_iter(line.split(' ')), &[("CYBERMESH_HOME", ".")]);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && text.contains(answer), "{line}: {text}");
    }

    let (exit, what, _) = Workspace::new().fails(&["rule", "list"], &[("CYBERMESH_HOME", "mistyped")]);
    assert!(exit == 2 && what.contains("CYBERMESH_HOME is \"mistyped\""), "{what}");
}

#[test]
fn missing_passphrase_key_or_genesis_is_answered_with_its_remedy() {
    let workspace = Workspace::new();
    let change =
        format!("gov set rules_max=9000 --offline --until-height 9 --genesis {}", workspace.genesis());
    for (line, answer) in [
        ("cluster init --dir new --passphrase-file missing".to_owned(), "--open-keys"),
        (format!("{change} --key admin-1.key"), "administrators/"),
        ("proof verify event.cmr".to_owned(), "neither `cybermesh dev`"),
    ] {
        let output = workspace.run(&Vec::from_iter(line.split(' ')), &[]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(answer), "{line}: {output:?}");
    }
}

#[test]
fn node_that_joins_outside_dev_gives_local_processes_no_role() {
    let workspace = Workspace::new();
    let chain = workspace.json(&["cluster", "init", "--dir", "net", "--open-keys"]);
    let line =
        "cluster init --join net/genesis.cbor --dir new --add-to net --port 7440 --open-keys --genesis";
    workspace.json(&Vec::from_iter(line.split(' ').chain(chain["genesis"].as_str())));

    let config = std::fs::read_to_string(workspace.folder.path().join("new/config.toml")).unwrap();
    assert!(config.contains("node-4") && !config.contains("local_role"), "{config}");
}
