//! Tests that runs are deterministic, and that the regression seeds pass.

use cybermesh_sim::plan::named;
use cybermesh_sim::properties::RunStatus;
use cybermesh_sim::run::{Options, Outcome, run};

/// The plans and seeds that once exposed a bug in the core or the simulator.
const REGRESSION_SEEDS: &[(&str, u64)] = &[
    // A restarted node attested more than 16 uncertified results at once.
    ("batches-expire", 13),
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
    // A restarted node packed an item again while it executed the reloaded batch that contained the
    // item.
    ("generic", 28),
    // A node restarts after its batch has expired, and before it has packed the items again.
    ("batches-expire", 5050),
    // A snapshot takes a node back to an epoch before its record's, in which the node attests
    // nothing.
    ("pruned-reconfigure", 7),
    // A snapshot makes an own batch too old, and pruning deletes it. The client has to submit its
    // item again.
    ("pruned-reconfigure", 414),
    // A removed validator loses its disk, and the others have pruned the blocks that would tell it
    // of its removal.
    ("pruned-reconfigure", 205),
    // A disk fills between the arrival of a block and its write, so the vote leaves 30 s later.
    ("disk-full", 472),
    // A node restarts in the epoch before that of its newest batch, with its clock set back.
    ("generic-epochs", 777),
    // The executor found a batch on disk, and the node requested it after its block was applied.
    ("generic", 1134),
    // A result survives a power cut at all nodes, although no sync of it has returned.
    ("power-cut-unwritten", 2),
];

fn must_pass(outcome: &Outcome, plan: &str) {
    println!(
        "replay: cybermesh-sim run --plan {plan} --seed {} --trace",
        outcome.seed
    );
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
        let (first, second) = (
            run(&plan, 5, Options::default()),
            run(&plan, 5, Options::default()),
        );
        assert_eq!(first.trace, second.trace, "plan {name}");
        let readable = run(
            &plan,
            5,
            Options {
                readable: true,
                ..Options::default()
            },
        );
        assert_eq!(
            first.trace, readable.trace,
            "plan {name}: tracing changes the run"
        );
        let other = run(&plan, 6, Options::default());
        assert_ne!(
            first.trace, other.trace,
            "plan {name}: the seed has no effect"
        );
    }
}

#[test]
fn agents_fall_silent_and_return_while_a_node_restores_their_paths() {
    for seed in 0..3 {
        let outcome = run(&named("agents").unwrap(), seed, Options::default());
        must_pass(&outcome, "agents");
        assert_eq!(outcome.vacuous, None, "seed {seed}");
    }
}

#[test]
fn regression_seeds_pass() {
    for (name, seed) in REGRESSION_SEEDS {
        must_pass(&run(&named(name).unwrap(), *seed, Options::default()), name);
    }
}
