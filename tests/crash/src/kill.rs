//! Kills without a loss of power: at random moments, and at every numbered write point.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use cybermesh_fixtures::rng::Rng;
use cybermesh_state::failpoints::Failpoint;
use tempfile::TempDir;

use crate::acks::{Ack, Acks};
use crate::check::check;
use crate::child::POISONED_LINE;
use crate::process::{ChildRun, Kill};
use crate::{CrashError, ensure};

/// A folder lives through so many rounds.
const ROUNDS_PER_DIRECTORY: u64 = 20;
/// Heights of a child that nobody kills.
const HEIGHTS: u64 = 40;

/// 1.1 MiB in blocks of 512 bytes, as `ulimit` of a POSIX shell counts.
const FILE_BLOCKS_MAX: u64 = 2250;

/// What a run of rounds came to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// Rounds that ended as they were to.
    pub rounds: u64,
    /// Promises held against what was left.
    pub acks: u64,
    /// How often each write point ended a process.
    pub failpoints: BTreeMap<u8, u64>,
}

/// One folder with what was promised about it.
struct Installation {
    directory: TempDir,
    seed: u64,
    acks: Acks,
    rounds: u64,
}

impl Installation {
    fn new(seed: u64) -> Result<Self, CrashError> {
        Ok(Self { directory: TempDir::new()?, seed, acks: Acks::default(), rounds: 0 })
    }
}

/// Kills so many times. Every third time at a write point, by turns.
pub fn run(kills: u64, seed: u64) -> Result<Summary, CrashError> {
    let mut random = Rng::new(seed);
    let mut summary = Summary::default();
    let mut installation = Installation::new(seed)?;
    for round in 0..kills {
        let point =
            round.is_multiple_of(3).then(|| Failpoint::ALL[(round / 3) as usize % Failpoint::ALL.len()]);
        let first_boot = matches!(point, Some(Failpoint::DirectorySynced | Failpoint::MarkerRemoved));
        if first_boot || installation.rounds == ROUNDS_PER_DIRECTORY {
            installation = Installation::new(seed ^ round)?;
        }
        installation.rounds += 1;
        let before = installation.acks;
        match point {
            Some(point) => at_point(&mut installation, point, first_boot, &mut random, &mut summary)?,
            None => at_random(&mut installation, &mut random)?,
        }
        let checked = check(installation.directory.path(), installation.seed, &installation.acks);
        let after = checked.map_err(|error| preserve_directory(&mut installation, round, seed, error))?;
        summary.acks += after.sum() - before.sum();
        installation.acks = after;
        summary.rounds += 1;
    }
    let missed: Vec<_> =
        Failpoint::ALL.iter().filter(|point| !summary.failpoints.contains_key(&(**point as u8))).collect();
    let enough = kills < 3 * Failpoint::ALL.len() as u64 || missed.is_empty();
    ensure(enough, || format!("write points that ended no process: {missed:?}"))?;
    Ok(summary)
}

/// The folder of a broken promise stays to be looked at.
fn preserve_directory(
    installation: &mut Installation,
    round: u64,
    seed: u64,
    error: CrashError,
) -> CrashError {
    installation.directory.disable_cleanup(true);
    let path = installation.directory.path().display();
    CrashError::Violation(format!(
        "round {round} of seed {seed}, {:?}, folder {path}: {error}",
        installation.acks
    ))
}

fn at_point(
    installation: &mut Installation,
    point: Failpoint,
    first_boot: bool,
    random: &mut Rng,
    summary: &mut Summary,
) -> Result<(), CrashError> {
    let times = if first_boot { 1 } else { 1 + random.below(5) };
    let chosen = format!("{}:{times}", point as u8);
    let run = ChildRun {
        directory: installation.directory.path(),
        seed: installation.seed,
        heights: HEIGHTS,
        variables: &[("CYBERMESH_FAILPOINT", chosen)],
        kill: Kill::Never,
    };
    let status = run.run(&mut installation.acks)?;
    // A child that came to its last height first ended well.
    if !status.success() {
        ensure(status.code().is_none(), || format!("the child failed: {status}"))?;
        *summary.failpoints.entry(point as u8).or_insert(0) += 1;
    }
    Ok(())
}

/// Files cannot grow any more: the first write that fails must be the last one, and nothing promised before is lost.
pub fn failed_write(seed: u64) -> Result<Acks, CrashError> {
    let installation = Installation::new(seed)?;
    // Buffers that never fill, so that it is the log of the state store that cannot grow; the record's second slot just fits.
    let run = format!("ulimit -f {FILE_BLOCKS_MAX}; trap '' XFSZ; exec \"$0\" full \"$1\" \"$2\"");
    let mut command = Command::new("sh");
    command
        .args(["-c", &run])
        .arg(std::env::current_exe()?)
        .arg(installation.directory.path())
        .arg(seed.to_string());
    let output = command.output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let mut acks = Acks::default();
    stdout.lines().filter_map(Ack::read).for_each(|ack| acks.add(ack));
    ensure(stdout.ends_with(&format!("{POISONED_LINE}\n")), || {
        format!("{stdout}{}", String::from_utf8_lossy(&output.stderr))
    })?;
    check(installation.directory.path(), seed, &acks)
}

fn at_random(installation: &mut Installation, random: &mut Rng) -> Result<(), CrashError> {
    let lines = random.below(25);
    let delay = Duration::from_micros(random.below(8_000));
    let run = ChildRun {
        directory: installation.directory.path(),
        seed: installation.seed,
        heights: u64::MAX,
        variables: &[],
        kill: Kill::After(lines, delay),
    };
    run.run(&mut installation.acks)?;
    Ok(())
}
