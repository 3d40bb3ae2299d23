//! A proxy between node and client forges replies. The client must return the decided data or an
//! error.

mod fatal;
mod forged_actions;
mod forged_answers;
mod forged_commands;
mod forged_heights;
mod forged_history;
mod forged_lists;
mod forged_loads;
mod forged_motions;
mod forged_reasons;
mod forged_redrives;
mod forged_rules;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use cybermesh_api::pb;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::pb::node_server::{Node as Service, NodeServer};
use cybermesh_client::{Channels, Client, ClientError};
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::state_proof::StateProof;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_service::{Exit, Failure};
use prost::Message;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};

use crate::api::test_node::{Node, endpoint_at, serve_grpc};
use forged_heights::{Pages, StreamForgery};

/// A change to the bytes of a reply.
type Forgery = Arc<dyn Fn(&mut Vec<u8>) + Send + Sync>;

/// A forgery that leaves these bytes turns the reply into the refusal `api.rate`.
const TOO_FAST: &[u8] = b"too fast";
/// A forgery that leaves these bytes withholds the reply for ever.
const SILENCE: &[u8] = b"silence";

/// Forwards every read to the node, and applies the current forgery to the reply.
#[derive(Clone)]
struct ForgingProxy {
    channel: Channel,
    node: NodeClient<Channel>,
    forgery: Arc<Mutex<Option<Forgery>>>,
    heights: Arc<Mutex<Option<StreamForgery>>>,
    withheld: Arc<Mutex<Vec<pb::SubmitRequest>>>,
    load_reply: Arc<Mutex<pb::LoadReply>>,
}

impl ForgingProxy {
    fn tamper<M: Message + Default>(&self, answer: Response<M>) -> Result<Response<M>, Status> {
        let mut bytes = answer.into_inner().encode_to_vec();
        if let Some(forgery) = &*self.forgery.lock().unwrap() {
            forgery(&mut bytes);
        }
        if bytes == TOO_FAST {
            return Err(cybermesh_api::status::from_refusal(&Refusal::new(
                Code::ApiRate,
                "made up",
            )));
        }
        if bytes == SILENCE {
            return Err(Status::cancelled("withheld"));
        }
        M::decode(bytes.as_slice())
            .map(Response::new)
            .map_err(|_| Status::internal("the forged reply does not decode"))
    }
}

macro_rules! forward_calls {
    ($($call:ident: $request:ident => $reply:ident,)+) => {
        #[tonic::async_trait]
        impl Service for ForgingProxy {
            type DecisionsStream = tokio_stream::Once<Result<pb::DecisionsReply, Status>>;
            type AgentStateStream = Streaming<pb::AgentUpdate>;
            type AgentEventsStream = Streaming<pb::AgentUpdate>;
            type HeightsStream = Pages;
            type LoadStream = futures::stream::BoxStream<'static, Result<pb::LoadReply, Status>>;
            type SnapshotStream = tokio_stream::Iter<std::vec::IntoIter<Result<pb::SnapshotReply, Status>>>;

            $(async fn $call(&self, request: Request<pb::$request>) -> Result<Response<pb::$reply>, Status> {
                match self.tamper(self.node.clone().$call(request.into_inner()).await?) {
                    Err(status) if status.code() == tonic::Code::Cancelled => std::future::pending().await,
                    reply => reply,
                }
            })+

            /// Keeps the item, and claims that its number is used.
            async fn submit(&self, request: Request<pb::SubmitRequest>) -> Result<Response<pb::SubmitReply>, Status> {
                self.withheld.lock().unwrap().push(request.into_inner());
                Err(cybermesh_api::status::from_refusal(&Refusal::new(Code::EventSeqUsed, "made up")))
            }

            /// Forges only the last piece.
            async fn snapshot(
                &self,
                request: Request<pb::SnapshotRequest>,
            ) -> Result<Response<Self::SnapshotStream>, Status> {
                let stream = self.node.clone().snapshot(request.into_inner()).await?.into_inner();
                let mut replies: Vec<_> = futures::StreamExt::collect(stream).await;
                let last = Response::new(replies.pop().unwrap()?);
                replies.push(self.tamper(last).map(Response::into_inner));
                Ok(Response::new(tokio_stream::iter(replies)))
            }

            async fn heights(&self, request: Request<pb::HeightsRequest>) -> Result<Response<Pages>, Status> {
                let pages: Pages = Box::pin(self.node.clone().heights(request.into_inner()).await?.into_inner());
                let forgery = self.heights.lock().unwrap();
                Ok(Response::new(match &*forgery {
                    Some(forge) => forge(pages),
                    None => pages,
                }))
            }

            async fn agent_state(
                &self,
                request: Request<pb::AgentRequest>,
            ) -> Result<Response<Self::AgentStateStream>, Status> {
                self.node.clone().agent_state(request.into_inner()).await
            }

            async fn agent_events(
                &self,
                request: Request<pb::AgentRequest>,
            ) -> Result<Response<Self::AgentEventsStream>, Status> {
                self.node.clone().agent_events(request.into_inner()).await
            }

            /// Forwards only the first page.
            async fn decisions(
                &self,
                request: Request<pb::DecisionsRequest>,
            ) -> Result<Response<Self::DecisionsStream>, Status> {
                let mut pages = self.node.clone().decisions(request.into_inner()).await?.into_inner();
                let page = self.tamper(Response::new(pages.message().await?.unwrap()))?;
                Ok(Response::new(tokio_stream::once(Ok(page.into_inner()))))
            }

            async fn load(
                &self,
                request: Request<Streaming<pb::LoadRequest>>,
            ) -> Result<Response<Self::LoadStream>, Status> {
                let reply = self.load_reply.lock().unwrap().clone();
                Ok(Response::new(forged_loads::replies(request.into_inner(), reply)))
            }
        }
    };
}

