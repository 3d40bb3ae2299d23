//! The threads that do what takes long: checking the items of batches, reading for peers.

use std::sync::Arc;
use std::time::Instant;

use cybermesh_consensus::codec::{Inbound, decode_and_verify};
use cybermesh_consensus::{Input, Peer};
use cybermesh_keys::Fast;
use cybermesh_mempool::{CheckError, Checker, Rules};
use cybermesh_proto::agree::{Batch, Branch};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, Code, Epoch};

use crate::desk::MempoolMsg;
use crate::mailbox::Taken;
use crate::registry::Registered;
use crate::serve;
use crate::wires::{Letter, Wires};

/// 64 KiB: what most batches under load have; hundreds may be asked for at once.
const BATCH: usize = 64 * 1024;
/// 1 MiB: reading a chain of blocks takes as long as checking so much.
const CHAIN: usize = 1024 * 1024;

/// Something that takes long.
pub(crate) enum Task {
    /// A batch or blocks, as they arrived.
    Open(Letter),
    /// A batch whose items are to be checked.
    Hold(Arc<Verified<Batch>>),
    /// A batch on disk that the mempool has to know again.
    Reload(BatchId),
    /// A peer asks for a batch.
    SendBatch(Peer, BatchId),
    /// A peer asks for blocks.
    SendBlocks(Peer, Branch),
    /// A peer lacks the epoch change out of an epoch.
    EpochChange(Peer, Epoch),
}

impl Task {
    /// What it counts in the line of the peer that caused it.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Open(letter) => letter.bytes.len(),
            Self::Hold(_) | Self::Reload(_) | Self::SendBatch(..) => BATCH,
            Self::SendBlocks(..) | Self::EpochChange(..) => CHAIN,
        }
    }
}

/// Works until the end.
pub(crate) fn run(wires: &Wires) {
    let rules = Rules::new(&wires.genesis);
    while let Taken::Item(task) = wires.clerks.take(None) {
        match task {
            Task::Open(letter) => open_one(wires, &letter),
            Task::Hold(batch) => hold(wires, &rules, batch),
            Task::Reload(id) => reload(wires, &rules, id),
            Task::SendBatch(to, id) => serve::batch(wires, to, id),
            Task::SendBlocks(to, branch) => serve::blocks(wires, to, &branch),
            Task::EpochChange(to, epoch) => serve::epoch_change(wires, to, epoch),
        }
    }
}

fn open_one(wires: &Wires, letter: &Letter) {
    let (from, bytes) = (letter.from, letter.bytes.len());
    match decode_and_verify(letter.kind, &letter.bytes, &wires.committees, &wires.signatures) {
        Inbound::Batch(batch) => {
            wires.desk.offer(wires.committees.key_of(from), bytes, MempoolMsg::Pushed(batch));
        }
        Inbound::Message(message) => wires.tell_core(from, bytes, Input::Message { from, message }),
        Inbound::FutureEpoch => wires.tell_core(from, 0, Input::FutureEpoch(from)),
        Inbound::Refused(refusal) => drop(crate::post::refused(wires, letter, &refusal)),
        _ => {}
    }
}

fn hold(wires: &Wires, rules: &Rules, batch: Arc<Verified<Batch>>) {
    let id = batch.get().header.id();
    let registry = Registered::new(wires);
    let checker = Checker { rules, registry: &registry, signatures: &Fast };
    let begin = Instant::now();
    let held = checker.check_batch(Verified::clone(&batch));
    wires.metrics.check.observe(begin.elapsed().as_secs_f64());
    match held {
        Ok(held) => wires.desk.post(MempoolMsg::Held(Box::new(held))),
        Err(CheckError::Wait(height)) => wires.desk.post(MempoolMsg::Early(batch, height)),
        Err(CheckError::Refused(refusal)) => {
            let (author, epoch) = (batch.get().header.author, batch.get().header.epoch);
            wires.metrics.refused.with_label_values(&["batch", refusal.code.name()]).inc();
            tracing::warn!(event = "batch_refused", author = %author, refusal = %refusal);
            // Its author signed for it; who delivered it may have known no better. Ages and epochs are judged by how far this
            // node has come: they are nobody's fault.
            let of_its_time = [Code::BatchRegistryAge, Code::BatchEvidenceAge, Code::EpochOther];
            if !of_its_time.contains(&refusal.code)
                && let Some(author) = wires.committees.link_to(author, epoch)
            {
                wires.network.blame(author);
            }
            wires.desk.post(MempoolMsg::Refused(id));
        }
        Err(CheckError::Unreadable(why)) => wires.fail(why.0),
    }
}

fn reload(wires: &Wires, rules: &Rules, id: BatchId) {
    let Some(Some(bytes)) = wires.sound(wires.payload.batch(&id)) else {
        return wires.desk.post(MempoolMsg::Refused(id));
    };
    match decode_and_verify(Kind::Batch, &bytes, &wires.committees, &Fast) {
        Inbound::Batch(batch) => hold(wires, rules, batch),
        _ => wires.desk.post(MempoolMsg::Refused(id)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::Rig;
    use cybermesh_fixtures::keys::Named;
    use cybermesh_proto::keys::Algorithm;

    #[test]
    fn who_signed_a_batch_that_does_not_hold_is_blamed_and_nobody_else() {
        let rig = Rig::new();
        let rules = Rules::new(&rig.wires.genesis);
        let stranger = Named::new("stranger", &[Algorithm::Ed25519]);
        hold(&rig.wires, &rules, rig.batch(2, 1, &rig.producer));
        assert_eq!(*rig.told.blamed.lock().unwrap(), []);
        hold(&rig.wires, &rules, rig.batch(2, 2, &stranger));
        assert_eq!(*rig.told.blamed.lock().unwrap(), [Peer(2)]);
    }
}
