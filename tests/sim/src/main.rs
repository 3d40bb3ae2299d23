//! The command line of `cybermesh-sim`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use cybermesh_consensus::coverage::RULES;
use cybermesh_sim::costs;
use cybermesh_sim::fault_search::{first_violation, plant, search};
use cybermesh_sim::keys::Keys;
use cybermesh_sim::plan::{Plan, all, named};
use cybermesh_sim::properties::RunStatus;
use cybermesh_sim::run::{Options, Outcome, run};
use cybermesh_sim::sweep::{Row, sweep};
use cybermesh_sim::twins::exhaustive;

/// The deterministic consensus simulator.
#[derive(Parser)]
#[command(name = "cybermesh-sim", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

/// The options that modify a plan's runs.
#[derive(Args)]
struct RunArgs {
    /// Sign with Ed25519 and ML-DSA-65: a run takes about a hundred times as long.
    #[arg(long)]
    real_keys: bool,
    /// Override the plan's number of validators.
    #[arg(long)]
    nodes: Option<usize>,
}

impl RunArgs {
    fn options(&self, readable: bool) -> Options {
        let keys = if self.real_keys {
            Keys::Real
        } else {
            Keys::Hashed
        };
        Options { readable, keys }
    }

    /// Formats the options for a replay command.
    fn arguments(&self) -> String {
        let nodes = self
            .nodes
            .map_or_else(String::new, |nodes| format!(" --nodes {nodes}"));
        format!(
            "{}{nodes}",
            if self.real_keys { " --real-keys" } else { "" }
        )
    }

    fn shape(&self, mut plan: Plan) -> Plan {
        if let Some(nodes) = self.nodes {
            if plan.nodes.iter().all(|usual| *usual < nodes) {
                // A Byzantine node leads once in n views, so a larger cluster sees fewer attacks
                // than the plan expects.
                for least in plan.expect.injected.values_mut() {
                    *least = 1.min(*least);
                }
            }
            plan.nodes = vec![nodes];
        }
        plan
    }
}

