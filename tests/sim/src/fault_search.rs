//! Searches for a plan and seed that detect a planted fault.
//!
//! Detection by a purpose-built plan says little about unknown bugs. The search therefore runs twice: with
//! all plans, and with only the generic plans that draw their faults from the seed.

use std::fmt;

use cybermesh_proto::planted::Fault;

use crate::plan::Plan;
use crate::run::Options;
use crate::sweep::sweep;

/// The plans that target no specific planted fault.
const GENERIC_PLANS: [&str; 3] = ["generic", "twins-drawn", "crash-everywhere"];

/// The result of the search for one planted fault.
#[derive(Debug)]
pub struct FaultSearch {
    /// The planted fault.
    pub fault: Fault,
    /// The first detection by any plan.
    pub first: Option<Detection>,
    /// The first detection by a generic plan.
    pub generic: Option<Detection>,
}

/// A run that violated a property.
#[derive(Debug)]
pub struct Detection {
    /// The name of the plan.
    pub plan: String,
    /// The seed of the run.
    pub seed: u64,
    /// The violated property.
    pub property: &'static str,
}

/// Searches for a planted fault with up to `seeds` seeds per plan.
#[must_use]
pub fn search(plans: &[Plan], fault: Fault, seeds: u64) -> FaultSearch {
    let generic_plans: Vec<_> =
        plans.iter().filter(|plan| GENERIC_PLANS.contains(&plan.name.as_str())).collect();
    let all: Vec<_> = plans.iter().collect();
    FaultSearch { fault, first: first(&all, fault, seeds), generic: first(&generic_plans, fault, seeds) }
}

fn first(plans: &[&Plan], fault: Fault, seeds: u64) -> Option<Detection> {
    let options = Options { fault: Some(fault), ..Options::default() };
    // The rounds start small and double, because the right plan detects most faults within a few seeds.
    let (mut from, mut step) = (0, 4);
    while from < seeds {
        for plan in plans {
            let row = sweep(plan, from, step.min(seeds - from), options);
            if let Some(outcome) = row.failures.first() {
                let property = outcome.violation.as_ref().map_or("", |violation| violation.property);
                return Some(Detection { plan: plan.name.clone(), seed: outcome.seed, property });
            }
        }
        (from, step) = (from + step, step * 2);
    }
    None
}

impl fmt::Display for FaultSearch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = format!("{:?}", self.fault);
        match &self.first {
            Some(found) => {
                let Detection { plan, seed, property } = found;
                write!(formatter, "{name:<26} {plan:<28} {seed:>5}  {property:<36}")?;
            }
            None => write!(formatter, "{name:<26} {:<28} {:>5}  {:<36}", "missed", "", "")?,
        }
        match &self.generic {
            Some(found) => write!(formatter, " {} {} ({})", found.plan, found.seed, found.property),
            None => write!(formatter, " -"),
        }
    }
}
