//! One connection to one node, which many requests share.
//!
//! All bundles travel in one `Load` call, in the order of their requests. Reads that wait at the
//! same time share one `Rows` call, and thus one certificate. The first error ends the link and all
//! its requests.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_model::rows::{Row, decode};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::{Code, Outcome, Refusal};
use cybermesh_service::process::lock;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::error::{Result, reply_of};
use crate::{Client, ClientError};

/// A node that leaves a request open for 15 s loses the connection, which may be dead.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// At most 256 requests of each kind wait for the connection. Further callers wait for a place.
const QUEUED_MAX: usize = 256;
/// A message of `Load` has 16 bundles, which stay below its limit of 4 MiB.
const MESSAGE_BUNDLES_MAX: usize = 16;
/// A node proves 200 keys in one call.
const KEYS_MAX: usize = 200;
/// A node's explanation is cut after 512 characters, because it goes into dead letters.
const NOTE_CHARS_MAX: usize = 512;

/// A node's report about a bundle, which is not verified.
#[derive(Default, Debug)]
pub(super) struct BundleReport {
    /// The final outcomes with their heights, by the position of the event.
    pub(super) outcomes: BTreeMap<usize, (Outcome, u64)>,
    pub(super) refusal: Option<Refusal>,
    /// The node may have pruned the outcomes of events that are not newer than this time.
    pub(super) outcomes_since_ms: u64,
}

