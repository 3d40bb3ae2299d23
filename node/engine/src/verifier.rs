//! Decodes and verifies the messages of peers, and routes them to the `consensus` and `mempool` threads.
//!
//! The [`InboundSink`] sorts messages by kind, so votes never wait behind batches:
//!
//! - The `verifier` thread ([`run`]) handles small messages such as proposals, votes and timeouts.
//! - The `worker` threads ([`run_worker`]) handle batches and blocks, check the items of batches, and serve
//!   sync requests.
//! - The `snapshots` thread ([`run_snapshots`]) serves peers that join, so no batch waits behind a scan.
//!
//! A peer that delivers an invalid message is penalized.

use std::sync::Arc;
use std::time::Instant;

use cybermesh_consensus::codec::{Inbound, decode_and_verify};
use cybermesh_consensus::{Input, Message};
use cybermesh_keys::Fast;
use cybermesh_mempool::Input as BatchInput;
use cybermesh_mempool::{CheckError, Checker, Rules};
use cybermesh_proto::consensus::Batch;
use cybermesh_proto::network::{MessageAcceptance, NetworkEvent, RawMessage};
use cybermesh_proto::peer::{Kind, Transport};
use cybermesh_proto::wire::{Verified, decode_canonical};
use cybermesh_proto::{BatchId, Code, Epoch, Refusal, ValidatorIndex};

use crate::gossip_limiter::GossipLimiter;
use crate::mailbox::Taken;
use crate::messages::{MempoolMsg, WorkerTask};
use crate::registry::StateRegistry;
use crate::serve;
use crate::shared::Shared;

/// The entry point through which the network delivers its events to the engine.
#[derive(Clone)]
pub struct InboundSink(pub(crate) Arc<Shared>);

impl InboundSink {
    /// Handles an event without blocking. A message that meets a full queue is dropped and counted.
    pub fn on_event(&self, event: NetworkEvent) {
        let shared = &self.0;
        match event {
            NetworkEvent::Message(raw) => self.on_message(raw),
            NetworkEvent::Connected(peer, key) => {
                shared.committees.on_connected(peer, key);
                let current = shared.committees.current();
                let index = current.and_then(|current| shared.committees.index_of(peer, current.epoch));
                if let Some(index) = index {
                    shared.consensus.send(Input::Reconnected(index));
                }
            }
            NetworkEvent::Disconnected(peer) => shared.committees.on_disconnected(peer),
        }
    }

    fn on_message(&self, raw: RawMessage) {
        let shared = &self.0;
        if raw.kind.transport() == Transport::Payload {
            return shared.offer_task(raw.from, WorkerTask::Verify(raw));
        }
        let from = shared.committees.key_of(raw.from);
        if raw.kind == Kind::SnapshotRequest {
            // A request costs as much as its largest answer, so a peer can queue six requests.
            shared.snapshots.offer(from, Kind::SnapshotResponse.bytes_max(), raw);
            return;
        }
        let gossip_id = raw.gossip_id;
        if !shared.verifier.offer(from, raw.bytes.len(), raw)
            && let Some(id) = gossip_id
        {
            shared.network.report_validation(id, MessageAcceptance::Ignore);
        }
    }
}

/// Runs the `verifier` thread until the engine stops.
pub(crate) fn run(shared: &Shared) {
    let mut limiter = GossipLimiter::default();
    while let Taken::Item(raw) = shared.verifier.take(None) {
        let acceptance = verify_small(shared, &mut limiter, Instant::now(), &raw);
        if let Some(gossip_id) = raw.gossip_id {
            shared.network.report_validation(gossip_id, acceptance);
        }
    }
}

