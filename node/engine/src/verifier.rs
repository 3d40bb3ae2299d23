//! The thread that opens small messages: decoded, verified, brought to whom they are for.
//!
//! **Promise**: no batch is ever opened here, so that votes wait for votes only.

use std::time::Instant;

use cybermesh_consensus::codec::{Inbound, decode_and_verify};
use cybermesh_consensus::{Input, Message};
use cybermesh_proto::network::{MessageAcceptance, RawMessage};
use cybermesh_proto::{Code, Epoch, Refusal, ValidatorIndex};

use crate::gossip_limiter::GossipLimiter;
use crate::mailbox::Taken;
use crate::shared::Shared;
use crate::verifier::WorkerTask;

/// Opens letters until the end.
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
        Inbound::RecoveryRequest(ask) => {
            match current().and_then(|epoch| shared.committees.index_of(from, epoch)) {
                Some(index) => Message::RecoveryRequest(index, ask),
                None => return MessageAcceptance::Ignore,
            }
        }
        Inbound::TimeoutAck(epoch, view) => {
            if let Some(index) = shared.committees.index_of(from, epoch) {
                shared.offer_input(from, 0, Input::TimeoutAck(index, epoch, view));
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
            return reject(shared, raw, &Refusal::new(Code::WireMalformed, "a batch among letters"));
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

/// Whose word a gossiped message is, or against whom, and of which epoch.
fn author_of(message: &Message) -> Option<(ValidatorIndex, Epoch)> {
    match message {
        Message::Proposal(one) => Some((one.get().header.proposer, one.get().header.epoch)),
        Message::Timeout(one) => Some((one.get().timeout.author, one.get().timeout.statement.epoch)),
        Message::Heartbeat(one) => Some((one.get().author, one.get().statement.epoch)),
        Message::Evidence(one) => Some(one.get().offender()),
        _ => None,
    }
}

/// Counts what no honest peer sends.
fn reject(shared: &Shared, raw: &RawMessage, refusal: &Refusal) -> MessageAcceptance {
    shared.metrics.refused.with_label_values(&[raw.kind.name(), refusal.code.name()]).inc();
    tracing::warn!(event = "refused", from = raw.from.0, kind = raw.kind.name(), refusal = %refusal);
    // For gossip the verdict is the blame.
    if raw.gossip_id.is_none() {
        shared.network.penalize(raw.from);
    }
    MessageAcceptance::Reject
}

#[cfg(test)]
mod tests {
    use cybermesh_keys::sign_statement;
    use cybermesh_proto::agree::HeartbeatStatement;
    use cybermesh_proto::network::{MessageId, Peer};
    use cybermesh_proto::peer::Kind;
    use cybermesh_proto::wire::encode_canonical;
    use cybermesh_proto::{DecisionHash, Height, TimeUs, View};

    use super::*;
    use crate::test_node::TestNode;

    /// A heartbeat of the second validator, brought by the third.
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
    fn what_a_liar_signs_without_end_is_not_multiplied_by_honest_nodes() {
        let (node, mut limiter, now) = (TestNode::new(), GossipLimiter::default(), Instant::now());
        let mut verify = |time_us| verify_small(&node.shared, &mut limiter, now, &heartbeat(&node, time_us));
        let first: Vec<_> = (0..3).map(&mut decode_and_verify).collect();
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
    fn who_brings_a_bad_message_is_blamed_once_on_either_way() {
        let (node, mut limiter, now) = (TestNode::new(), GossipLimiter::default(), Instant::now());
        let mut raw = heartbeat(&node, 1);
        raw.bytes.pop();
        assert_eq!(verify_small(&node.shared, &mut limiter, now, &raw), MessageAcceptance::Reject);
        assert_eq!(*node.network.penalized.lock().unwrap(), [], "the network blames for the verdict");
        raw.gossip_id = None;
        assert_eq!(verify_small(&node.shared, &mut limiter, now, &raw), MessageAcceptance::Reject);
        assert_eq!(*node.network.penalized.lock().unwrap(), [Peer(2)]);
    }
}
