//! Tests of proposing and voting (R1, R2, R3, R8, R9, R12 and R14).

use cybermesh_consensus::{Effect, Input, Misbehaviour, Outbound, Timer};
use cybermesh_proto::consensus::{Header, IndexSet, Proposal, Qc};
use cybermesh_proto::wire::List;
use cybermesh_proto::{Count, DecisionHash, Digest, Height, TimeUs, View};

use crate::common::forge::{Forge, Replica};
use crate::common::{self, CHAIN, Cluster, START_US, batch, index};

/// Validator 0 of 4, a chain of two certified blocks below view 3, and the QC of view 2.
fn at_view_3() -> (Forge, Replica, Header, Header, Qc) {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    let second = forge.proposal(2, &forge.qc(&first.header), None);
    replica.receive_proposal(&first);
    replica.receive_proposal(&second);
    let qc = forge.qc(&second.header);
    (forge, replica, first.header, second.header, qc)
}

#[test]
fn r1_a_leader_proposes_once_in_a_view() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 1);
    let pause = Timer::IdleBlock(replica.core.committee().epoch, View::new(1));
    replica.input(Input::Timer(pause));
    replica.input(Input::Timer(pause));
    replica.input(Input::PayloadAvailable(true));
    assert_eq!(replica.proposals().len(), 1);
    assert_eq!(replica.proposals()[0].qc, forge.root_qc());
}

#[test]
fn r1_proposal_is_resent_to_non_voters_with_backoff() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 1);
    let (epoch, view) = (replica.core.committee().epoch, View::new(1));
    replica.input(Input::Timer(Timer::IdleBlock(epoch, view)));
    replica.receive_vote(&forge.vote(0, &replica.proposals()[0].header));
    let repeat = Timer::ResendProposal(epoch, view);
    replica.input(Input::Timer(repeat));
    assert_eq!(replica.proposals().len(), 1 + 2, "the two non-voters must get a resend");
    replica.input(Input::Timer(repeat));
    let pauses = replica.other.iter().filter_map(|effect| match effect {
        Effect::Schedule(timer, pause) if *timer == repeat => Some(pause.as_millis()),
        _ => None,
    });
    assert_eq!(pauses.collect::<Vec<_>>(), [250, 500, 1000]);
    replica.expire();
    replica.input(Input::Timer(repeat));
    assert_eq!(replica.proposals().len(), 1 + 2 + 2, "resends must stop after the timeout");
}

#[test]
fn r8_a_proposal_that_is_written_late_starts_no_resending_in_a_later_view() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 1);
    replica.stuck = Some(|effect| matches!(effect, Effect::Persist(_)));
    replica.input(Input::Timer(Timer::IdleBlock(replica.core.committee().epoch, View::new(1))));
    let slow_write = std::mem::take(&mut replica.other);
    for author in [0, 2, 3] {
        replica.receive_timeout(&forge.timeout_message(author, 1, &forge.root_qc(), None));
    }
    replica.stuck = None;
    replica.perform(slow_write);
    assert_eq!((replica.core.view(), replica.proposals().len()), (View::new(2), 1));
    // In a later view that this node leads, this timer would send the new proposal before it is on disk.
    assert!(
        !replica.other.iter().any(|effect| matches!(effect, Effect::Schedule(Timer::ResendProposal(..), _)))
    );
}

#[test]
fn r1_only_the_leader_proposes() {
    for me in [0, 2, 3] {
        let mut replica = Replica::ready(4, me);
        replica.input(Input::Timer(Timer::IdleBlock(replica.core.committee().epoch, View::new(1))));
        replica.input(Input::PayloadAvailable(true));
        assert_eq!(replica.proposals(), [], "validator {me} does not lead view 1");
    }
}

#[test]
fn restarted_leader_resends_its_stored_proposal() {
    let mut cluster = Cluster::new(4);
    cluster.nodes[1].stuck = Some(|effect| matches!(effect, Effect::Send(_, Outbound::Proposal(_))));
    cluster.deliver();
    cluster.run(1_100_000);
    let stored = cluster.nodes[1].record.clone().unwrap().last_proposal.unwrap();
    cluster.restart(1);
    cluster.nodes[1].payload.push(batch(1, 1));
    cluster.deliver();
    let sent: Vec<_> = cluster.nodes[1]
        .sent
        .iter()
        .filter_map(|(_, message)| match message {
            Outbound::Proposal(proposal) => Some(proposal.clone()),
            _ => None,
        })
        .collect();
    assert!(!sent.is_empty());
    assert!(sent.iter().filter(|one| one.header.view == stored.header.view).all(|one| **one == *stored));
}

