//! `cybermesh forward` as a process: its log, its lock and its check of the signing key.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use cybermesh_client::{Endpoint, Endpoints};
use cybermesh_fixtures::keys::seed;
use cybermesh_keys::{KeyRole, KeySet, write_key_file};
use cybermesh_proto::keys::Algorithm;
use futures::StreamExt as _;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{TIMEOUT, faulty};
use crate::forged_replies::{ProxiedClient, node_with_blocks};
use crate::test_node::{Node, serve_grpc};

/// A forwarder that ends with the test.
struct Forwarder(Child);

impl Drop for Forwarder {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns a folder with the endpoint of one node, and with the HTTP sink `hook`, which has these further settings.
fn folder(node: &Node, endpoint: Endpoint, settings: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let endpoints = Endpoints::new(node.chain_id(), vec![endpoint]);
    endpoints.write(folder.path()).unwrap();
    let sink = format!("[[sink]]\nname = 'hook'\nhttp = 'http://127.0.0.1:1'\n{settings}");
    std::fs::write(folder.path().join("forward.toml"), sink).unwrap();
    std::fs::write(folder.path().join("words"), "four words at least").unwrap();
    folder
}

/// Starts a forwarder, and returns it with its first log line of this event.
async fn start_until(folder: &Path, event: &'static str) -> (Forwarder, Value) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    for name in ["CYBERMESH_NODE", "CYBERMESH_GENESIS", "CYBERMESH_HOME"] {
        command.env_remove(name);
    }
    command.args(["forward", "--config", "forward.toml", "--data", "data", "--passphrase-file", "words"]);
    let mut forwarder = Forwarder(command.current_dir(folder).stderr(Stdio::piped()).spawn().unwrap());
    let mut log = BufReader::new(forwarder.0.stderr.take().unwrap());
    let search = spawn_blocking(move || {
        let lines = (&mut log).lines().map_while(Result::ok);
        let found = lines
            .filter_map(|line| serde_json::from_str::<Value>(&line).ok())
            .find(|line| line["event"] == event);
        (found, log)
    });
    let (found, log) = timeout(TIMEOUT, search).await.unwrap().unwrap();
    // The pipe stays open, so that the forwarder can keep logging.
    forwarder.0.stderr = Some(log.into_inner());
    (forwarder, found.expect(event))
}

#[tokio::test(flavor = "multi_thread")]
async fn log_names_the_node_that_sends_a_false_height() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let liar = faulty(&proxied, |pages| {
        pages
            .map(|mut page| {
                if let Ok(page) = &mut page {
                    page.parts[0].leaves[0][40] ^= 1;
                }
                page
            })
            .boxed()
    });
    let folder = folder(&node, liar, "");
    let (_forwarder, line) = start_until(folder.path(), "node_reply_invalid").await;
    assert!(line["node"] == "faulty" && line["sink"] == "hook" && line["reason"].is_string(), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_forwarder_on_the_same_position_file_is_refused() {
    let node = node_with_blocks();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let folder = folder(&node, endpoint, "");
    let _first = start_until(folder.path(), "forward_started").await;
    let (mut second, line) = start_until(folder.path(), "forward_stopped").await;
    let error = line["error"].as_str().unwrap();
    assert!(error.contains("another process has locked") && error.contains("hook.lock"), "{line}");
    assert!(!second.0.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn unregistered_signing_key_is_refused() {
    let node = node_with_blocks();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let folder = folder(&node, endpoint, "envelope = 'qsl'\nsigning_key = 'qsl.key'");
    let keys =
        KeySet::from_seeds(KeyRole::Forwarder, Algorithm::MlDsa44, |_| seed("qsl", Algorithm::MlDsa44));
    write_key_file(&folder.path().join("qsl.key"), &keys.unwrap(), "four words at least").unwrap();
    let (mut forwarder, line) = start_until(folder.path(), "forward_stopped").await;
    assert!(line["error"].as_str().unwrap().contains("is not registered"), "{line}");
    assert!(!forwarder.0.wait().unwrap().success());
}
