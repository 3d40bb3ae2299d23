//! Tests of the leader's pace, of empty blocks and of the short timers (R13).

use std::time::Duration;

use cybermesh_consensus::{Config, Effect, Execution, Input, Load, Start, Timer};
use cybermesh_proto::consensus::Header;
use cybermesh_proto::{Epoch, TimeUs, View};

use crate::common::forge::{Forge, Replica};
use crate::common::{Cluster, Fake, GENESIS, batch, first_start};

/// The view that validator 0 leads.
const VIEW: View = View::new(4);

/// Returns the leader of view 4, which executes a certified block of view 3 with payload. The leader knows the
/// TC of view 2, and its clock shows the block's timestamp.
fn leader_above_payload() -> (Forge, Replica, Header) {
    let forge = Forge::new(4);
    let mut replica = Replica::of(Start { config: Config::default(), ..first_start(4, 0) }, 0);
    let third = forge.ordering(3, &forge.root_qc(), Some(forge.tc(2, &[forge.root_qc()])), batch(1, 1));
    replica.now = third.header.time_us.get();
    replica.receive_certified(&forge, &third);
    (forge, replica, third.header)
}

/// Returns the lengths in ms with which a timer was started.
fn scheduled(replica: &Replica, timer: Timer) -> Vec<u128> {
    let lengths = replica.other.iter().filter_map(|effect| match effect {
        Effect::Schedule(one, length) if *one == timer => Some(length.as_millis()),
        _ => None,
    });
    lengths.collect()
}

/// Returns the ms for which a leader waits with payload that arrives `idle_ms` after the parent's timestamp.
fn wait_ms(execution_ms: u64, idle_ms: u64) -> Option<u128> {
    let (forge, mut replica, third) = leader_above_payload();
    replica.stuck = Some(|effect| matches!(effect, Effect::Build(_)));
    replica.finish(forge.first_execution(&third), Duration::from_millis(execution_ms));
    replica.now += idle_ms * 1000;
    replica.input(Input::PayloadAvailable(true));
    let builds = |replica: &Replica| replica.other.iter().any(|effect| matches!(effect, Effect::Build(_)));
    let pace = Timer::Pace(Epoch::ZERO, VIEW);
    let wait = scheduled(&replica, pace).pop();
    assert_eq!(builds(&replica), wait.is_none());
    replica.input(Input::Timer(pace));
    assert!(builds(&replica));
    wait
}

#[test]
fn r13_pace_is_four_executions_within_20_and_100_ms() {
    assert_eq!([1, 10, 50].map(|execution_ms| wait_ms(execution_ms, 0)), [Some(20), Some(40), Some(100)]);
}

#[test]
fn r13_pace_counts_from_the_parent_so_an_idle_cluster_does_not_wait() {
    assert_eq!([wait_ms(1, 5), wait_ms(1, 20), wait_ms(50, 100)], [Some(15), None, None]);
}

/// Passes a load to a replica, and returns its pace in µs.
fn pace_us(replica: &mut Replica, busy_percent: u32, events_per_s: u32) -> u32 {
    replica.input(Input::Load(Load { busy_percent, events_per_s }));
    replica.core.pace().as_micros().try_into().unwrap()
}

/// Returns the pace in ms after a long time under one load.
fn settled_ms(replica: &mut Replica, busy_percent: u32, events_per_s: u32) -> u32 {
    (0..30).map(|_| pace_us(replica, busy_percent, events_per_s)).fold(0, |_, newest| newest / 1000)
}

#[test]
fn r13_pace_grows_to_100_ms_as_the_cores_fill_and_returns_when_they_are_idle() {
    let (_, mut replica, _) = leader_above_payload();
    let paces = [0, 65, 90, 95, u32::MAX, 30].map(|busy| settled_ms(&mut replica, busy, 3000));
    assert_eq!(paces, [50, 50, 60, 100, 100, 50]);
}