forward_calls! {
    peers: PeersRequest => PeersReply,
    genesis: GenesisRequest => GenesisReply,
    epoch_changes: EpochChangesRequest => EpochChangesReply,
    row: RowRequest => RowReply,
    rows: RowsRequest => RowsReply,
    subtree: SubtreeRequest => SubtreeReply,
    item: ItemRequest => ItemReply,
    audit_leaves: AuditLeavesRequest => AuditLeavesReply,
    records: RecordsRequest => RecordsReply,
    tiles: TilesRequest => TilesReply,
    node_log: NodeLogRequest => NodeLogReply,
    identity: IdentityRequest => IdentityReply,
}

struct ProxiedClient {
    address: String,
    client: Client,
    forgery: Arc<Mutex<Option<Forgery>>>,
    heights: Arc<Mutex<Option<StreamForgery>>>,
    withheld: Arc<Mutex<Vec<pb::SubmitRequest>>>,
    load_reply: Arc<Mutex<pb::LoadReply>>,
    _stop: tokio::sync::oneshot::Sender<()>,
}

impl ProxiedClient {
    /// Connects a client to `node` through a forging proxy.
    async fn new(node: &Node) -> Self {
        let (endpoint, stop) = serve_grpc(node.engine.clone()).await;
        let channel = Channel::from_shared(format!("http://{}", endpoint.grpc))
            .unwrap()
            .connect()
            .await
            .unwrap();
        let forgery = Arc::new(Mutex::new(None));
        let heights = Arc::new(Mutex::new(None));
        let withheld = Arc::default();
        let load_reply = Arc::default();
        let proxy = ForgingProxy {
            node: NodeClient::new(channel.clone()),
            channel,
            forgery: Arc::clone(&forgery),
            heights: Arc::clone(&heights),
            withheld: Arc::clone(&withheld),
            load_reply: Arc::clone(&load_reply),
        };
        // `TCP_NODELAY` keeps the hundreds of small replies fast.
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap().to_string();
        tokio::spawn(
            Server::builder()
                .add_service(NodeServer::new(proxy.clone()))
                .add_service(pb::query_server::QueryServer::new(proxy))
                .serve_with_incoming(incoming),
        );
        let client = Client::connect(
            &Channels::default(),
            &endpoint_at(&address),
            node.chain_id(),
        )
        .await
        .unwrap();
        Self {
            address,
            client,
            forgery,
            heights,
            withheld,
            load_reply,
            _stop: stop,
        }
    }

    fn forge(&self, forgery: impl Fn(&mut Vec<u8>) + Send + Sync + 'static) {
        *self.forgery.lock().unwrap() = Some(Arc::new(forgery));
    }

    /// Replaces every reply with a valid reply to another request.
    fn replace_reply<M: Message>(&self, answer: Result<Response<M>, Status>) {
        let answer = answer.unwrap().into_inner().encode_to_vec();
        self.forge(move |bytes| bytes.clone_from(&answer));
    }

    fn honest(&self) {
        *self.forgery.lock().unwrap() = None;
    }
}

/// Flips single bits across the reply. The client must return the original result or an error.
macro_rules! assert_bit_flips_harmless {
    ($proxied:ident, $ask:expr, $steps:literal) => {
        $proxied.honest();
        let honest = $ask.await.unwrap();
        let mut refused = 0;
        for step in 0..$steps {
            $proxied.forge(move |bytes: &mut Vec<u8>| {
                let at = bytes.len() * step / $steps;
                // A forged epoch makes the client ask for later epochs, and that reply is empty.
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << (step % 8);
                }
            });
            match $ask.await {
                Ok(answer) => assert_eq!(answer, honest, "after bit {step}"),
                Err(_) => refused += 1,
            }
        }
        assert!(refused > $steps / 2, "only {refused} changes were noticed");
    };
}

