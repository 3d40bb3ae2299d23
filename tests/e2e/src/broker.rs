//! The broker that `scripts/kafka.sh run` has started for this command.

use std::process::{Command, Stdio};

use cybermesh_ingest::kafka::{Connection, TopicPartition, Writer};
use cybermesh_ingest::relay::OutboundRecord;
use cybermesh_verify::Partition;

use crate::error::ensure;
use crate::{TestCluster, TestError};

/// The way to it, with what it asks of its clients; none where that script does not run.
pub fn connection() -> Result<Option<Connection>, TestError> {
    let Ok(bootstrap) = std::env::var("KAFKA_BOOTSTRAP") else { return Ok(None) };
    let settings =
        std::env::var("KAFKA_CLIENT").map(std::fs::read_to_string).unwrap_or_else(|_| Ok(String::new()))?;
    let settings = settings.lines().filter_map(|line| line.split_once('='));
    let more = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Ok(Some(Connection { bootstrap, properties: more, embedded: false }))
}

/// Why a story that needs it cannot be told.
pub(crate) fn missing() -> TestError {
    std::io::Error::other("there is no broker: scripts/kafka.sh run …").into()
}

/// Ends it, or starts it again where it was.
pub(crate) fn set_state(what: &str) -> Result<(), TestError> {
    script(what, &[])
}

/// Gives a right to all nodes, or takes it from them.
pub(crate) fn acls(cluster: &TestCluster, how: &str, right: &[&str]) -> Result<(), TestError> {
    let mut arguments: Vec<_> =
        [how, "--force"].into_iter().chain(right.iter().copied()).map(str::to_owned).collect();
    for index in 0..cluster.n() {
        arguments.extend(["--allow-principal".to_owned(), format!("User:{}", cluster.name(index))]);
    }
    script("acls", &arguments)
}

fn script(what: &str, arguments: &[String]) -> Result<(), TestError> {
    let variable = |name| std::env::var(name).map_err(|_| missing());
    let mut command = Command::new(variable("KAFKA_SCRIPT")?);
    // What it says of itself is nobody's verdict.
    let ended =
        command.args([what, &variable("KAFKA_FOLDER")?]).args(arguments).stdout(Stdio::null()).status()?;
    ensure(ended.success(), || format!("the broker does not do this: {what} {}", arguments.join(" ")))
}

/// Writes these values, each to its place, as if nobody else did.
pub(crate) fn write(
    connection: &Connection,
    values: Vec<(TopicPartition, Vec<u8>)>,
) -> Result<(), TestError> {
    let record = |(variable, value): (TopicPartition, Vec<u8>)| {
        // The topic goes by its name.
        let partition = Partition { topic: 0, number: variable.partition };
        (variable.topic, OutboundRecord { partition, seq: 0, key: Vec::new(), value })
    };
    let records: Vec<_> = values.into_iter().map(record).collect();
    let written = Writer::non_transactional(connection).and_then(|writer| writer.publish(&records));
    written.map_err(|failure| std::io::Error::other(format!("records were not written: {failure:?}")).into())
}
