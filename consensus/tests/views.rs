//! Tests of timeouts, view changes and decisions (R4 to R7 and R13).

use cybermesh_consensus::{Config, Effect, Input, Outbound, StoredRecord, Timer, ToSign};
use cybermesh_proto::{DecisionHash, Epoch, View};

use crate::common::forge::{Forge, Replica};
use crate::common::{self, CHAIN, Cluster, batch, first_start, index};

#[test]
fn r4_a_timeout_claims_the_newest_qc_and_is_signed_once() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_proposal(&first);
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &first.header)));
    replica.expire();
    replica.expire();
    let signed: Vec<_> = replica.timeouts().iter().map(|change| change.timeout.clone()).collect();
    assert_eq!(signed.len(), 1);
    assert_eq!((signed[0].statement.view, signed[0].statement.hqc_view), (View::new(2), View::new(1)));
    assert_eq!(signed[0].statement.hqc_block, first.header.id());
}

#[test]
fn r4_a_timeout_is_sent_again_until_it_is_acknowledged_or_the_view_ends() {
    let mut replica = Replica::ready(4, 0);
    replica.expire();
    assert_eq!(replica.timeouts().len(), 1);
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(replica.timeouts().len(), 4, "each of the three peers must get a resend");
    replica.input(Input::TimeoutAck(index(1), Epoch::ZERO, View::new(1)));
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(replica.timeouts().len(), 6);
    // A reconnection cancels the peer's acknowledgement.
    replica.input(Input::Reconnected(index(1)));
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(replica.timeouts().len(), 9);
}

#[test]
fn r4_an_acknowledgement_lapses_when_the_view_takes_too_long_again() {
    let mut replica = Replica::ready(4, 0);
    replica.expire();
    (1..4).for_each(|by| replica.input(Input::TimeoutAck(index(by), Epoch::ZERO, View::new(1))));
    replica.sent.clear();
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(replica.timeouts(), []);
    replica.expire();
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(replica.timeouts().len(), 3, "a new expiry must cancel all acknowledgements");
}

#[test]
fn r4_attestations_do_not_delay_timeout_resends() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let started = |replica: &Replica| {
        let starts = |effect: &&Effect| matches!(effect, Effect::Schedule(Timer::Resend, _));
        replica.other.iter().filter(starts).count()
    };
    let chain = forge.chain(3);
    replica.receive_chain(&forge, &chain);
    replica.expire();
    assert_eq!((replica.timeouts().len(), replica.decided()), (1, vec![1]));
    replica.execute(&chain[0].header, DecisionHash(CHAIN.0), None);
    assert_eq!(started(&replica), 1, "the resend timer must not be restarted");
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!((replica.timeouts().len(), started(&replica)), (4, 2));
}

#[test]
fn r5_f_plus_1_timeouts_trigger_own_timeout() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    replica.receive_timeout(&forge.timeout_message(1, 1, &forge.root_qc(), None));
    assert_eq!(replica.timeouts().len(), 0);
    replica.receive_timeout(&forge.timeout_message(2, 1, &forge.root_qc(), None));
    assert_eq!(replica.timeouts().len(), 1);
    // The replica's own timeout completes the quorum.
    assert_eq!(replica.core.view(), View::new(2));
}

#[test]
fn r5_one_author_counts_once() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    (0..3).for_each(|_| replica.receive_timeout(&forge.timeout_message(1, 1, &forge.root_qc(), None)));
    assert_eq!((replica.timeouts().len(), replica.core.view()), (0, View::new(1)));
}

#[test]
fn r6_late_qc_after_tc_raises_high_qc() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_proposal(&first);
    replica.receive_timeout(&forge.timeout_message(
        1,
        2,
        &forge.root_qc(),
        Some(forge.tc(1, &[forge.root_qc()])),
    ));
    assert_eq!(replica.core.view(), View::new(2));
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &first.header)));
    replica.expire();
    assert_eq!(replica.core.view(), View::new(2), "the view must not decrease");
    assert_eq!(replica.timeouts().last().unwrap().timeout.statement.hqc_view, View::new(1));
}

#[test]
fn far_future_messages_are_refused_and_cost_nothing() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let before = replica.core.load();
    let mut header = forge.header(1_000_000, &forge.root_qc());
    header.view = View::new(1_000_000);
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &header)));
    let after = replica.core.load();
    assert_eq!((before.statements, before.blocks), (after.statements, after.blocks));
    let asked = replica.sent.iter().filter(|sent| matches!(sent, Outbound::CatchUpRequest(_))).count();
    assert_eq!(asked, 3, "each sender must get one request");
}

#[test]
fn r7_consecutive_views_decide_the_lower_block() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    let second = forge.proposal(2, &forge.qc(&first.header), None);
    replica.receive_proposal(&first);
    replica.receive_proposal(&second);
    assert_eq!(replica.decided(), [0_u64; 0]);
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &second.header)));
    assert_eq!(replica.decided(), [1]);
}

