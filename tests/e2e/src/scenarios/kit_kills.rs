//! Kills a detector repeatedly that sends its input through a kit. After each kill, the detector
//! gets the whole input again.
//!
//! **Checks**: each line has exactly one event, no stream has a gap, and every event is applied.
//! The Go kit also proves the record of each event.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;

use cybermesh_harness::{Process, Signal};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use super::gateway_kills::{Report, Written, await_events, await_random_moment};
use crate::cluster::TIMEOUT;
use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::Sent;
use crate::processes::go_program;
use crate::producers::{KafkaProducers, is_applied};
use crate::{Plan, TestCluster, TestError, broker};

/// A kill comes at most 300 ms after new lines, so it meets events that linger and bundles that are
/// on their way.
const KILL_DELAY_MAX: Duration = Duration::from_millis(300);

/// The language of the detector.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kit {
    /// The script `detector.py` of this crate.
    Python,
    /// The example `detector` of the Go kit.
    Go,
}

/// Spreads `kills` kills over `events` lines.
pub async fn run(plan: &Plan, kit: Kit, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| {
        scenario(cluster, kit, kills, events).await
    })
    .await
}

async fn scenario(
    cluster: &mut TestCluster,
    kit: Kit,
    kills: u64,
    events: u64,
) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let mut command = kit.detector(cluster, &connection.bootstrap)?;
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
    if kit == Kit::Go {
        check_follower(cluster, &control, &connection.bootstrap).await?;
    }
    cluster.check_invariants(&Sent::new()).await?;
    Ok(Report {
        events: control.events.len(),
        written,
        kills,
    })
}

impl Kit {
    /// Returns the command of a detector that reads its standard input.
    fn detector(self, cluster: &TestCluster, broker: &str) -> Result<Command, TestError> {
        let directory = &cluster.local.directory;
        let mut command = match self {
            Self::Python => {
                Command::new(std::env::var_os("KAFKA_PYTHON").ok_or_else(broker::missing)?)
            }
            Self::Go => Command::new(go_program(directory, "examples/detector")?),
        };
        match self {
            Self::Python => {
                command.args([concat!(env!("CARGO_MANIFEST_DIR"), "/detector.py"), broker])
            }
            Self::Go => command.args(["-broker", broker, "/dev/stdin"]),
        };
        command.env(
            "PYTHONPATH",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/kits/python"),
        );
        command
            .env("CYBERMESH_HOME", directory)
            .stdin(Stdio::piped());
        Ok(command)
    }
}

/// Writes one address for each of these numbers.
fn feed(input: &mut ChildStdin, numbers: Range<u64>) -> Result<(), TestError> {
    let address = |number| Ipv4Addr::from(0x0b00_0000 + u32::try_from(number).unwrap());
    let lines: String = numbers
        .map(|number| address(number).to_string() + "\n")
        .collect();
    Ok(input.write_all(lines.as_bytes())?)
}

/// Checks that a follower of the Go kit proves each event once, with its outcome.
async fn check_follower(
    cluster: &TestCluster,
    control: &ControlObserver,
    broker: &str,
) -> Result<(), TestError> {
    let directory = &cluster.local.directory;
    let file = directory.join("endpoints.json");
    let mut endpoints: Value = serde_json::from_slice(&fs::read(&file)?).unwrap();
    endpoints["brokers"] = json!([broker]);
    fs::write(file, endpoints.to_string())?;

    let mut command = tokio::process::Command::new(go_program(directory, "testdata/follower")?);
    command
        .args(["events", "oldest", "15"])
        .env("CYBERMESH_HOME", directory);
    let mut follower = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let output = follower
        .stdout
        .take()
        .ok_or_else(|| std::io::Error::other("the follower has no output"))?;
    let mut lines = BufReader::new(output).lines();
    let mut expected: BTreeSet<_> = control
        .events
        .iter()
        .map(|(id, code)| json!([id.to_string(), code.name()]).to_string())
        .collect();
    while !expected.is_empty() {
        let line = timeout(TIMEOUT, lines.next_line())
            .await
            .map_err(std::io::Error::other)??;
        let shown: Value = serde_json::from_str(line.as_deref().unwrap_or("")).unwrap_or_default();
        let is_expected = expected.remove(&json!([shown["id"], shown["outcome"]]).to_string());
        ensure(is_expected, || {
            format!(
                "the follower printed {line:?}, and lacks {} events",
                expected.len()
            )
        })?;
    }
    Ok(())
}
