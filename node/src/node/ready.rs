//! `cybermesh health`: a readiness probe for supervisors and for container images without a shell.

use std::io::{self};
use std::net::SocketAddr;

use clap::Args;
use cybermesh_local::admin::get;
use cybermesh_server::config::Config;
use cybermesh_server::home::FIRST_CHANGES;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;
use serde_json::Value;

use crate::shared::node_home::NodeHome;

#[derive(Args)]
pub(crate) struct Health {
    #[command(flatten)]
    home: NodeHome,
    /// Ask the bridge, gateway or forwarder that has this address as its --metrics, instead of a node.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
}

/// A service is ready if each of its metrics `…_ready` is 1.
fn of_service(address: SocketAddr) -> Result<Answer, Failure> {
    let unready = |why: String| {
        Failure::unhealthy(format!("the service at {address} is not ready: {why}"), "read its log")
    };
    let page = get(address, "/metrics").map_err(|error| unready(error.to_string()))?;
    let gauges = page
        .lines()
        .filter(|line| line.split([' ', '{']).next().is_some_and(|name| name.ends_with("_ready")));
    match gauges.min_by_key(|line| line.ends_with(" 1")) {
        Some(line) if line.ends_with(" 1") => Ok(Answer::new("the service is ready")),
        line => Err(unready(line.unwrap_or("it reports no readiness").to_owned())),
    }
}

pub(crate) fn run(arguments: &Health) -> Result<Answer, Failure> {
    if let Some(address) = arguments.metrics {
        return of_service(address);
    }
    let home = arguments.home.folder()?;
    let config = Config::load(&home.join("config.toml"), &[])?;
    let listen = config.admin.listen;
    let body = match readiness(listen) {
        Ok(body) => body,
        Err(error) => {
            let answer = Answer::new(format!("the node is unreachable at admin.listen {listen}"));
            return Ok(answer.field("because", error.to_string()).with_exit(Exit::Unhealthy));
        }
    };
    let text = |name: &str| body[name].as_str().unwrap_or("unknown").to_owned();
    let answer = Answer::new(format!("the node is {}", text("state")))
        .field_as("certified", body["certified"].to_string(), body["certified"].clone())
        .field_as("links", body["links"].to_string(), body["links"].clone());
    if body["state"] != "ready" {
        return Ok(answer.field("because", text("reason")).with_exit(Exit::Unhealthy));
    }
    if crate::shared::first_changes::are_undecided(home) {
        return Ok(answer
            .field("but", format!("the changes in {FIRST_CHANGES}/ are not decided yet, or have failed"))
            .with_exit(Exit::Unhealthy));
    }
    Ok(answer)
}

/// Fetches and parses `/readyz`.
pub(crate) fn readiness(listen: SocketAddr) -> io::Result<Value> {
    Ok(serde_json::from_str(&get(listen, "/readyz")?).unwrap_or_default())
}
