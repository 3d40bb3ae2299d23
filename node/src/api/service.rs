//! The `Node` gRPC service, which dispatches each call to the module that handles it.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use cybermesh_engine::NodeState;
use cybermesh_net::{LinkError, LinkState, PeerState};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::budget::Account;
use super::reads::{Cost, ReadPool};
use super::{chain, items, load, pb, snapshot};
use crate::chain::CertifiedView;

/// A stream buffers one unread reply and then waits for the client.
const UNREAD_MAX: usize = 1;

pub(super) struct Service {
    pub(super) reads: Arc<ReadPool>,
    pub(super) peers: PeerList,
    pub(super) snapshots: snapshot::Streams,
    /// A flag that becomes true when the server shuts down.
    pub(super) shutdown: watch::Receiver<bool>,
}

/// Returns the memory account of the request's connection.
fn account<T>(request: &Request<T>) -> Result<Arc<Account>, Status> {
    request.extensions().get().cloned().ok_or_else(|| Status::internal("the connection has no account"))
}

type RpcResult<T> = Result<Response<T>, Status>;
type ReplyStream<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl pb::node_server::Node for Service {
    type DecisionsStream = ReplyStream<pb::DecisionsReply>;
    type LoadStream = ReplyStream<pb::LoadReply>;
    type SnapshotStream = ReplyStream<pb::SnapshotReply>;

    async fn status(&self, _: Request<pb::StatusRequest>) -> RpcResult<pb::StatusReply> {
        let halted = matches!(self.reads.engine.status.borrow().state, NodeState::Halted(_));
        // A halted node reports its status without reading the stores.
        let status = if halted {
            self.reads.local_status()
        } else {
            self.reads.run(Cost::Rows, CertifiedView::status).await?
        };
        Ok(Response::new(status))
    }

    async fn peers(&self, _: Request<pb::PeersRequest>) -> RpcResult<pb::PeersReply> {
        let peers = (self.peers)().into_iter().map(pb::Peer::from).collect();
        Ok(Response::new(pb::PeersReply { peers }))
    }

    async fn genesis(&self, _: Request<pb::GenesisRequest>) -> RpcResult<pb::GenesisReply> {
        Ok(Response::new(pb::GenesisReply { genesis: self.reads.genesis.to_vec() }))
    }

    async fn epoch_changes(
        &self,
        request: Request<pb::EpochChangesRequest>,
    ) -> RpcResult<pb::EpochChangesReply> {
        let request = request.into_inner();
        self.reads.run(Cost::Rows, move |view| view.epoch_changes(&request)).await.map(Response::new)
    }

    async fn block(&self, request: Request<pb::BlockRequest>) -> RpcResult<pb::BlockReply> {
        let request = request.into_inner();
        let cost = if request.items == 0 { Cost::Rows } else { Cost::Block };
        self.reads.run(cost, move |view| view.block(&request)).await.map(Response::new)
    }

    async fn decisions(&self, request: Request<pb::DecisionsRequest>) -> RpcResult<Self::DecisionsStream> {
        let (answers, stream) = mpsc::channel(UNREAD_MAX);
        let reads = Arc::clone(&self.reads);
        let shutdown = self.shutdown.clone();
        let unread = account(&request)?.charge(0);
        let from = request.into_inner().from_height;
        // The task ends when the client disconnects or the server shuts down.
        tokio::spawn(async move {
            tokio::select! {
                () = chain::stream_decisions(&reads, from, &answers, unread, shutdown) => {}
                () = answers.closed() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn audit_leaves(
        &self,
        request: Request<pb::AuditLeavesRequest>,
    ) -> RpcResult<pb::AuditLeavesReply> {
        let request = request.into_inner();
        self.reads.run(Cost::Rows, move |view| view.audit_leaves(&request)).await.map(Response::new)
    }

    async fn row(&self, request: Request<pb::RowRequest>) -> RpcResult<pb::RowReply> {
        let request = request.into_inner();
        self.reads.run(Cost::Rows, move |view| view.row(&request)).await.map(Response::new)
    }

    async fn rows(&self, request: Request<pb::RowsRequest>) -> RpcResult<pb::RowsReply> {
        let request = request.into_inner();
        self.reads.run(Cost::Rows, move |view| view.rows(&request)).await.map(Response::new)
    }

    async fn rules(&self, request: Request<pb::RulesRequest>) -> RpcResult<pb::RowsReply> {
        let request = request.into_inner();
        self.reads.run(Cost::Rows, move |view| view.rules(&request)).await.map(Response::new)
    }

    async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> RpcResult<Self::SnapshotStream> {
        let (answers, stream) = mpsc::channel(UNREAD_MAX);
        let reads = Arc::clone(&self.reads);
        let account = account(&request)?;
        let permit = self.snapshots.admit(account.client)?;
        let mut unread = account.charge(0);
        tokio::spawn(async move {
            if let Err(status) = snapshot::stream(&reads, permit, &answers, &mut unread).await {
                // The client may have disconnected.
                drop(answers.send(Err(status)).await);
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn item(&self, request: Request<pb::ItemRequest>) -> RpcResult<pb::ItemReply> {
        items::find(&self.reads, request.get_ref()).await.map(Response::new)
    }

    async fn submit(&self, request: Request<pb::SubmitRequest>) -> RpcResult<pb::SubmitReply> {
        items::submit(&self.reads, account(&request)?.client, request.into_inner()).await.map(Response::new)
    }

    async fn load(&self, request: Request<Streaming<pb::LoadRequest>>) -> RpcResult<Self::LoadStream> {
        let (answers, stream) = mpsc::channel(UNREAD_MAX);
        let reads = Arc::clone(&self.reads);
        let shutdown = self.shutdown.clone();
        // The task ends when the client disconnects or the server shuts down.
        tokio::spawn(load::run(reads, account(&request)?, request.into_inner(), answers, shutdown));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// A callback that returns the current state of all peers.
pub type PeerList = Arc<dyn Fn() -> Vec<PeerState> + Send + Sync>;

impl From<PeerState> for pb::Peer {
    fn from(peer: PeerState) -> Self {
        Self {
            name: peer.name,
            key: peer.key.0.to_vec(),
            role: peer.role.name().to_owned(),
            address: peer.address.unwrap_or_default(),
            link: peer.link.map(pb::Link::from),
            last_error: peer.last_error.map(describe).unwrap_or_default(),
        }
    }
}

impl From<LinkState> for pb::Link {
    fn from(link: LinkState) -> Self {
        let since = link.since.duration_since(UNIX_EPOCH).unwrap_or_default();
        let round_trip = link.round_trip.unwrap_or_default();
        Self {
            key_exchange: link.key_exchange.name().to_owned(),
            remote: link.remote,
            since_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
            round_trip_us: u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX),
        }
    }
}

fn describe(error: LinkError) -> String {
    match error {
        LinkError::Unreachable => "does not answer".into(),
        LinkError::Refused(code) => format!("refused: {code}"),
        LinkError::RefusedByPeer(code) => format!("refused by the peer: {code}"),
    }
}
