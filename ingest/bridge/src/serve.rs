//! Runs both directions while the nodes answer and the topics are safe.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_client::{Backoff, Client, Cluster};
use cybermesh_kafka::TopicSpec;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_service::metrics::start_alone;
use cybermesh_service::process::{VERSION, build_runtime, shutdown_signal};
use cybermesh_service::{Failure, traces};
use prometheus::Registry;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::context::{Bridge, Interruption, Settings, pause};
use crate::metrics::{Direction, Metrics};
use crate::topics::{TopicCheck, inbound_topics, outbound_topics};
use crate::{inbound, outbound};

/// The bundles of 100 ms share one proof. Only offsets wait for proofs, and records do not.
const PROOF_INTERVAL: Duration = Duration::from_millis(100);
/// The bridge asks the nodes every 2 s and waits 9 s for them, so another bridge takes over within
/// 15 s.
const CONTACT_INTERVAL: Duration = Duration::from_secs(2);
const CONTACT_TIMEOUT: Duration = Duration::from_secs(9);
/// The bridge tells the nodes every 5 s whether it reaches Kafka. They wait for a minute.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A stopping bridge has 3 s to commit and to leave its groups. A broker that is away only causes
/// repeats.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a bridge until a shutdown signal arrives. The bridge calls `find` again when it has lost
/// the nodes, so renewed credentials and addresses need no restart.
pub fn serve(
    settings: &Settings,
    find: impl Fn() -> Result<Cluster, Failure>,
) -> Result<(), Failure> {
    // Kafka's clients and the checks of heights have their own threads, and a second worker would
    // mostly wake in vain.
    let runtime = build_runtime(&mut tokio::runtime::Builder::new_current_thread())?;

    let registry = Registry::new();
    let metrics = &Arc::new(Metrics::new(&registry));
    traces::start(&[("service.name", "cybermesh-bridge")], &registry)?;
    let address = settings
        .metrics
        .map(|address| start_alone(address, &runtime, registry))
        .transpose()?;

    let ended = runtime.block_on(async {
        let stop = shutdown_signal(settings.ends_with_parent);
        tracing::info!(
            event = "bridge_started",
            version = VERSION,
            metrics = address.as_deref()
        );

        let (members, mut all_left) = mpsc::channel(1);
        let work = async {
            loop {
                let cluster = find()?.with_proof_interval(PROOF_INTERVAL);
                while_connected(&Bridge {
                    settings,
                    metrics,
                    cluster,
                    members: &members,
                })
                .await;
            }
        };
        let ended = tokio::select! {
            () = stop => Ok(()),
            failed = Box::pin(work) => failed,
        };

        drop(members);
        let has_left = timeout(LEAVE_TIMEOUT, all_left.recv()).await.is_ok();
        tracing::info!(event = "bridge_stopped", has_left);
        ended
    });

    runtime.shutdown_background();
    traces::flush();
    ended
}

async fn while_connected(bridge: &Bridge<'_>) {
    let is_connected = async || {
        timeout(CONTACT_TIMEOUT, bridge.cluster.reach_enough())
            .await
            .is_ok()
    };
    let contact_lost = async {
        while is_connected().await {
            pause(CONTACT_INTERVAL).await;
        }
    };

    let work = async {
        bridge.cluster.reach_enough().await;
        let cluster = &bridge.cluster;
        let genesis = cluster.retry(|| cluster.read(genesis_if_allowed)).await;
        tokio::select! {
            never = keep_up(bridge, Direction::In, inbound_topics(&genesis)) => never,
            never = keep_up(bridge, Direction::Out, outbound_topics(&genesis)) => never,
        }
    };

    tokio::select! {
        never = work => match never {},
        () = bridge.cluster.report_bridge(REPORT_INTERVAL, || bridge.metrics.problem()) => {}
        () = contact_lost => tracing::error!(
            event = "bridge_disconnected",
            error = "too few nodes answer, so the bridge stays out of its groups",
            remedy = "list all nodes in endpoints.json, and see the lines `node_failed`"
        ),
    }
}

/// A bridge without its rights must not take partitions from the others.
async fn genesis_if_allowed(mut client: Client) -> Result<TrustedGenesis, Failure> {
    client.may_submit_and_follow().await?;
    Ok(client.light_client().genesis().clone())
}

/// Runs one direction, and begins again after each interruption.
async fn keep_up(bridge: &Bridge<'_>, direction: Direction, specs: Vec<TopicSpec>) -> Infallible {
    let group = bridge.group(direction);
    let mut topics = TopicCheck::new(bridge, direction, specs);
    let mut backoff = Backoff::default();
    let mut logged = String::new();

    loop {
        let attempt = async {
            topics.check().await?;
            logged.clear();
            tracing::info!(event = "bridge_joins", group);
            tokio::select! {
                ended = topics.watch() => ended,
                ended = inbound::run(bridge), if direction == Direction::In => ended,
                ended = outbound::run(bridge), if direction == Direction::Out => ended,
            }
        };

        let Err(error): Result<Infallible, Interruption> = attempt.await;
        if direction == Direction::In {
            bridge.metrics.note_contact(Err(&error));
        }
        if logged != error.to_string() {
            logged = error.to_string();
            tracing::error!(event = "bridge_interrupted", group, %error);
        }
        backoff.wait().await;
    }
}
