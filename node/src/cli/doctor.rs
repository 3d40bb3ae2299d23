//! `cybermesh doctor`: looks at everything that a node needs, and says what to do about what is wrong.
//!
//! Changes nothing. Before a start it finds what would end it; beside a running node, why that is not well.
//! A node that does not take part is always wrong, as it is for `cybermesh health`.

use std::fmt::Display;
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use cybermesh_ingest::kafka::is_embedded;
use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};

use super::failure::{Exit, Failure};
use super::health;
use super::node_home::NodeHome;
use super::output::{Answer, utc_from_ms};
use crate::home::Home;
use crate::run::FILES;

/// 2 s for a peer to take a connection.
const PATIENCE: Duration = Duration::from_secs(2);
const GIB: u64 = 1024 * 1024 * 1024;
/// 1 GiB: a store needs room to put its tables in order. With a full disk the node ends.
const ROOM_NEEDED: u64 = GIB;
/// 100 GiB: three days at a hundred events a second.
const ROOM_WANTED: u64 = 100 * GIB;
/// Bytes that a hundred events a second take in an hour: 3.5 KB each with hybrid signatures, and 0.5 KB of state.
const HOURLY_GROWTH: u64 = 4000 * 100 * 3600;

/// 30 days to renew a certificate, whose authority's key is somewhere offline.
const RENEWAL: Duration = Duration::from_secs(30 * 24 * 60 * 60);

#[derive(Args)]
pub(super) struct Doctor {
    #[command(flatten)]
    home: NodeHome,
}

/// How much one thing matters.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Fine,
    /// The node runs all the same, for now.
    Doubtful,
    Wrong,
}

/// One thing that was looked at.
struct Finding {
    check: String,
    state: State,
    seen: String,
    remedy: String,
}

pub(super) fn run(arguments: &Doctor) -> Result<Answer, Failure> {
    Ok(examine(arguments.home.folder()?))
}

/// What is to be said of this home.
pub(super) fn examine(home: &Path) -> Answer {
    match Home::open(home, &[]) {
        Ok(home) => answer(&look(&home)),
        Err(error) => answer(&[wrong("home", &error, error.refusal.code.remedy())]),
    }
}

fn look(home: &Home) -> Vec<Finding> {
    let mut findings = vec![fine("home", "settings, genesis and keys fit together")];
    let peers = &home.config.network.peers.0;
    match health::ask(home.config.admin.listen) {
        Ok(body) => {
            findings.push(part(&body));
            findings.extend(peers.keys().map(|name| link(name, &body["missing"][name])));
        }
        Err(_) => {
            findings.extend(start(home));
            findings.extend(peers.iter().map(|(name, address)| peer(name, address)));
        }
    }
    findings.push(room(&home.folder));
    findings.extend(files());
    findings.extend(bus(home));
    findings.extend(certificate(home));
    findings
}

/// What the running node says of itself.
fn part(body: &serde_json::Value) -> Finding {
    let text = |name: &str| body[name].as_str().unwrap_or("unknown");
    match text("standing") {
        "ready" => fine("node", format!("takes part; height {} is certified", body["certified"])),
        "halted" => wrong(
            "node",
            format!("has halted: {}", text("reason")),
            "docs/node.md says what ends a node, and what then",
        ),
        _ => wrong(
            "node",
            format!("waits: {}", text("reason")),
            "look at what follows, and at the other nodes",
        ),
    }
}

/// Whether a node that does not run could take its addresses.
fn start(home: &Home) -> Vec<Finding> {
    let config = &home.config;
    let all = [
        ("network.listen", config.network.listen),
        ("api.listen", config.api.listen),
        ("http.listen", config.http.listen),
        ("admin.listen", config.admin.listen),
    ];
    let remedy = format!("cybermesh start --home {}", home.folder.display());
    let mut findings = vec![wrong("node", "does not run", &remedy)];
    for (setting, address) in all {
        if let Err(error) = TcpListener::bind(address) {
            findings.push(wrong(
                setting,
                format!("{address}: {error}"),
                "end what listens there, or choose another",
            ));
        }
    }
    findings.push(match home.check_stores() {
        Ok(()) => fine("data", "the stores open"),
        Err(error) => wrong("data", &error, error.refusal.code.remedy()),
    });
    findings
}

fn room(folder: &Path) -> Finding {
    let (free, all) = match statvfs(folder) {
        Ok(disk) => {
            (disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize))
        }
        Err(error) => return wrong("disk", error, "check the disk and its permissions"),
    };
    judge_room(free, all)
}