#[test]
fn r13_pace_grows_to_200_ms_only_under_heavy_load_on_full_cores() {
    let (_, mut replica, _) = leader_above_payload();
    let loads = [(100, 3000), (100, 3750), (85, 4500), (100, u32::MAX), (80, 20_000), (50, 20_000)];
    assert_eq!(
        loads.map(|(busy, events)| settled_ms(&mut replica, busy, events)),
        [100, 150, 200, 200, 80, 50]
    );
}

/// Returns the timeout in ms of a view whose work appears after these measurements.
fn timeout_ms(loads: impl IntoIterator<Item = (u32, u32)>) -> u128 {
    let mut replica = Replica::of(Start { config: Config::default(), ..first_start(4, 0) }, 0);
    for (busy_percent, events_per_s) in loads {
        replica.input(Input::Load(Load { busy_percent, events_per_s }));
    }
    replica.input(Input::PayloadAvailable(true));
    scheduled(&replica, Timer::BusyView(Epoch::ZERO, replica.core.view())).pop().unwrap()
}

#[test]
fn r13_view_timeout_follows_the_decided_rate_and_never_the_own_cores() {
    for busy in [0, 100] {
        let timeouts = [0, 3000, 3375, 3750, u32::MAX].map(|events| timeout_ms([(busy, events); 30]));
        assert_eq!(timeouts, [400, 400, 600, 800, 800]);
    }
    assert_eq!(timeout_ms([(100, u32::MAX); 2]), 400, "a burst does not count");
    assert_eq!(timeout_ms([(100, u32::MAX); 30].into_iter().chain([(100, 0); 3])), 400);
}

#[test]
fn r13_leader_with_full_cores_waits_100_ms_although_its_execution_is_fast() {
    let (forge, mut replica, third) = leader_above_payload();
    replica.finish(forge.first_execution(&third), Duration::from_millis(1));
    settled_ms(&mut replica, 100, 3000);
    replica.input(Input::PayloadAvailable(true));
    assert_eq!(scheduled(&replica, Timer::Pace(Epoch::ZERO, VIEW)), [100]);
}

#[test]
fn r13_work_that_decides_few_events_cannot_slow_the_chain() {
    let (_, mut replica, _) = leader_above_payload();
    let paces = [0, 600, 1800, 3000].map(|events_per_s| settled_ms(&mut replica, 100, events_per_s));
    assert_eq!(paces, [20, 50, 60, 100]);
}

#[test]
fn r13_pace_settles_without_overshoot_although_blocks_cause_much_of_the_load() {
    for (blocks_percent, events_percent) in [(50, 40), (50, 70), (100, 20), (100, 60)] {
        let (_, mut replica, _) = leader_above_payload();
        let mut paces = vec![20_000];
        for round in 0..40 {
            let busy = events_percent + blocks_percent * 20_000 / paces[round];
            paces.push(pace_us(&mut replica, busy.min(100), 3000));
        }
        // The load is measured in whole percent, so the pace may still move a little.
        let last = paces[40];
        assert!(last > 25_000 && paces.iter().all(|pace| *pace < last + last / 20), "{paces:?}");
        assert!(paces[16..].iter().all(|pace| *pace > last - last / 20), "{paces:?}");
    }
}

#[test]
fn r13_empty_block_follows_undecided_payload_at_once_only_after_a_tc_of_its_view() {
    let (forge, mut replica, _) = leader_above_payload();
    assert_eq!(replica.proposals(), []);
    assert_eq!(scheduled(&replica, Timer::Propose(Epoch::ZERO, VIEW)), [100]);
    replica.receive_tc(forge.tc(3, &[forge.root_qc()]));
    assert_eq!(replica.proposals().len(), 1);
}