#[test]
fn r2_a_node_votes_once_for_the_leaders_block() {
    let (_, replica, first, second, _) = at_view_3();
    let voted: Vec<_> = replica.votes().iter().map(|vote| vote.statement.block).collect();
    assert_eq!(voted, [first.id(), second.id()]);
}

#[test]
fn r2_a_second_block_of_the_view_gets_no_vote_and_makes_evidence() {
    let (forge, mut replica, _, _, qc) = at_view_3();
    let one = forge.proposal(3, &qc, None);
    let mut other = forge.header(3, &qc);
    other.time_us = TimeUs::new(START_US + 50);
    replica.receive_proposal(&one);
    replica.receive_proposal(&forge.propose(other, &qc, None));
    assert_eq!(replica.votes().last().unwrap().statement.block, one.header.id());
    assert_eq!(replica.votes().len(), 3);
    assert!(replica.misbehaviours().contains(&Misbehaviour::Equivocation));
}

#[test]
fn proposal_qc_below_tc_claim_is_refused() {
    let (forge, mut replica, first, _, qc) = at_view_3();
    let old = forge.qc(&first);
    // The TC of view 4 claims the QC of view 2. A proposal on the older QC would abandon that block.
    let tc = forge.tc(4, &[qc.clone(), old.clone(), old.clone()]);
    replica.receive_proposal(&forge.proposal(5, &old, Some(tc.clone())));
    assert_eq!(replica.votes().len(), 2);
    assert_eq!(replica.misbehaviours(), [Misbehaviour::Claim]);
    let mut replica = at_view_3().1;
    replica.receive_proposal(&forge.proposal(5, &qc, Some(tc)));
    assert_eq!(replica.votes().len(), 3);
}

#[test]
fn r2_parent_must_be_the_block_its_qc_certifies() {
    let (forge, _, first, _, qc) = at_view_3();
    let mut header = forge.header(3, &qc);
    header.parent = first.id();
    let forged = forge.propose(header, &qc, None);
    let refused = cybermesh_proto::wire::Decoded::from_local(&forged).unwrap_err();
    assert_eq!(refused.code, cybermesh_proto::Code::ProposalParent);
}

#[test]
fn r2_no_vote_after_a_timeout_of_the_view() {
    let (forge, mut replica, _, _, qc) = at_view_3();
    replica.receive_vote(&forge.vote(1, &forge.header(2, &qc)));
    let third = forge.proposal(3, &qc, None);
    // The QC moves the replica to view 3, which expires before its proposal arrives.
    replica.receive_timeout(&forge.timeout_message(1, 3, &qc, None));
    replica.expire();
    replica.receive_proposal(&third);
    assert_eq!(replica.timeouts().last().unwrap().timeout.statement.view, View::new(3));
    assert_eq!(replica.votes().len(), 2);
}

#[test]
fn r2_a_vote_waits_until_block_and_batches_are_on_disk() {
    let forge = Forge::new(4);
    let batches = vec![batch(1, 1), batch(2, 1)];
    let mut header = forge.header(1, &forge.root_qc());
    header.payload_root = Proposal::payload_root(&batches);
    header.batch_count = Count::new(2);
    let mut proposal = forge.propose(header.clone(), &forge.root_qc(), None);
    proposal.batches = List::new(batches).unwrap();
    let mut inputs = [Input::BatchesAvailable(header.id()), Input::Stored(header.id())];
    // The test tries both orders of the two inputs.
    for _ in 0..2 {
        inputs.rotate_left(1);
        let mut replica = Replica::ready(4, 0);
        replica.stuck = Some(|effect| matches!(effect, Effect::Store(_) | Effect::Fetch(..)));
        replica.receive_proposal(&proposal);
        for input in inputs.clone() {
            assert_eq!(replica.votes(), []);
            replica.input(input);
        }
        assert_eq!(replica.votes().len(), 1);
    }
}

#[test]
fn missing_batch_does_not_delay_certificates() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    replica.stuck = Some(|effect| matches!(effect, Effect::Fetch(..)));
    let batches = vec![batch(1, 1)];
    let mut header = forge.header(1, &forge.root_qc());
    header.payload_root = Proposal::payload_root(&batches);
    header.batch_count = Count::new(1);
    let mut proposal = forge.propose(header.clone(), &forge.root_qc(), None);
    proposal.batches = List::new(batches).unwrap();
    replica.receive_proposal(&proposal);
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &header)));
    assert_eq!((replica.core.view(), replica.votes().len()), (View::new(2), 0));
}

