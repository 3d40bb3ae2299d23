//! Runs one plan with one seed.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cybermesh_consensus::coverage::{RULES, take_reached};
use cybermesh_proto::Digest;

use crate::plan::Plan;
use crate::properties::{RunStatus, Violation};
pub use crate::world::Options;
use crate::world::World;

/// The result and statistics of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The overall result.
    pub status: RunStatus,
    /// The first violation.
    pub violation: Option<Violation>,
    /// The expectation of the plan that the run missed, if any. Such a run does not count.
    pub vacuous: Option<String>,
    /// The number of applied heights.
    pub decisions: u64,
    /// The newest view of the newest epoch.
    pub views: u64,
    /// The number of epoch changes.
    pub epochs: u64,
    /// The number of injected faults, by kind.
    pub injected: BTreeMap<&'static str, u64>,
    /// The counts of alarms, refusals and misbehaviour reports.
    pub noted: BTreeMap<String, u64>,
    /// The hit count of each rule.
    pub reached: [u64; RULES],
    /// The number of simulator events.
    pub events: u64,
    /// Virtual time in µs.
    pub time_us: u64,
    /// The hash of the trace.
    pub trace: Digest,
    /// The readable trace, if it was asked for.
    pub lines: Vec<String>,
}

/// Runs a plan with a seed, in this thread.
#[must_use]
pub fn run(plan: &Plan, seed: u64, options: Options) -> Outcome {
    take_reached();
    let mut world = World::new(plan, seed, options);
    // A panic in the code under test becomes a violation, so that its seed is reported.
    let ended = catch_unwind(AssertUnwindSafe(|| world.run()));
    if let Err(panic) = ended {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let what = text.unwrap_or_else(|| "no message".to_owned());
        world
            .env
            .checker
            .report(RunStatus::Diverged, "nothing-panics", None, what);
    }
    let env = &world.env;
    let violation = env.checker.first_violation().cloned();
    let (height, (epoch, view)) = (env.checker.height(), env.checker.reached().1);
    let mut outcome = Outcome {
        seed,
        status: violation
            .as_ref()
            .map_or(RunStatus::Pass, |violation| violation.status),
        violation,
        vacuous: None,
        decisions: height.get(),
        views: view.get(),
        epochs: epoch.get(),
        injected: env.injected.clone(),
        noted: env.checker.noted.clone(),
        reached: take_reached(),
        events: world.events,
        time_us: env.now,
        trace: env.trace.hash(),
        lines: env.trace.lines().to_vec(),
    };
    outcome.vacuous = vacuous(plan, &outcome);
    outcome
}

/// The minimum number of decisions for a run to count.
const DECISIONS_MIN: u64 = 20;

fn vacuous(plan: &Plan, outcome: &Outcome) -> Option<String> {
    if outcome.status != RunStatus::Pass {
        return None;
    }
    let least = plan.expect.decisions.max(DECISIONS_MIN);
    if outcome.decisions < least && !plan.is_exhaustive() {
        return Some(format!("{} decisions of {least}", outcome.decisions));
    }
    let count = |kind: &str| {
        let injected = outcome.injected.get(kind).copied().unwrap_or_default();
        injected + outcome.noted.get(kind).copied().unwrap_or_default()
    };
    let missing = plan
        .expect
        .injected
        .iter()
        .find(|(kind, least)| count(kind) < **least);
    missing.map(|(kind, least)| format!("{kind}: {} of {least}", count(kind)))
}
