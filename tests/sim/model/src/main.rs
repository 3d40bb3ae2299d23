//! `cybermesh-checker` checks bounded models, and prints a table of results with counterexamples.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use cybermesh_checker::run::{Outcome, explore};
use cybermesh_checker::setting::{Expected, Setting};
use cybermesh_checker::worlds;

/// Explores every schedule of bounded models of the consensus core.
#[derive(Parser)]
#[command(name = "cybermesh-checker", version)]
struct Arguments {
    /// Explore more views and validators, which takes about eight minutes.
    #[arg(long)]
    deep: bool,
    /// Check only the models whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Search one model for a violation, which a planted fault should cause.
    Find {
        /// The number of validators.
        #[arg(long, default_value_t = 4)]
        validators: usize,
        /// The index of the Byzantine validator.
        #[arg(long)]
        byzantine: usize,
        /// The number of views.
        #[arg(long)]
        views: u8,
        /// Accept only a fork, and no other violation.
        #[arg(long)]
        fork: bool,
    },
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match arguments.command {
        Some(Command::Find {
            validators,
            byzantine,
            views,
            fork,
        }) => find(&Setting {
            expected: if fork {
                Expected::Fork
            } else {
                Expected::Broken
            },
            ..Setting::new(validators, &[byzantine], views)
        }),
        None => check(&arguments),
    }
}

fn find(world: &Setting) -> ExitCode {
    let outcome = explore(world);
    println!("{}: {}", world.name, outcome.summary());
    if outcome.passed() && !outcome.schedule.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn check(arguments: &Arguments) -> ExitCode {
    let all = if arguments.deep {
        worlds::deep()
    } else {
        worlds::short()
    };
    let chosen = all
        .into_iter()
        .filter(|world| world.name.contains(&arguments.only));
    let (mut passed, mut failed, mut states) = (0_usize, 0_usize, 0_usize);
    println!(
        "{:<58} {:>9} {:>7} {:>5} {:>8}  result",
        "world", "states", "cores", "steps", "time"
    );
    for world in chosen {
        let outcome = explore(&world);
        print(&outcome);
        states += outcome.states;
        if outcome.passed() {
            passed += 1
        } else {
            failed += 1
        }
    }
    if failed == 0 && passed > 0 {
        println!("result: pass model: {passed} worlds as expected, {states} states");
        return ExitCode::SUCCESS;
    }
    println!(
        "result: fail model: {failed} of {} worlds not as expected",
        passed + failed
    );
    ExitCode::FAILURE
}

fn print(outcome: &Outcome) {
    let world = &outcome.setting;
    let extent = if outcome.complete {
        "all schedules"
    } else {
        "depth-limited"
    };
    let expected = match (outcome.passed(), world.expected) {
        (false, _) => "NOT AS EXPECTED: ",
        (true, Expected::Safe | Expected::Unbroken) => "",
        (true, Expected::Fork | Expected::Broken) => "as expected: ",
    };
    let seconds = outcome.took.as_secs_f64();
    println!(
        "{:<58} {:>9} {:>7} {:>5} {seconds:>7.1}s  {expected}{} ({extent})",
        world.name,
        outcome.states,
        outcome.locals,
        outcome.depth,
        outcome.summary()
    );
    for line in &outcome.schedule {
        println!("     {line}");
    }
}
