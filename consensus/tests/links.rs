//! Tests of the judgements about links and clocks, and of gossip across missing links.

use cybermesh_consensus::{
    Alarm, Effect, GossipLimiter, Input, Message, Outbound, Peer, SignedStatement, Timer, ToSign,
};
use cybermesh_proto::consensus::{HeartbeatStatement, IndexSet};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::{Epoch, Height, TimeUs, View};

use crate::common::forge::{Forge, Replica};
use crate::common::{CHAIN, GENESIS, index, signed, verified};

const SECOND_US: u64 = 1_000_000;

fn heartbeat(replica: &Replica, author: usize, late_us: u64) -> Message {
    let statement = HeartbeatStatement {
        chain: CHAIN,
        epoch: Epoch::ZERO,
        view: View::new(1),
        certified_height: Height::ZERO,
        certified_hash: GENESIS,
        time_us: TimeUs::new(replica.now - late_us),
    };
    let SignedStatement::Heartbeat(heartbeat) = signed(ToSign::Heartbeat(statement), author) else {
        panic!()
    };
    Message::Heartbeat(verified(&heartbeat, replica.core.committee()))
}

/// Lets seconds pass, in which the `direct` validators deliver their heartbeats, and validator 1 delivers those of the
/// `relayed` validators.
fn pass(replica: &mut Replica, seconds: u64, direct: &[usize], relayed: &[usize], late_us: u64) {
    for _ in 0..seconds {
        replica.now += SECOND_US;
        replica.input(Input::Timer(Timer::Heartbeat));
        for author in relayed {
            replica.input(Input::Relayed { from: Peer(1), message: heartbeat(replica, *author, late_us) });
        }
        for author in direct {
            replica.receive(*author, heartbeat(replica, *author, late_us));
        }
    }
}

fn set(indexes: &[usize]) -> IndexSet {
    indexes.iter().map(|number| index(*number)).collect()
}

fn gossiped(replica: &Replica) -> Vec<Kind> {
    let kind = |effect: &Effect| match effect {
        Effect::Gossip(outbound) => Some(cybermesh_consensus::codec::encode(outbound).0),
        _ => None,
    };
    replica.other.iter().filter_map(kind).collect()
}

#[test]
fn validator_gossips_only_while_heartbeats_come_through_others() {
    let mut replica = Replica::ready(4, 0);
    pass(&mut replica, 5, &[1, 2, 3], &[2, 3], 0);
    assert_eq!((replica.core.relayed(), replica.core.silent()), (set(&[]), set(&[])), "all links are alive");
    pass(&mut replica, 3, &[1, 2], &[2, 3], 0);
    assert_eq!((replica.core.relayed(), replica.core.silent()), (set(&[3]), set(&[])), "one link is cut");
    assert!(replica.other.contains(&Effect::Unlinked(set(&[3]))));

    replica.expire();
    (0..8).for_each(|_| replica.input(Input::Timer(Timer::Resend)));
    assert_eq!(gossiped(&replica), [Kind::Timeout; 5], "the first copy, and the resends 1, 2, 4 and 8");

    pass(&mut replica, 3, &[1, 2], &[2], 0);
    assert_eq!((replica.core.relayed(), replica.core.silent()), (set(&[]), set(&[3])), "the peer is dead");
    replica.other.clear();
    (0..8).for_each(|_| replica.input(Input::Timer(Timer::Resend)));
    assert_eq!(gossiped(&replica), []);
}

#[test]
fn leader_gossips_its_proposal_its_vote_and_the_certificate_of_its_view() {
    let (forge, mut replica) = (Forge::new(4), Replica::ready(4, 1));
    pass(&mut replica, 3, &[0, 2], &[3], 0);
    replica.input(Input::Timer(Timer::IdleBlock(Epoch::ZERO, View::new(1))));
    replica.receive_qc(&forge.qc(&replica.proposals()[0].header));
    assert_eq!(gossiped(&replica), [Kind::Proposal, Kind::Vote, Kind::CatchUpResponse]);
}

