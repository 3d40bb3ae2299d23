//! Tests that runs are deterministic, that all plans and regression seeds pass, and that planted faults are
//! detected.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use cybermesh_proto::planted::Fault;
use cybermesh_sim::plan::{all, named};
use cybermesh_sim::properties::RunStatus;
use cybermesh_sim::run::{Options, Outcome, run};

/// The plans and seeds that once exposed a bug in the core or the simulator.
const REGRESSION_SEEDS: &[(&str, u64)] = &[
    // Only leaders with low disks got QCs, and their views were never consecutive.
    ("disk-low", 10),
    // A timeout was sent again by its timer before the record that covers it was on disk.
    ("slow-disk", 43),
    ("lossy", 33),
    ("power-cut", 35),
    ("reconfigure-silent", 22),
    // An ended quarantine was overwritten, which changed the leaders of past views.
    ("twin", 38),
    // A slow write released a timeout after its view had ended.
    ("power-cut", 851),
    // Block requests always went to the same few validators.
    ("reconfigure-silent", 240),
    ("reconfigure-silent", 308),
    ("reconfigure-silent", 418),
    // A conflicting timeout of the previous view did not become evidence.
    ("twins-all", 2489),
    ("twins-all", 3867),
    // A removed validator received no messages, and never learned the outcome of its transaction.
    ("reconfigure-silent", 11),
    // A restarted node packed an item again while it executed the reloaded batch that contained the item.
    ("generic", 28),
    // A node restarts after its batch has expired, and before it has packed the items again.
    ("batches-expire", 5050),
];

fn must_pass(outcome: &Outcome, plan: &str) {
    println!("replay: cybermesh-sim run --plan {plan} --seed {} --trace", outcome.seed);
    assert_eq!(
        outcome.status,
        RunStatus::Pass,
        "plan {plan}, seed {}: {:?}",
        outcome.seed,
        outcome.violation
    );
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for name in ["generic", "reconfigure", "crash-random"] {
        let plan = named(name).unwrap();
        let (first, second) = (run(&plan, 5, Options::default()), run(&plan, 5, Options::default()));
        assert_eq!(first.trace, second.trace, "plan {name}");
        let readable = run(&plan, 5, Options { readable: true, ..Options::default() });
        assert_eq!(first.trace, readable.trace, "plan {name}: tracing changes the run");
        let other = run(&plan, 6, Options::default());
        assert_ne!(first.trace, other.trace, "plan {name}: the seed has no effect");
    }
}

#[test]
fn every_plan_passes_on_its_first_seeds() {
    for plan in all().unwrap() {
        for seed in 0..3 {
            must_pass(&run(&plan, seed, Options::default()), &plan.name);
        }
    }
}

#[test]
fn regression_seeds_pass() {
    for (name, seed) in REGRESSION_SEEDS {
        must_pass(&run(&named(name).unwrap(), *seed, Options::default()), name);
    }
}

/// Each planted fault with the plan that targets it, the number of seeds, and the property that must be
/// violated.
const PLANTED: &[(Fault, &str, u64, &str)] = &[
    (Fault::VoteBeforePersist, "calm", 1, "persist-then-release"),
    (Fault::PayloadNotDurable, "calm", 1, "payload-is-durable"),
    (Fault::QuorumTooSmall, "calm", 3, "certificate-has-a-quorum"),
    (Fault::TimeoutSkipsLock, "lossy", 5, "timeouts-claim-the-lock"),
    (Fault::AncestorsOutOfOrder, "lossy", 5, "heights-are-dense"),
    (Fault::ExclusionUncapped, "lossy", 5, "at-most-f-are-left-out"),
    (Fault::OrderingUnbounded, "slow-executor", 3, "ordering-is-bounded"),
    (Fault::SetFromUndecided, "reconfigure", 3, "epoch-begins-certified"),
    (Fault::GenerationBeforeSync, "power-cut", 5, "no-fence-without-cause"),
    (Fault::FoundNotSynced, "kill-then-cut", 5, "synced-records-are-found"),
    (Fault::MarkDroppedEarly, "lost-record", 3, "fence-is-not-lifted-early"),
    (Fault::RejoinVotesAtOnce, "lost-record", 3, "fence-covers-signed-views"),
    (Fault::AttestOnlyLive, "byz-two-selective", 3, "every-applied-height-is-attested"),
    (Fault::NewestAwaited, "slow-straggler", 1, "certification-keeps-up"),
    (Fault::NoLowerTimeBound, "byz-clock-stall", 10, "votes-bound-the-time"),
    (Fault::CompareSignatures, "twin", 3, "evidence-verifies"),
    (Fault::PayloadUnbounded, "byz-stuffer", 3, "payload-is-bounded"),
    (Fault::SystemItemsBehindEvents, "flood", 3, "system-items-have-their-own-batches"),
    (Fault::ItemsReturnTwice, "byz-silent-crash", 3, "items-are-packed-once"),
    (Fault::OrderedForgotten, "calm", 3, "batches-are-ordered-once"),
    (Fault::BatchNumberNotRecovered, "clocks-leap-restart", 1, "batch-numbers-rise"),
    (Fault::AbandonedBatchesRequested, "byz-disk-filler", 2, "abandoned-batches-are-not-requested"),
    (Fault::AbandonedBatchesKept, "byz-disk-filler", 2, "expired-batches-are-deleted"),
    (Fault::DiskQuotaIgnored, "byz-disk-filler", 2, "disk-usage-is-bounded"),
    (Fault::DecidedBatchesChecked, "batches-expire", 2, "decided-batches-skip-the-check"),
    (Fault::DecidedBatchesDeleted, "byz-disk-filler", 2, "ordered-batches-stay-on-disk"),
    (Fault::OnePeerForcesSnapshot, "byz-snapshot-liar", 3, "no-snapshot-without-cause"),
    (Fault::TrickleDelaysSnapshot, "byz-snapshot-liar", 1, "run-completes"),
    (Fault::SnapshotPartUnverified, "byz-snapshot-liar", 3, "snapshots-equal-the-state"),
    (Fault::PruneIgnoresConsensus, "pruned-restarts", 2, "no-honest-node-is-accused"),
    (Fault::SeqUsedAgain, "twins-drawn", 5, "effects-happen-once"),
];

#[test]
fn a_planted_fault_breaks_the_property_it_is_about() {
    let mut missed = Vec::new();
    for (fault, name, seeds, property) in PLANTED {
        let plan = named(name).unwrap();
        let options = Options { fault: Some(*fault), ..Options::default() };
        let found: Vec<_> = (0..*seeds)
            .filter_map(|seed| run(&plan, seed, options).violation.map(|violation| violation.property))
            .collect();
        if !found.contains(property) {
            missed.push((fault, name, property, found));
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}
