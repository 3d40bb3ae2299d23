//! `cybermesh doctor`: checks the prerequisites of a node and suggests a remedy for each problem.
//!
//! The command changes nothing. For a stopped node, the checks find problems that would prevent a start. For
//! a running node, the checks explain why the node is unhealthy. A node that is not ready always fails, as in
//! `cybermesh health`.

use std::fmt::Display;
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use cybermesh_engine::{DiskReading, DiskSpace};
use cybermesh_ingest::kafka::is_embedded;
use rustix::process::{Resource, getrlimit};

use super::failure::{Exit, Failure};
use super::health;
use super::node_home::NodeHome;
use super::output::{Answer, plural};
use crate::home::Home;
use crate::run::OPEN_FILES_MIN;
use crate::time::{now_ms, utc_from_ms};

/// Timeout for a TCP connection to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MIB: u64 = 1024 * 1024;
/// Free space that lasts less than three days at 100 events per second causes a warning.
const HOURS_WARN: u64 = 72;
/// Disk growth per hour at 100 events per second. An event needs 3.5 KB with hybrid signatures, plus 0.5 KB
/// of state.
const HOURLY_GROWTH: u64 = 4000 * 100 * 3600;

/// A certificate that expires within 30 days causes a warning. Renewal takes time, because the CA key is
/// offline.
const RENEWAL_PERIOD: Duration = Duration::from_secs(30 * 24 * 60 * 60);

#[derive(Args)]
pub(super) struct Doctor {
    #[command(flatten)]
    home: NodeHome,
}

/// The severity of a check result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Severity {
    Ok,
    /// The node can still run for now.
    Warning,
    Error,
}

/// The result of one check.
struct CheckResult {
    check: String,
    severity: Severity,
    detail: String,
    remedy: String,
}

pub(super) fn run(arguments: &Doctor) -> Result<Answer, Failure> {
    Ok(examine(arguments.home.folder()?))
}

/// Runs all checks on a home.
pub(super) fn examine(home: &Path) -> Answer {
    match Home::open(home, &[]) {
        Ok(home) => answer(&run_checks(&home)),
        Err(error) => answer(&[failed("home", &error, error.refusal.code.remedy())]),
    }
}

fn run_checks(home: &Home) -> Vec<CheckResult> {
    let mut results = vec![passed("home", "settings, genesis and keys are consistent")];
    let peers = &home.config.network.peers.0;
    match health::readiness(home.config.admin.listen) {
        Ok(body) => {
            results.push(check_node(&body));
            results.extend(check_records(
                &health::get(home.config.admin.listen, "/metrics").unwrap_or_default(),
            ));
            results.extend(peers.keys().map(|name| check_link(name, &body["missing"][name])));
        }
        Err(_) => {
            results.extend(check_startup(home));
            results.extend(peers.iter().map(|(name, address)| check_peer(name, address)));
        }
    }
    results.push(check_disk(home));
    results.extend(check_open_files());
    results.extend(check_bus(home));
    results.extend(certificate(home));
    results
}

/// Checks the state that the running node reports.
fn check_node(body: &serde_json::Value) -> CheckResult {
    let text = |name: &str| body[name].as_str().unwrap_or("unknown");
    match text("state") {
        "ready" => passed("node", format!("ready; height {} is certified", body["certified"])),
        "halted" => {
            failed("node", format!("halted: {}", text("reason")), "see docs/node.md for the causes of a halt")
        }
        _ => failed(
            "node",
            format!("waiting: {}", text("reason")),
            "see the checks below, and check the other nodes",
        ),
    }
}

/// Warns if the running node depends on other nodes for unconfirmed records.
fn check_records(metrics: &str) -> Option<CheckResult> {
    let missing = metrics.lines().find_map(|line| line.strip_prefix("cybermesh_storage_missing_records "))?;
    if missing == "0" {
        return None;
    }
    Some(warning(
        "records",
        format!("the node lacks {missing} of the records that Kafka has not confirmed"),
        "keep all other nodes, also removed ones, and their data; see docs/runbooks.md#recordsmissing",
    ))
}

/// Checks that a stopped node could bind its addresses and open its stores.
fn check_startup(home: &Home) -> Vec<CheckResult> {
    let config = &home.config;
    let all = [
        ("network.listen", config.network.listen),
        ("api.listen", config.api.listen),
        ("http.listen", config.http.listen),
        ("admin.listen", config.admin.listen),
    ];
    let remedy = format!("cybermesh start --home {}", home.folder.display());
    let mut results = vec![failed("node", "not running", &remedy)];
    for (setting, address) in all {
        if let Err(error) = TcpListener::bind(address) {
            results.push(failed(
                setting,
                format!("{address}: {error}"),
                "stop the process that uses this address, or choose another address",
            ));
        }
    }
    results.push(match home.check_stores() {
        Ok(()) => passed("data", "the stores can be opened"),
        Err(error) => failed("data", &error, error.refusal.code.remedy()),
    });
    results
}

fn check_disk(home: &Home) -> CheckResult {
    match home.disk_probe()() {
        Ok(reading) => rate_free_space(reading),
        Err(error) => failed("disk", error, "check the disk and its permissions"),
    }
}

