//! Tests of signer recovery (R15).

use cybermesh_consensus::{
    Effect, Generation, Input, Message, Outbound, Recipient, RecordState, SafetyRecord, StoredRecord, Timer,
};
use cybermesh_proto::consensus::{RecoveryReport, RecoveryReportStatement, RecoveryRequest};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{DecisionHash, Epoch, TimeUs, View};

use crate::common::forge::{Forge, Replica};
use crate::common::{self, Cluster, START_US, first_start, index, sign, verified};

#[test]
fn r15_replica_does_not_sign_before_peers_respond() {
    let forge = Forge::new(4);
    let mut start = first_start(4, 0);
    start.clock = TimeUs::new(START_US + 1);
    let (mut core, effects) = cybermesh_consensus::Core::start(start);
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Send(Recipient::All, Outbound::OwnStatementsRequest(_))))
    );
    let proposal = forge.proposal(1, &forge.root_qc(), None);
    let proposal = Box::new(verified(&proposal, core.committee()));
    let from = cybermesh_consensus::Peer(1);
    let effects = core.step(Input::Message { from, message: Message::Proposal(proposal) });
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Sign(_))));
    assert!(!core.is_ready());
}

#[test]
fn r15_nothing_is_signed_before_q_minus_1_others_have_answered() {
    let mut replica = Replica::asking(first_start(4, 0), 0);
    for by in [1, 1] {
        replica.answered(by);
        replica.expire();
        assert!(!replica.core.is_ready() && replica.timeouts().is_empty(), "two distinct peers must respond");
    }
    replica.answered(2);
    replica.expire();
    assert!(replica.core.is_ready() && replica.timeouts().len() == 1);
}

#[test]
fn r15_statement_not_covered_by_the_record_halts() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 0);
    let first = forge.proposal(1, &forge.root_qc(), None);
    replica.receive_proposal(&first);
    // The record covers an echo of the replica's own vote.
    replica.receive_vote(&replica.votes()[0].clone());
    assert!(replica.core.is_ready());
    // The record does not cover this vote, which is signed with the replica's key.
    replica.receive_vote(&forge.vote(0, &forge.header(2, &forge.qc(&first.header))));
    assert!(!replica.core.is_ready());
    assert_eq!(replica.record.as_ref().unwrap().state, RecordState::Lost, "the loss must be persisted");
    replica.expire();
    assert_eq!(replica.timeouts(), []);
}

#[test]
fn r15_unrecorded_own_vote_inside_a_qc_stops_signing() {
    let forge = Forge::new(4);
    let mut replica = Replica::ready(4, 3);
    // Validator 3 is among the signers of this QC and never voted.
    let first = forge.proposal(1, &forge.root_qc(), None);
    let second = forge.proposal(2, &forge.qc(&first.header), None);
    replica.receive_proposal(&second);
    assert!(!replica.core.is_ready());
}

#[test]
fn r15_record_older_than_synced_generation_counts_as_lost() {
    let record = SafetyRecord::fresh(&common::committee(4), Generation(7));
    let start = |synced, found| {
        let mut start = first_start(4, 0);
        (start.synced_generation, start.record) = (Generation(synced), found);
        start
    };
    let found = || StoredRecord::Record(Box::new(record.clone()));
    for (start, remembers) in [
        (start(7, found()), true),
        (start(6, found()), true),
        (start(8, found()), false),
        (start(0, StoredRecord::Missing), false),
        (start(1, StoredRecord::FirstBoot), false),
    ] {
        let synced = start.synced_generation;
        let replica = Replica::of(start, 0);
        assert_eq!(replica.core.is_ready(), remembers, "synced generation {synced:?}");
        if !remembers {
            let written = replica.record.unwrap();
            assert!(written.state == RecordState::Lost && written.generation > synced);
        }
    }
}

