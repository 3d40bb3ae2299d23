//! Kills a detector repeatedly that sends its input through the Python SDK. After each kill, the
//! detector gets the whole input again.
//!
//! **Checks**: each line has exactly one event, no stream has a gap, and every event is applied.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;

use cybermesh_harness::{Process, Signal};

use super::gateway_kills::{Report, Written, await_events, await_random_moment};
use crate::error::ensure;
use crate::load::Sent;
use crate::producers::{KafkaProducers, is_applied};
use crate::{Plan, TestCluster, TestError, broker};

/// A kill comes at most 300 ms after new lines, so it meets events that linger and bundles that are
/// on their way.
const KILL_DELAY_MAX: Duration = Duration::from_millis(300);

/// Spreads `kills` kills over `events` lines.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let mut command = detector_command(cluster, &connection.bootstrap)?;
    // This call waits until the nodes have created their topics.
    let (_, mut control) = KafkaProducers::start(cluster).await?;
    let log = cluster.local.path("detector.log");
    let share = events / (kills + 1);
    for kill in 0..kills {
        let (middle, end) = (kill * share + share / 2, (kill + 1) * share);
        let mut detector = Process::spawn_with_log(&mut command, &log);
        let mut input = detector.take_stdin();
        feed(&mut input, 0..middle)?;
        await_events(cluster, &mut control, &mut detector, middle).await?;
        feed(&mut input, middle..end)?;
        await_random_moment(cluster, KILL_DELAY_MAX).await;
        detector.stop(Signal::KILL);
    }
    let mut detector = Process::spawn_with_log(&mut command, &log);
    let mut input = detector.take_stdin();
    feed(&mut input, 0..events)?;
    await_events(cluster, &mut control, &mut detector, events).await?;
    drop(input);
    let exit = detector.wait();
    ensure(exit.success(), || {
        format!("the detector ended with {exit}: see detector.log")
    })?;

    let written = Written::check(&connection, events)?;
    let written = written.ok_or_else(|| TestError::Violation("a line has no event".into()))?;
    ensure(written.bundles < control.events.len(), || {
        "the detector made no bundle of several events".into()
    })?;
    ensure(
        control.events.values().all(|code| is_applied(*code)),
        || "an event was not applied".into(),
    )?;
    ensure(control.dead_letters.is_empty(), || {
        "a bundle became a dead letter".into()
    })?;
    cluster.check_invariants(&Sent::new()).await?;
    Ok(Report {
        events: control.events.len(),
        written,
        kills,
    })
}

/// Returns the command of `detector.py`, which reads addresses from its standard input.
fn detector_command(cluster: &TestCluster, broker: &str) -> Result<Command, TestError> {
    let mut command = Command::new(std::env::var_os("KAFKA_PYTHON").ok_or_else(broker::missing)?);
    command
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/detector.py"), broker])
        .env(
            "PYTHONPATH",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../ingest/sdk"),
        )
        .env("CYBERMESH_HOME", &cluster.local.directory)
        .stdin(Stdio::piped());
    Ok(command)
}

/// Writes one address for each of these numbers.
fn feed(input: &mut ChildStdin, numbers: Range<u64>) -> Result<(), TestError> {
    let address = |number| Ipv4Addr::from(0x0b00_0000 + u32::try_from(number).unwrap());
    let lines: String = numbers
        .map(|number| address(number).to_string() + "\n")
        .collect();
    Ok(input.write_all(lines.as_bytes())?)
}