#[test]
fn r3_a_vote_raises_the_lock_to_the_view_of_its_qc() {
    let (_, replica, ..) = at_view_3();
    let record = replica.record.unwrap();
    assert_eq!((record.lock_view, record.last_voted_view), (View::new(1), View::new(2)));
}

#[test]
fn r8_vote_is_sent_and_counted_only_after_its_record_is_on_disk() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    replica.stuck = Some(|effect| matches!(effect, Effect::Persist(_)));
    let first = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_proposal(&first);
    // These two votes form a quorum only with the replica's own vote.
    replica.receive_vote(&forge.vote(1, &first.header));
    replica.receive_vote(&forge.vote(2, &first.header));
    assert_eq!((replica.votes().len(), replica.core.view()), (0, View::new(1)));
    let written = replica.other.iter().rev().find_map(|effect| match effect {
        Effect::Persist(record) => Some(record.clone()),
        _ => None,
    });
    let written = written.unwrap();
    assert_eq!(written.last_vote.as_ref().unwrap().statement.block, first.header.id());
    replica.input(Input::Persisted(written.generation));
    assert_eq!((replica.votes().len(), replica.core.view()), (1, View::new(2)));
}

#[test]
fn r8_a_statement_waits_for_its_own_record_not_for_an_older_one() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    replica.stuck = Some(|effect| matches!(effect, Effect::Persist(_)));
    replica.receive_proposal(&forge.proposal(1, &forge.root_qc(), None));
    replica.expire();
    let written = replica.other.iter().filter_map(|effect| match effect {
        Effect::Persist(record) => Some(record.generation),
        _ => None,
    });
    let [with_vote, with_timeout] = written.collect::<Vec<_>>()[..] else { panic!("expected two records") };
    replica.input(Input::Persisted(with_vote));
    assert_eq!((replica.votes().len(), replica.timeouts().len()), (1, 0));
    replica.input(Input::Persisted(with_timeout));
    assert_eq!((replica.votes().len(), replica.timeouts().len()), (1, 1));
}

#[test]
fn storage_error_at_any_effect_halts() {
    let mut replica = at_view_3().1;
    replica.input(Input::Failed(cybermesh_consensus::Failure::Storage));
    assert!(matches!(replica.other.last(), Some(Effect::Halt(_))));
    let before = replica.core.clone();
    replica.expire();
    assert_eq!(replica.timeouts().len(), 0);
    assert_eq!(replica.core, before);
}

#[test]
fn r9_old_timestamp_gets_no_vote_and_early_timestamp_is_deferred() {
    let (forge, replica, _, second, qc) = at_view_3();
    let dated = |time_us: u64| {
        let mut header = forge.header(3, &qc);
        header.time_us = TimeUs::new(time_us);
        forge.propose(header, &qc, None)
    };
    let tried = |time_us: u64, clock: u64| {
        let mut replica = at_view_3().1;
        replica.now = clock;
        replica.receive_proposal(&dated(time_us));
        replica
    };
    let parent = second.time_us.get();
    assert_eq!(tried(parent, replica.now).misbehaviours(), [Misbehaviour::Time]);
    // The idle timeout of 3 s applies, so an older header gets no vote.
    let late = START_US + 60_000_000;
    assert_eq!(tried(late - 3_000_001, late).votes().len(), 2);
    assert_eq!(tried(late - 3_000_000, late).votes().len(), 3);
    assert_eq!(tried(late + 2_000_000, late).votes().len(), 3);
    let mut early = tried(late + 2_000_001, late);
    assert_eq!((early.votes().len(), early.misbehaviours().len()), (2, 0));
    early.now += 1;
    early.input(Input::Timer(Timer::EarlyProposal));
    assert_eq!(early.votes().len(), 3);
}

#[test]
fn r9_after_all_clocks_were_set_back_the_smallest_step_is_voted_for_and_no_larger_one() {
    let (forge, _, _, second, qc) = at_view_3();
    let votes = |step_us: u64| {
        let mut replica = at_view_3().1;
        replica.now = 0;
        let mut header = forge.header(3, &qc);
        header.time_us = TimeUs::new(second.time_us.get() + step_us);
        replica.receive_proposal(&forge.propose(header, &qc, None));
        assert_eq!(replica.misbehaviours(), []);
        replica.votes().len()
    };
    assert_eq!((votes(1), votes(2)), (3, 2));
}

