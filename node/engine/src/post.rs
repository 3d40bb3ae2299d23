//! The thread that opens small messages: decoded, verified, brought to whom they are for.
//!
//! **Promise**: no batch is ever opened here, so that votes wait for votes only.

use std::time::Instant;

use cybermesh_consensus::codec::{Inbound, decode_and_verify};
use cybermesh_consensus::{Input, Message};
use cybermesh_proto::{Code, Epoch, Refusal, ValidatorIndex};

use crate::clerk::Task;
use crate::mailbox::Taken;
use crate::network::Verdict;
use crate::passing::Passing;
use crate::wires::{Letter, Wires};

/// Opens letters until the end.
pub(crate) fn run(wires: &Wires) {
    let mut passing = Passing::default();
    while let Taken::Item(letter) = wires.post.take(None) {
        let verdict = open_one(wires, &mut passing, Instant::now(), &letter);
        if let Some(ticket) = letter.ticket {
            wires.network.judged(ticket, verdict);
        }
    }
}

fn open_one(wires: &Wires, passing: &mut Passing, now: Instant, letter: &Letter) -> Verdict {
    let from = letter.from;
    let present = || wires.committees.present().map(|committee| committee.epoch);
    let message = match decode_and_verify(letter.kind, &letter.bytes, &wires.committees, &wires.signatures) {
        Inbound::Message(message) => message,
        Inbound::OwnStatements(own) => {
            match present().and_then(|epoch| wires.committees.place_of(from, epoch)) {
                Some(index) => Message::OwnStatements(index, own),
                None => return Verdict::Unclear,
            }
        }
        Inbound::RecoveryRequest(ask) => {
            match present().and_then(|epoch| wires.committees.place_of(from, epoch)) {
                Some(index) => Message::RecoveryRequest(index, ask),
                None => return Verdict::Unclear,
            }
        }
        Inbound::TimeoutAck(epoch, view) => {
            if let Some(index) = wires.committees.place_of(from, epoch) {
                wires.tell_core(from, 0, Input::TimeoutAck(index, epoch, view));
            }
            return Verdict::Unclear;
        }
        Inbound::BlocksRequest(branch) => {
            wires.task(from, Task::SendBlocks(from, branch));
            return Verdict::Unclear;
        }
        Inbound::BatchRequest(id) => {
            wires.task(from, Task::SendBatch(from, id));
            return Verdict::Unclear;
        }
        Inbound::FutureEpoch => {
            wires.tell_core(from, 0, Input::FutureEpoch(from));
            return Verdict::Unclear;
        }
        Inbound::UnknownEpoch(_) => return Verdict::Unclear,
        Inbound::Refused(refusal) => return refused(wires, letter, &refusal),
        Inbound::Batch(_) => {
            return refused(wires, letter, &Refusal::new(Code::WireMalformed, "a batch among letters"));
        }
    };
    if let Message::Heartbeat(one) = &message
        && !passing.takes(one.get(), wires.committees.place_of(from, one.get().statement.epoch))
    {
        return Verdict::Unclear;
    }
    let passes = letter.ticket.is_some()
        && said_by(&message).is_some_and(|(author, epoch)| {
            present() == Some(epoch) && passing.passes(now, letter.kind, author)
        });
    wires.tell_core(from, letter.bytes.len(), Input::Message { from, message });
    if passes { Verdict::Good } else { Verdict::Unclear }
}

/// Whose word a gossiped message is, or against whom, and of which epoch.
fn said_by(message: &Message) -> Option<(ValidatorIndex, Epoch)> {
    match message {
        Message::Proposal(one) => Some((one.get().header.proposer, one.get().header.epoch)),
        Message::Timeout(one) => Some((one.get().timeout.author, one.get().timeout.statement.epoch)),
        Message::Heartbeat(one) => Some((one.get().author, one.get().statement.epoch)),
        Message::Evidence(one) => Some(one.get().offender()),
        _ => None,
    }
}

/// Counts what no honest peer sends.
pub(crate) fn refused(wires: &Wires, letter: &Letter, refusal: &Refusal) -> Verdict {
    wires.metrics.refused.with_label_values(&[letter.kind.name(), refusal.code.name()]).inc();
    tracing::warn!(event = "refused", from = letter.from.0, kind = letter.kind.name(), refusal = %refusal);
    // For gossip the verdict is the blame.
    if letter.ticket.is_none() {
        wires.network.blame(letter.from);
    }
    Verdict::Bad
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Ticket;
    use crate::rig::Rig;
    use cybermesh_consensus::Peer;
    use cybermesh_keys::sign_statement;
    use cybermesh_proto::agree::HeartbeatStatement;
    use cybermesh_proto::peer::Kind;
    use cybermesh_proto::wire::encode_canonical;
    use cybermesh_proto::{DecisionHash, Height, TimeUs, View};

    /// A heartbeat of the second validator, brought by the third.
    fn heartbeat(rig: &Rig, time_us: u64) -> Letter {
        let committee = rig.wires.committees.present().unwrap();
        let statement = HeartbeatStatement {
            chain: committee.chain,
            epoch: committee.epoch,
            view: View::new(1),
            certified_height: Height::ZERO,
            certified_hash: DecisionHash(committee.chain.0),
            time_us: TimeUs::new(time_us),
        };
        let author = ValidatorIndex::new(1).unwrap();
        let signed = sign_statement(statement, author, committee.scheme, &*rig.members[1].signer).unwrap();
        let (bytes, ticket) = (encode_canonical(&signed), Some(Ticket(time_us)));
        Letter { from: Peer(2), kind: Kind::Heartbeat, bytes, ticket }
    }

    #[test]
    fn what_a_liar_signs_without_end_is_not_multiplied_by_honest_nodes() {
        let (rig, mut passing, now) = (Rig::new(), Passing::default(), Instant::now());
        let mut open = |time_us| open_one(&rig.wires, &mut passing, now, &heartbeat(&rig, time_us));
        let first: Vec<_> = (0..3).map(&mut decode_and_verify).collect();
        assert_eq!(first, [Verdict::Good; 3]);
        assert!((3..100).map(&mut open).any(|verdict| verdict == Verdict::Unclear));
    }

    #[test]
    fn an_old_heartbeat_reaches_the_core_only_from_its_author() {
        let (rig, mut passing, now) = (Rig::new(), Passing::default(), Instant::now());
        let mut reaches = |from, time_us| {
            open_one(&rig.wires, &mut passing, now, &Letter { from: Peer(from), ..heartbeat(&rig, time_us) });
            rig.wires.core.try_take().is_some()
        };
        assert!(reaches(2, 9));
        assert!(!reaches(2, 9) && !reaches(2, 1), "replayed");
        assert!(reaches(1, 1), "the author's clock was set back");
        assert!(reaches(2, 2));
    }

    #[test]
    fn who_brings_a_bad_message_is_blamed_once_on_either_way() {
        let (rig, mut passing, now) = (Rig::new(), Passing::default(), Instant::now());
        let mut letter = heartbeat(&rig, 1);
        letter.bytes.pop();
        assert_eq!(open_one(&rig.wires, &mut passing, now, &letter), Verdict::Bad);
        assert_eq!(*rig.told.blamed.lock().unwrap(), [], "the network blames for the verdict");
        letter.ticket = None;
        assert_eq!(open_one(&rig.wires, &mut passing, now, &letter), Verdict::Bad);
        assert_eq!(*rig.told.blamed.lock().unwrap(), [Peer(2)]);
    }
}
