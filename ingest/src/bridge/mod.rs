//! The bridge, which connects one node with Kafka. `docs/concepts/bus.md` describes the protocol.
//!
//! ```text
//!   ai.*      ─▶ inbound thread  ─▶ node: events
//!   control.* ◀─ outbound thread ◀─ node: the records of certified heights
//!                all threads     ─▶ node: a report with the positions, once a second
//! ```
//!
//! A third thread counts the dead letters, and two threads check the topics of the two directions.
//!
//! **Guarantees**: the bridge does not use topics whose settings can lose records. The bridge logs the problem and
//! waits until an operator fixes it. Kafka errors are retried, and a failed call to the node ends the bridge.
//!
//! **Crash**: the bridge has no disk. The next bridge resumes at the positions of the last report that the node has
//! stored.

pub mod confinement;
mod dead_letters;
mod deadlines;
mod inbound;
mod inbox;
mod link;
pub mod outbound;
mod outbox;
mod positions;
mod topics;

pub use link::{BridgeError, Link};
pub use topics::{inbound_topics, outbound_topics};

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_api::pb::bridge_client::BridgeClient;
use cybermesh_api::{ANSWER_BYTES_MAX, pb};
use cybermesh_client::NodeChannel;
use cybermesh_service::Failure;
use prometheus::IntGauge;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::kafka::Connection;
use inbox::Inbox;

/// The interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// At most 4 requests of about 1 MiB wait for the node. The inbound thread then blocks.
const REQUESTS_MAX: usize = 4;
/// The time that the bridge waits for its threads. A thread may be blocked on an unreachable broker, and abandoning it
/// loses no data.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of a bridge.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The settings of the Kafka clients.
    pub connection: Connection,
    /// The bridge keeps this gauge at 1 while it reaches its node and the brokers, and all topics are safe.
    pub ready: Option<IntGauge>,
}

/// Attaches to the node, and runs the bridge until `stop` completes. The function fails when the node ends the call.
pub async fn run(
    channel: NodeChannel,
    settings: Settings,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let stopping = watch::Sender::new(false);
    let (threads, mut results) = mpsc::channel(1);
    let result = tokio::select! {
        () = stop => Ok(()),
        Err(error) = attach(channel, settings, Threads(threads), stopping.subscribe()) => Err(error),
        Some(error) = results.recv() => Err(error),
    };
    stopping.send_replace(true);
    // The channel closes with the last thread.
    drop(timeout(SHUTDOWN_TIMEOUT, async { while results.recv().await.is_some() {} }).await);
    Ok(result?)
}

/// Starts the threads, and exchanges messages with the node until the call fails.
async fn attach(
    channel: NodeChannel,
    settings: Settings,
    threads: Threads,
    stopped: watch::Receiver<bool>,
) -> Result<Infallible, BridgeError> {
    let mut client = BridgeClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    let (requests, queued) = mpsc::channel(REQUESTS_MAX);
    let mut replies = client.attach(ReceiverStream::new(queued)).await?.into_inner();
    let first = next_reply(&mut replies).await?;
    let standing = watch::Sender::new(first.standing.unwrap_or_default());
    let welcome = first.welcome.unwrap_or_default();
    let outbound = Link::new(client, settings.connection, welcome, standing.subscribe(), stopped)?;
    let inbound = outbound.for_other_topics();
    let inbox = Arc::new(Inbox::default());

    let (received, events) = (Arc::clone(&inbox), requests.clone());
    threads.spawn("inbound", &inbound, move |link| inbound::run(&link, &received, &events))?;
    threads.spawn("outbound", &outbound, outbound::run)?;
    threads.spawn("inbound-topics", &inbound, |link| topics::run(&link, &inbound_topics(&link.genesis)))?;
    threads
        .spawn("outbound-topics", &outbound, |link| topics::run(&link, &outbound_topics(&link.genesis)))?;
    threads.spawn("dead-letters", &inbound, |link| {
        dead_letters::run(&link);
        Ok(())
    })?;
    // The replies tell why a call has ended, so a failed send needs no error of its own.
    tokio::select! {
        failed = receive(replies, &standing, &inbox) => failed,
        never = send_reports(&inbound, &outbound, &requests, settings.ready) => Ok(never),
    }
}

async fn next_reply(replies: &mut Streaming<pb::AttachReply>) -> Result<pb::AttachReply, Status> {
    replies.message().await?.ok_or_else(|| Status::unavailable("the node has ended the call"))
}

/// Hands each reply to the threads. The function never waits for a thread, because a broker can block that thread.
async fn receive(
    mut replies: Streaming<pb::AttachReply>,
    standing: &watch::Sender<pb::Standing>,
    inbox: &Inbox,
) -> Result<Infallible, BridgeError> {
    loop {
        let mut reply = next_reply(&mut replies).await?;
        if let Some(newest) = reply.standing.take() {
            standing.send_replace(newest);
        }
        inbox.put(reply);
    }
}

async fn send_reports(
    link: &Link,
    outbound: &Link,
    requests: &mpsc::Sender<pb::AttachRequest>,
    ready: Option<IntGauge>,
) -> Infallible {
    let mut ticks = interval(REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Ok(slot) = requests.reserve().await {
            let report = link.take_report();
            if let Some(ready) = &ready {
                ready.set(
                    (report.is_reachable && link.topics_are_safe() && outbound.topics_are_safe()).into(),
                );
            }
            slot.send(pb::AttachRequest { bundles: Vec::new(), report: Some(report) });
        }
    }
}

/// The channel for the errors of the threads. Each thread keeps a sender until it ends.
struct Threads(mpsc::Sender<BridgeError>);

impl Threads {
    fn spawn(
        &self,
        name: &'static str,
        link: &Link,
        work: impl FnOnce(Link) -> Result<(), BridgeError> + Send + 'static,
    ) -> Result<(), BridgeError> {
        let (errors, link) = (self.0.clone(), link.clone());
        let thread = move || {
            let result = catch_unwind(AssertUnwindSafe(|| work(link)));
            if let Err(error) =
                result.unwrap_or_else(|_| Err(BridgeError::Thread(format!("{name} panicked"))))
            {
                // The first error ends the bridge, so a full channel loses nothing.
                drop(errors.try_send(error));
            }
        };
        let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(thread);
        spawned.map(drop).map_err(|error| BridgeError::Thread(format!("{name} cannot start: {error}")))
    }
}