#[test]
fn r12_another_leader_or_another_set_left_out_is_refused() {
    let (forge, _, _, _, qc) = at_view_3();
    let mut wrong_leader = forge.header(3, &qc);
    wrong_leader.proposer = index(2);
    let mut out = forge.header(3, &qc);
    out.left_out = IndexSet::from_iter([index(2)]);
    out.proposer = index(0);
    for (header, reason) in [(wrong_leader, Misbehaviour::NotLeader), (out, Misbehaviour::LeftOut)] {
        let mut replica = at_view_3().1;
        replica.receive_proposal(&forge.propose(header, &qc, None));
        assert_eq!((replica.votes().len(), replica.misbehaviours()), (2, vec![reason]));
    }
}

#[test]
fn r14_anchor_must_match_the_local_certified_decision() {
    let (forge, _, _, _, qc) = at_view_3();
    let mut foreign = forge.header(3, &qc);
    foreign.anchor_hash = DecisionHash(Digest::new([9; 32]));
    let mut replica = at_view_3().1;
    replica.receive_proposal(&forge.propose(foreign, &qc, None));
    assert_eq!((replica.votes().len(), replica.misbehaviours()), (2, vec![Misbehaviour::Anchor]));
    // An anchor above the local height is not misbehaviour. The replica requests catch-up and waits.
    let mut ahead = forge.header(3, &qc);
    ahead.anchor_height = Height::new(1);
    let mut replica = at_view_3().1;
    replica.receive_proposal(&forge.propose(ahead, &qc, None));
    assert_eq!((replica.votes().len(), replica.misbehaviours()), (2, vec![]));
    assert!(replica.sent.iter().any(|sent| matches!(sent, Outbound::CatchUpRequest(_))));
}

#[test]
fn r14_an_applied_decision_is_an_anchor_once_its_certificate_is_known_on_disk_or_not() {
    let (forge, mut replica, first, second, qc) = at_view_3();
    replica.stuck = Some(|effect| matches!(effect, Effect::StoreCertificate(..) | Effect::Commit(_)));
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &second)));
    let applied = replica.execute(&first, DecisionHash(CHAIN.0), None);
    let mut header = forge.header(3, &qc);
    (header.anchor_height, header.anchor_hash) = (applied.height, applied.hash());
    replica.receive_proposal(&forge.propose(header, &qc, None));
    assert_eq!((replica.votes().len(), replica.misbehaviours()), (2, vec![]));
    [1, 2].into_iter().for_each(|author| replica.receive_attestation(author, &applied));
    assert_eq!(replica.core.certified(), Height::ZERO, "neither write has ended");
    assert_eq!((replica.votes().len(), replica.misbehaviours()), (3, vec![]));
}

#[test]
fn r14_payload_far_above_the_anchor_is_refused() {
    let forge = Forge::new(4);
    let mut start = common::first_start(4, 0);
    start.config.anchor_lag = 1;
    let mut replica = Replica::of(start, 0);
    let mut qc = forge.root_qc();
    for view in 1..=2 {
        let block = forge.proposal(view, &qc, None);
        replica.receive_proposal(&block);
        qc = forge.qc(&block.header);
    }
    let mut header = forge.header(3, &qc);
    let batches = vec![batch(1, 1)];
    header.payload_root = Proposal::payload_root(&batches);
    header.batch_count = Count::new(1);
    let mut proposal = forge.propose(header, &qc, None);
    proposal.batches = List::new(batches).unwrap();
    replica.receive_proposal(&proposal);
    assert_eq!((replica.votes().len(), replica.misbehaviours()), (2, vec![Misbehaviour::Ordering]));
}

#[test]
fn r14_a_leader_orders_no_payload_above_its_anchor_and_k() {
    let forge = Forge::new(4);
    let chain = forge.chain(3);
    // The replica leads view 4 at height 4, and its anchor is at height 0.
    for (lag, orders) in [(3, false), (4, true)] {
        let mut start = common::first_start(4, 0);
        start.config.anchor_lag = lag;
        let mut replica = Replica::of(start, 0);
        replica.stuck = Some(|effect| matches!(effect, Effect::Build(_)));
        replica.receive_chain(&forge, &chain);
        (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &chain[2].header)));
        replica.input(Input::PayloadAvailable(true));
        let asked = replica.other.iter().any(|effect| matches!(effect, Effect::Build(_)));
        assert_eq!((replica.core.view(), asked), (View::new(4), orders), "K = {lag}");
    }
}