fn verify_small(
    shared: &Shared,
    limiter: &mut GossipLimiter,
    now: Instant,
    raw: &RawMessage,
) -> MessageAcceptance {
    let from = raw.from;
    let current = || shared.committees.current().map(|committee| committee.epoch);
    let message = match decode_and_verify(raw.kind, &raw.bytes, &shared.committees, &shared.signatures) {
        Inbound::Message(message) => message,
        Inbound::OwnStatements(own) => {
            match current().and_then(|epoch| shared.committees.index_of(from, epoch)) {
                Some(index) => Message::OwnStatements(index, own),
                None => return MessageAcceptance::Ignore,
            }
        }
        Inbound::RecoveryRequest(request) => {
            match current().and_then(|epoch| shared.committees.index_of(from, epoch)) {
                Some(index) => Message::RecoveryRequest(index, request),
                None => return MessageAcceptance::Ignore,
            }
        }
        Inbound::TimeoutAck(epoch, view) => {
            if let Some(index) = shared.committees.index_of(from, epoch) {
                shared.offer_input(from, 0, Input::TimeoutAck(index, epoch, view));
            }
            return MessageAcceptance::Ignore;
        }
        Inbound::Pruned(floor) => {
            if let Some(key) = shared.committees.key_of(from) {
                shared.offer_input(from, 0, Input::PeerPruned(key, floor));
            }
            return MessageAcceptance::Ignore;
        }
        Inbound::BlocksRequest(branch) => {
            shared.offer_task(from, WorkerTask::SendBlocks(from, branch));
            return MessageAcceptance::Ignore;
        }
        Inbound::BatchRequest(id) => {
            shared.offer_task(from, WorkerTask::SendBatch(from, id));
            return MessageAcceptance::Ignore;
        }
        Inbound::FutureEpoch => {
            shared.offer_input(from, 0, Input::FutureEpoch(from));
            return MessageAcceptance::Ignore;
        }
        Inbound::UnknownEpoch(_) => return MessageAcceptance::Ignore,
        Inbound::Refused(refusal) => return reject(shared, raw, &refusal),
        Inbound::Batch(_) => {
            return reject(shared, raw, &Refusal::new(Code::WireMalformed, "a batch is not a small message"));
        }
    };
    if let Message::Heartbeat(one) = &message
        && !limiter.accepts_heartbeat(one.get(), shared.committees.index_of(from, one.get().statement.epoch))
    {
        return MessageAcceptance::Ignore;
    }
    let may_forward = raw.gossip_id.is_some()
        && author_of(&message).is_some_and(|(author, epoch)| {
            current() == Some(epoch) && limiter.may_forward(now, raw.kind, author)
        });
    shared.offer_input(from, raw.bytes.len(), Input::Message { from, message });
    if may_forward { MessageAcceptance::Accept } else { MessageAcceptance::Ignore }
}

/// Returns the author and epoch of a gossiped message. For evidence, the offender counts as the author.
fn author_of(message: &Message) -> Option<(ValidatorIndex, Epoch)> {
    match message {
        Message::Timeout(one) => Some((one.get().timeout.author, one.get().timeout.statement.epoch)),
        Message::Heartbeat(one) => Some((one.get().author, one.get().statement.epoch)),
        Message::Evidence(one) => Some(one.get().offender()),
        _ => None,
    }
}

/// Counts and logs an invalid message, and has its sender penalized.
fn reject(shared: &Shared, raw: &RawMessage, refusal: &Refusal) -> MessageAcceptance {
    shared.metrics.refused.with_label_values(&[raw.kind.name(), refusal.code.name()]).inc();
    tracing::warn!(event = "refused", from = raw.from.0, kind = raw.kind.name(), refusal = %refusal);
    // For gossip, the network penalizes the peer when it gets the `Reject`.
    if raw.gossip_id.is_none() {
        shared.network.penalize(raw.from);
    }
    MessageAcceptance::Reject
}

/// Runs a `worker` thread until the engine stops.
pub(crate) fn run_worker(shared: &Shared) {
    let rules = Rules::new(&shared.genesis);
    while let Taken::Item(task) = shared.workers.take(None) {
        match task {
            WorkerTask::Verify(raw) => verify_large(shared, &raw),
            WorkerTask::CheckBatch(batch) => check_batch(shared, &rules, batch),
            WorkerTask::Reload(id) => reload(shared, &rules, id),
            WorkerTask::SendBatch(to, id) => serve::batch(shared, to, id),
            WorkerTask::SendBlocks(to, branch) => serve::blocks(shared, to, &branch),
            WorkerTask::EpochChange(to, epoch) => serve::epoch_change(shared, to, epoch),
        }
    }
}

/// Runs the `snapshots` thread until the engine stops.
pub(crate) fn run_snapshots(shared: &Shared) {
    while let Taken::Item(raw) = shared.snapshots.take(None) {
        match decode_canonical(&raw.bytes) {
            Ok(request) => serve::snapshot_piece(shared, raw.from, request),
            Err(refusal) => drop(reject(shared, &raw, &refusal)),
        }
    }
}

