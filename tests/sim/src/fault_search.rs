//! Searches for each planted fault of `faults.toml`, in the binaries that `scripts/planted.sh` has
//! built.
//!
//! A plan that was written for a fault says little about unknown bugs. The search therefore also
//! tries the generic plans, which draw their faults from the seed.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use cybermesh_support::planted::{Detector, VARIABLE, changed_files, faults};

use crate::plan::Plan;
use crate::run::Options;
use crate::sweep::sweep;

/// The plans that target no specific planted fault.
const GENERIC_PLANS: &str = "generic,generic-epochs,twins-drawn,crash-everywhere";
/// The number of seeds within which a fault's own plan must find it.
const TARGETED_SEEDS: u64 = 64;

/// Applies all faults to a copy of the sources.
pub fn plant(copy: &Path) -> Result<(), String> {
    if copy.join(".git").exists() {
        return Err(format!("{} is a clone; name a copy", copy.display()));
    }
    for (file, text) in changed_files(copy).map_err(|findings| findings.join("\n"))? {
        fs::write(copy.join(&file), text).map_err(|error| format!("{file}: {error}"))?;
    }
    Ok(())
}

/// Returns the plan, the seed and the property of the first run that violates `property`, or any
/// property.
#[must_use]
pub fn first_violation(plans: &[Plan], seeds: u64, property: Option<&str>) -> Option<String> {
    // The rounds start small and double, because the right plan finds most faults within a few
    // seeds.
    let (mut from, mut step) = (0, 2);
    while from < seeds {
        for plan in plans {
            for outcome in sweep(plan, from, step.min(seeds - from), Options::default()).failures {
                if let Some(violation) = outcome.violation
                    && property.is_none_or(|property| property == violation.property)
                {
                    let (plan, seed) = (&plan.name, outcome.seed);
                    return Some(format!("{plan} {seed} {}", violation.property));
                }
            }
        }
        (from, step) = (from + step, step * 2);
    }
    None
}

/// Switches each fault on in turn, or `only` one, and prints what has found it. Returns whether
/// all detectors found their faults, and the generic plans at least half of them.
pub fn search(binaries: &Path, only: Option<&str>, generic_seeds: u64) -> Result<bool, String> {
    let mut faults = faults();
    faults.retain(|name, _| only.is_none_or(|only| only == name));
    if faults.is_empty() {
        return Err("tests/sim/faults.toml has no such fault".into());
    }

    let (mut missed, mut simulated, mut generic) = (Vec::new(), 0, 0);
    let mut untried = Vec::new();
    for (name, fault) in &faults {
        println!("{name}: {}", fault.about);
        let planted = Planted { binaries, name };
        for detector in &fault.found_by {
            let found = match detector {
                Detector::Plan { plan, property } => {
                    simulated += 1;
                    generic += u64::from(planted.simulate_generic(generic_seeds)?);
                    planted.simulate(plan, property)?
                }
                Detector::Model { model } => planted.check_model(model)?,
                Detector::Scenario { scenario } => {
                    println!("    not tried here; run the scenario {scenario}");
                    untried.push(name.as_str());
                    true
                }
            };
            if !found {
                missed.push(name.as_str());
            }
        }
    }

    println!("generic plans found {generic} of {simulated}");
    if !missed.is_empty() {
        println!("result: fail faults: missed {}", missed.join(", "));
        return Ok(false);
    }
    if only.is_none() && generic * 2 < simulated {
        println!("result: fail faults: generic plans found fewer than half");
        return Ok(false);
    }
    let found = faults.len() - untried.len();
    println!(
        "result: pass faults: found all {found} that were tried; left to scenarios: {untried:?}"
    );
    Ok(true)
}

/// A planted build with one fault switched on.
struct Planted<'a> {
    binaries: &'a Path,
    name: &'a str,
}

impl Planted<'_> {
    fn simulate(&self, plan: &str, property: &str) -> Result<bool, String> {
        let find = format!("find --plans {plan} --property {property} --seeds {TARGETED_SEEDS}");
        let Some(found) = self.run("cybermesh-sim", &find)? else {
            println!("    MISSED by the plan {plan}, which should violate {property}");
            return Ok(false);
        };
        println!("    own plan      {found}");

        let seed = found.split(' ').nth(1).unwrap_or_default();
        let replay = format!("run --plan {plan} --seed {seed}");
        match self.switched_off().run("cybermesh-sim", &replay)? {
            Some(_) => Ok(true),
            None => Err(format!("{plan} fails with seed {seed} and no fault")),
        }
    }

    fn simulate_generic(&self, seeds: u64) -> Result<bool, String> {
        let find = format!("find --plans {GENERIC_PLANS} --seeds {seeds}");
        let found = self.run("cybermesh-sim", &find)?;
        if let Some(found) = &found {
            println!("    generic plan  {found}");
        }
        Ok(found.is_some())
    }

    fn check_model(&self, options: &str) -> Result<bool, String> {
        let find = format!("find {options}");
        let Some(summary) = self.run("cybermesh-checker", &find)? else {
            println!("    MISSED by the model {options}");
            return Ok(false);
        };
        println!("    model         {summary}");

        match self.switched_off().run("cybermesh-checker", &find)? {
            Some(_) => Err(format!("the model {options} fails with no fault")),
            None => Ok(true),
        }
    }

    /// Returns the control of a search. A change that is wrong even with its switch off would make
    /// every search succeed.
    fn switched_off(&self) -> Self {
        Self { name: "", ..*self }
    }

    /// Runs a program, and returns its output unless it exits with 1.
    fn run(&self, program: &str, arguments: &str) -> Result<Option<String>, String> {
        let program = self.binaries.join(program);
        let output = Command::new(&program)
            .args(arguments.split(' '))
            .env(VARIABLE, self.name)
            .stdin(Stdio::null())
            .output()
            .map_err(|error| format!("{}: {error}", program.display()))?;
        match output.status.code() {
            Some(0) => Ok(Some(String::from_utf8_lossy(&output.stdout).trim().into())),
            Some(1) => Ok(None),
            _ => Err(format!(
                "{} {arguments}: {}\n{}",
                program.display(),
                output.status,
                String::from_utf8_lossy(&output.stderr)
            )),
        }
    }
}