#[test]
fn power_cut_between_the_syncs_does_not_fence() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.run(5_000_000);
    // The record reached the disk, but the state store has not recorded its generation yet.
    let newest = cluster.nodes[0].record.clone().unwrap().generation;
    cluster.restart_with(0, |start| start.synced_generation = Generation(newest.0 - 1));
    cluster.deliver();
    assert!(cluster.nodes[0].core.is_ready());
}

fn report(replica: &Replica, author: usize, entered: u64) -> RecoveryReport {
    let forge = Forge::new(4);
    let asked = replica.sent.iter().rev().find_map(|sent| match sent {
        Outbound::RecoveryRequest(ask) => Some(ask.clone()),
        _ => None,
    });
    let asked = asked.unwrap();
    let statement = RecoveryReportStatement {
        chain: asked.chain,
        epoch: asked.epoch,
        requester: asked.requester,
        nonce: asked.nonce,
        entered: View::new(entered),
        hqc_view: View::ZERO,
        hqc_block: forge.committee.root.block,
    };
    let tc = forge.tc(entered - 1, &[forge.root_qc()]);
    let entry = (entered > 1).then_some(cybermesh_proto::consensus::EntryCertificate::Tc(tc));
    RecoveryReport { report: sign(statement, author), entry, high_qc: forge.root_qc() }
}

fn replica_with_lost_record() -> Replica {
    let mut start = first_start(4, 0);
    start.record = StoredRecord::Missing;
    Replica::of(start, 0)
}

fn receive_report(replica: &mut Replica, author: usize, report: &RecoveryReport) {
    let report = Box::new(verified(report, replica.core.committee()));
    replica.receive(author, Message::RecoveryReport(report));
}

#[test]
fn r15_fence_is_above_the_highest_of_q_reports() {
    let mut replica = replica_with_lost_record();
    for (author, entered) in [(1, 3), (2, 5)] {
        let signed = report(&replica, author, entered);
        receive_report(&mut replica, author, &signed);
        receive_report(&mut replica, author, &signed);
        assert!(!replica.core.is_ready(), "three distinct peers must report");
    }
    let mut stale = report(&replica, 3, 4);
    stale.report.statement.nonce = Fixed([0; 32]);
    receive_report(&mut replica, 3, &stale);
    assert!(!replica.core.is_ready(), "a report with another nonce must not count");
    let signed = report(&replica, 3, 4);
    receive_report(&mut replica, 3, &signed);
    assert!(replica.core.is_ready());
    let record = replica.record.clone().unwrap();
    assert_eq!(
        (record.state, record.fence, record.last_voted_view),
        (RecordState::Fenced, View::new(6), View::new(6))
    );
    replica.expire();
    assert_eq!(replica.timeouts(), [], "view 5 is below the fence");
}

/// Returns a recovery request from validator 2.
fn recovery_request() -> RecoveryRequest {
    RecoveryRequest { chain: common::CHAIN, epoch: Epoch::ZERO, requester: index(2), nonce: Fixed([5; 32]) }
}

fn reports(replica: &Replica) -> usize {
    replica.sent.iter().filter(|sent| matches!(sent, Outbound::RecoveryReport(_))).count()
}

#[test]
fn r15_replica_with_lost_record_sends_no_report() {
    let mut replica = replica_with_lost_record();
    let ask = recovery_request();
    replica.receive(2, Message::RecoveryRequest(index(2), ask.clone()));
    assert_eq!(reports(&replica), 0);
    let mut intact = Replica::ready(4, 0);
    intact.receive(3, Message::RecoveryRequest(index(3), ask.clone()));
    assert_eq!(reports(&intact), 0, "a request in another validator's name must be ignored");
    intact.receive(2, Message::RecoveryRequest(index(2), ask));
    assert_eq!(reports(&intact), 1);
}

