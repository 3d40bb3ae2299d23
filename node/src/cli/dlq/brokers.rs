//! How a command reaches the brokers.

use std::path::PathBuf;

use clap::Args;
use cybermesh_ingest::kafka::Connection;

use crate::cli::failure::Failure;
use crate::cli::files;
use crate::cli::nodes::Cluster;

/// 64 KiB: a few settings, some with a key in them.
const SETTINGS_BYTES_MAX: usize = 64 * 1024;

/// Where the brokers are found. Without options: as endpoints.json says.
#[derive(Args)]
pub(in crate::cli) struct BrokerArgs {
    /// A broker of Apache Kafka; may be given again.
    #[arg(long, value_name = "HOST:PORT")]
    broker: Vec<String>,
    /// File with more settings of its client, one `name=value` on each line, by librdkafka's names: security above all.
    #[arg(long, env = "CYBERMESH_KAFKA_SETTINGS", value_name = "FILE")]
    kafka_settings: Option<PathBuf>,
}

impl BrokerArgs {
    /// The way to them.
    pub(in crate::cli) fn find(&self, cluster: &Cluster) -> Result<Connection, Failure> {
        let brokers = if self.broker.is_empty() { &cluster.brokers } else { &self.broker };
        if brokers.is_empty() {
            return Err(Failure::usage(
                "no broker to ask",
                "give --broker, or go where endpoints.json names one",
            ));
        }
        let text = match &self.kafka_settings {
            Some(file) => String::from_utf8_lossy(&files::read(file, SETTINGS_BYTES_MAX)?).into_owned(),
            None => String::new(),
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let setting = |line: &str| {
            let pair =
                line.split_once('=').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
            // Never the line itself: it may hold a secret.
            pair.ok_or_else(|| Failure::usage("a line of --kafka-settings is no setting", "write name=value"))
        };
        let more = lines.map(setting).collect::<Result<_, _>>()?;
        Ok(Connection { bootstrap: brokers.join(","), more, embedded: false })
    }

    /// Whether some are known at all.
    pub(in crate::cli) fn are_known(&self, cluster: &Cluster) -> bool {
        !self.broker.is_empty() || !cluster.brokers.is_empty()
    }
}
