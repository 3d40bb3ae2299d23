//! Controls the broker that `scripts/kafka.sh run` has started for this process.

use std::process::{Command, Stdio};

use cybermesh_ingest::kafka::{Connection, Sender, TopicPartition};

use crate::error::ensure;
use crate::{TestCluster, TestError};

/// Returns the broker's address and client settings, or `None` outside `scripts/kafka.sh run`.
pub fn connection() -> Result<Option<Connection>, TestError> {
    let Ok(bootstrap) = std::env::var("KAFKA_BOOTSTRAP") else { return Ok(None) };
    let settings =
        std::env::var("KAFKA_CLIENT").map(std::fs::read_to_string).unwrap_or_else(|_| Ok(String::new()))?;
    let settings = settings.lines().filter_map(|line| line.split_once('='));
    let more = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Ok(Some(Connection { bootstrap, properties: more, embedded: false }))
}

/// Returns the error for a scenario that needs a broker but has none.
pub(crate) fn missing() -> TestError {
    std::io::Error::other("this scenario needs a broker: start it with scripts/kafka.sh run …").into()
}

/// Stops the broker (`"down"`) or restarts it with its data (`"up"`).
pub(crate) fn set_state(subcommand: &str) -> Result<(), TestError> {
    script(subcommand, &[])
}

/// Returns the broker's process id.
pub(crate) fn pid() -> Result<u32, TestError> {
    let folder = std::env::var("KAFKA_FOLDER").map_err(|_| missing())?;
    Ok(std::fs::read_to_string(format!("{folder}/pid"))?.trim().parse().map_err(std::io::Error::other)?)
}

/// Adds or removes an ACL for all nodes.
pub(crate) fn acls(cluster: &TestCluster, action: &str, acl: &[&str]) -> Result<(), TestError> {
    let mut arguments: Vec<_> =
        [action, "--force"].into_iter().chain(acl.iter().copied()).map(str::to_owned).collect();
    for index in 0..cluster.n() {
        arguments.extend(["--allow-principal".to_owned(), format!("User:{}", cluster.name(index))]);
    }
    script("acls", &arguments)
}

/// Runs `deploy/kafka-rights.sh` as the superuser.
pub(crate) fn rights(arguments: &[&str]) -> Result<(), TestError> {
    script("grant", &arguments.iter().copied().map(str::to_owned).collect::<Vec<_>>())
}

fn script(subcommand: &str, arguments: &[String]) -> Result<(), TestError> {
    let variable = |name| std::env::var(name).map_err(|_| missing());
    let mut command = Command::new(variable("KAFKA_SCRIPT")?);
    // The script's output would clutter the scenario's report.
    let ended = command
        .args([subcommand, &variable("KAFKA_FOLDER")?])
        .args(arguments)
        .stdout(Stdio::null())
        .status()?;
    ensure(ended.success(), || format!("scripts/kafka.sh {subcommand} {} failed", arguments.join(" ")))
}

/// Writes each value to its partition, without a transaction.
pub(crate) fn write(
    connection: &Connection,
    values: Vec<(TopicPartition, Vec<u8>)>,
) -> Result<(), TestError> {
    Ok(Sender::new(connection).and_then(|sender| sender.write_all(&values)).map_err(std::io::Error::other)?)
}
