//! A proxy corrupts the broker's answers to all bridges, while events arrive by gRPC.
//!
//! **Checks**: no node ends, and events are decided throughout. When the answers are intact again,
//! every record is published, and events from Kafka are decided. A corrupted assignment can leave
//! partitions without a bridge, and a corrupted address can keep a bridge from its broker. The
//! metrics must then show that, and the runbook's restart must help.
//!
//! The scenario has a network of its own, because a corrupted answer can name any host.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::broker_proxy::BrokerProxy;
use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::{Load, SILENCE_MAX};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, bridges};

/// The load in events per second, and the number of events in one step.
const RATE: u64 = 40;
const IN_FLIGHT: usize = 100;
/// The alerts `SourceUnread`, `NoBridgeWrites` and `BridgeNotReady` leave the bridges two minutes to
/// recover by themselves.
const ALERT_DELAY: Duration = Duration::from_secs(120);

/// Corrupts answers for `seconds`, and returns the rows of the report.
pub async fn run(plan: &Plan, seconds: u64) -> Result<Vec<(&'static str, String)>, TestError> {
    TestCluster::run(plan, async |cluster| {
        scenario(cluster, Duration::from_secs(seconds)).await
    })
    .await
}

async fn scenario(
    cluster: &mut TestCluster,
    time: Duration,
) -> Result<Vec<(&'static str, String)>, TestError> {
    cluster.stop_bridges()?;
    let proxies = BrokerProxy::for_each_bridge(cluster)?;
    cluster.start_bridges()?;
    cluster.restarts_bridges = true;
    let mut control = ControlObserver::start(cluster).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, RATE)?;
    control.await_next_event(cluster).await?;

    for proxy in &proxies {
        proxy.corrupts.store(true, Ordering::Relaxed);
    }
    let mut processes = BTreeSet::new();
    let longest = load
        .longest_pause(cluster, time, |cluster| {
            processes.extend(bridges::pids(cluster));
        })
        .await?;
    for proxy in &proxies {
        proxy.corrupts.store(false, Ordering::Relaxed);
    }
    let corrupted: Vec<_> = proxies
        .iter()
        .map(|proxy| proxy.corrupted.load(Ordering::Relaxed))
        .collect();
    ensure(!corrupted.contains(&0), || {
        format!("a bridge got no corrupted answer: {corrupted:?}")
    })?;

    // A forged acknowledgement can make a bridge write a record too early.
    control.dropped = Some(0);
    cluster.expects_forgeries = true;
    let sent = load.finish().await?;
    let has_restarted = follow_runbook(cluster).await?;
    let events = usize::try_from(load.done()).unwrap();
    control
        .until(cluster, "every record is published", |control| {
            control.has_all(events)
        })
        .await?;

    let (mut producers, _) = KafkaProducers::start(cluster).await?;
    producers.continue_after(&sent);
    producers.write_and_wait(cluster, &mut control, 100).await?;
    let applied = cluster
        .check_invariants(&producers.sent_by_correct())
        .await?
        .applied;
    Ok(vec![
        ("corrupted answers", format!("{corrupted:?}")),
        (
            "processes that ended",
            format!(
                "{} bridges, no node",
                processes.len().saturating_sub(cluster.n())
            ),
        ),
        (
            "events applied",
            format!("{applied}; the longest pause took {longest:.1?}, of at most {SILENCE_MAX:?}"),
        ),
        ("a restart was needed", has_restarted.to_string()),
    ])
}

/// Restarts each bridge that is not ready, or else one bridge if a partition has none. Returns
/// whether an alert would have asked for that.
async fn follow_runbook(cluster: &mut TestCluster) -> Result<bool, TestError> {
    let began = Instant::now();
    let mut to_restart = Vec::new();
    cluster
        .until(
            "the bridges have recovered, or an alert would fire",
            async |cluster| {
                to_restart = not_ready(cluster).await;
                if to_restart.is_empty() && !bridges::hold_all_partitions(cluster).await {
                    to_restart.push(0);
                }
                to_restart.is_empty() || began.elapsed() >= ALERT_DELAY
            },
        )
        .await?;

    // Without a bridge that counts the partitions, `SourceUnread` would be silent.
    bridges::await_total(cluster, bridges::SOURCE_PARTITIONS, 1).await?;

    for index in &to_restart {
        cluster.local.bridges[*index].stop()?;
        cluster.start_bridge(*index)?;
    }
    Ok(!to_restart.is_empty())
}

async fn not_ready(cluster: &TestCluster) -> Vec<usize> {
    let mut found = Vec::new();
    for index in 0..cluster.n() {
        if bridges::series(cluster, index, "cybermesh_bridge_ready").await != Some(vec![1]) {
            found.push(index);
        }
    }
    found
}