fn rate_free_space(DiskReading { free, reserve }: DiskReading) -> CheckResult {
    let space = format!("{} MiB are free, and the reserve is {} MiB", free / MIB, reserve / MIB);
    let remedy = "free disk space, lower storage.max_gib, or move the home to a larger disk";
    if let Some(restriction) = DiskSpace::Ample.after(free, reserve).restriction() {
        return failed("disk", format!("{space}: {restriction}"), remedy);
    }
    let hours = free.saturating_sub(reserve) / HOURLY_GROWTH;
    let detail = format!("{space}: {hours} h of events at 100 events/s");
    if hours < HOURS_WARN { warning("disk", detail, remedy) } else { passed("disk", detail) }
}

/// Checks the hard limit of open files. The node raises the soft limit itself.
fn check_open_files() -> Option<CheckResult> {
    let most = getrlimit(Resource::Nofile).maximum.filter(|most| *most < OPEN_FILES_MIN)?;
    Some(warning(
        "open files",
        format!("the limit is {most}, but a busy node needs {OPEN_FILES_MIN}"),
        "raise the hard limit (ulimit -Hn)",
    ))
}

/// Checks the link to a peer, as the running node reports it.
fn check_link(name: &str, missing: &serde_json::Value) -> CheckResult {
    let check = format!("peer {name}");
    match missing.as_str() {
        None => passed(check, "linked"),
        Some("") => warning(check, "no link yet", "wait, or run `cybermesh doctor` on that peer"),
        Some(error) => {
            warning(check, error, "run `cybermesh doctor` on that node; docs/codes.md explains codes")
        }
    }
}

fn check_peer(name: &str, address: &str) -> CheckResult {
    let reach = || {
        let mut addresses = address.to_socket_addrs()?;
        let resolved =
            addresses.next().ok_or_else(|| std::io::Error::other("the host name does not resolve"))?;
        TcpStream::connect_timeout(&resolved, CONNECT_TIMEOUT)
    };
    let check = format!("peer {name}");
    match reach() {
        Ok(_) => passed(check, format!("{address} is reachable")),
        Err(error) => {
            warning(check, format!("{address}: {error}"), "start the peer, or correct network.peers")
        }
    }
}

fn check_bus(home: &Home) -> Option<CheckResult> {
    let connection = home.brokers().ok()??;
    Some(match is_embedded(&connection) {
        Ok(false) => passed("bus", "Apache Kafka is reachable"),
        Ok(true) => warning(
            "bus",
            "the node uses the embedded broker of `cybermesh dev`",
            "use Apache Kafka in production",
        ),
        Err(error) => warning("bus", error, "check kafka.brokers and the credentials"),
    })
}

fn certificate(home: &Home) -> Option<CheckResult> {
    let certificate = home.certificate().ok()??;
    let end = Duration::from_millis(certificate.expires_ms);
    let now = Duration::from_millis(now_ms());
    let detail =
        format!("for {}, until {}", certificate.names.join(", "), utc_from_ms(certificate.expires_ms));
    let remedy = "replace the certificate (`cybermesh keys certificate`), and restart the node";
    Some(match end.checked_sub(now) {
        None => failed("certificate", detail, remedy),
        Some(left) if left < RENEWAL_PERIOD => warning("certificate", detail, remedy),
        Some(_) => passed("certificate", detail),
    })
}

fn passed(check: impl Into<String>, detail: impl Display) -> CheckResult {
    CheckResult {
        check: check.into(),
        severity: Severity::Ok,
        detail: detail.to_string(),
        remedy: String::new(),
    }
}

fn warning(check: impl Into<String>, detail: impl Display, remedy: &str) -> CheckResult {
    CheckResult {
        check: check.into(),
        severity: Severity::Warning,
        detail: detail.to_string(),
        remedy: remedy.into(),
    }
}

fn failed(check: impl Into<String>, detail: impl Display, remedy: &str) -> CheckResult {
    CheckResult {
        check: check.into(),
        severity: Severity::Error,
        detail: detail.to_string(),
        remedy: remedy.into(),
    }
}

fn answer(results: &[CheckResult]) -> Answer {
    let count = |severity| results.iter().filter(|result| result.severity == severity).count();
    let failed = count(Severity::Error);
    let warning = count(Severity::Warning);
    let headline = match (failed, warning) {
        (0, 0) => "all checks passed".to_owned(),
        (0, warning) => format!("no check failed; {}", plural(warning, "warning")),
        (failed, _) => format!("{} failed", plural(failed, "check")),
    };
    let row = |result: &CheckResult| {
        let severity = match result.severity {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Error => "FAILED",
        };
        vec![result.check.clone(), severity.to_owned(), result.detail.clone(), result.remedy.clone()]
    };
    let rows = results.iter().map(row).collect();
    let answer = Answer::new(headline).table("checks", &["check", "state", "detail", "do"], rows);
    if failed == 0 { answer } else { answer.with_exit(Exit::Unhealthy) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_below_the_reserve_fails_and_space_for_less_than_three_days_warns() {
        let reserve = 10_240 * MIB;
        let rate = |free| rate_free_space(DiskReading { free, reserve });
        assert!(rate(reserve - 1).severity == Severity::Error);
        assert!(rate(2 * reserve).detail.contains(": 7 h"));
        assert!(rate(reserve + 71 * HOURLY_GROWTH).severity == Severity::Warning);
        assert!(rate(reserve + 72 * HOURLY_GROWTH).severity == Severity::Ok);
    }
}