fn judge_room(free: u64, all: u64) -> Finding {
    let hours = free / HOURLY_GROWTH;
    let seen = format!("{} of {} GiB are free: {hours} h at 100 events a second", free / GIB, all / GIB);
    let remedy = "make room, or give it another disk";
    match free {
        ..ROOM_NEEDED => wrong("disk", seen, remedy),
        ROOM_NEEDED..ROOM_WANTED => doubtful("disk", seen, remedy),
        _ => fine("disk", seen),
    }
}

/// A node raises its limit by itself, as far as it may.
fn files() -> Option<Finding> {
    let most = getrlimit(Resource::Nofile).maximum.filter(|most| *most < FILES)?;
    Some(doubtful(
        "open files",
        format!("at most {most}, a loaded node takes {FILES}"),
        "raise the hard limit (ulimit -Hn)",
    ))
}

/// What the running node says about its link to a peer.
fn link(name: &str, missing: &serde_json::Value) -> Finding {
    let check = format!("peer {name}");
    match missing.as_str() {
        None => fine(check, "linked"),
        Some("") => doubtful(check, "no link yet", "wait for it, or look there"),
        Some(trouble) => {
            doubtful(check, trouble, "run `cybermesh doctor` on that node; docs/codes.md explains codes")
        }
    }
}

fn peer(name: &str, address: &str) -> Finding {
    let reach = || {
        let mut places = address.to_socket_addrs()?;
        let place = places.next().ok_or_else(|| std::io::Error::other("the name has no address"))?;
        TcpStream::connect_timeout(&place, PATIENCE)
    };
    let check = format!("peer {name}");
    match reach() {
        Ok(_) => fine(check, format!("{address} answers")),
        Err(error) => doubtful(check, format!("{address}: {error}"), "start it, or correct network.peers"),
    }
}

fn bus(home: &Home) -> Option<Finding> {
    let connection = home.brokers().ok()??;
    Some(match is_embedded(&connection) {
        Ok(false) => fine("bus", "Apache Kafka answers"),
        Ok(true) => doubtful(
            "bus",
            "the broker inside cybermesh dev answers",
            "for more than a try, name Apache Kafka",
        ),
        Err(error) => doubtful("bus", error, "check kafka.brokers, and what it takes to log in there"),
    })
}

fn certificate(home: &Home) -> Option<Finding> {
    let certificate = home.certificate().ok()??;
    let end = Duration::from_millis(certificate.end_ms);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seen = format!("for {}, until {}", certificate.names.join(", "), utc_from_ms(certificate.end_ms));
    let remedy = "make another (cybermesh keys certificate), put it in place of this one and start again";
    Some(match end.checked_sub(now) {
        None => wrong("certificate", seen, remedy),
        Some(left) if left < RENEWAL => doubtful("certificate", seen, remedy),
        Some(_) => fine("certificate", seen),
    })
}

fn fine(check: impl Into<String>, seen: impl Display) -> Finding {
    Finding { check: check.into(), state: State::Fine, seen: seen.to_string(), remedy: String::new() }
}

fn doubtful(check: impl Into<String>, seen: impl Display, remedy: &str) -> Finding {
    Finding { check: check.into(), state: State::Doubtful, seen: seen.to_string(), remedy: remedy.into() }
}

fn wrong(check: impl Into<String>, seen: impl Display, remedy: &str) -> Finding {
    Finding { check: check.into(), state: State::Wrong, seen: seen.to_string(), remedy: remedy.into() }
}

fn answer(findings: &[Finding]) -> Answer {
    let count = |state| findings.iter().filter(|one| one.state == state).count();
    let (wrong, doubtful) = (count(State::Wrong), count(State::Doubtful));
    let headline = match (wrong, doubtful) {
        (0, 0) => "all is well".to_owned(),
        (0, doubtful) => format!("nothing is wrong; worth a look: {doubtful}"),
        (wrong, _) => format!("wrong: {wrong}"),
    };
    let row = |one: &Finding| {
        let state = match one.state {
            State::Fine => "ok",
            State::Doubtful => "look",
            State::Wrong => "WRONG",
        };
        vec![one.check.clone(), state.to_owned(), one.seen.clone(), one.remedy.clone()]
    };
    let rows = findings.iter().map(row).collect();
    let answer = Answer::new(headline).table("checks", &["check", "state", "seen", "do"], rows);
    if wrong == 0 { answer } else { answer.failing(Exit::Unhealthy) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_space_for_less_than_three_days_is_a_warning() {
        assert!(judge_room(10 * GIB, 500 * GIB).seen.contains(": 7 h"));
        assert!(judge_room(71 * HOURLY_GROWTH, 500 * GIB).state == State::Doubtful);
        assert!(judge_room(100 * GIB, 500 * GIB).state == State::Fine);
    }
}
