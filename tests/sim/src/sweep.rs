//! Runs a plan with many seeds on all cores.
//!
//! A passing run is *vacuous* if it has too few decisions or misses the plan's injections. A
//! vacuous run does not count, and another seed replaces it. A plan fails if more than about half
//! of its runs are vacuous.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use cybermesh_consensus::coverage::RULES;

use crate::plan::Plan;
use crate::properties::RunStatus;
use crate::run::{Options, Outcome, run};

/// The totals of one plan.
#[derive(Debug, Default)]
pub struct Row {
    /// The name of the plan.
    pub plan: String,
    /// The required number of non-vacuous runs.
    pub wanted: u64,
    /// The number of runs.
    pub seeds: u64,
    /// The number of runs that passed and were not vacuous.
    pub pass: u64,
    /// The number of vacuous runs.
    pub vacuous: u64,
    /// The total number of decisions.
    pub decisions: u64,
    /// The total number of views.
    pub views: u64,
    /// The total injections by kind.
    pub injected: BTreeMap<&'static str, u64>,
    /// The total alarms, refusals and misbehaviour reports by kind.
    pub noted: BTreeMap<String, u64>,
    /// The total hit count of each rule.
    pub reached: [u64; RULES],
    /// Runs that failed, by seed.
    pub failures: Vec<Outcome>,
    /// The reason why the first vacuous run did not count.
    pub why_vacuous: Option<String>,
}

/// Runs seeds from `first` until `count` runs are not vacuous.
#[must_use]
pub fn sweep(plan: &Plan, first: u64, count: u64, options: Options) -> Row {
    let (next, counted) = (AtomicU64::new(first), AtomicU64::new(0));
    let most = first + 2 * count + 4;
    let row = Mutex::new(Row {
        plan: plan.name.clone(),
        wanted: count,
        ..Row::default()
    });
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    // Each run is counted in advance, and a vacuous run is subtracted again.
                    if counted.fetch_add(1, Ordering::SeqCst) >= count {
                        counted.fetch_sub(1, Ordering::SeqCst);
                        return;
                    }
                    let seed = next.fetch_add(1, Ordering::SeqCst);
                    if seed >= most {
                        return;
                    }
                    let outcome = run(plan, seed, options);
                    if outcome.vacuous.is_some() {
                        counted.fetch_sub(1, Ordering::SeqCst);
                    }
                    row.lock().expect("the lock is not poisoned").count(outcome);
                }
            });
        }
    });
    let mut row = row.into_inner().expect("all threads have ended");
    row.failures.sort_by_key(|outcome| outcome.seed);
    row
}

impl Row {
    fn count(&mut self, outcome: Outcome) {
        self.seeds += 1;
        self.decisions += outcome.decisions;
        self.views += outcome.views;
        for (kind, count) in &outcome.injected {
            *self.injected.entry(kind).or_default() += count;
        }
        for (kind, count) in &outcome.noted {
            *self.noted.entry(kind.clone()).or_default() += count;
        }
        for (sum, count) in self.reached.iter_mut().zip(outcome.reached) {
            *sum += count;
        }
        match (outcome.status, &outcome.vacuous) {
            (RunStatus::Pass, None) => self.pass += 1,
            (RunStatus::Pass, Some(why)) => {
                self.vacuous += 1;
                self.why_vacuous
                    .get_or_insert_with(|| format!("seed {}: {why}", outcome.seed));
            }
            (RunStatus::Diverged | RunStatus::NoProgress, _) => self.failures.push(outcome),
        }
    }

    /// Returns whether no run failed and enough runs counted.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.failures.is_empty() && self.pass >= self.wanted
    }

    /// Adds another row's totals.
    pub fn add(&mut self, other: &Self) {
        (self.seeds, self.pass) = (self.seeds + other.seeds, self.pass + other.pass);
        (self.decisions, self.views) = (self.decisions + other.decisions, self.views + other.views);
        self.vacuous += other.vacuous;
        for (sum, count) in self.reached.iter_mut().zip(other.reached) {
            *sum += count;
        }
    }

    /// Formats the hit counts of R1 to R18 as table cells.
    #[must_use]
    pub fn rules(&self) -> String {
        self.reached
            .iter()
            .skip(1)
            .map(|count| format!("{:>7}", short(*count)))
            .collect()
    }

    /// Formats the injection counts as one table cell.
    #[must_use]
    pub fn injections(&self) -> String {
        let noted = self
            .noted
            .iter()
            .filter(|(kind, _)| !kind.starts_with("refused"));
        let cells = self
            .injected
            .iter()
            .map(|(kind, count)| format!("{kind} {count}"))
            .chain(noted.map(|(kind, count)| format!("[{kind}] {count}")));
        cells.collect::<Vec<_>>().join(", ")
    }
}

fn short(count: u64) -> String {
    match count {
        0..10_000 => count.to_string(),
        10_000..10_000_000 => format!("{}k", count / 1_000),
        _ => format!("{}M", count / 1_000_000),
    }
}