#[test]
fn gap_in_views_does_not_decide() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_proposal(&first);
    let qc = forge.qc(&first.header);
    let second = forge.proposal(3, &qc, Some(forge.tc(2, std::slice::from_ref(&qc))));
    replica.receive_proposal(&second);
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &second.header)));
    assert_eq!((replica.core.view(), replica.decided()), (View::new(4), vec![]));
}

#[test]
fn four_undecided_ancestors_are_decided_lowest_first() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let mut qc = forge.root_qc();
    // Only the last two views are consecutive.
    for view in [1, 3, 5, 7, 8] {
        let tc = (qc.view.get() + 1 != view).then(|| forge.tc(view - 1, std::slice::from_ref(&qc)));
        let block = forge.proposal(view, &qc, tc);
        replica.receive_proposal(&block);
        qc = forge.qc(&block.header);
    }
    assert_eq!(replica.decided(), [0_u64; 0]);
    replica.receive_timeout(&forge.timeout_message(1, 9, &qc, None));
    assert_eq!(replica.decided(), [1, 2, 3, 4]);
}

#[test]
fn silent_next_leader_cannot_undo_a_certified_block() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_proposal(&first);
    let qc = forge.qc(&first.header);
    let tc = forge.tc(2, std::slice::from_ref(&qc));
    // After a silent leader of view 2, view 3 must build on the certified block.
    replica.receive_proposal(&forge.proposal(3, &qc, Some(tc.clone())));
    assert_eq!(replica.votes().len(), 2);
    let mut other = Replica::ready(4, 0);
    other.receive_proposal(&first);
    other.receive_proposal(&forge.proposal(3, &forge.root_qc(), Some(tc)));
    assert_eq!(other.votes().len(), 1);
}

#[test]
fn r13_a_view_timer_runs_from_the_start_and_a_shorter_one_once_work_waits() {
    let timers = |replica: &Replica| {
        let timers = replica.other.iter().filter_map(|effect| match effect {
            Effect::Schedule(timer @ (Timer::View(..) | Timer::BusyView(..)), after) => {
                Some((*timer, after.as_millis()))
            }
            _ => None,
        });
        timers.collect::<Vec<_>>()
    };
    let mut replica = Replica::ready(4, 0);
    let (epoch, view) = (Epoch::ZERO, View::new(1));
    assert_eq!(timers(&replica), [(Timer::View(epoch, view), 3000)]);
    replica.input(Input::PayloadAvailable(true));
    assert_eq!(timers(&replica)[1..], [(Timer::BusyView(epoch, view), 400)]);
}

#[test]
fn r13_a_leaders_pause_is_long_once_all_is_certified_and_the_long_timer_starts_only_once() {
    let forge = Forge::new(4);
    let mut start = first_start(4, 3);
    start.config = Config::default();
    let mut replica = Replica::of(start, 3);
    let chain = forge.chain(2);
    replica.receive_chain(&forge, &chain);
    (0..3).for_each(|author| replica.receive_vote(&forge.vote(author, &chain[1].header)));
    let decision = replica.execute(&chain[0].header, DecisionHash(CHAIN.0), None);
    (0..2).for_each(|author| replica.receive_attestation(author, &decision));
    for unsettled in [true, false, true, false] {
        replica.input(Input::Unsettled(unsettled));
    }
    let pauses = replica.other.iter().filter_map(|effect| match effect {
        Effect::Schedule(Timer::Propose(_, view) | Timer::IdleBlock(_, view), pause) if view.get() == 3 => {
            Some(pause.as_millis())
        }
        _ => None,
    });
    assert_eq!(pauses.collect::<Vec<_>>(), [10_000, 1000, 1000, 1000]);
    replica.input(Input::Timer(Timer::Propose(Epoch::ZERO, View::new(3))));
    assert_eq!(replica.proposals(), [], "the short pause must not count once all is settled");
    replica.input(Input::Timer(Timer::IdleBlock(Epoch::ZERO, View::new(3))));
    assert_eq!(replica.proposals().len(), 1);
}

#[test]
fn r13_timeouts_grow_with_the_views_since_the_last_decision() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    for view in 1..=5 {
        let tc = forge.tc(view, &[forge.root_qc()]);
        replica.receive_timeout(&forge.timeout_message(1, view + 1, &forge.root_qc(), Some(tc)));
    }
    let lengths: Vec<_> = replica
        .other
        .iter()
        .filter_map(|effect| match effect {
            Effect::Schedule(Timer::View(_, view), after) => Some((view.get(), after.as_millis())),
            _ => None,
        })
        .collect();
    assert_eq!(lengths, [(1, 3000), (2, 3000), (3, 4500), (4, 6750), (5, 10125), (6, 15187)]);
}