fn verify_large(shared: &Shared, raw: &RawMessage) {
    let from = raw.from;
    let bytes = raw.bytes.len();
    match decode_and_verify(raw.kind, &raw.bytes, &shared.committees, &shared.signatures) {
        Inbound::Batch(batch) => {
            shared.mempool.offer(shared.committees.key_of(from), bytes, MempoolMsg::Received(batch));
        }
        Inbound::Message(message) => shared.offer_input(from, bytes, Input::Message { from, message }),
        Inbound::FutureEpoch => shared.offer_input(from, 0, Input::FutureEpoch(from)),
        Inbound::Refused(refusal) => drop(reject(shared, raw, &refusal)),
        _ => {}
    }
}

fn check_batch(shared: &Shared, rules: &Rules, batch: Arc<Verified<Batch>>) {
    let id = batch.get().header.id();
    let registry = StateRegistry::new(shared);
    let checker = Checker { rules, registry: &registry, signatures: &Fast };
    let begin = Instant::now();
    let checked = checker.check_batch(Verified::clone(&batch));
    shared.metrics.check.observe(begin.elapsed().as_secs_f64());
    match checked {
        Ok(checked) => shared.mempool.send(BatchInput::CheckPassed(Arc::new(checked)).into()),
        Err(CheckError::Wait(_)) => shared.mempool.send(BatchInput::CheckDeferred(batch).into()),
        Err(CheckError::Refused(refusal)) => {
            let author = batch.get().header.author;
            let epoch = batch.get().header.epoch;
            shared.metrics.refused.with_label_values(&["batch", refusal.code.name()]).inc();
            tracing::warn!(event = "batch_refused", author = %author, refusal = %refusal);
            // The penalty goes to the author, because the delivering peer may not have checked the items. Age
            // and epoch errors depend on the progress of this node, so they carry no penalty.
            let depends_on_progress = [Code::BatchRegistryAge, Code::BatchEvidenceAge, Code::EpochOther];
            if !depends_on_progress.contains(&refusal.code)
                && let Some(author) = shared.committees.link_to(author, epoch)
            {
                shared.network.penalize(author);
            }
            shared.mempool.send(BatchInput::CheckFailed(id).into());
        }
        Err(CheckError::Unreadable(reason)) => shared.halt(reason.0),
    }
}

