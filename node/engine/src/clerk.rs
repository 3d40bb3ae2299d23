//! The threads that do what takes long: checking the items of batches, reading for peers.

use std::sync::Arc;
use std::time::Instant;

use cybermesh_consensus::Input;
use cybermesh_consensus::codec::{Inbound, decode_and_verify};
use cybermesh_keys::Fast;
use cybermesh_mempool::{CheckError, Checker, Rules};
use cybermesh_proto::agree::{Batch, Branch};
use cybermesh_proto::network::{Peer, RawMessage};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, Code, Epoch};

use crate::mailbox::Taken;
use crate::mempool::MempoolMsg;
use crate::registry::StateRegistry;
use crate::serve;
use crate::shared::Shared;

/// Works until the end.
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

fn verify_large(shared: &Shared, raw: &RawMessage) {
    let (from, bytes) = (raw.from, raw.bytes.len());
    match decode_and_verify(raw.kind, &raw.bytes, &shared.committees, &shared.signatures) {
        Inbound::Batch(batch) => {
            shared.mempool.offer(shared.committees.key_of(from), bytes, MempoolMsg::Pushed(batch));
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
        Ok(checked) => shared.mempool.send(MempoolMsg::Held(Box::new(checked))),
        Err(CheckError::Wait(height)) => shared.mempool.send(MempoolMsg::Early(batch, height)),
        Err(CheckError::Refused(refusal)) => {
            let (author, epoch) = (batch.get().header.author, batch.get().header.epoch);
            shared.metrics.refused.with_label_values(&["batch", refusal.code.name()]).inc();
            tracing::warn!(event = "batch_refused", author = %author, refusal = %refusal);
            // Its author signed for it; who delivered it may have known no better. Ages and epochs are judged by how far this
            // node has come: they are nobody's fault.
            let depends_on_progress = [Code::BatchRegistryAge, Code::BatchEvidenceAge, Code::EpochOther];
            if !depends_on_progress.contains(&refusal.code)
                && let Some(author) = shared.committees.link_to(author, epoch)
            {
                shared.network.penalize(author);
            }
            shared.mempool.send(MempoolMsg::Refused(id));
        }
        Err(CheckError::Unreadable(reason)) => shared.halt(reason.0),
    }
}

fn reload(shared: &Shared, rules: &Rules, id: BatchId) {
    let Some(Some(bytes)) = shared.or_halt(shared.payload.batch(&id)) else {
        return shared.mempool.send(MempoolMsg::Refused(id));
    };
    match decode_and_verify(Kind::Batch, &bytes, &shared.committees, &Fast) {
        Inbound::Batch(batch) => check_batch(shared, rules, batch),
        _ => shared.mempool.send(MempoolMsg::Refused(id)),
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_fixtures::keys::Named;
    use cybermesh_proto::keys::Algorithm;

    use super::*;
    use crate::test_node::TestNode;

    #[test]
    fn who_signed_a_batch_that_does_not_hold_is_blamed_and_nobody_else() {
        let node = TestNode::new();
        let rules = Rules::new(&node.shared.genesis);
        let unregistered = Named::new("stranger", &[Algorithm::Ed25519]);
        check_batch(&node.shared, &rules, node.batch(2, 1, &node.producer));
        assert_eq!(*node.network.penalized.lock().unwrap(), []);
        check_batch(&node.shared, &rules, node.batch(2, 2, &unregistered));
        assert_eq!(*node.network.penalized.lock().unwrap(), [Peer(2)]);
    }
}