/// Proven rows of one height.
pub struct Rows {
    /// The decision that proves them.
    pub decision: Decision,
    /// The number of faulty validators that the newest epoch tolerates.
    pub(super) faults: usize,
    /// The chain's limit for an event.
    pub event_bytes_max: usize,
    pub(super) values: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Rows {
    /// Decodes the rows that exist among requested keys.
    pub fn present<R: Row>(&self, keys: &[Vec<u8>]) -> Result<Vec<R>> {
        let mut rows = Vec::new();
        for key in keys {
            if let Some(row) = self.get(key)? {
                rows.push(row);
            }
        }
        Ok(rows)
    }

    /// Decodes the row of a key that was requested.
    pub fn get<R: Row>(&self, key: &[u8]) -> Result<Option<R>> {
        let Some(value) = self.values.get(key) else {
            return Ok(None);
        };

        // The value is proven, so a row that does not decode is not the fault of one node.
        let row = decode(key, value).map_err(|error| {
            ClientError::invalid_reply(
                "the cluster",
                Refusal::new(Code::WireVersion, error.to_string()),
            )
        })?;
        Ok(Some(row))
    }
}

/// A question, and the way back for its answer.
type Request<Q, A> = (Q, oneshot::Sender<A>);
type LoadRequest = Request<Arc<Bundle>, BundleReport>;
type ReadRequest = Request<BTreeSet<Vec<u8>>, Arc<Rows>>;

/// The handle of the task that owns the connection. Dropping the handle ends the task.
pub(super) struct Link {
    loads: mpsc::Sender<LoadRequest>,
    reads: mpsc::Sender<ReadRequest>,
    task: AbortHandle,
    /// Completes with the error that has ended the task, for every request that waits.
    ended: Shared<BoxFuture<'static, ClientError>>,
}

impl Link {
    /// Starts a link, which gathers reads for up to `read_interval`.
    pub(super) fn open(
        name: &str,
        connect: impl Future<Output = Result<Client>> + Send + 'static,
        read_interval: Duration,
    ) -> Self {
        let (loads, bundles) = mpsc::channel(QUEUED_MAX);
        let (reads, keys) = mpsc::channel(QUEUED_MAX);
        let task = tokio::spawn(async move {
            let client = connect.await?;
            tokio::select! {
                failed = load(client.clone(), bundles) => failed,
                failed = read(client, keys, read_interval) => failed,
            }
        });

        let silent = ClientError::unreachable(name, "it has not answered in time");
        let handle = task.abort_handle();
        let ended = task.map(|ended| match ended {
            Ok(Err(error)) => error,
            Err(_aborted) => silent,
        });
        Self {
            loads,
            reads,
            task: handle,
            ended: ended.boxed().shared(),
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Submits a bundle, and waits until the node refuses it or calls the outcomes of all its
    /// events certified.
    pub(super) async fn load(&self, bundle: Arc<Bundle>) -> Result<BundleReport> {
        self.ask(&self.loads, bundle).await
    }

    /// Reads at most [`KEYS_MAX`] rows at the node's newest certified height.
    pub(super) async fn rows(&self, keys: BTreeSet<Vec<u8>>) -> Result<Arc<Rows>> {
        self.ask(&self.reads, keys).await
    }

    /// Queues a question, and waits for its answer or for the end of the link.
    async fn ask<Q, A>(&self, queue: &mpsc::Sender<Request<Q, A>>, question: Q) -> Result<A> {
        let (answer, answered) = oneshot::channel();
        let exchange = async {
            queue.send((question, answer)).await.ok()?;
            answered.await.ok()
        };

        tokio::select! {
            error = self.ended.clone() => return Err(error),
            result = timeout(REQUEST_TIMEOUT, exchange) => match result {
                Ok(Some(answer)) => return Ok(answer),
                // The task has dropped the question, so it is about to end with an error.
                Ok(None) => {}
                // The connection may be dead. Ending the task fails all its requests.
                Err(_elapsed) => self.task.abort(),
            },
        }
        Err(self.ended.clone().await)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Answers the requests for rows, with one call for all that arrive within `period`.
async fn read(
    mut client: Client,
    requests: mpsc::Receiver<ReadRequest>,
    period: Duration,
) -> Result<Infallible> {
    let mut requests = Box::pin(ReceiverStream::new(requests).peekable());
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    while let Some((mut keys, first)) = requests.next().await {
        ticks.tick().await;

        let mut answers = vec![first];
        loop {
            // The call takes along each request that is already queued and still fits.
            // `unconstrained` keeps tokio's task budget from making a filled queue look empty.
            let next = requests
                .as_mut()
                .next_if(|(more, _): &ReadRequest| keys.len() + more.len() <= KEYS_MAX);
            let Some(Some((more, answer))) = tokio::task::unconstrained(next).now_or_never() else {
                break;
            };
            keys.extend(more);
            answers.push(answer);
        }

        let has_backlog =
            answers.len() >= QUEUED_MAX || requests.as_mut().peek().now_or_never().is_some();
        if has_backlog {
            // Waiting would gather nothing more, so the next call follows at once.
            ticks.reset_immediately();
        }

        let (decision, values) = client.values(keys.into_iter().collect()).await?;
        let faults = client.light_client().committee().set.f();
        let event_bytes_max = client.genesis().limits.event_bytes as usize;
        let rows = Arc::new(Rows {
            decision,
            faults,
            event_bytes_max,
            values,
        });
        for answer in answers {
            // The caller may have its answer from another node.
            drop(answer.send(Arc::clone(&rows)));
        }
    }
    Err(ClientError::unreachable(
        client.name(),
        "the link is closed",
    ))
}

/// Sends the bundles through one `Load` call, and answers each when its report is complete.
async fn load(mut client: Client, requests: mpsc::Receiver<LoadRequest>) -> Result<Infallible> {
    // A client that only reads makes no call.
    let mut requests = ReceiverStream::new(requests).peekable();
    Pin::new(&mut requests).peek().await;

    let call = Arc::new(Mutex::new(LoadCall::default()));
    let sending = Arc::clone(&call);
    let messages = requests
        .ready_chunks(MESSAGE_BUNDLES_MAX)
        .map(move |next| lock(&sending).message(next));

    let name = client.name().to_owned();
    let mut replies = reply_of(&name, client.raw().load(messages).boxed().await)?;
    while let Some(reply) = replies
        .message()
        .await
        .map_err(|status| ClientError::from_status(&name, &status))?
    {
        lock(&call).on_reply(reply);
    }
    Err(ClientError::unreachable(&name, "it has ended the call"))
}

/// The open bundles of a `Load` call, by their numbers.
#[derive(Default)]
struct LoadCall {
    /// The number of bundles sent so far, which is also the number of the next one.
    sent: u64,
    open: BTreeMap<u64, Open>,
    outcomes_since_ms: u64,
}

/// A bundle whose report is not complete yet.
struct Open {
    events: usize,
    report: BundleReport,
    answer: oneshot::Sender<BundleReport>,
}

impl LoadCall {
    /// Numbers the bundles whose callers still wait, and returns the message that carries them.
    fn message(&mut self, requests: Vec<LoadRequest>) -> pb::LoadRequest {
        // A node that never replies must not fill the map.
        while self
            .open
            .first_key_value()
            .is_some_and(|(_, open)| open.answer.is_closed())
        {
            self.open.pop_first();
        }

        let mut bundles = Vec::new();
        for (bundle, answer) in requests
            .into_iter()
            .filter(|(_, answer)| !answer.is_closed())
        {
            let events = bundle.events().len();
            self.open.insert(
                self.sent,
                Open {
                    events,
                    report: BundleReport::default(),
                    answer,
                },
            );
            self.sent += 1;
            bundles.push(bundle.received().to_vec());
        }
        pb::LoadRequest { bundles }
    }

    fn on_reply(&mut self, reply: pb::LoadReply) {
        self.outcomes_since_ms = self.outcomes_since_ms.max(reply.outcomes_since_ms);

        for pb::Applied {
            height,
            numbers,
            positions,
            outcomes,
        } in reply.applied
        {
            for ((number, position), outcome) in numbers.into_iter().zip(positions).zip(outcomes) {
                let Some(open) = self.open.get_mut(&number) else {
                    continue;
                };
                let Ok(outcome) = u16::try_from(outcome).map(Outcome) else {
                    continue;
                };

                // After an outcome that is not final, another copy can still be decided. Made-up
                // positions would fill the report, and make it look complete.
                let position = position as usize;
                if outcome.is_final() && position < open.events {
                    open.report.outcomes.insert(position, (outcome, height));
                }
            }
        }

        for refused in reply.refused {
            if let Some(open) = self.open.get_mut(&refused.number) {
                open.report.refusal = Some(refusal_of(&refused));
            }
        }

        for (_, open) in self
            .open
            .extract_if(.., |_, open| open.is_answered(reply.certified))
        {
            // The caller may have its answer from another node.
            drop(open.answer.send(BundleReport {
                outcomes_since_ms: self.outcomes_since_ms,
                ..open.report
            }));
        }
    }
}

impl Open {
    /// Returns whether the node has refused the bundle, or calls the outcomes of all its events
    /// certified. Only a certified height can prove their numbers.
    fn is_answered(&self, certified: u64) -> bool {
        let BundleReport {
            outcomes, refusal, ..
        } = &self.report;
        refusal.is_some()
            || (outcomes.len() == self.events
                && outcomes.values().all(|(_, height)| *height <= certified))
    }
}

/// Converts a node's refusal, any field of which may be hostile: an unknown code becomes
/// `wire.version`, a long note is cut, and a position that no bundle has blames no event.
fn refusal_of(refused: &pb::Refused) -> Refusal {
    Refusal {
        code: u16::try_from(refused.code)
            .ok()
            .and_then(Code::from_number)
            .unwrap_or(Code::WireVersion),
        note: refused.note.chars().take(NOTE_CHARS_MAX).collect(),
        retry_after_ms: (refused.retry_after_ms > 0).then_some(refused.retry_after_ms),
        event: refused.event.and_then(|position| position.try_into().ok()),
    }
}

#[cfg(test)]
mod tests;