#[derive(Subcommand)]
enum Command {
    /// Run one plan with one seed.
    Run {
        /// The name of a plan, or the path of a plan file.
        #[arg(long)]
        plan: String,
        /// The seed.
        #[arg(long)]
        seed: u64,
        /// Print the trace of the run.
        #[arg(long)]
        trace: bool,
        #[command(flatten)]
        args: RunArgs,
    },
    /// Run each plan with many seeds.
    Sweep {
        /// The number of seeds per plan.
        #[arg(long, default_value_t = 20)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 0)]
        first: u64,
        /// Run only this plan.
        #[arg(long)]
        plan: Option<String>,
        #[command(flatten)]
        args: RunArgs,
    },
    /// Run plans until one violates a property, and print the plan, the seed and the property.
    Find {
        /// The names of the plans, separated by commas.
        #[arg(long, value_delimiter = ',', required = true)]
        plans: Vec<String>,
        /// The maximum number of seeds per plan.
        #[arg(long)]
        seeds: u64,
        /// Ignore the violations of other properties.
        #[arg(long)]
        property: Option<String>,
    },
    /// Apply the planted faults to a copy of the sources.
    Plant {
        /// The directory of the copy.
        copy: PathBuf,
    },
    /// Switch each planted fault on in turn, and report which tests find it.
    Faults {
        /// The directory with the binaries of `scripts/planted.sh`.
        binaries: PathBuf,
        /// The maximum number of seeds per generic plan.
        #[arg(long, default_value_t = 16)]
        seeds: u64,
        /// Search only for this fault.
        #[arg(long)]
        fault: Option<String>,
    },
    /// Run all Twins schedules: one key in two processes, with every two-way partition in each
    /// view.
    Twins {
        /// The number of partitioned views.
        #[arg(long, default_value_t = 2)]
        depth: u64,
        /// Run only the schedule with this number, and print its trace.
        #[arg(long)]
        only: Option<u64>,
        #[command(flatten)]
        args: RunArgs,
    },
    /// Measure the messages, bytes, signatures and delays per decision.
    Costs {
        /// Write docs/internals/consensus-costs.md instead of printing the page.
        #[arg(long)]
        write: bool,
    },
    /// List the plans.
    Plans,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().command {
        Command::Run {
            plan,
            seed,
            trace,
            args,
        } => run_one(&plan, seed, trace, &args),
        Command::Sweep {
            seeds,
            first,
            plan,
            args,
        } => run_sweep(plan.as_deref(), first, seeds, &args),
        Command::Find {
            plans,
            seeds,
            property,
        } => find(&plans, seeds, property.as_deref()),
        Command::Plant { copy } => plant(&copy).map(|()| true),
        Command::Faults {
            binaries,
            seeds,
            fault,
        } => search(&binaries, fault.as_deref(), seeds),
        Command::Twins { depth, only, args } => twins(depth, only, &args),
        Command::Costs { write } => print_costs(write),
        Command::Plans => list(),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

fn find(names: &[String], seeds: u64, property: Option<&str>) -> Result<bool, String> {
    let plans: Result<Vec<_>, _> = names.iter().map(|name| named(name)).collect();
    let found = first_violation(&plans?, seeds, property);
    println!("{}", found.as_deref().unwrap_or("no violation"));
    Ok(found.is_some())
}

fn print_costs(write: bool) -> Result<bool, String> {
    let page = costs::page(&costs::measure_all()?);
    if !write {
        print!("{page}");
        return Ok(true);
    }
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(costs::PATH);
    std::fs::write(&path, page).map_err(|error| format!("{}: {error}", costs::PATH))?;
    println!("written: {}", costs::PATH);
    Ok(true)
}

fn list() -> Result<bool, String> {
    for plan in all()? {
        println!("{:<28} {}", plan.name, plan.about);
    }
    Ok(true)
}

fn run_one(plan: &str, seed: u64, trace: bool, args: &RunArgs) -> Result<bool, String> {
    let plan = args.shape(named(plan)?);
    println!("seed {seed}");
    let outcome = run(&plan, seed, args.options(trace));
    for line in &outcome.lines {
        println!("{line}");
    }
    println!(
        "{} decisions, view {} of epoch {}, {} events, {:.3} s of virtual time",
        outcome.decisions,
        outcome.views,
        outcome.epochs,
        outcome.events,
        outcome.time_us as f64 / 1e6
    );
    println!("injected {:?}, noted {:?}", outcome.injected, outcome.noted);
    println!("trace {}", outcome.trace);
    let good = outcome.status == RunStatus::Pass;
    if !good {
        explain(&plan, &outcome, args);
    }
    let word = if good { "pass" } else { "fail" };
    println!(
        "result: {word} sim: plan {}, seed {seed}, {:?}",
        plan.name, outcome.status
    );
    Ok(good)
}

fn run_sweep(plan: Option<&str>, first: u64, seeds: u64, args: &RunArgs) -> Result<bool, String> {
    let plans = match plan {
        Some(name) => vec![named(name)?],
        None => all()?,
    };
    let plans: Vec<_> = plans.into_iter().map(|plan| args.shape(plan)).collect();
    println!(
        "{seeds} runs per plan from seed {first}; runs with too few decisions or injections do not count"
    );
    println!(
        "{:<28} {:>8} {:>6} {:>6} {:>7} {:>10} {:>10}  injections",
        "plan", "status", "seeds", "pass", "vacuous", "decisions", "views"
    );
    let (mut failed, mut rows, mut sum) = (Vec::new(), Vec::new(), Row::default());
    for plan in &plans {
        let row = sweep(plan, first, seeds, args.options(false));
        print_row(&row);
        sum.add(&row);
        for outcome in row.failures.iter().take(3) {
            explain(plan, outcome, args);
        }
        if !row.is_good() {
            failed.push(plan.name.clone());
        }
        rows.push(row);
    }
    print_rules(&rows, &sum);
    let (runs, decisions) = (sum.pass, sum.decisions);
    if failed.is_empty() {
        println!(
            "result: pass sim: {} plans, {runs} runs that count, {decisions} decisions",
            plans.len()
        );
    } else {
        println!("result: fail sim: {}", failed.join(", "));
    }
    Ok(failed.is_empty())
}

fn twins(depth: u64, only: Option<u64>, args: &RunArgs) -> Result<bool, String> {
    let (plan, schedules) = exhaustive(named("twins-all")?, depth)?;
    if let Some(number) = only {
        let outcome = run(&plan, number, args.options(true));
        for line in &outcome.lines {
            println!("{line}");
        }
        println!(
            "result: sim: twins of depth {depth}, schedule {number}, {:?} {:?}",
            outcome.status, outcome.violation
        );
        return Ok(outcome.status == RunStatus::Pass);
    }
    let row = sweep(&plan, 0, schedules, args.options(false));
    print_row(&row);
    for outcome in row.failures.iter().take(3) {
        explain(&plan, outcome, args);
        println!(
            "    replay this schedule: cybermesh-sim twins --depth {depth} --only {}",
            outcome.seed
        );
    }
    let word = if row.failures.is_empty() {
        "pass"
    } else {
        "fail"
    };
    println!(
        "result: {word} sim: {schedules} twins schedules of depth {depth}, {} failures",
        row.failures.len()
    );
    Ok(row.failures.is_empty())
}

/// Prints the hit count of each rule, which shows the rules that a plan does not exercise.
fn print_rules(rows: &[Row], sum: &Row) {
    let heads: String = (1..RULES)
        .map(|rule| format!("{:>7}", format!("R{rule}")))
        .collect();
    println!("\n{:<28}{heads}", "rule hits");
    for row in rows {
        println!("{:<28}{}", row.plan, row.rules());
    }
    println!("{:<28}{}\n", "all", sum.rules());
}

fn print_row(row: &Row) {
    let status = if row.is_good() { "pass" } else { "FAIL" };
    println!(
        "{:<28} {status:>8} {:>6} {:>6} {:>7} {:>10} {:>10}  {}",
        row.plan,
        row.seeds,
        row.pass,
        row.vacuous,
        row.decisions,
        row.views,
        row.injections()
    );
    if let Some(why) = &row.why_vacuous {
        println!("    vacuous: {why}");
    }
}

fn explain(plan: &Plan, outcome: &Outcome, args: &RunArgs) {
    if let Some(violation) = &outcome.violation {
        let who = violation
            .node
            .map_or_else(String::new, |node| format!(" n{node}"));
        println!(
            "    seed {}: {:?} {}{who}: {}",
            outcome.seed, violation.status, violation.property, violation.detail
        );
    }
    let (plan, seed, args) = (&plan.name, outcome.seed, args.arguments());
    println!("    replay: cybermesh-sim run --plan {plan} --seed {seed} --trace{args}");
}
