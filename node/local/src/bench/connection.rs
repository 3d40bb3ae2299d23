//! One benchmark connection: sends bundles on schedule and records the replies.

use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};
use tokio_stream::wrappers::ReceiverStream;

use super::Stats;
use super::schedule::ScheduledBundle;

/// Interval between checks for due bundles. The interval is small compared with any latency, yet
/// costs little CPU.
const SEND_INTERVAL: Duration = Duration::from_millis(2);
/// A request is sent once it contains this many bytes of bundles.
const MESSAGE_BYTES: usize = 1024 * 1024;
/// Capacity of the request queue. When the queue is full, the sender waits, and the wait counts as
/// latency.
const QUEUED_MESSAGES_MAX: usize = 4;

/// Sends all bundles on schedule. The function returns when every event has an outcome, `timeout`
/// after the last scheduled time, or when the node fails. The events that are left then have no
/// outcome.
pub(super) async fn run(
    client: &mut Client,
    mut bundles: Vec<ScheduledBundle>,
    start: Instant,
    timeout: Duration,
    stats: &mut Stats,
) -> Result<(), ClientError> {
    // All scheduled events count as sent, also those that are still queued at the end.
    stats.sent = bundles.iter().map(|due| due.events_at.len() as u64).sum();

    // The sending task takes the bundles. The arrival times stay here to measure the latencies.
    let arrivals: Vec<_> = bundles
        .iter_mut()
        .map(|bundle| std::mem::take(&mut bundle.events_at))
        .collect();
    let last_send = bundles.last().map_or(Duration::ZERO, |last| last.at);
    let deadline = start + last_send + timeout;

    let (messages, stream) = mpsc::channel(QUEUED_MESSAGES_MAX);
    let name = client.name().to_owned();
    let failed = |status: tonic::Status| ClientError::from_status(&name, &status);
    let sending = tokio::spawn(send(bundles, start, messages));
    let mut answers = client
        .raw()
        .load(ReceiverStream::new(stream))
        .await
        .map_err(failed)?
        .into_inner();

    while let Ok(answer) = timeout_at(deadline, answers.message()).await {
        // The node closes the stream once all events are certified.
        let Some(reply) = answer.map_err(failed)? else {
            break;
        };
        stats.on_reply(&reply, start.elapsed(), |number| {
            arrivals_of_bundle(&arrivals, number)
        });
    }
    sending.abort();
    Ok(())
}

/// Returns the arrival times of a bundle's events, or none if no bundle has this number.
fn arrivals_of_bundle(arrivals: &[Vec<Duration>], number: u64) -> &[Duration] {
    let Ok(index) = usize::try_from(number) else {
        return &[];
    };
    arrivals.get(index).map(Vec::as_slice).unwrap_or_default()
}

async fn send(
    bundles: Vec<ScheduledBundle>,
    start: Instant,
    messages: mpsc::Sender<pb::LoadRequest>,
) {
    let mut ticker = interval_at(start, SEND_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut bundles = bundles.into_iter().peekable();

    while bundles.peek().is_some() {
        ticker.tick().await;
        let now = start.elapsed();
        loop {
            let mut due = Vec::new();
            let mut bytes = 0;
            while bytes < MESSAGE_BYTES
                && let Some(next) = bundles.next_if(|next| next.at <= now)
            {
                bytes += next.bytes.len();
                due.push(next.bytes);
            }
            if due.is_empty() {
                break;
            }
            if messages
                .send(pb::LoadRequest { bundles: due })
                .await
                .is_err()
            {
                return;
            }
        }
    }
}
