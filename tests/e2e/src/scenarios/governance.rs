//! Administrators change producer keys and the validator set through the CLI, under load.
//!
//! **Checks**:
//! - A key registered by two of three administrators is accepted.
//! - After a renewal, the old key is accepted only during the overlap.
//! - A revoked key is refused.
//! - A fifth validator joins and the first one leaves, without a restart of any remaining node.
//! - Receipts of all epochs verify against the genesis hash.

use std::path::PathBuf;
use std::time::Duration;

use cybermesh_local::produce::Producer;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, ItemId};
use cybermesh_server::home::NodePlan;
use cybermesh_service::time::now_ms;

use crate::cluster::{self, TENANT};
use crate::error::ensure;
use crate::load::Load;
use crate::operator::{govern, path, run_cli};
use crate::{Plan, TestCluster, TestError};

/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 50;
/// The timeout for one event's outcome.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the scenario and returns one line for each completed check.
pub async fn run(plan: &Plan) -> Result<Vec<String>, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Vec<String>, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let mut done = keys(cluster).await?;
    done.extend(validators(cluster).await?);
    let starts = cluster.local.nodes.iter().all(|node| node.starts == 1);
    ensure(starts, || "a node was started again".to_owned())?;
    cluster.check_invariants(&load.finish().await?).await?;
    Ok(done)
}

async fn keys(cluster: &mut TestCluster) -> Result<Vec<String>, TestError> {
    let mut first = new_producer(cluster, "first").await?;
    expect_refused(send_event(cluster, &mut first).await?, "not yet registered")?;
    first.seq = 1;
    let first_file = public(cluster, "first");
    let next_file = public(cluster, "next");
    govern(
        cluster,
        &[
            "key",
            "register",
            &first_file,
            "--tenant",
            TENANT,
            "--owner",
            "new",
            "--type",
            "*",
        ],
    )
    .await?;
    expect_applied(send_event(cluster, &mut first).await?, "registered")?;

    let mut next = new_producer(cluster, "next").await?;
    // The old key and its successor are both valid for 20 s.
    govern(
        cluster,
        &[
            "key",
            "register",
            "--replaces",
            &first_file,
            &next_file,
            "--overlap",
            "20s",
        ],
    )
    .await?;
    let ends_ms = now_ms() + 20_000;
    expect_applied(
        send_event(cluster, &mut first).await?,
        "renewed, within its overlap,",
    )?;
    expect_applied(send_event(cluster, &mut next).await?, "new")?;
    cluster
        .until("the overlap ends", async |_| now_ms() > ends_ms)
        .await?;
    expect_refused(
        send_event(cluster, &mut first).await?,
        "renewed, after its overlap,",
    )?;
    expect_applied(send_event(cluster, &mut next).await?, "new")?;

    govern(cluster, &["key", "revoke", &next_file]).await?;
    expect_refused(send_event(cluster, &mut next).await?, "revoked")?;
    Ok(vec![
        "a key registered by 2 of 3 administrators is accepted".into(),
        "a renewed key stays valid during its overlap, then expires".into(),
        "a revoked key is refused".into(),
    ])
}

async fn validators(cluster: &mut TestCluster) -> Result<Vec<String>, TestError> {
    let mut producer = new_producer(cluster, "witness").await?;
    let file = public(cluster, "witness");
    govern(
        cluster,
        &[
            "key", "register", &file, "--tenant", TENANT, "--owner", "witness", "--type", "*",
        ],
    )
    .await?;
    let mut seen = vec![expect_applied(
        send_event(cluster, &mut producer).await?,
        "registered",
    )?];

    let (index, key) = init_fifth_node(cluster).await?;
    govern(
        cluster,
        &["gov", "validators", "--add", &format!("node-5={key}")],
    )
    .await?;
    cluster.start_node(index)?;
    cluster
        .until("five nodes are ready in epoch 1", async |cluster| {
            cluster
                .all(|status| {
                    status.state() == cybermesh_api::pb::NodeState::Ready && status.epoch == 1
                })
                .await
        })
        .await?;
    seen.push(expect_applied(
        send_event(cluster, &mut producer).await?,
        "registered",
    )?);

    govern(cluster, &["gov", "validators", "--remove", "node-1"]).await?;
    cluster
        .until("the four remaining nodes are in epoch 2", async |cluster| {
            let mut entered = 0;
            for index in 1..cluster.n() {
                entered += u32::from(
                    cluster
                        .status(index)
                        .await
                        .is_some_and(|status| status.epoch == 2),
                );
            }
            entered == 4
        })
        .await?;
    cluster.kill(0)?;
    cluster.ready().await?;
    seen.push(expect_applied(
        send_event(cluster, &mut producer).await?,
        "registered",
    )?);

    for (epoch, item) in seen.iter().enumerate() {
        let receipt = path(cluster, &format!("epoch-{epoch}.cmr"));
        run_cli(
            cluster,
            &["proof", "save", &item.to_string(), "--out", &receipt],
        )
        .await?;
        run_cli(
            cluster,
            &[
                "proof",
                "verify",
                &receipt,
                "--genesis",
                &cluster.local.chain.to_string(),
            ],
        )
        .await?;
    }
    Ok(vec![
        "a fifth validator joined, a first one left, under load and without a restart".into(),
        format!(
            "receipts of {} epochs verify against the genesis hash",
            seen.len()
        ),
    ])
}