#[test]
fn replayed_heartbeats_neither_revive_their_authors_nor_count_against_the_clock() {
    let mut replica = Replica::ready(4, 0);
    pass(&mut replica, 12, &[], &[2, 3], 60 * SECOND_US);
    assert_eq!((replica.core.relayed(), replica.core.silent()), (set(&[]), set(&[1, 2, 3])));
    assert!(!replica.core.has_wrong_clock());
}

#[test]
fn late_heartbeats_count_against_the_clock_only_if_they_stay_late() {
    let mut replica = Replica::ready(4, 0);
    let has_alarm = |replica: &Replica| replica.other.contains(&Effect::Alarm(Alarm::Clock(index(1))));
    for _ in 0..5 {
        pass(&mut replica, 3, &[1, 2, 3], &[], 3 * SECOND_US);
        assert!(!replica.core.has_wrong_clock(), "the heartbeats only waited in a queue");
        pass(&mut replica, 1, &[1, 2, 3], &[], 0);
    }
    for second in 0..20 {
        pass(&mut replica, 1, &[1, 2, 3], &[], (4 + second % 3) * SECOND_US);
        assert!(!replica.core.has_wrong_clock() && !has_alarm(&replica), "the queues are overloaded");
    }
    pass(&mut replica, 5, &[1, 2], &[], 3 * SECOND_US);
    assert!(replica.core.has_wrong_clock() && !has_alarm(&replica));
    pass(&mut replica, 6, &[1], &[], 3 * SECOND_US);
    assert!(!replica.core.has_wrong_clock() && has_alarm(&replica), "one validator may be lying");
}

#[test]
fn node_is_stalled_only_after_work_has_waited_without_a_certificate() {
    let mut replica = Replica::ready(4, 0);
    replica.input(Input::PayloadAvailable(true));
    pass(&mut replica, 9, &[1, 2, 3], &[], 0);
    assert!(!replica.core.is_stalled(), "a liar may have pushed the batch to this node only");
    replica.input(Input::Unsettled(true));
    pass(&mut replica, 4, &[1, 2, 3], &[], 0);
    assert!(!replica.core.is_stalled(), "idle time does not count");
    pass(&mut replica, 1, &[1, 2, 3], &[], 0);
    assert!(replica.core.is_stalled());
}

#[test]
fn result_that_two_of_four_validators_contradict_is_reported() {
    let (forge, mut replica) = (Forge::new(4), Replica::ready(4, 0));
    let proposal = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_certified(&forge, &proposal);
    let execution = forge.first_execution(&proposal.header);
    let mut other = execution.decision.clone();
    other.time_us = other.time_us.next();
    replica.finish(execution, std::time::Duration::ZERO);
    replica.receive_attestation(1, &other);
    assert_eq!(replica.core.contradicted(), None);
    replica.receive_attestation(2, &other);
    assert_eq!(replica.core.contradicted(), Some(Height::new(1)));
}

#[test]
fn relayed_timeout_is_not_acknowledged_to_its_forwarder() {
    let (forge, mut replica) = (Forge::new(4), Replica::ready(4, 0));
    let timeout = verified(&forge.timeout_message(3, 1, &forge.root_qc(), None), replica.core.committee());
    replica.input(Input::Relayed { from: Peer(1), message: Message::Timeout(Box::new(timeout)) });
    assert!(!replica.sent.iter().any(|sent| matches!(sent, Outbound::TimeoutAck(..))));
}

#[test]
fn flood_is_forwarded_once_for_each_view_and_a_resend_crosses_again() {
    let (forge, mut replica, mut limiter) = (Forge::new(4), Replica::ready(4, 0), GossipLimiter::default());
    let mut forwarded = |replica: &Replica, author: usize| {
        let votes =
            (1..100).chain(1..100).map(|view| forge.vote(author, &forge.header(view, &forge.root_qc())));
        let messages = votes.map(|vote| Message::Vote(verified(&vote, replica.core.committee())));
        messages.filter(|message| limiter.forwards(&replica.core, Kind::RelayedVote, message)).count()
    };
    assert_eq!(forwarded(&replica, 1), 3, "the current view and the next two");
    assert_eq!(forwarded(&replica, 1), 0);
    assert_eq!(forwarded(&replica, 2), 3, "the flood of one author does not limit another");
    replica.now += SECOND_US / 4;
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(forwarded(&replica, 1), 3);
}
