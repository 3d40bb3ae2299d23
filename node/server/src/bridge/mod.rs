//! The node's side of its bridge, the process that connects the node with Kafka. `docs/concepts/bus.md` describes the
//! protocol.
//!
//! **Guarantees**: consensus never waits for the bridge. The node does not trust the bridge: bundles pass admission,
//! and every message, read and report is bounded. A node serves one bridge at a time, and a new one replaces the old.
//!
//! | modules | content |
//! |---|---|
//! | `session`, `standing`, `outcomes` | the call that carries bundles, blocks and reports, and the lookup of outcomes |
//! | `outbox`, `spool`, `fetch` | the records for Kafka, also those from before the node's snapshot |
//! | `state`, `positions`, `kept`, `metrics` | the reports, the file with the positions, and the heights that wait for Kafka |
//! | `child` | the supervisor of a bridge that the node starts |

pub(crate) mod child;
mod fetch;
mod kept;
mod metrics;
mod outbox;
mod outcomes;
mod positions;
mod reads;
mod session;
mod spool;
mod standing;
mod state;

pub use positions::reset_positions;
pub(crate) use state::BridgeState;

use std::sync::Arc;

use cybermesh_api::pb::bridge_server::{Bridge, BridgeServer};
use cybermesh_api::{ANSWER_BYTES_MAX, OUTCOMES_MAX, pb, status};
use cybermesh_engine::EngineHandle;
use cybermesh_proto::{Code, Epoch, Refusal};
use tokio::sync::{Mutex, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

use crate::access::{NodeName, Rights};
use crate::api::REQUEST_BYTES_MAX;
use crate::chain::{CertifiedView, ReadError};
use outbox::Outbox;
use reads::{Reads, stopping};
use session::Session;

/// At most 2 replies wait for the bridge. The feed of the engine buffers further blocks.
const REPLIES_MAX: usize = 2;

/// The gRPC service `Bridge`. Clones share the session and the limits.
#[derive(Clone)]
pub(crate) struct BridgeService {
    reads: Reads,
    outbox: Arc<Outbox>,
    name: NodeName,
    state: BridgeState,
    /// Each new call signals here, which ends the previous call.
    attached: watch::Sender<()>,
    /// The running session keeps this lock, so that it has ended before the next one begins.
    turn: Arc<Mutex<()>>,
    stopped: watch::Receiver<bool>,
}

impl BridgeService {
    pub(crate) fn new(
        engine: EngineHandle,
        name: NodeName,
        state: BridgeState,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        let outbox = Arc::new(Outbox::new(&engine, state.spool()));
        let (attached, turn) = (watch::Sender::new(()), Arc::default());
        Self { reads: Reads::new(engine), outbox, name, state, attached, turn, stopped }
    }

    /// Returns the routes of the service. With `apart`, they serve only that principal, because a bridge that could
    /// report to all nodes could make all of them skip events.
    pub(crate) fn into_routes(self, apart: Option<String>) -> Routes {
        let engine = self.reads.engine.clone();
        let server = BridgeServer::new(self)
            .max_decoding_message_size(REQUEST_BYTES_MAX)
            .max_encoding_message_size(ANSWER_BYTES_MAX);
        let Some(principal) = apart else { return Routes::new(server) };
        Routes::new(InterceptedService::new(server, move |request: Request<()>| {
            let note = "kafka.bridge_apart names another principal as the bridge of this node; use that principal's certificate, or change the setting";
            let refusal = match request.extensions().get::<Rights>() {
                Some(rights) if rights.identity().principal == principal => return Ok(request),
                Some(rights) => {
                    let height = engine.certified.borrow().height;
                    rights.refuse(height, Refusal::new(Code::AuthzDenyPermission, note))
                }
                None => Refusal::new(Code::AuthzDenyPermission, note),
            };
            Err(status::from_refusal(&refusal))
        }))
    }

    /// Answers a request with a method of the outbox. The read starts over if pruning overtakes it.
    async fn read_outbox<Q: Copy + Send + 'static, A: Send + 'static>(
        &self,
        request: Request<Q>,
        read: fn(&Outbox, &CertifiedView, Q) -> Result<A, ReadError>,
    ) -> Result<Response<A>, Status> {
        let (outbox, request) = (Arc::clone(&self.outbox), request.into_inner());
        let answer = self.reads.run(move |view| {
            loop {
                let oldest = view.engine.state.oldest();
                let answer = read(&outbox, view, request);
                if answer.is_ok() || view.engine.state.oldest() == oldest {
                    return answer;
                }
            }
        });
        answer.await.map(Response::new)
    }

    /// Runs a session until the call fails, another call replaces it, or the node stops.
    async fn serve(
        self,
        requests: Streaming<pb::AttachRequest>,
        replies: mpsc::Sender<Result<pb::AttachReply, Status>>,
    ) {
        self.attached.send_replace(());
        let (mut replaced, mut stopped) = (self.attached.subscribe(), self.stopped.clone());
        let session = async {
            let _turn = self.turn.lock().await;
            let mut session = Session::new(self.reads.clone(), &self.name, self.state.clone());
            let Err(status) = session.run(&self.name, requests, &replies).await;
            status
        };
        let status = tokio::select! {
            status = session => status,
            _ = replaced.changed() => Status::aborted("another bridge has attached; run only one bridge for each node"),
            _ = stopped.wait_for(|stop| *stop) => stopping(),
            () = replies.closed() => return,
        };
        // A bridge that does not read sees only the end of the call.
        drop(replies.try_send(Err(status)));
    }
}

#[tonic::async_trait]
impl Bridge for BridgeService {
    type AttachStream = ReceiverStream<Result<pb::AttachReply, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let (replies, stream) = mpsc::channel(REPLIES_MAX);
        tokio::spawn(self.clone().serve(request.into_inner(), replies));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn outcomes(
        &self,
        request: Request<pb::OutcomesRequest>,
    ) -> Result<Response<pb::OutcomesReply>, Status> {
        let events = request.into_inner().events;
        // The check precedes the wait for a read, because decoded empty entries take 36 times their bytes.
        if events.len() > OUTCOMES_MAX {
            let note = format!("events: a request may contain at most {OUTCOMES_MAX}");
            return Err(status::from_refusal(&Refusal::new(Code::ApiArgument, note)));
        }
        self.reads.run(move |view| outcomes::look_up(view, &events)).await.map(Response::new)
    }

    async fn records(
        &self,
        request: Request<pb::OutboxRecordsRequest>,
    ) -> Result<Response<pb::OutboxRecordsReply>, Status> {
        self.read_outbox(request, Outbox::records).await
    }

    async fn record_height(
        &self,
        request: Request<pb::OutboxHeightRequest>,
    ) -> Result<Response<pb::OutboxHeightReply>, Status> {
        self.read_outbox(request, Outbox::height).await
    }

    async fn record_decisions(
        &self,
        request: Request<pb::OutboxDecisionsRequest>,
    ) -> Result<Response<pb::OutboxDecisionsReply>, Status> {
        self.read_outbox(request, Outbox::decisions).await
    }

    async fn record_heads(
        &self,
        request: Request<pb::OutboxHeadsRequest>,
    ) -> Result<Response<pb::OutboxHeadsReply>, Status> {
        self.read_outbox(request, Outbox::heads).await
    }

    async fn epoch_change(
        &self,
        request: Request<pb::OutboxEpochChangeRequest>,
    ) -> Result<Response<pb::OutboxEpochChangeReply>, Status> {
        let epoch = Epoch::new(request.into_inner().epoch);
        let epoch_change = self.reads.run(move |view| view.epoch_change(epoch)).await?;
        Ok(Response::new(pb::OutboxEpochChangeReply { epoch_change }))
    }
}