#[test]
fn r15_replica_sends_no_report_before_its_startup_check_ends() {
    let mut replica = Replica::asking(first_start(4, 0), 0);
    replica.receive(2, Message::RecoveryRequest(index(2), recovery_request()));
    assert_eq!(reports(&replica), 0);
    replica.answer_start();
    replica.receive(2, Message::RecoveryRequest(index(2), recovery_request()));
    assert_eq!(reports(&replica), 1);
}

#[test]
fn r15_fenced_replica_sends_no_report() {
    let mut replica = replica_with_lost_record();
    for author in 1..4 {
        let signed = report(&replica, author, 1);
        receive_report(&mut replica, author, &signed);
    }
    assert!(replica.core.is_ready());
    replica.stuck = Some(|effect| matches!(effect, Effect::Sign(_)));
    replica.receive(2, Message::RecoveryRequest(index(2), recovery_request()));
    assert!(!replica.other.iter().any(|effect| matches!(effect, Effect::Sign(_))), "no report may be signed");
}

#[test]
fn r1_fenced_leader_does_not_propose_at_or_below_its_fence() {
    let forge = Forge::new(4);
    let mut fenced = replica_with_lost_record();
    for author in 1..4 {
        let signed = report(&fenced, author, 3);
        receive_report(&mut fenced, author, &signed);
    }
    let fence = fenced.record.as_ref().unwrap().fence;
    assert!(fenced.core.is_ready() && fence == View::new(4));
    // Validator 0 leads view 4.
    for (mut replica, proposals) in [(fenced, 0), (Replica::ready(4, 0), 1)] {
        let entry = forge.tc(3, &[forge.root_qc()]);
        replica.receive_timeout(&forge.timeout_message(1, 4, &forge.root_qc(), Some(entry)));
        replica.input(Input::Timer(Timer::IdleBlock(Epoch::ZERO, View::new(4))));
        assert_eq!((replica.core.view(), replica.proposals().len()), (View::new(4), proposals));
    }
}

#[test]
fn r15_replica_stays_fenced_until_a_block_of_view_m_plus_2_is_applied() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.run(3_000_000);
    cluster.restart_with(0, |start| start.record = StoredRecord::Missing);
    let mut fenced_above = None;
    for _ in 0..60 {
        cluster.run(200_000);
        let record = cluster.nodes[0].record.clone().unwrap();
        let newest = cluster.nodes[0].delivered.last().map_or(View::ZERO, |header| header.view);
        match record.state {
            RecordState::Lost => {}
            RecordState::Fenced => {
                assert!(newest <= record.fence, "the node is still fenced after applying view {newest}")
            }
            RecordState::Intact => fenced_above = Some((newest, record.fence)),
        }
    }
    let (newest, fence) = fenced_above.expect("the fence is lifted");
    assert!(newest > fence && fence > View::ZERO);
}

#[test]
fn r15_replica_stays_fenced_when_a_block_of_view_m_or_m_plus_1_is_applied() {
    let mut replica = replica_with_lost_record();
    for author in 1..4 {
        let signed = report(&replica, author, 1);
        receive_report(&mut replica, author, &signed);
    }
    assert_eq!(replica.record.as_ref().unwrap().fence, View::new(2));
    let forge = Forge::new(4);
    let chain = forge.chain(3);
    replica.receive_chain(&forge, &chain);
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &chain[2].header)));
    // The replica leads view 4. The QC of its block decides the block of view 3, which is m + 2.
    replica.input(Input::Timer(Timer::IdleBlock(Epoch::ZERO, View::new(4))));
    let own = replica.proposals().pop().unwrap().header;
    (1..4).for_each(|author| replica.receive_vote(&forge.vote(author, &own)));
    assert_eq!(replica.decided(), [1, 2, 3]);
    let mut newest = DecisionHash(common::CHAIN.0);
    for (block, state) in chain.iter().zip([RecordState::Fenced, RecordState::Fenced, RecordState::Intact]) {
        newest = replica.execute(&block.header, newest, None).hash();
        assert_eq!(replica.record.as_ref().unwrap().state, state, "view {}", block.header.view);
    }
}