fn node_with_blocks() -> Node {
    let mut node = Node::new();
    node.decide(vec![node.event(1), node.event(2)]);
    node.decide(vec![node.fifth_validator()]);
    node.decide(vec![node.event(3)]);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_bit_never_changes_a_row_an_outcome_or_a_block() {
    let node = node_with_blocks();
    let id = node.event(1).identity().unwrap();
    let key = keys::score("acme", &Subject::parse("ip", "203.0.113.7").unwrap());
    let mut proxied = ProxiedClient::new(&node).await;
    assert_bit_flips_harmless!(
        proxied,
        async {
            proxied
                .client
                .row(key.clone(), 0)
                .await
                .map(|row| (row.decision, row.proof))
        },
        200
    );
    assert_bit_flips_harmless!(
        proxied,
        async {
            proxied
                .client
                .item(id, 0)
                .await
                .map(|item| item.map(|item| (item.verified, item.item)))
        },
        200
    );
    assert_bit_flips_harmless!(proxied, async { proxied.client.height(1, 0, 9).await }, 200);
}

fn is_invalid<T>(answer: Result<T, ClientError>) -> bool {
    matches!(answer, Err(ClientError::InvalidReply { .. }))
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_reply_to_another_request_is_refused() {
    let node = node_with_blocks();
    let mut proxied = ProxiedClient::new(&node).await;
    let mut honest = ProxiedClient::new(&node).await;
    let key = |ip| keys::score("acme", &Subject::parse("ip", ip).unwrap());
    let asked = key("203.0.113.7");
    let other = key("203.0.113.8");
    // The client learns the newest epoch first, so that a missing epoch change cannot cause the
    // refusals.
    proxied.client.status().await.unwrap();
    let mut noticed = Vec::new();

    let request = pb::RowRequest {
        key: other,
        height: 0,
    };
    proxied.replace_reply(honest.client.raw().row(request).await);
    noticed.push((
        "the proof that another subject has no row",
        is_invalid(proxied.client.row(asked.clone(), 0).await),
    ));

    let request = pb::RowRequest {
        key: asked.clone(),
        height: 1,
    };
    proxied.replace_reply(honest.client.raw().row(request).await);
    noticed.push((
        "the row at an older height",
        is_invalid(proxied.client.row(asked, 2).await),
    ));

    let [mine, theirs] = [1, 2].map(|seq| node.event(seq).identity().unwrap());
    let request = pb::ItemRequest {
        id: theirs.0.as_bytes().to_vec(),
        receipt: true,
        ..pb::ItemRequest::default()
    };
    proxied.replace_reply(honest.client.raw().item(request).await);
    noticed.push((
        "the receipt of another event",
        is_invalid(proxied.client.item(mine, 0).await),
    ));

    let (from, below) = keys::below(Space::Keys, None);
    proxied.replace_reply(
        honest
            .client
            .raw()
            .rows(pb::RowsRequest {
                from,
                below,
                height: 0,
                limit: 0,
                keys: Vec::new(),
            })
            .await,
    );
    let rules = proxied
        .client
        .rows(keys::below(Space::Rules, None), 0)
        .await;
    noticed.push(("rows of another range", is_invalid(rules)));

    let epochs = keys::below(Space::Epochs, None);
    let (from, below) = epochs.clone();
    let answer = honest
        .client
        .raw()
        .rows(pb::RowsRequest {
            from,
            below,
            height: 0,
            limit: 1,
            keys: Vec::new(),
        })
        .await;
    let mut answer = answer.unwrap();
    let proof: StateProof = decode_canonical(&answer.get_ref().proofs[0]).unwrap();
    answer.get_mut().next = proof.key.as_slice().to_vec();
    proxied.replace_reply(Ok(answer));
    noticed.push((
        "a page that continues at its last row",
        is_invalid(proxied.client.rows(epochs, 0).await),
    ));

    let [mine, theirs] = ["acme", "*"].map(|scope| keys::subtree(Space::Rules, scope));
    let request = pb::SubtreeRequest {
        subtree: theirs.clone(),
        ..Default::default()
    };
    proxied.replace_reply(honest.client.raw().subtree(request).await);
    assert!(
        proxied
            .client
            .subtree(&theirs, 0)
            .await
            .unwrap()
            .rows
            .is_empty()
    );
    noticed.push((
        "the empty list of another scope",
        is_invalid(proxied.client.subtree(&mine, 0).await),
    ));
    noticed.push((
        "the list at a newer height",
        is_invalid(proxied.client.subtree(&theirs, 2).await),
    ));

    let missed: Vec<_> = noticed.iter().filter(|(_, noticed)| !noticed).collect();
    assert!(missed.is_empty(), "accepted forgeries: {missed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn receipt_above_the_known_end_of_its_epoch_is_refused() {
    let node = node_with_blocks();
    let mut proxied = ProxiedClient::new(&node).await;
    proxied.client.status().await.unwrap();

    // Epoch 0 has ended at height 2, but its validators sign a height 3.
    let mut fork = Node::new();
    fork.decide(Vec::new());
    fork.decide(Vec::new());
    fork.decide(vec![fork.event(9)]);
    let id = fork.event(9).identity().unwrap();
    let request = pb::ItemRequest {
        id: id.0.as_bytes().to_vec(),
        receipt: true,
        ..Default::default()
    };
    let mut retired = ProxiedClient::new(&fork).await;
    proxied.replace_reply(retired.client.raw().item(request).await);

    let Err(ClientError::InvalidReply { refusal, .. }) = proxied.client.item(id, 0).await else {
        panic!("the receipt was not refused as invalid")
    };
    assert_eq!(refusal.code, Code::ReceiptEpochEnded);
}

#[tokio::test(flavor = "multi_thread")]
async fn items_of_a_block_may_have_gaps_but_must_ascend() {
    let node = node_with_blocks();
    let mut proxied = ProxiedClient::new(&node).await;
    // The client learns the newest epoch first, so that all further replies are blocks.
    proxied.client.status().await.unwrap();
    let changes: [fn(&mut pb::ProvenBlock); 3] = [
        |reply| drop(reply.items.remove(0)),
        |reply| reply.items.swap(0, 1),
        |reply| reply.items[1] = reply.items[0].clone(),
    ];
    let mut refused = Vec::new();
    for change in changes {
        proxied.forge(move |bytes| {
            let mut reply = pb::Height::decode(bytes.as_slice()).unwrap();
            change(reply.proof.as_mut().unwrap().block.as_mut().unwrap());
            *bytes = reply.encode_to_vec();
        });
        refused.push(is_invalid(proxied.client.block(1, 0, 9).await));
    }
    assert_eq!(refused, [false, true, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_swapped_or_altered_audit_leaves_are_refused() {
    let node = node_with_blocks();
    let mut proxied = ProxiedClient::new(&node).await;
    assert!(proxied.client.audit_leaves(0, 0).await.unwrap().1.len() >= 2);
    let forgeries: [fn(&mut Vec<Vec<u8>>); 6] = [
        Vec::clear,
        |leaves| drop(leaves.remove(0)),
        |leaves| drop(leaves.pop()),
        |leaves| leaves.swap(0, 1),
        |leaves| leaves.insert(0, leaves[0].clone()),
        // This byte is in the hash that the first leaf names.
        |leaves| leaves[0][10] ^= 1,
    ];
    for (number, forgery) in forgeries.into_iter().enumerate() {
        proxied.forge(move |bytes| {
            let mut reply = pb::AuditLeavesReply::decode(bytes.as_slice()).unwrap();
            forgery(&mut reply.leaves);
            *bytes = reply.encode_to_vec();
        });
        assert!(
            is_invalid(proxied.client.audit_leaves(0, 0).await),
            "forgery {number}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_of_an_unknown_format_is_unproven() {
    let node = node_with_blocks();
    let mut proxied = ProxiedClient::new(&node).await;
    proxied.forge(|bytes| {
        if let Ok(mut reply) = pb::RowReply::decode(bytes.as_slice())
            && let Some(proven) = &mut reply.decision
        {
            proven.decision[1] += 1;
            *bytes = reply.encode_to_vec();
        }
    });
    let Err(error) = proxied.client.row(keys::single(Space::Parameters), 0).await else {
        panic!("the reply was accepted")
    };
    let failure = Failure::from(error);
    assert!(
        failure.exit == Exit::VerificationFailed && failure.what.starts_with("unproven: "),
        "{failure}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_another_chain_is_refused_on_connect() {
    let node = node_with_blocks();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let other = ChainId(cybermesh_proto::Digest::new([1; 32]));
    assert!(is_invalid(
        Client::connect(&Channels::default(), &endpoint, other).await
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn read_above_the_rate_is_repeated_seven_times() {
    let mut node = Node::new();
    node.decide(Vec::new());
    let mut proxied = ProxiedClient::new(&node).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    proxied.forge(move |bytes| {
        counted.fetch_add(1, Ordering::Relaxed);
        *bytes = TOO_FAST.to_vec();
    });

    let error = proxied
        .client
        .subtree(&keys::subtree(Space::Rules, "acme"), 0)
        .await
        .unwrap_err();
    assert_eq!(
        (error.refusal_code(), calls.load(Ordering::Relaxed)),
        (Some(Code::ApiRate), 8)
    );
}
