//! `cybermesh node doctor`: checks the prerequisites of a node and suggests a remedy for each
//! problem.
//!
//! The command changes nothing. For a stopped node, the checks find problems that would prevent a
//! start. A running node checks itself, and the command reads the results from `/v1/health` on the
//! admin port. A node that is not ready always fails, as with `--ready`.

use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use cybermesh_answers::plural;
use cybermesh_local::admin;
use cybermesh_node_api::health::checks::{Check, SETTINGS, Severity};
use cybermesh_server::health::stopped::check_stopped;
use cybermesh_server::home::Home;
use cybermesh_service::Exit;
use serde::Deserialize;

use crate::terminal::Answer;

/// This command repeats the checks of the settings, the genesis and the keys.
const CHECK_HOME: &str = "cybermesh node config --check --home {home}";

/// The admin port is on this machine, so a second is plenty.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The part of `/v1/health` that the command prints.
#[derive(Deserialize)]
struct Reported {
    checks: Vec<Check>,
}

/// Runs all checks on a home.
pub(super) fn examine(directory: &Path) -> Answer {
    let results = match Home::open(directory, &[]) {
        Ok(home) => run_checks(&home),
        Err(error) => vec![Check::failed("home", &error, error.next_step(), CHECK_HOME)],
    };
    answer(
        &results
            .into_iter()
            .map(|result| result.at_home(directory))
            .collect::<Vec<_>>(),
    )
}

fn run_checks(home: &Home) -> Vec<Check> {
    let address = home.config.admin.listen;
    let body = match admin::get(address, "/v1/health") {
        Ok(body) => body,
        // The kernel still accepts connections for a process that hangs.
        Err(_) if TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok() => String::new(),
        Err(_) => return check_stopped(home),
    };
    match serde_json::from_str::<Reported>(&body) {
        Ok(reported) => reported.checks,
        Err(_) => {
            let seen = "the process at admin.listen does not answer /v1/health";
            let remedy =
                "restart the node with this version, or stop the process that uses this address";
            vec![Check::failed("node", seen, remedy, SETTINGS)]
        }
    }
}

fn answer(results: &[Check]) -> Answer {
    let count = |severity| {
        results
            .iter()
            .filter(|result| result.state == severity)
            .count()
    };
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
        vec![
            result.name.clone(),
            state.to_owned(),
            result.seen.clone(),
            remedy,
        ]
    };
    let rows = results.iter().map(row).collect();
    let answer = Answer::new(headline).table("checks", &["check", "state", "seen", "remedy"], rows);
    if failed == 0 {
        answer
    } else {
        answer.with_exit(Exit::Unhealthy)
    }
}