#[test]
fn restart_after_tc_enters_the_view_after_it() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.cut.insert(1);
    // Leader 1 is disconnected, so view 1 times out and view 2 starts from its TC.
    cluster.run(4_500_000);
    let view = cluster.nodes[0].core.view();
    let record = cluster.nodes[0].record.clone().unwrap();
    assert!(record.high_tc.is_some() && view > View::new(1));
    let remembered = record.high_qc.view.max(record.high_tc.unwrap().view).next();
    cluster.restart(0);
    assert!(cluster.nodes[0].core.view() >= remembered);
}

#[test]
fn crash_after_persist_before_send_resends_timeout() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.nodes[0].stuck = Some(|effect| matches!(effect, Effect::Send(_, Outbound::Timeout(_))));
    cluster.cut.insert(1);
    cluster.run(3_100_000);
    let stored = cluster.nodes[0].record.clone().unwrap().last_timeout.unwrap();
    cluster.nodes[0].sent.clear();
    cluster.cut.clear();
    cluster.restart(0);
    cluster.deliver();
    let sent = cluster.nodes[0].sent.iter().any(|(_, message)| match message {
        Outbound::Timeout(change) => change.timeout == stored,
        _ => false,
    });
    let passed = cluster.nodes[0].core.view() > stored.statement.view;
    assert!(sent || passed);
}

#[test]
fn all_crash_after_timeout_and_recover() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.lost = Some(|_, _, _| true);
    cluster.run(3_500_000);
    let timed_out = |node: &common::Node| node.record.as_ref().unwrap().last_timeout.is_some();
    assert!(cluster.nodes.iter().all(timed_out));
    cluster.lost = None;
    (0..4).for_each(|at| cluster.restart(at));
    cluster.deliver();
    cluster.run(5_000_000);
    assert!(cluster.heights().iter().all(|height| *height > 0), "{:?}", cluster.heights());
}

#[test]
fn lossy_links_form_a_tc_by_resending() {
    let mut cluster = Cluster::new(4);
    cluster.cut.insert(3);
    // Some links drop all timeouts at first, so a TC depends on resends.
    cluster.lost = Some(|from, to, message| matches!(message, Outbound::Timeout(_)) && (from + to) % 2 == 1);
    cluster.deliver();
    cluster.run(4_000_000);
    cluster.lost = None;
    cluster.run(20_000_000);
    assert!(cluster.heights()[..3].iter().all(|height| *height > 3), "{:?}", cluster.heights());
}

#[test]
fn leader_without_votes_times_out_too() {
    let mut replica = Replica::ready(4, 1);
    replica.input(Input::Timer(Timer::IdleBlock(Epoch::ZERO, View::new(1))));
    assert_eq!((replica.proposals().len(), replica.votes().len()), (1, 1));
    replica.expire();
    assert_eq!(replica.timeouts().len(), 1);
}

#[test]
fn an_idle_cluster_wakes_up_for_one_batch() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.run(20_000_000);
    (0..4).for_each(|at| cluster.nodes[at].payload.push(batch(2, 1)));
    (0..4).for_each(|at| cluster.input(at, Input::PayloadAvailable(true)));
    cluster.deliver();
    cluster.run(1_000_000);
    let with_payload =
        cluster.nodes[0].delivered.iter().filter(|header| header.batch_count.get() > 0).count();
    assert_eq!(with_payload, 1);
}

#[test]
fn r8_a_timeout_is_not_sent_again_before_it_is_on_disk() {
    let mut replica = Replica::ready(4, 0);
    replica.stuck = Some(|effect| matches!(effect, Effect::Persist(_)));
    replica.expire();
    replica.input(Input::Timer(Timer::Resend));
    assert_eq!(replica.timeouts(), []);
}

#[test]
fn r4_unsent_timeout_is_signed_again_after_a_crash() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    // The view expires while the vote is being signed. The record with the vote is the last record to reach
    // the disk.
    replica.stuck = Some(|effect| matches!(effect, Effect::Sign(_)));
    replica.receive_proposal(&forge.proposal(1, &forge.root_qc(), None));
    replica.expire();
    replica.stuck = Some(|effect| matches!(effect, Effect::Sign(_) | Effect::Persist(_)));
    let vote = replica.other.iter().find_map(|effect| match effect {
        Effect::Sign(what) => Some((**what).clone()).filter(|what| matches!(what, ToSign::Vote(_))),
        _ => None,
    });
    replica.input(Input::Signed(Box::new(common::signed(vote.unwrap(), 0))));
    let written = replica.other.iter().rev().find_map(|effect| match effect {
        Effect::Persist(record) => Some(record.clone()),
        _ => None,
    });
    let written = written.unwrap();
    assert_eq!((written.highest_timeout_view, written.last_timeout.as_ref()), (View::new(1), None));
    let mut start = first_start(4, 0);
    start.record = StoredRecord::Record(written);
    let mut again = Replica::of(start, 0);
    again.expire();
    assert_eq!(again.timeouts().len(), 1);
}