fn reload(shared: &Shared, rules: &Rules, id: BatchId) {
    let Some(Some(bytes)) = shared.or_halt(shared.payload.batch(&id)) else {
        return shared.mempool.send(BatchInput::CheckFailed(id).into());
    };
    match decode_and_verify(Kind::Batch, &bytes, &shared.committees, &Fast) {
        Inbound::Batch(batch) => check_batch(shared, rules, batch),
        _ => shared.mempool.send(BatchInput::CheckFailed(id).into()),
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_fixtures::keys::NamedSigner;
    use cybermesh_keys::sign_statement;
    use cybermesh_proto::consensus::HeartbeatStatement;
    use cybermesh_proto::keys::Algorithm;
    use cybermesh_proto::network::{MessageId, Peer};
    use cybermesh_proto::wire::encode_canonical;
    use cybermesh_proto::{DecisionHash, Height, TimeUs, View};

    use super::*;
    use crate::test_node::TestNode;

    /// Returns a heartbeat of validator 1, gossiped by validator 2.
    fn heartbeat(node: &TestNode, time_us: u64) -> RawMessage {
        let committee = node.shared.committees.current().unwrap();
        let statement = HeartbeatStatement {
            chain: committee.chain,
            epoch: committee.epoch,
            view: View::new(1),
            certified_height: Height::ZERO,
            certified_hash: DecisionHash(committee.chain.0),
            time_us: TimeUs::new(time_us),
        };
        let author = ValidatorIndex::new(1).unwrap();
        let signed = sign_statement(statement, author, committee.scheme, &*node.members[1].signer).unwrap();
        let (bytes, gossip_id) = (encode_canonical(&signed), Some(MessageId(time_us)));
        RawMessage { from: Peer(2), kind: Kind::Heartbeat, bytes, gossip_id }
    }

    #[test]
    fn validly_signed_flood_is_not_forwarded() {
        let (node, mut limiter, now) = (TestNode::new(), GossipLimiter::default(), Instant::now());
        let mut verify = |time_us| verify_small(&node.shared, &mut limiter, now, &heartbeat(&node, time_us));
        let first: Vec<_> = (0..3).map(&mut verify).collect();
        assert_eq!(first, [MessageAcceptance::Accept; 3]);
        assert!((3..100).map(&mut verify).any(|acceptance| acceptance == MessageAcceptance::Ignore));
    }

    #[test]
    fn an_old_heartbeat_reaches_the_core_only_from_its_author() {
        let (node, mut limiter, now) = (TestNode::new(), GossipLimiter::default(), Instant::now());
        let mut reaches = |from, time_us| {
            verify_small(
                &node.shared,
                &mut limiter,
                now,
                &RawMessage { from: Peer(from), ..heartbeat(&node, time_us) },
            );
            node.shared.consensus.try_take().is_some()
        };
        assert!(reaches(2, 9));
        assert!(!reaches(2, 9) && !reaches(2, 1), "replayed");
        assert!(reaches(1, 1), "the author's clock was set back");
        assert!(reaches(2, 2));
    }

    #[test]
    fn invalid_message_is_penalized_once_whether_gossiped_or_direct() {
        let (node, mut limiter, now) = (TestNode::new(), GossipLimiter::default(), Instant::now());
        let mut raw = heartbeat(&node, 1);
        raw.bytes.pop();
        assert_eq!(verify_small(&node.shared, &mut limiter, now, &raw), MessageAcceptance::Reject);
        assert_eq!(*node.network.penalized.lock().unwrap(), [], "rejecting gossip is the penalty");
        raw.gossip_id = None;
        assert_eq!(verify_small(&node.shared, &mut limiter, now, &raw), MessageAcceptance::Reject);
        assert_eq!(*node.network.penalized.lock().unwrap(), [Peer(2)]);
    }

    #[test]
    fn a_flood_of_one_peer_drops_no_vote_and_no_batch_of_others() {
        let node = TestNode::new();
        let sink = InboundSink(Arc::clone(&node.shared));
        let deliver = |from, kind, bytes| {
            sink.on_event(NetworkEvent::Message(RawMessage {
                from: Peer(from),
                kind,
                bytes: vec![0; bytes],
                gossip_id: None,
            }));
        };
        (0..10_000).for_each(|_| deliver(1, Kind::SyncRequest, 100));
        (0..100).for_each(|_| deliver(1, Kind::Batch, 4_000_000));
        deliver(2, Kind::Vote, 100);
        deliver(2, Kind::Batch, 100);
        let messages: Vec<_> = std::iter::from_fn(|| node.shared.verifier.try_take()).take(2).collect();
        assert!(messages.iter().any(|raw| raw.from == Peer(2)));
        let mut tasks = std::iter::from_fn(|| node.shared.workers.try_take()).take(2);
        assert!(tasks.any(|task| matches!(task, WorkerTask::Verify(raw) if raw.from == Peer(2))));
    }

    #[test]
    fn gossip_dropped_by_a_full_queue_is_reported_as_ignored() {
        let node = TestNode::new();
        let sink = InboundSink(Arc::clone(&node.shared));
        for gossip_id in 0..10_000 {
            let (bytes, gossip_id) = (vec![0; 100], Some(MessageId(gossip_id)));
            sink.on_event(NetworkEvent::Message(RawMessage {
                from: Peer(1),
                kind: Kind::Heartbeat,
                bytes,
                gossip_id,
            }));
        }
        let validations = node.network.validations.lock().unwrap();
        assert_eq!(validations.len() + node.shared.verifier.depth(), 10_000);
        assert_eq!(validations.last(), Some(&(MessageId(9_999), MessageAcceptance::Ignore)));
    }

    #[test]
    fn invalid_batch_penalizes_only_its_author() {
        let node = TestNode::new();
        let rules = Rules::new(&node.shared.genesis);
        let unregistered = NamedSigner::new("unregistered", &[Algorithm::Ed25519]);
        check_batch(&node.shared, &rules, node.batch(2, 1, &node.producer));
        assert_eq!(*node.network.penalized.lock().unwrap(), []);
        check_batch(&node.shared, &rules, node.batch(2, 2, &unregistered));
        assert_eq!(*node.network.penalized.lock().unwrap(), [Peer(2)]);
    }
}
