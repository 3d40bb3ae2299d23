//! Runs the forwarder's sink for `control.*` while this bridge holds the partition of
//! `control.commits.v1`.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cybermesh_client::{Backoff, Cluster, Detail, ReadHeights as _, SourceError};
use cybermesh_forward::sinks::control::{COMMITS, CONTROL, ControlSink, position_in};
use cybermesh_forward::{
    Begin, ReadAhead, SinkFiles, SinkMetrics, SinkPosition, Task, TaskOptions, Timing,
};
use cybermesh_kafka::{Committed, Connection, TopicPartition};
use cybermesh_proto::Height;
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::context::{Bridge, Interruption, pause};
use crate::member::{Member, MemberEvent, Progress};
use crate::metrics::Direction;

/// After 5 s without the height of a position, the writer asks whether that height exists.
const POSITION_TIMEOUT: Duration = Duration::from_secs(5);
/// A writer that has stopped at a gap tries again every 30 s, because a node with these heights may
/// come back.
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

/// A writer leaves the group after 15 s of failures, so that another member gets its chance.
const FAILING_MAX: Duration = Duration::from_secs(15);

/// Writes kept records to these topics again, or to all of `control.*`. Returns the first and the
/// last height.
pub async fn resend_control(
    cluster: Cluster,
    connection: Connection,
    from: Option<Height>,
    topics: Vec<String>,
    on_progress: fn(SinkPosition),
) -> Result<[Height; 2], Failure> {
    let known = crate::topics::outbound_topics(&cluster.genesis().await?);
    let known: Vec<_> = known.into_iter().map(|spec| spec.name).collect();
    if let Some(unknown) = topics.iter().find(|name| !known.contains(name)) {
        let remedy = format!("use one of: {}", known.join(", "));
        return Err(Failure::usage(
            format!("the chain has no topic {unknown}"),
            remedy,
        ));
    }

    let report = move |place: &Committed| {
        if let Some(position) = position_in(place) {
            on_progress(position);
        }
    };
    let sink = ControlSink::new(connection, cluster, Committed::default(), report);
    let remedy = "remove the cause and run the command again; repeats do no harm";
    Box::pin(sink.resend(from, topics))
        .await
        .map_err(|error| Failure::unhealthy(error.to_string(), remedy))
}

/// Writes or stands by as a member of the outbound group.
pub(crate) async fn run(bridge: &Bridge<'_>) -> Result<Infallible, Interruption> {
    let mut member = Member::join(bridge, Direction::Out, &[COMMITS])?;
    let mut duty = Box::pin(write(bridge, None));
    let mut failing = Box::pin(keeps_failing(&bridge.metrics.sink));

    loop {
        tokio::select! {
            event = member.next() => if let MemberEvent::Assigned(progress) = event? {
                duty.set(write(bridge, progress));
            },
            never = &mut duty => return Ok(never),
            () = &mut failing => return Err(Interruption::CannotWrite),
        }
    }
}

/// Waits for a period with failures and without progress. The cause may be this bridge's own rights
/// or network.
async fn keeps_failing(sink: &SinkMetrics) {
    loop {
        let failures = sink.values.failures.get();
        let height = sink.values.height.get();
        pause(FAILING_MAX).await;
        if sink.values.failures.get() > failures && sink.values.height.get() == height {
            return;
        }
    }
}

async fn write(bridge: &Bridge<'_>, progress: Option<watch::Sender<Progress>>) -> Infallible {
    let Some(progress) = progress else {
        return pending().await;
    };
    let lease = TopicPartition {
        topic: COMMITS.into(),
        partition: 0,
    };
    let place = || progress.borrow().places.get(&lease).cloned();

    while let Some(place) = place() {
        bridge.metrics.values.writer.set(1);
        let progress = progress.clone();
        let lease = lease.clone();
        let accept_gap = Arc::clone(&bridge.settings.accept_gap);
        let on_progress = move |place: &Committed| {
            accept_gap.store(false, Ordering::Relaxed);
            progress
                .send_modify(|progress| progress.places = [(lease.clone(), place.clone())].into());
        };

        let place = checked(bridge, place).await;
        let connection = bridge.settings.connection.clone();
        let sink = ControlSink::new(connection, bridge.cluster.clone(), place, on_progress);
        let source = ReadAhead::new(bridge.cluster.follow(CONTROL, Detail::Commits));
        Task::new(source, sink, options(bridge))
            .run(pending())
            .await;
        pause(RESTART_INTERVAL).await;
    }

    bridge.metrics.sink.set_standing_by(true);
    pending().await
}

/// A sink without a route that begins at the oldest height opens none of its files.
fn options(bridge: &Bridge<'_>) -> TaskOptions {
    TaskOptions {
        files: SinkFiles::new(".".as_ref(), CONTROL),
        route: None,
        begin: Begin::Oldest,
        accept_gap: bridge.settings.accept_gap.load(Ordering::Relaxed),
        timing: Timing::RECORDS,
        metrics: bridge.metrics.sink.clone(),
    }
}

/// Drops a position that the chain does not have.
async fn checked(bridge: &Bridge<'_>, mut place: Committed) -> Committed {
    match position_in(&place) {
        Some(position) if is_certified(&bridge.cluster, position).await => {
            tracing::info!(
                event = "bridge_writes",
                after_height = position.height.get()
            );
        }
        None if place == Committed::default() => {
            tracing::info!(
                event = "bridge_writes",
                note = "the group is new, and begins at the oldest kept height"
            );
        }
        _ => {
            let note = "the group has no certified position, so control.* begins again at the oldest kept height";
            bridge.metrics.reset("no_position", note);
            place.metadata.clear();
        }
    }
    place
}

async fn is_certified(cluster: &Cluster, position: SinkPosition) -> bool {
    let read_at_ms = now_ms();
    let mut source = cluster.follow(CONTROL, Detail::Records);
    let mut backoff = Backoff::default();

    loop {
        match timeout(POSITION_TIMEOUT, source.read(position.height)).await {
            Ok(Ok(heights)) => {
                return heights
                    .first()
                    .is_some_and(|first| SinkPosition::after(&first.decision) == position);
            }
            // The sink reports the gap.
            Ok(Err(SourceError::Pruned { .. })) => return true,
            Ok(Err(error @ SourceError::Unavailable(_))) => {
                tracing::warn!(event = "position_unchecked", %error);
            }
            Err(_elapsed) => {}
        }

        // An older decision may come from nodes that are behind.
        if let Ok(newest) = source.newest().await
            && newest.height < position.height
            && newest.time_us.ms() > read_at_ms
        {
            return false;
        }
        backoff.wait().await;
    }
}