/// Creates the home of a fifth node, and returns the node's index and the path of its public key.
async fn init_fifth_node(cluster: &mut TestCluster) -> Result<(usize, String), TestError> {
    let port = cluster.next_port();
    let home = path(cluster, "node-5");
    let genesis = cluster.local.directory.join("genesis.cbor");
    let chain = cluster.local.chain.to_string();
    let mut arguments = vec![
        "cluster".into(),
        "init".into(),
        "--join".into(),
        genesis.display().to_string(),
    ];
    arguments.extend(
        [
            "--genesis",
            &chain,
            "--dir",
            &home,
            "--name",
            "node-5",
            "--open-keys",
            "--port",
        ]
        .map(Into::into),
    );
    arguments.push(port.to_string());
    for node in &cluster.local.nodes {
        arguments.extend([
            "--peer".into(),
            format!("{}={}", node.plan.name, node.plan.address),
        ]);
    }
    run_cli(cluster, &arguments).await?;
    let home = PathBuf::from(home);
    let settings = std::fs::read_to_string(home.join("config.toml"))?;
    let more = "[access]\nlocal_role = \"administrator\"\n";
    std::fs::write(home.join("config.toml"), format!("{settings}\n{more}"))?;
    let key = home.join("keys/validator.key.pub").display().to_string();
    let plan = NodePlan {
        name: "node-5".into(),
        ..NodePlan::local(0, port)
    };
    cluster.kills.push(0);
    Ok((cluster.local.join(plan, home), key))
}

async fn new_producer(cluster: &TestCluster, name: &str) -> Result<Producer, TestError> {
    let file = path(cluster, &format!("{name}.key"));
    run_cli(cluster, &["key", "create", &file, "--open-keys"]).await?;
    cluster::producer(file.as_ref())
}

fn public(cluster: &TestCluster, name: &str) -> String {
    path(cluster, &format!("{name}.key.pub"))
}

/// Sends one event, and returns its ID and outcome, or the code with which the nodes refused it.
async fn send_event(
    cluster: &TestCluster,
    producer: &mut Producer,
) -> Result<Result<(ItemId, Code), Code>, TestError> {
    let event = Event {
        r#type: "Anomaly.Load.v1".into(),
        created_at_ms: 1,
        entity_kind: "ip".into(),
        entity_value: "11.1.1.1".into(),
        severity_id: 1,
        confidence_bp: 1000,
        ..Event::default()
    };
    let bytes = producer.sign(event).map_err(std::io::Error::other)?;
    let item = ItemKind::Event
        .item(bytes)
        .ok_or_else(|| std::io::Error::other("the event is too large"))?;
    let nodes: Vec<_> = cluster
        .local
        .endpoints()
        .nodes
        .into_iter()
        .filter(|node| node.pid.is_some())
        .collect();
    let running = cluster.local.to_cluster().with_nodes(nodes);
    match running
        .submit(item.kind(), item.bytes().to_vec(), EVENT_TIMEOUT)
        .await
    {
        Ok(sent) => Ok(Ok((
            sent.proven.id,
            sent.proven
                .verified
                .outcome
                .code()
                .expect("the outcome is unknown"),
        ))),
        Err(failure) => match failure.refusal_code() {
            Some(code) => Ok(Err(code)),
            None => Err(failure.into()),
        },
    }
}

fn expect_applied(result: Result<(ItemId, Code), Code>, which: &str) -> Result<ItemId, TestError> {
    match result {
        Ok((item, Code::EventApplied | Code::EventAppliedLate)) => Ok(item),
        Ok((_, code)) | Err(code) => Err(TestError::Violation(format!(
            "an event of a {which} key ended with {code}"
        ))),
    }
}

/// Checks that the event was refused for an unknown or revoked key.
fn expect_refused(result: Result<(ItemId, Code), Code>, which: &str) -> Result<(), TestError> {
    let code = result.map_or_else(|code| code, |(_, code)| code);
    ensure(
        matches!(code, Code::AuthnDenyUnknownKey | Code::AuthnDenyRevoked),
        || format!("an event of a {which} key ended with {code}"),
    )
}
