//! `cybermesh bridge`: connects the cluster with Kafka.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::Args;
use cybermesh_bridge::Settings;
use cybermesh_client::Cluster;
use cybermesh_kafka::Connection;
use cybermesh_service::Failure;

use crate::shared::nodes::{BrokerArgs, NodeArgs};
use crate::terminal::answer::LogArgs;
use crate::terminal::{Answer, Format};

/// Connect the cluster with Kafka.
#[derive(Args)]
#[command(mut_arg("node", |node| node.help("Node in endpoints.json to read from first. Defaults to a random node")))]
pub(crate) struct Arguments {
    /// Name prefix for both consumer groups.
    ///
    /// Bridges with the same prefix share the load and trust each other.
    #[arg(
        long,
        env = "CYBERMESH_BRIDGE_GROUP",
        value_name = "NAME",
        default_value = "cybermesh"
    )]
    group: String,
    /// Serve /metrics on this address, without authentication.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Skip one range of heights that no node retains. Their records never reach Kafka.
    #[arg(long, value_name = "SINK", num_args = 0..=1, default_missing_value = "control", value_parser = ["control"], hide_short_help = true)]
    accept_gap: Option<String>,
    /// Allow the `cybermesh dev` broker, which loses records.
    #[arg(long, hide = true)]
    embedded: bool,
    /// Stop at the end of standard input.
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    arguments.log.start()?;
    let connection = arguments.brokers.find(&all_nodes(&arguments.nodes)?)?;
    let settings = Settings {
        connection: Connection {
            embedded: arguments.embedded,
            ..connection
        },
        group: arguments.group.clone(),
        metrics: arguments.metrics,
        accept_gap: Arc::new(arguments.accept_gap.is_some().into()),
        ends_with_parent: arguments.until_stdin_closes,
    };

    cybermesh_bridge::serve(&settings, || all_nodes(&arguments.nodes))?;
    Ok(Answer::new("stopped"))
}

/// Returns every listed node, beginning with that of `--node`.
fn all_nodes(arguments: &NodeArgs) -> Result<Cluster, Failure> {
    let cluster = arguments.find()?;
    let (nodes, _) = arguments.listed(&cluster)?;
    let own = cluster
        .nodes()
        .first()
        .filter(|_| arguments.is_single())
        .map(|node| node.name.clone());

    if let Some(own) = own
        .as_ref()
        .filter(|own| nodes.iter().all(|node| node.name != **own))
    {
        let remedy = "a bridge uses all nodes: set CYBERMESH_HOME to a client's directory, and give --node a name from it";
        return Err(Failure::usage(
            format!("no endpoints.json lists a node with the name {own}"),
            remedy,
        ));
    }
    Ok(cluster.with_nodes(nodes).beginning_at(own.as_deref()))
}