#[test]
fn r13_short_timers_have_no_effect_once_nothing_waits() {
    for (is_decided, statements) in [(false, 1), (true, 0)] {
        let (_, mut replica, third) = leader_above_payload();
        let decision = replica.execute(&third, GENESIS, None);
        if is_decided {
            (1..3).for_each(|author| replica.receive_attestation(author, &decision));
        }
        for timer in [Timer::Propose(Epoch::ZERO, VIEW), Timer::BusyView(Epoch::ZERO, VIEW)] {
            assert_eq!(scheduled(&replica, timer).len(), 1, "{timer:?} is running");
            replica.input(Input::Timer(timer));
        }
        assert_eq!((replica.proposals().len(), replica.timeouts().len()), (statements, statements));
    }
}

#[test]
fn r13_due_time_gets_its_empty_block_only_after_a_pause() {
    let (forge, mut replica, third) = leader_above_payload();
    let due = Some(TimeUs::new(third.time_us.get() + 1000));
    let execution = Execution { due, ..forge.first_execution(&third) };
    let decision = execution.decision.clone();
    replica.finish(execution, Duration::ZERO);
    (1..3).for_each(|author| replica.receive_attestation(author, &decision));

    replica.now += 5000;
    replica.input(Input::Timer(Timer::Due));
    let pause = Timer::Propose(Epoch::ZERO, VIEW);
    assert_eq!((replica.proposals().len(), scheduled(&replica, pause).pop()), (0, Some(100)));
    replica.input(Input::Timer(pause));
    assert_eq!(replica.proposals().len(), 1);
}

#[test]
fn r13_single_event_costs_one_block_and_no_timeout() {
    let mut cluster = Cluster::with_config(4, &Fake, Config::default());
    cluster.deliver();
    cluster.run(5_000_000);
    let before = cluster.nodes[0].core.certified();
    let view = cluster.nodes[0].core.view();
    (0..4).for_each(|at| cluster.nodes[at].payload.push(batch(2, 1)));
    (0..4).for_each(|at| cluster.input(at, Input::PayloadAvailable(true)));
    cluster.deliver();
    assert!(cluster.nodes.iter().all(|node| node.core.certified() == before.next()));
    (0..4).for_each(|at| cluster.input(at, Input::PayloadAvailable(false)));
    cluster.run(5_000_000);
    for node in &cluster.nodes {
        assert_eq!(node.core.view(), view.next());
        assert_eq!(node.record.as_ref().unwrap().last_timeout, None);
    }
}

#[test]
fn r13_only_lasting_load_brings_the_steady_pace() {
    let (_, mut replica, _) = leader_above_payload();
    assert_eq!(settled_ms(&mut replica, 0, 50), 20);
    let paces = [9000, 0, 100, 100, 100, 100].map(|events| pace_us(&mut replica, 0, events) / 1000);
    assert_eq!(paces, [20, 20, 20, 20, 20, 50]);
    assert_eq!(settled_ms(&mut replica, 0, 100), 50);
    assert_eq!([0, 0].map(|events| pace_us(&mut replica, 0, events) / 1000), [50, 20]);
}

#[test]
fn r13_critical_event_shortens_the_steady_pace_once() {
    for (is_urgent_first, timers) in [(true, &[20][..]), (false, &[50, 15])] {
        let (_, mut replica, _) = leader_above_payload();
        settled_ms(&mut replica, 0, 100);
        replica.input(Input::Urgent(is_urgent_first));
        replica.input(Input::PayloadAvailable(true));
        replica.now += 5000;
        for is_urgent in [true, false, true] {
            replica.input(Input::Urgent(is_urgent));
        }
        assert_eq!(scheduled(&replica, Timer::Pace(Epoch::ZERO, VIEW)), timers);
    }
}

#[test]
fn r13_critical_event_does_not_restart_the_wait_above_a_parent_dated_ahead() {
    let (_, mut replica, _) = leader_above_payload();
    settled_ms(&mut replica, 0, 100);
    replica.now -= 5000;
    replica.input(Input::PayloadAvailable(true));
    replica.now += 5000;
    replica.input(Input::Urgent(true));
    assert_eq!(scheduled(&replica, Timer::Pace(Epoch::ZERO, VIEW)), [50, 15]);
}
