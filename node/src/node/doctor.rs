//! `cybermesh doctor`: checks the prerequisites of a node and suggests a remedy for each problem.
//!
//! The command changes nothing. For a stopped node, the checks find problems that would prevent a start. A
//! running node checks itself, and the command reads the results from `/v1/health` on the admin port. A node that is not
//! ready always fails, as in `cybermesh health`.

use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_node_api::health::checks::{Check, SETTINGS, Severity};
use cybermesh_server::health::home::HomeChecks;
use cybermesh_server::home::Home;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;
use serde::Deserialize;

use crate::shared::node_home::NodeHome;

/// Timeout for a TCP connection to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// This command repeats the checks of the settings, the genesis and the keys.
const CHECK_HOME: &str = "cybermesh config check --home {home}";

#[derive(Args)]
pub(crate) struct Doctor {
    #[command(flatten)]
    home: NodeHome,
}

/// The part of `/v1/health` that the command prints.
#[derive(Deserialize)]
struct Reported {
    checks: Vec<Check>,
}

pub(crate) fn run(arguments: &Doctor) -> Result<Answer, Failure> {
    Ok(examine(arguments.home.folder()?))
}

/// Runs all checks on a home.
pub(crate) fn examine(folder: &Path) -> Answer {
    let results = match Home::open(folder, &[]) {
        Ok(home) => run_checks(&home),
        Err(error) => vec![Check::failed("home", &error, error.next_step(), CHECK_HOME)],
    };
    answer(&results.into_iter().map(|result| result.at_home(folder)).collect::<Vec<_>>())
}

fn run_checks(home: &Home) -> Vec<Check> {
    match cybermesh_local::admin::get(home.config.admin.listen, "/v1/health") {
        Ok(body) => parse(&body),
        Err(_) => check_stopped(home),
    }
}

fn parse(body: &str) -> Vec<Check> {
    match serde_json::from_str::<Reported>(body) {
        Ok(reported) => reported.checks,
        Err(_) => {
            let seen = "the program at admin.listen does not answer /v1/health";
            let remedy = "restart the node with this version, or stop the process that uses this address";
            vec![Check::failed("node", seen, remedy, SETTINGS)]
        }
    }
}

/// Checks that a stopped node could bind its addresses, open its stores and reach its peers.
fn check_stopped(home: &Home) -> Vec<Check> {
    let config = &home.config;
    let all = [
        ("network.listen", config.network.listen),
        ("api.listen", config.api.listen),
        ("http.listen", config.http.listen),
        ("admin.listen", config.admin.listen),
    ];
    let mut results = HomeChecks::new(home).run();
    results.push(Check::failed("node", "not running", "start the node", "cybermesh start --home {home}"));
    for (setting, address) in all {
        if let Err(error) = TcpListener::bind(address) {
            let remedy = "stop the process that uses this address, or choose another address";
            let command = format!("ss -ltnp sport = :{}", address.port());
            results.push(Check::failed(setting, format!("{address}: {error}"), remedy, &command));
        }
    }
    results.push(match home.check_stores() {
        Ok(()) => Check::passed("data", "the stores can be opened"),
        Err(error) => Check::failed("data", &error, error.next_step(), "ls -l {home}/data"),
    });
    results.extend(config.network.peers.0.iter().map(|(name, address)| check_peer(name, address)));
    results
}

fn check_peer(name: &str, address: &str) -> Check {
    let reach = || {
        let mut addresses = address.to_socket_addrs()?;
        let resolved =
            addresses.next().ok_or_else(|| std::io::Error::other("the host name does not resolve"))?;
        TcpStream::connect_timeout(&resolved, CONNECT_TIMEOUT)
    };
    let check = format!("peer {name}");
    match reach() {
        Ok(_) => Check::passed(&check, format!("{address} is reachable")),
        Err(error) => {
            let remedy = "start the peer, or correct network.peers";
            Check::warning(&check, format!("{address}: {error}"), remedy, SETTINGS)
        }
    }
}

fn answer(results: &[Check]) -> Answer {
    let count = |severity| results.iter().filter(|result| result.state == severity).count();
    let failed = count(Severity::Failed);
    let warning = count(Severity::Warning);
    let headline = match (failed, warning) {
        (0, 0) => "all checks passed".to_owned(),
        (0, warning) => format!("no check failed; {}", plural(warning, "warning")),
        (failed, _) => format!("{} failed", plural(failed, "check")),
    };
    let row = |result: &Check| {
        let state = match result.state {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Failed => "FAILED",
        };
        let remedy = match &result.command {
            Some(command) => format!("{}; next: {command}", result.remedy),
            None => result.remedy.clone(),
        };
        vec![result.name.clone(), state.to_owned(), result.seen.clone(), remedy]
    };
    let rows = results.iter().map(row).collect();
    let answer = Answer::new(headline).table("checks", &["check", "state", "seen", "remedy"], rows);
    if failed == 0 { answer } else { answer.with_exit(Exit::Unhealthy) }
}
