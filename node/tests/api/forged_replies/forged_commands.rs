//! Commands ask a node that lies, or whose chain advances between their calls.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use cybermesh_api::pb;
use cybermesh_client::Endpoints;
use cybermesh_harness::cli;
use cybermesh_proto::Code;
use insta::assert_snapshot;
use tempfile::TempDir;

use super::{ProxiedClient, node_with_blocks};
use crate::api::test_node::send;
use crate::api::test_node::{Node, endpoint_at, serve_grpc};
use crate::cli::queries::{detector_keys, directory};

#[tokio::test(flavor = "multi_thread")]
async fn rule_explain_reads_one_height_while_the_chain_advances() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let chain = node.chain_id().to_string();
    let event = node.event(1);
    let proxied = ProxiedClient::new(&node).await;
    let node = Mutex::new(node);
    let answers = AtomicUsize::new(0);
    // The chain creates a rule right after the client has fetched the genesis and the tenants.
    proxied.forge(move |_| {
        if answers.fetch_add(1, Ordering::SeqCst) == 1 {
            node.lock().unwrap().decide(vec![event.clone()]);
        }
    });

    let directory = TempDir::new().unwrap();
    let line = format!(
        "rule explain 203.0.113.7 --node {} --genesis {chain}",
        proxied.address
    );
    let output = cli(&directory, line).run_async().await;
    assert!(output.stdout.contains("height 1,"), "{output:?}");
    assert_snapshot!(output.masked(), @"
    ip 203.0.113.7 is not blocked (as of [AGE] ago)
      because  no operator and no policy blocks the subject now
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    --- stderr
    warning: the newest proven state is from [AGE] ago; the chain may have stopped, see `cybermesh status`
    ");
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_with_a_forged_row_is_not_saved() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    // The first reply is the genesis, which stays true.
    let replies = AtomicUsize::new(0);
    proxied.forge(move |bytes| {
        *bytes.last_mut().unwrap() ^= u8::from(replies.fetch_add(1, Ordering::Relaxed) > 0);
    });

    let directory = TempDir::new().unwrap();
    let line = format!(
        "node backup backup --node {} --genesis {}",
        proxied.address,
        node.chain_id()
    );
    assert_snapshot!(cli(&directory, line).run_async().await.masked(), @"
    --- stderr
    warning: the newest proven state is from [AGE] ago; the chain may have stopped, see `cybermesh status`
    error: the reply of 127.0.0.1:[PORT] failed verification and was discarded
      code  snapshot.false (490)
      meaning  A piece of a snapshot does not match its certified decision, or does not answer the request.
      because  the rows of a part do not match its proof
      do  query another node, and investigate this node, its release and its network
    --- exit code 6
    ");
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_lies_about_a_used_number_gets_only_one_signed_command() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let home = directory(&proxied.address, node.chain_id());
    let passphrase = "four words at least";
    cybermesh_keys::write_key_file(&home.path().join("own.key"), &detector_keys(), passphrase)
        .unwrap();
    std::fs::write(home.path().join("words"), passphrase).unwrap();

    let line = "rule deny 198.51.100.7 --reason test --key own.key --passphrase-file words";
    assert_snapshot!(cli(&home, line).run_async().await.masked(), @"
    --- stderr
    warning: the newest proven state is from [AGE] ago; the chain may have stopped, see `cybermesh status`
    error: the outcome is unknown: [ID] may still be applied; nodes call its number used, but prove nothing
      do  check with `cybermesh event show [ID]` before you repeat the command, and see `cybermesh status`
    --- exit code 9
    ");
    assert_eq!(proxied.withheld.lock().unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn proven_seq_used_of_one_node_does_not_hide_the_outcome() {
    // An honest node serves only an event's first outcome. To get a receipt such as that of a copy,
    // the liar's own chain has more rivals for the number than the chain tells apart.
    let (mut liar, honest) = (Node::new(), Node::new());
    let rival = |confidence| liar.event_with(1, |event| event.confidence_bp = confidence);
    liar.decide((1..100).map(rival).collect());
    let (chain, event) = (honest.chain_id(), honest.event(1));
    let (lying, _stop) = serve_grpc(liar.engine.clone()).await;
    let (truthful, _stop) = serve_grpc(honest.engine.clone()).await;
    let _deciding = (liar.spawn_deciding(), honest.spawn_deciding());

    let outcome_with = async |liars| {
        let mut nodes = vec![lying.clone(); liars];
        nodes.resize(4, truthful.clone());
        let sent = send(&nodes, chain, &event).await;
        sent.unwrap().proven.verified.outcome
    };
    assert_eq!(outcome_with(4).await, Code::EventSeqUsed);
    assert_eq!(outcome_with(1).await, Code::EventApplied);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_starts_although_its_first_node_fails_each_read() {
    let node = node_with_blocks();
    let mut proxied = ProxiedClient::new(&node).await;
    let genesis = proxied.client.raw().genesis(pb::GenesisRequest {}).await;
    // The liar answers each call with the genesis, which decodes as no row.
    proxied.replace_reply(genesis);
    let (mut honest, _stop) = serve_grpc(node.engine.clone()).await;
    honest.name = "node-2".into();

    let home = TempDir::new().unwrap();
    let nodes = vec![endpoint_at(&proxied.address), honest];
    Endpoints::new(node.chain_id(), nodes)
        .write(home.path())
        .unwrap();
    let passphrase = "four words at least";
    cybermesh_keys::write_key_file(&home.path().join("own.key"), &detector_keys(), passphrase)
        .unwrap();
    std::fs::write(home.path().join("words"), passphrase).unwrap();
    std::fs::write(home.path().join("auth.log"), "").unwrap();

    let mut gateway = cli(
        &home,
        "gateway --sshd auth.log --key own.key --passphrase-file words",
    )
    .spawn();
    tokio::task::block_in_place(|| gateway.until_logged("gateway_started"));
}
